//! The throughput of pgbench with and without replication, and the writes that a failover would
//! lose.
//!
//! Primary and standby share this machine's CPUs and disk, so the standby's work counts against
//! the database too.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow};
use integration::{Bank, Host, LONG, eventually, joined};
use replication::Replica;

use super::percentiles;
use crate::figure::{Figure, median};

/// Two of the longest periods between syncs.
const RUN_SECONDS: &str = "20";

/// It doesn't divide a period, so the samples fall on all parts of it.
const SAMPLE_PERIOD: Duration = Duration::from_millis(230);

/// Alternates `rounds` times between a run with replication and one without it.
///
/// # Errors
/// Fails if pgbench is not installed or fails.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = joined(1, 1)?;
    let bank = Bank::without_load(&lab, &[])?;
    pgbench(bank.primary()?, &["--initialize", "--scale=10"])?;

    let mut plain = Vec::new();
    let mut replicated = Vec::new();
    let mut losses = Vec::new();
    for _ in 0..rounds {
        bank.set_labels(&["shoal.copies=1"])?;
        let copy = copy_dir(bank.standby()?)?;
        warm_up(bank.primary()?)?;
        replicated.push(run_and_sample_losses(bank.primary()?, &copy, &mut losses)?);

        // Without any label on the mount, the volume would keep the labels that it has.
        bank.set_labels(&["shoal.copies=0"])?;
        eventually("the removal of the copy", LONG, || Ok(!copy.exists()))?;
        warm_up(bank.primary()?)?;
        plain.push(transactions_per_second(bank.primary()?)?);
    }

    // The machine's speed drifts, so each run is compared with its neighbor.
    let shares: Vec<f64> =
        replicated.iter().zip(&plain).map(|(with, without)| 100.0 * with / without).collect();
    let (loss_p50, loss_p99) = percentiles(&losses)?;
    let figure = |name: &str, unit, ours| Figure {
        name: format!("pgbench, scale 10, 4 clients: {name}"),
        unit,
        ours,
        peer: None,
        rounds,
    };
    Ok(vec![
        figure("without replication", "tx/s", median(&plain)),
        figure("with replication", "tx/s", median(&replicated)),
        figure("throughput that remains", "%", median(&shares)),
        figure("the same, worst round", "%", shares.iter().copied().fold(f64::MAX, f64::min)),
        figure("the same, best round", "%", shares.iter().copied().fold(0.0, f64::max)),
        figure("loss in a failover, p50", "s", loss_p50),
        figure("loss in a failover, p99", "s", loss_p99),
    ])
}

fn copy_dir(standby: &Host) -> Result<PathBuf> {
    let mut copies = standby.data_dir().join("volumes/.copies").read_dir()?;
    Ok(copies.next().context("the standby has no copy")??.path().join(".copy"))
}

/// Returns the throughput. Meanwhile it samples the age of the standby's last committed sync, which
/// is what a failover at that moment would lose. All hosts share one clock.
fn run_and_sample_losses(primary: &Host, copy: &Path, losses: &mut Vec<f64>) -> Result<f64> {
    let is_over = AtomicBool::new(false);
    let sample = || -> Result<()> {
        while !is_over.load(Ordering::Relaxed) {
            let head = Replica::read_header(copy)?.context("the copy has disappeared")?;
            let saved = Duration::from_millis(head.moment_ms);
            losses.push(UNIX_EPOCH.elapsed()?.saturating_sub(saved).as_secs_f64());
            std::thread::sleep(SAMPLE_PERIOD);
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        let sampler = scope.spawn(sample);
        let throughput = transactions_per_second(primary);
        is_over.store(true, Ordering::Relaxed);
        sampler.join().map_err(|_| anyhow!("the sampler panicked"))?.and(throughput)
    })
}

/// New labels restart the database, and neither that nor the previous run may slow a run down.
fn warm_up(host: &Host) -> Result<()> {
    nix::unistd::sync();
    pgbench(host, &["--client=4", "--time=4"]).map(drop)
}

fn transactions_per_second(host: &Host) -> Result<f64> {
    let report = pgbench(host, &["--client=4", "--time", RUN_SECONDS])?;
    let figure = report.split("tps = ").nth(1).and_then(|rest| rest.split(' ').next());
    figure.and_then(|figure| figure.parse().ok()).context(report.clone())
}

fn pgbench(host: &Host, options: &[&str]) -> Result<String> {
    host.inside(
        &format!("{}/postgresql/pgbench", integration::servers_dir()?),
        &[&["--host=127.0.0.1", "--username=postgres"], options, &["postgres"]].concat(),
    )?
    .ok()
}
