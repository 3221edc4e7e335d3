//! Runs PostgreSQL on a replicated volume, and measures syncs, moves, a backup, and the loss of its
//! host.
//!
//! A time counts only if the database still has every transaction that Shoal says it has.

pub mod many_files;
pub mod pgbench;
pub mod resync;
mod service;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::{Bank, Host, Loss, joined};
use types::VolumePolicy;

use crate::cpu::{children_ms, cpu_ms};
use crate::docker::find_program;
use crate::figure::{Figure, median};

/// 1 GB.
const ACCOUNTS: usize = 1_000_000;

/// How long syncs are watched before each move and each loss.
const WATCH: Duration = Duration::from_secs(120);
/// How long the daemons are watched before the volume has a copy.
const BASELINE: Duration = Duration::from_secs(60);

/// `rounds` moves and losses.
///
/// # Errors
/// Fails if data is missing, or the database does not come back.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = joined(3, 0)?;
    let mut bank = Bank::open(&lab, ACCOUNTS, &[])?;
    let baseline = cpu_shares(lab.hosts(), BASELINE)?;
    let target = format!("shoal.backup={}/backups", lab.folder().display());
    bank.set_labels(&["shoal.copies=1", &target])?;
    let primary = bank.primary()?;
    let standby = bank.standby()?;
    let seen = pauses(primary).len();
    let shares = cpu_shares(lab.hosts(), WATCH * u32::try_from(rounds)?)?;
    let mut figures = pause_figures(&pauses(primary).split_off(seen))?;
    let mut both = 0.0;
    for (role, host) in [("home", primary), ("holder", standby)] {
        let at =
            lab.hosts().iter().position(|item| item.name() == host.name()).context("no host")?;
        let added = shares[at] - baseline[at];
        figures.push(figure(&format!("whole daemon of the {role}"), SHARE, shares[at], 1));
        figures.push(figure(&format!("copying, on the {role}"), SHARE, added, 1));
        both += added;
    }
    let data = primary.data_dir().join("volumes/data/_data");
    let peer = find_program("rsync").map(|_| rsync_share(&data, lab.folder())).transpose()?;
    figures.push(Figure { peer, ..figure("replication on both nodes", SHARE, both, 1) });
    figures.push(backup(primary, &data, lab.folder())?);
    let mut moves = Vec::new();
    let mut losses = Vec::new();
    // Otherwise the first move would wait for both backups to be flushed to disk.
    nix::unistd::sync();
    for _ in 0..rounds {
        moves.push(bank.move_to(bank.standby()?)?.as_secs_f64());
        losses.push(bank.lose(Loss::Plug)?.as_secs_f64());
    }
    for (name, times) in [("no answer in a move", moves), ("answer after the plug", losses)] {
        let longest = times.iter().copied().fold(0.0, f64::max);
        figures.push(figure(&format!("{name}, p50"), "s", median(&times), rounds));
        figures.push(figure(&format!("{name}, max"), "s", longest, rounds));
    }
    Ok(figures)
}

fn figure(name: &str, unit: &'static str, ours: f64, rounds: usize) -> Figure {
    Figure { name: format!("PostgreSQL, 1 GB, 100 tx/s: {name}"), unit, ours, peer: None, rounds }
}

/// The pauses of all syncs that the daemon has logged.
fn pauses(host: &Host) -> Vec<f64> {
    let log = host.log();
    log.split("pause_ms=").skip(1).filter_map(|rest| rest.split(' ').next()?.parse().ok()).collect()
}

/// The median and the 99th percentile.
fn percentiles(pauses: &[f64]) -> Result<(f64, f64)> {
    let mut sorted = pauses.to_vec();
    sorted.sort_by(f64::total_cmp);
    let p99 = *sorted.get(sorted.len() * 99 / 100).context("no sync was recorded")?;
    Ok((median(&sorted), p99))
}

fn pause_figures(pauses: &[f64]) -> Result<Vec<Figure>> {
    let (p50, p99) = percentiles(pauses)?;
    Ok(vec![
        figure("pause of a round, p50", "ms", p50, pauses.len()),
        figure("pause of a round, p99", "ms", p99, pauses.len()),
    ])
}

fn daemon_ms(host: &Host) -> Result<f64> {
    cpu_ms(host.pid()?)
}

fn share(cpu_ms: f64, time: Duration) -> f64 {
    cpu_ms / time.as_secs_f64() / 10.0
}

/// Watches the daemons for so long.
fn cpu_shares(hosts: &[Host], time: Duration) -> Result<Vec<f64>> {
    let before = hosts.iter().map(daemon_ms).collect::<Result<Vec<_>>>()?;
    let started = Instant::now();
    std::thread::sleep(time);
    let item = |(host, before)| Ok(share(daemon_ms(host)? - before, started.elapsed()));
    hosts.iter().zip(before).map(item).collect()
}

/// The CPU share of both ends of an rsync that runs once per sync period and sends deltas. Unlike
/// Shoal, it neither encrypts nor captures a single moment.
fn rsync_share(data: &Path, scratch: &Path) -> Result<(f64, &'static str)> {
    let period = VolumePolicy::default().sync_period().as_duration();
    let mut rsync = Command::new("rsync");
    rsync.args(["-a", "--delete", "--inplace", "--no-whole-file"]).arg(data).arg(scratch);
    peer_ms(&mut rsync, RSYNC_VANISHED)?;
    std::thread::sleep(period);
    let taken = peer_ms(&mut rsync, RSYNC_VANISHED)?;
    #[expect(clippy::disallowed_methods, reason = "the test's own files")]
    std::fs::remove_dir_all(scratch.join("_data"))?;
    Ok((share(taken, period), "rsync"))
}

fn backup(primary: &Host, data: &Path, scratch: &Path) -> Result<Figure> {
    let before = daemon_ms(primary)?;
    primary.shoal(&["volume", "backup", "data"])?.ok()?;
    let ours =
        figure("first backup, with its WAL", "s of CPU", (daemon_ms(primary)? - before) / 1e3, 1);
    let Some(program) = find_program("restic") else { return Ok(ours) };
    let restic = || {
        let mut restic = Command::new(&program);
        restic
            .env("RESTIC_PASSWORD", "bench")
            .args(["--no-cache", "-r"])
            .arg(scratch.join("restic"));
        restic
    };
    peer_ms(restic().arg("init"), 0)?;
    let taken = peer_ms(restic().arg("backup").arg(data), RESTIC_VANISHED)?;
    Ok(Figure { peer: Some((taken / 1e3, "restic")), ..ours })
}

fn peer_ms(command: &mut Command, harmless_code: i32) -> Result<f64> {
    let before = children_ms()?;
    let status = command.stdout(Stdio::null()).status()?;
    ensure!(status.success() || status.code() == Some(harmless_code), "{command:?}: {status}");
    Ok(children_ms()? - before)
}

const SHARE: &str = "% of a core";

/// Exit codes after a file has gone during the run, as a database's log files do.
const RSYNC_VANISHED: i32 = 24;
const RESTIC_VANISHED: i32 = 3;
