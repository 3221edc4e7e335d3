//! Pins how often idle nodes wake up, because that is what their CPU time depends on.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Host, LONG, eventually, joined};

/// The longest period that most of a node's checks share.
const WINDOW: Duration = Duration::from_secs(5);
/// Wake-ups per second. About 24 and 11 are usual, and a timer of 100 ms would add at least 10.
const MANAGER_MAX: f64 = 32.0;
const WORKER_MAX: f64 = 19.0;

/// Returns how often each of the daemon's threads has gone to sleep.
fn sleeps(host: &Host) -> Result<BTreeMap<String, u64>> {
    let mut counts = BTreeMap::new();
    for thread in fs::read_dir(format!("/proc/{}/task", host.pid()?))?.flatten() {
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        if let Some(count) =
            status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"))
        {
            counts.insert(thread.file_name().to_string_lossy().into_owned(), count.trim().parse()?);
        }
    }
    ensure!(!counts.is_empty(), "the kernel doesn't count context switches");
    Ok(counts)
}

#[test]
fn idle_nodes_rarely_wake_up() {
    let lab = joined(1, 1).unwrap();
    let limits = [(lab.host(1), MANAGER_MAX), (lab.host(2), WORKER_MAX)];

    // The first windows still have the work that follows a join.
    eventually("a quiet period", LONG, || {
        let started = Instant::now();
        let before = [sleeps(lab.host(1))?, sleeps(lab.host(2))?];
        std::thread::sleep(WINDOW);

        for ((host, limit), before) in limits.iter().zip(before) {
            let now = sleeps(host)?;
            let new = now.iter().map(|(thread, count)| count - before.get(thread).unwrap_or(&0));
            let rate = new.sum::<u64>() as f64 / started.elapsed().as_secs_f64();
            println!("{} wakes up {rate:.0} times a second", host.name());
            ensure!(rate <= *limit, "{} wakes up {rate:.0} times a second", host.name());
        }
        Ok(true)
    })
    .unwrap();
}
