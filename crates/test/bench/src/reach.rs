//! Measures the time from a task's start until every node can reach it: by virtual IP, by DNS name,
//! and through the routing mesh.
//!
//! The cluster has five hosts with real daemons, which all share one clock. The time starts when
//! the task's own node reports it as running.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail, ensure};
use integration::{Host, IMAGE, LONG, Lab, eventually, in_namespace, joined, whoami_tcp};

use crate::dns::address_query;
use crate::figure::Figure;

/// The ways to reach a service, in the order of the results.
const ACCESS_METHODS: [&str; 3] = ["name", "virtual address", "mesh"];

/// `trials` services of one task, each reached from five nodes.
///
/// # Errors
/// Fails if a cluster cannot be made, or a service is not reached within half a minute.
pub fn measure(trials: usize) -> Result<Vec<Figure>> {
    let lab = joined(3, 2)?;
    let manager = lab.host(1);
    manager.shoal(&["network", "create", "-d", "overlay", "back"])?.ok()?;
    let probe = ["service", "create", "-d", "--name", "probe", "--mode", "global"];
    manager.shoal(&[&probe[..], &["--network", "back", IMAGE]].concat())?.ok()?;
    let probes = manager.wait_for_running("probe", lab.hosts().len(), LONG)?;
    let asking: Vec<Prober<'_>> = lab
        .hosts()
        .iter()
        .map(|host| {
            let task = probes.iter().find(|task| task.node == host.name());
            let task = task.with_context(|| format!("no task on {}", host.name()))?;
            Ok(Prober { inside: host.task_netns(&task.id), mesh: host.port_v4(0), host })
        })
        .collect::<Result<_>>()?;
    let mut lags: [Vec<f64>; 3] = Default::default();
    for trial in 0..trials {
        for (way, lag) in one_trial(&lab, &asking, trial)? {
            lags[way].push(lag);
        }
    }
    let mut figures = Vec::new();
    for (way, lags) in ACCESS_METHODS.iter().zip(&mut lags) {
        lags.sort_by(f64::total_cmp);
        for (which, part) in [("p50", 0.5), ("p99", 0.99)] {
            let ours = lags[((lags.len() - 1) as f64 * part).round() as usize];
            let name = format!("task running to reached by {way} on each of 5 nodes, {which}");
            figures.push(Figure { name, unit: "ms", ours, peer: None, rounds: trials });
        }
    }
    Ok(figures)
}

/// The client on one host.
struct Prober<'a> {
    host: &'a Host,
    /// Namespace of a container on the network.
    inside: PathBuf,
    mesh: SocketAddr,
}

/// Milliseconds of each way and node.
fn one_trial(lab: &Lab, asking: &[Prober<'_>], trial: usize) -> Result<Vec<(usize, f64)>> {
    let manager = lab.host(1);
    let name = format!("reached{trial}");
    let published = FIRST_PORT + trial as u16;
    let port = format!("{published}:{PORT}");
    // The service is known on every node before it has a task.
    let create = ["service", "create", "-d", "--name", &name, "--network", "back", "-p", &port];
    manager.shoal(&[&create[..], &["--replicas", "0", IMAGE]].concat())?.ok()?;
    let mut virtual_address = None;
    eventually("the name on every node", LONG, || {
        for item in asking {
            let requested = name.clone();
            match in_namespace(&item.inside, move || look_up(&requested))? {
                Some(address) => virtual_address = Some(address),
                None => return Ok(false),
            }
        }
        Ok(true)
    })?;
    let to = SocketAddr::new(virtual_address.context("no virtual address")?.into(), PORT);
    let mut threads = Vec::new();
    for item in asking {
        let tasks = format!("tasks.{name}");
        threads.push(first_success(0, item.inside.clone(), move || Ok(look_up(&tasks)?.is_some())));
        threads.push(first_success(1, item.inside.clone(), move || Ok(whoami_tcp(to).is_ok())));
        let mesh = SocketAddr::new(item.mesh.ip(), published);
        threads.push(first_success(2, item.host.netns(), move || Ok(whoami_tcp(mesh).is_ok())));
    }
    manager.shoal(&["service", "scale", "-d", &format!("{name}=1")])?.ok()?;
    let mut seen = Vec::new();
    for thread in threads {
        seen.push(thread.join().map_err(|_| anyhow!("a client thread panicked"))??);
    }
    let running = running_since(manager, &name)?;
    manager.shoal(&["service", "rm", &name])?.ok()?;
    let lag = |(way, at): (usize, f64)| (way, (at - running).max(0.0));
    Ok(seen.into_iter().map(lag).collect())
}

/// The time at which a condition first holds, in milliseconds since 1970.
fn first_success(
    way: usize,
    namespace: PathBuf,
    holds: impl Fn() -> Result<bool> + Send + 'static,
) -> JoinHandle<Result<(usize, f64)>> {
    thread::spawn(move || {
        in_namespace(&namespace, move || {
            let started = Instant::now();
            while !holds()? {
                ensure!(started.elapsed() < TIMEOUT, "not reached by {}", ACCESS_METHODS[way]);
                thread::sleep(POLL_PERIOD);
            }
            Ok((way, SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() * 1e3))
        })
    })
}

/// The first address of a name, as a container's resolver gives it.
pub(crate) fn look_up(name: &str) -> Result<Option<Ipv4Addr>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((RESOLVER, 53))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(&address_query(name))?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).context("no response from the resolver")?;
    // The relevant answer is the last in the message, and ends with its address.
    let count = u16::from_be_bytes([answer[6], answer[7]]);
    match answer[..length].last_chunk::<4>() {
        Some(address) if count > 0 => Ok(Some(Ipv4Addr::from(*address))),
        Some(_) => Ok(None),
        None => bail!("an answer of {length} bytes"),
    }
}

/// When the task of a service began to run, as its node says.
fn running_since(manager: &Host, service: &str) -> Result<f64> {
    let task = manager.wait_for_running(service, 1, LONG)?.remove(0);
    let shown = manager.run(&format!("inspect {}", task.id))?;
    let shown: serde_json::Value = serde_json::from_str(&shown)?;
    let at = shown[0]["Status"]["Timestamp"].as_str().context("the task has no timestamp")?;
    Ok((base::time::parse_rfc3339_ns(at).context("invalid timestamp")? / 1_000_000) as f64)
}

const RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
const PORT: u16 = 80;
const FIRST_PORT: u16 = 20_000;
const TIMEOUT: Duration = Duration::from_secs(30);
/// The clients share the CPUs with the servers, so they must not poll too fast.
const POLL_PERIOD: Duration = Duration::from_millis(5);
