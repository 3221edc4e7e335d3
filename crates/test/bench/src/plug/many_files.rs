//! A volume of 200,000 files: the pauses of its syncs, and a failover with the default limit.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use integration::{LONG, eventually, joined};

use super::service::{self, directory, wait_for_copy};
use super::{pauses, percentiles};
use crate::figure::Figure;

const DIRECTORIES: usize = 200;
const FILES_PER_DIRECTORY: usize = 1_000;

/// Appends to a file and replaces another, all over the volume, up to 100 times a second. Each
/// start notes the time between the last write that it finds and the last one that was made.
const PROGRAM: &str = "trap exit TERM; cd /data; \
    [ -e now ] && echo $(($(cat $0/now) - $(cat now))) >$0/lost; n=0; \
    while n=$((n + 7919)); do d=$((n % 200)); f=$((n / 200 % 1000)); echo $n >>$d/$f; \
    date +%s%3N >$d/next; cp $d/next $0/next; mv $d/next now; mv $0/next $0/now; sleep 0.01; done";

/// Watches 20 syncs for each of `rounds`.
///
/// # Errors
/// Fails if there is no copy, or no automatic failover.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = joined(1, 2)?;
    let primary = lab.host(2);
    service::create_volume(&lab, primary)?;
    for dir in 0..DIRECTORIES {
        let dir = directory(primary).join(dir.to_string());
        fs::create_dir(&dir)?;
        (0..FILES_PER_DIRECTORY)
            .try_for_each(|file| fs::write(dir.join(file.to_string()), "0\n"))?;
    }
    // A sync every 2 s gives enough pauses for a percentile in little time.
    service::start(&lab, &["shoal.max-loss=6s"], PROGRAM)?;
    wait_for_copy(&lab, lab.host(3))?;
    let seen = pauses(primary).len();
    eventually("the syncs", LONG * u32::try_from(rounds)?, || {
        std::thread::sleep(Duration::from_secs(1));
        Ok(pauses(primary).len() >= seen + 20 * rounds)
    })?;
    let pauses = pauses(primary).split_off(seen);
    let (p50, p99) = percentiles(&pauses)?;

    service::set_labels(&lab, &["shoal.max-loss=30s"])?;
    wait_for_copy(&lab, lab.host(3))?;
    // By then the period has adapted to the new limit.
    std::thread::sleep(Duration::from_secs(7));
    primary.pull_plug()?;
    let plugged = Instant::now();
    let lost = lab.folder().join("lost");
    fs::write(&lost, "")?;
    let lost_ms: f64 = integration::eventually("the failover", LONG, || {
        Ok(Some(fs::read_to_string(&lost)?.trim().parse().context("no task has started")?))
    })?;
    let figure = |name: &str, unit, ours, rounds| Figure {
        name: format!("200,000 files: {name}"),
        unit,
        ours,
        peer: None,
        rounds,
    };
    Ok(vec![
        figure("pause of a sync, p50", "ms", p50, pauses.len()),
        figure("pause of a sync, p99", "ms", p99, pauses.len()),
        figure("writes lost in a failover (limit 30)", "s", lost_ms / 1e3, 1),
        figure("task starts after the plug", "s", plugged.elapsed().as_secs_f64(), 1),
    ])
}
