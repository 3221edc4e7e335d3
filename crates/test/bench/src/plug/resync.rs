//! The bytes that a former primary receives to become the standby of 1 GB with 1 % changed.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result};
use integration::{Host, LONG, eventually, joined};

use super::service::{self, directory, wait_for_copy};
use crate::figure::Figure;

const FILES: u64 = 100;
const FILE_BYTES: u64 = 10_000_000;
const PAGE_BYTES: u64 = 8_192;

/// # Errors
/// Fails if the volume does not move, fail over, or get a new copy.
pub fn measure() -> Result<Vec<Figure>> {
    let lab = joined(1, 2)?;
    let [manager, first, second] = [1, 2, 3].map(|number| lab.host(number));
    service::create_volume(&lab, first)?;
    let content = noise(FILE_BYTES)?;
    (0..FILES).try_for_each(|file| fs::write(directory(first).join(file.to_string()), &content))?;
    let before = received_bytes(second)?;
    service::start(&lab, &[], "trap exit TERM; sleep 9999 & wait")?;
    wait_for_copy(&lab, second)?;
    let whole = received_bytes(second)? - before;

    let before = received_bytes(first)?;
    manager.shoal(&["volume", "move", "data", second.name()])?.ok()?;
    change(second)?;
    wait_for_copy(&lab, first)?;
    let moved = received_bytes(first)? - before;

    second.pull_plug()?;
    eventually("the failover", LONG, || Ok(directory(first).exists()))?;
    change(first)?;
    let before = received_bytes(second)?;
    second.reconnect().and_then(|()| second.start())?;
    wait_for_copy(&lab, second)?;
    let failed_over = received_bytes(second)? - before;

    let figure = |(name, bytes): (&str, u64)| Figure {
        name: format!("1 GB, received by the standby: {name}"),
        unit: "%",
        ours: 100.0 * bytes as f64 / (FILES * FILE_BYTES) as f64,
        peer: None,
        rounds: 1,
    };
    let all = [
        ("first sync", whole),
        ("after a move, 1 % changed", moved),
        ("after a failover, 1 % changed", failed_over),
    ];
    Ok(all.map(figure).into())
}

fn noise(bytes: u64) -> Result<Vec<u8>> {
    let mut noise = Vec::new();
    File::open("/dev/urandom")?.take(bytes).read_to_end(&mut noise)?;
    Ok(noise)
}

/// Overwrites every hundredth page of each file.
fn change(host: &Host) -> Result<()> {
    let page = noise(PAGE_BYTES)?;
    for file in 0..FILES {
        let file = File::options().write(true).open(directory(host).join(file.to_string()))?;
        let mut offsets = (0..FILE_BYTES - PAGE_BYTES).step_by(100 * PAGE_BYTES as usize);
        offsets.try_for_each(|offset| file.write_all_at(&page, offset))?;
    }
    Ok(())
}

/// Counts everything on the host's interfaces, so hashes and the cluster's own traffic too.
fn received_bytes(host: &Host) -> Result<u64> {
    let table = host.inside("cat", &["/proc/net/dev"])?.ok()?;
    let interfaces = table.lines().filter_map(|line| line.split_once(':'));
    let received = |(_, counters): (&str, &str)| {
        Ok(counters.split_whitespace().next().context("no counter")?.parse::<u64>()?)
    };
    interfaces.filter(|(name, _)| name.trim() != "lo").map(received).sum()
}
