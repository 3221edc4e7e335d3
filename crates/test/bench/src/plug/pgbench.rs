//! The throughput of pgbench with and without replication.
//!
//! Primary and standby share this machine's CPUs and disk, so the standby's work counts against
//! the database too.

use anyhow::{Context, Result};
use integration::{Bank, Host, joined};

use crate::figure::{Figure, median};

/// Two periods of syncs.
const RUN_SECONDS: &str = "20";

/// Alternates `rounds` times between a run without replication and one with it.
///
/// # Errors
/// Fails if pgbench is not installed or fails.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = joined(1, 1)?;
    let bank = Bank::without_load(&lab, &[])?;
    pgbench(bank.primary()?, &["--initialize", "--scale=10"])?;
    let mut plain = Vec::new();
    let mut replicated = Vec::new();
    for _ in 0..rounds {
        bank.set_labels(&["shoal.copies=1"])?;
        bank.standby()?;
        replicated.push(transactions_per_second(bank.primary()?)?);
        bank.set_labels(&[])?;
        plain.push(transactions_per_second(bank.primary()?)?);
    }
    let plain = median(&plain);
    let replicated = median(&replicated);
    let figure = |name: &str, unit, ours| Figure {
        name: format!("pgbench, scale 10, 4 clients: {name}"),
        unit,
        ours,
        peer: None,
        rounds,
    };
    Ok(vec![
        figure("without replication", "tx/s", plain),
        figure("with replication", "tx/s", replicated),
        figure("throughput that remains", "%", 100.0 * replicated / plain),
    ])
}

fn transactions_per_second(host: &Host) -> Result<f64> {
    // The previous run's writes must not slow this one down.
    nix::unistd::sync();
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
