//! Measures one TCP stream between containers in different sites, on each kind of path, beside the
//! same stream on an encrypted network within one site. It also measures an idle node behind NAT.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use integration::Uplink::{Home, NoUdp, Open, Random};
use integration::{Host, PlacedTask, Sites, deploy_everywhere, in_namespace, joined};

use crate::cpu::exact_cpu_time;
use crate::figure::{Figure, median};

const STREAM_TIME: Duration = Duration::from_secs(3);
const IDLE_TIME: Duration = Duration::from_secs(30);

/// # Errors
/// Fails if a cluster doesn't start, or a stream breaks.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let rate = |from: &PlacedTask<'_>, to: &PlacedTask<'_>| -> Result<f64> {
        // The first stream makes the pair find its direct path.
        let samples = (0..=rounds).map(|_| stream(from, to)).collect::<Result<Vec<_>>>()?;
        Ok(median(&samples[1..]))
    };
    let near = joined(1, 1)?;
    let tasks = deploy_everywhere(&near, "sealed", "--opt encrypted", "")?;
    let peer = Some((rate(&tasks[0], &tasks[1])?, "one site"));
    drop(near);
    let sites = Sites::new(&[Open, Home, Home, Random, NoUdp])?;
    sites.form_cluster()?;
    let mut figures = idle(sites.lab.host(2))?;
    let tasks = deploy_everywhere(&sites.lab, "back", "", "")?;
    for (path, to) in [("direct", 2), ("UDP relay", 3), ("TCP relay", 4)] {
        let name = format!("one stream between sites, {path}");
        figures.push(Figure {
            name,
            unit: "Gbit/s",
            ours: rate(&tasks[1], &tasks[to])?,
            peer,
            rounds,
        });
    }
    Ok(figures)
}

fn stream(from: &PlacedTask<'_>, to: &PlacedTask<'_>) -> Result<f64> {
    let address = to.address;
    let listener = in_namespace(&to.netns(), move || Ok(TcpListener::bind((address, 0))?))?;
    let address = listener.local_addr()?;
    let mut sender = in_namespace(&from.netns(), move || Ok(TcpStream::connect(address)?))?;
    let mut receiver = listener.accept()?.0;
    receiver.set_read_timeout(Some(STREAM_TIME * 10))?;
    let mut buffer = vec![0; 1 << 18];
    let chunk = buffer.clone();
    std::thread::spawn(move || while sender.write_all(&chunk).is_ok() {});
    let started = Instant::now();
    let mut bytes = 0;
    while started.elapsed() < STREAM_TIME {
        bytes += receiver.read(&mut buffer)?;
    }
    Ok(bytes as f64 * 8e-9 / started.elapsed().as_secs_f64())
}

fn idle(host: &Host) -> Result<Vec<Figure>> {
    let sample = || -> Result<(Duration, u64)> {
        let link = host.inside("ip", &["-s", "-j", "link", "show", "eth0"])?.json()?;
        let count = |way: &str| link[0]["stats64"][way]["packets"].as_u64().context("no counters");
        let netd = host.netd()?.as_raw().try_into()?;
        Ok((exact_cpu_time(host.pid()?)? + exact_cpu_time(netd)?, count("rx")? + count("tx")?))
    };
    std::thread::sleep(IDLE_TIME / 2);
    let before = sample()?;
    std::thread::sleep(IDLE_TIME);
    let after = sample()?;
    let figure = |name: &str, unit, total: f64| Figure {
        name: format!("{name} of an idle worker behind NAT"),
        unit,
        ours: total / IDLE_TIME.as_secs_f64(),
        peer: None,
        rounds: 1,
    };
    Ok(vec![
        figure("CPU", "%", after.0.saturating_sub(before.0).as_secs_f64() * 100.0),
        figure("packets", "1/s", (after.1 - before.1) as f64),
    ])
}
