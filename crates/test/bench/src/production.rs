//! Starts clusters of real daemons that log as much as they do in production.
//!
//! The tests' daemons log at the debug level, which costs more than an idle node does.

use anyhow::{Context, Result};
use integration::{Host, LONG, Lab, eventually, load_image};

pub(crate) fn cluster_of(managers: usize, workers: usize) -> Result<Lab> {
    cluster_with_log(managers, workers, "info")
}

pub(crate) fn cluster_with_log(managers: usize, workers: usize, level: &str) -> Result<Lab> {
    let lab = Lab::new(managers + workers)?;
    for host in lab.hosts() {
        host.set_daemon_options(&["--log-level", level]);
        host.start()?;
    }
    let first = lab.host(1);
    first.shoal(&["swarm", "init", "--advertise-addr", first.address()])?.ok()?;
    for (index, host) in lab.hosts().iter().enumerate().skip(1) {
        host.join(first, if index < managers { "manager" } else { "worker" })?;
    }
    load_image(&lab)?;
    eventually("a leader", LONG, || Ok(first.leader().is_ok()))?;
    Ok(lab)
}

/// Asks the managers in turn, since one of them may be down.
pub(crate) fn leader_of(lab: &Lab) -> Result<&Host> {
    let name = lab.hosts().iter().find_map(|host| host.leader().ok()).context("no leader")?;
    lab.hosts().iter().find(|host| host.name() == name).context("the leader is not in the lab")
}
