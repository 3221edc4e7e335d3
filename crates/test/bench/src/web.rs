//! Measures the HTTP proxy's CPU time per HTTPS request beside HAProxy and Traefik, and counts the
//! requests that are lost while the cluster changes.
//!
//! All proxies run on the same host in turn, in front of the same nginx task. h2load is the client.
//! Each logs every request: Shoal to memory, and the others to an output that is discarded.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine, joined,
};
use serde_json::json;
use testkit::servers::{HAPROXY, TRAEFIK, path_or_name};

use crate::cpu::exact_cpu_time;
use crate::figure::{Figure, median};

const NAME: &str = "shop.test";
const REQUESTS_PER_ROUND: u64 = 50_000;
const REQUESTS_DURING_CHANGES: u64 = 1_000_000;
const HTTP1: &str = "--h1 --clients 50";
const HTTP2: &str = "--clients 10 --max-concurrent-streams 10";

/// Another proxy, which is stopped when this is dropped.
struct Peer {
    name: &'static str,
    port: u16,
    process: Child,
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// # Errors
/// Fails if nginx or h2load is missing, or the cluster doesn't start.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let mut lab = joined(1, 1)?;
    lab.add_client()?;
    start_service(&lab)?;
    let peers = start_peers(&lab)?;
    let webd = std::fs::read_to_string(lab.host(2).run_dir().join("webd/webd.pid"))?.parse()?;
    let mut figures = Vec::new();
    for (protocol, options) in [("HTTP/1.1", HTTP1), ("HTTP/2", HTTP2)] {
        let cost = |pid: u32, port: u16| -> Result<f64> {
            let samples = (0..rounds).map(|_| cpu_per_request(&lab, pid, port, options));
            Ok(median(&samples.collect::<Result<Vec<_>>>()?))
        };
        let name = format!("CPU time per HTTPS request, {protocol}");
        let figure = Figure { name, unit: "µs", ours: cost(webd, 443)?, peer: None, rounds };
        for peer in &peers {
            let theirs = cost(peer.process.id(), peer.port)?;
            figures.push(Figure { peer: Some((theirs, peer.name)), ..figure.clone() });
        }
        figures.extend(peers.is_empty().then_some(figure));
    }
    drop(peers);
    figures.push(lost_requests(&lab)?);
    Ok(figures)
}

/// Runs nginx on the second host. It responds with 1 kB.
fn start_service(lab: &Lab) -> Result<()> {
    import_machine(lab)?;
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let paths = kinds.map(|kind| format!("{kind}_temp_path /data;")).concat();
    let server = format!("keepalive_requests 1000000; return 200 {};", "a".repeat(1_000));
    let config = format!(
        "daemon off; master_process off; pid /data/pid; events {{}} \
         http {{ access_log off; {paths} server {{ listen 8080; {server} }} }}"
    );
    let path = lab.folder().join("nginx.conf");
    std::fs::write(&path, config)?;
    let servers = integration::servers_dir()?;
    let manager = lab.host(1);
    manager.run(&format!("config create nginx {}", path.display()))?;
    manager.run(&format!(
        "service create --name shop --http {NAME}:8080 --config nginx --user postgres \
         --constraint node.role==worker --publish mode=host,published=8080,target=8080 \
         --mount type=bind,source={servers},target=/servers,readonly \
         {MACHINE_MOUNT} {MACHINE_IMAGE} /servers/usr/sbin/nginx -e stderr -c /nginx"
    ))?;
    wait_until_served(lab, 443)
}

/// Starts the peers that are installed.
fn start_peers(lab: &Lab) -> Result<Vec<Peer>> {
    let file = |name: &str| lab.folder().join(name).display().to_string();
    let now = base::Timestamp(std::time::UNIX_EPOCH.elapsed()?.as_millis().try_into()?);
    let (ca, key) = pki::web::generate_ca("bench", now)?;
    let pair = pki::web::issue((&ca, &key), NAME, now)?;
    let pem = file("pair.pem");
    std::fs::write(&pem, pair.chain + &pair.key)?;
    let task = format!("{}:8080", lab.host(2).address());
    let haproxy = format!(
        "global\n maxconn 1000\nlisten shop\n mode http\n option forwardfor\n http-reuse always\n \
         log stdout format raw local0\n option httplog\n \
         bind :8443 ssl crt {pem} alpn h2,http/1.1\n server task {task}\n"
    );
    std::fs::write(file("haproxy.cfg"), haproxy)?;
    let router = json!({ "rule": format!("Host(`{NAME}`)"), "service": "shop", "tls": {} });
    let service = json!({ "loadBalancer": { "servers": [{ "url": format!("http://{task}") }] } });
    let traefik = json!({
        "http": { "routers": { "shop": router }, "services": { "shop": service } },
        "tls": { "certificates": [{ "certFile": pem, "keyFile": pem }] },
    });
    std::fs::write(file("traefik.yml"), traefik.to_string())?;
    let traefik = format!(
        "--global.checknewversion=false --entrypoints.https.address=:9443 \
         --global.sendanonymoususage=false --accesslog=true --providers.file.filename={}",
        file("traefik.yml")
    );
    let commands = [
        ("HAProxy", 8443, path_or_name(HAPROXY), format!("-f {}", file("haproxy.cfg"))),
        ("Traefik", 9443, path_or_name(TRAEFIK), traefik),
    ];
    let mut peers = Vec::new();
    for (name, port, program, options) in commands {
        if lab.host(2).inside("which", &[program])?.code != 0 {
            eprintln!("{name} is not installed, so it is left out");
            continue;
        }
        let command = format!("{program} {options}");
        peers.push(Peer { name, port, process: spawn_in(lab.host(2), &command)? });
        wait_until_served(lab, port)?;
    }
    Ok(peers)
}

fn spawn_in(host: &Host, words: &str) -> Result<Child> {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", host.netns().display())).args(words.split(' '));
    Ok(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?)
}

fn wait_until_served(lab: &Lab, port: u16) -> Result<()> {
    eventually("the proxy", LONG, || Ok(send(lab, port, "--h1", 1)? == 1))
}

/// Returns the number of requests that have succeeded.
fn send(lab: &Lab, port: u16, options: &str, count: u64) -> Result<u64> {
    let address = lab.host(2).address();
    let args =
        format!("{options} --requests {count} --connect-to {address}:{port} https://{NAME}/");
    let output = lab.client().inside("h2load", &args.split(' ').collect::<Vec<_>>())?.ok()?;
    let counts = output.lines().find_map(|line| line.strip_prefix("status codes: "));
    Ok(counts.and_then(|it| it.split(' ').next()).context("h2load printed no result")?.parse()?)
}

fn cpu_per_request(lab: &Lab, pid: u32, port: u16, options: &str) -> Result<f64> {
    let before = exact_cpu_time(pid)?;
    let succeeded = send(lab, port, options, REQUESTS_PER_ROUND)?;
    ensure!(succeeded == REQUESTS_PER_ROUND, "only {succeeded} requests to port {port} succeeded");
    Ok((exact_cpu_time(pid)? - before).as_secs_f64() * 1e6 / succeeded as f64)
}

/// h2load doesn't connect again after HTTP/2's GOAWAY, so this uses HTTP/1.1.
fn lost_requests(lab: &Lab) -> Result<Figure> {
    let manager = lab.host(1);
    let door = lab.host(2);
    manager.run(
        "service update --constraint-rm node.role==worker --publish-rm mode=host,target=8080 \
        --update-order start-first --replicas 4 shop",
    )?;
    let change = || -> Result<()> {
        manager.run("service update --env-add A=1 shop")?;
        manager.run(&format!("node update --availability drain {}", door.name()))?;
        eventually("the drain", LONG, || {
            Ok(manager.spread("shop")?.get(manager.name()) == Some(&4))
        })?;
        door.stop()?;
        door.use_another_build()?;
        door.start()?;
        eventually("the new proxy", LONG, || {
            Ok(door.log().matches("starting the HTTP proxy").count() == 2)
        })
    };
    std::thread::scope(|scope| {
        let changing = scope.spawn(change);
        let mut sent = 0;
        let mut succeeded = 0;
        while sent < REQUESTS_DURING_CHANGES || !changing.is_finished() {
            succeeded += send(lab, 443, HTTP1, REQUESTS_PER_ROUND)?;
            sent += REQUESTS_PER_ROUND;
        }
        changing.join().ok().context("the changes have panicked")??;
        let name = format!("requests lost of {sent}, in an update, a drain and an upgrade");
        Ok(Figure {
            name,
            unit: "requests",
            ours: (sent - succeeded) as f64,
            peer: None,
            rounds: 1,
        })
    })
}
