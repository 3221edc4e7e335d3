//! Counts the elections among three healthy managers while every core is busy.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{IMAGE, Lab};

use crate::figure::Figure;
use crate::production::cluster_of;

/// # Errors
/// Fails if the cluster cannot be formed.
pub fn measure(duration: Duration) -> Result<Vec<Figure>> {
    let lab = cluster_of(3, 0)?;
    lab.host(1).run(&format!("service create -d --name written --replicas 0 {IMAGE}"))?;
    let first_term = last_term(&lab);
    ensure!(first_term > 0, "the managers have not logged their term");
    let is_over = AtomicBool::new(false);
    let cores = std::thread::available_parallelism()?.get();
    let failed = std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let failed = count_failed_writes(&lab, duration);
        is_over.store(true, Ordering::Relaxed);
        failed
    });
    let figure = |what: &str, unit, count: u64| {
        let name = format!("{what} in {} minutes with all cores busy", duration.as_secs() / 60);
        Figure { name, unit, ours: count as f64, peer: None, rounds: 1 }
    };
    Ok(vec![
        figure("elections", "terms", last_term(&lab) - first_term),
        figure("failed writes", "writes", failed),
    ])
}

/// Writes once a second, through each manager in turn.
fn count_failed_writes(lab: &Lab, duration: Duration) -> u64 {
    let started = Instant::now();
    let hosts = lab.hosts().iter().cycle().take_while(|_| started.elapsed() < duration);
    let mut failed = 0;
    for (number, host) in hosts.enumerate() {
        let written = host.run(&format!("service update -d --label-add write={number} written"));
        failed += u64::from(written.is_err());
        std::thread::sleep(Duration::from_secs(1));
    }
    failed
}

/// The highest Raft term that any manager has logged.
fn last_term(lab: &Lab) -> u64 {
    let logs: String = lab.hosts().iter().map(|host| host.log()).collect();
    let changes = logs.lines().filter(|line| line.contains("leadership changed"));
    let words = changes.flat_map(str::split_whitespace);
    words.filter_map(|word| word.strip_prefix("term=")?.parse().ok()).max().unwrap_or_default()
}
