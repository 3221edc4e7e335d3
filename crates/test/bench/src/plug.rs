//! PostgreSQL with a copied volume: the cost of rounds, a move, a backup, and the loss of its host.
//!
//! Owns: the sizes, and what is timed. Does not know: how the data is checked.
//! Invariant: a time counts only if no transaction is missing that Shoal says is there.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use integration::{Bank, Host, Loss, joined};

use crate::figure::{Figure, median};

/// 1 GB.
const ACCOUNTS: usize = 1_000_000;

/// Of rounds that are watched, for each move and loss.
const WATCH: Duration = Duration::from_secs(120);

/// `rounds` moves and losses.
///
/// # Errors
/// When data is missing, or the database does not come back.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = joined(3, 0)?;
    let target = format!("shoal.backup={}/backups", lab.folder().display());
    let mut bank = Bank::open(&lab, ACCOUNTS, &["shoal.copies=1", &target])?;
    let mut figures = Vec::new();
    let mut add = |name: &str, unit, ours, rounds| {
        let name = format!("PostgreSQL, 1 GB, 100 tx/s: {name}");
        figures.push(Figure { name, unit, ours, peer: None, rounds });
    };
    let (home, holder) = (bank.home()?, bank.holder()?);
    let is_idle = |host: &&Host| ![home.name(), holder.name()].contains(&host.name());
    let third = lab.hosts().iter().find(is_idle).context("no third host")?;
    let (seen, began) = (pauses(home).len(), Instant::now());
    let before = [
        ("home", home, cpu(home)?),
        ("holder", holder, cpu(holder)?),
        ("third manager", third, cpu(third)?),
    ];
    std::thread::sleep(WATCH * u32::try_from(rounds)?);
    for (role, host, before) in before {
        let share = (cpu(host)? - before) / began.elapsed().as_secs_f64();
        add(&format!("whole daemon of the {role}"), "% of a core", share * 100.0, 1);
    }
    let mut pauses = pauses(home).split_off(seen);
    pauses.sort_by(f64::total_cmp);
    let p99 = pauses.get(pauses.len() * 99 / 100).context("no round was made")?;
    add("pause of a round, p50", "ms", median(&pauses), pauses.len());
    add("pause of a round, p99", "ms", *p99, pauses.len());
    let before = cpu(home)?;
    home.shoal(&["volume", "backup", "data"])?.ok()?;
    add("first backup, with its WAL", "s of CPU", cpu(home)? - before, 1);
    let (mut moves, mut losses) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        moves.push(bank.move_to(bank.holder()?)?.as_secs_f64());
        losses.push(bank.lose(Loss::Plug)?.as_secs_f64());
    }
    add("no answer during a move", "s", median(&moves), rounds);
    add("first answer after the plug", "s", median(&losses), rounds);
    Ok(figures)
}

/// Of all rounds that the daemon has logged.
fn pauses(host: &Host) -> Vec<f64> {
    let log = host.log();
    log.split("pause_ms=").skip(1).filter_map(|rest| rest.split(' ').next()?.parse().ok()).collect()
}

/// Seconds that the daemon has used.
fn cpu(host: &Host) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", host.pid()?))?;
    let ticks = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    Ok(ticks.map(str::parse::<f64>).sum::<Result<f64, _>>()? / 100.0)
}
