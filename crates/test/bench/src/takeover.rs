//! Measures the time from the loss of the leader until the next write is accepted, with real
//! daemons and networks.
//!
//! A write counts once a remaining manager has acknowledged it. The next trial starts when all
//! three managers are back.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use integration::{Host, IMAGE, LONG, Lab, eventually, joined};

use crate::figure::{Figure, median};

/// A new leader must have taken over by then.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Between two tries of the writer.
const RETRY_PERIOD: Duration = Duration::from_millis(20);

type Loss = fn(&Host) -> Result<()>;

/// `trials` of each kind.
///
/// # Errors
/// Fails if nobody takes over, or a manager does not come back.
pub fn measure(trials: usize) -> Result<Vec<Figure>> {
    let lab = joined(3, 0)?;
    let args = ["service", "create", "-d", "--name", "written", "--replicas", "0", IMAGE];
    lab.host(1).shoal(&args)?.ok()?;
    let kinds: [(&str, Loss, Loss); 2] =
        [("killed (kill -9)", Host::kill, Host::start), ("cut off", Host::cut, Host::reconnect)];
    let mut figures = Vec::new();
    for (what, lose, restore) in kinds {
        let mut waits = Vec::new();
        for trial in 0..trials {
            waits.push(lose_leader(&lab, trial, lose, restore)?);
        }
        let worst = waits.iter().copied().fold(0.0, f64::max);
        for (which, ours) in [("p50", median(&waits)), ("worst", worst)] {
            let name = format!("leader {what} to next accepted write, {which}");
            figures.push(Figure { name, unit: "ms", ours, peer: None, rounds: trials });
        }
    }
    Ok(figures)
}

fn lose_leader(lab: &Lab, trial: usize, lose: Loss, restore: Loss) -> Result<f64> {
    let name = lab.host(1).leader()?;
    let is_leader = |host: &&Host| host.name() == name;
    let leader =
        lab.hosts().iter().find(is_leader).context("the leader is not one of the hosts")?;
    let requested = lab.hosts().iter().find(|host| !is_leader(host)).context("no other host")?;
    let started = Instant::now();
    lose(leader)?;
    let label = format!("trial={trial}");
    let args = ["service", "update", "-d", "--label-add", &label, "written"];
    while requested.shoal(&args)?.code != 0 {
        if started.elapsed() > TIMEOUT {
            bail!("nobody took over from {name} within {} s", TIMEOUT.as_secs());
        }
        // Requests fail immediately, so sleep to leave CPU time for the election.
        std::thread::sleep(RETRY_PERIOD);
    }
    let took = started.elapsed();
    restore(leader)?;
    eventually("all managers to be back", LONG, || {
        let format = "{{.Status}} {{.ManagerStatus}}";
        let lines = requested.shoal(&["node", "ls", "--format", format])?.lines()?;
        let well = |line: &&String| *line == "Ready Leader" || *line == "Ready Reachable";
        Ok(lines.iter().filter(well).count() == 3)
    })?;
    // The manager that was down may not know the leader yet.
    eventually("its own view of the leader", LONG, || Ok(lab.host(1).leader().is_ok()))?;
    Ok(took.as_secs_f64() * 1e3)
}
