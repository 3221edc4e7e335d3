//! Sets up test clusters in stages: booted, joined, and running a service. It also parses the CLI's
//! lists.
//!
//! Each function returns only once the cluster has reached that stage.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::command::run;
use crate::host::Host;
use crate::lab::{Lab, program};
use crate::wait::{LONG, SHORT, eventually};

/// The image that every host of [`joined`] has.
pub const IMAGE: &str = "shoal/whoami:latest";

/// Starts `count` hosts whose daemons are running but not in a cluster.
///
/// # Errors
/// Fails if any step fails.
pub fn booted(count: usize) -> Result<Lab> {
    let lab = Lab::new(count)?;
    for host in lab.hosts() {
        host.spawn()?;
    }
    lab.hosts().iter().try_for_each(Host::wait_until_started)?;
    Ok(lab)
}

/// A cluster: managers first, then workers; each host has [`IMAGE`].
///
/// # Errors
/// Fails if any step fails.
pub fn joined(managers: usize, workers: usize) -> Result<Lab> {
    let lab = booted(managers + workers)?;
    let first = lab.host(1);
    first.shoal(&["swarm", "init", "--advertise-addr", first.address()])?.ok()?;
    first.run("volume backups --key")?;
    for (index, host) in lab.hosts().iter().enumerate().skip(1) {
        host.join(first, if index < managers { "manager" } else { "worker" })?;
    }
    load_image(&lab)?;
    lab.settle()?;
    Ok(lab)
}

/// Loads [`IMAGE`] on each host.
///
/// # Errors
/// Fails if any step fails.
pub fn load_image(lab: &Lab) -> Result<()> {
    let archive = lab.folder().join("whoami.tar");
    let whoami = program("whoami", "WHOAMI_BIN", true)?;
    run(Command::new(whoami).arg("image").arg(&archive), SHORT)?.ok()?;
    for host in lab.hosts() {
        let path = archive.to_str().context("the folder's name is no text")?;
        host.shoal(&["image", "load", "-q", "-i", path])?.ok()?;
    }
    Ok(())
}

/// A cluster with a service of so many replicas, all running.
///
/// # Errors
/// Fails if any step fails.
pub fn running(managers: usize, workers: usize, name: &str, replicas: usize) -> Result<Lab> {
    let lab = joined(managers, workers)?;
    let count = replicas.to_string();
    let args = ["service", "create", "-d", "--name", name, "--replicas", &count, IMAGE];
    lab.host(1).shoal(&args)?.ok()?;
    lab.host(1).wait_for_running(name, replicas, LONG)?;
    lab.settle()?;
    Ok(lab)
}

/// A task as `service ps` lists it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Task {
    pub id: String,
    pub name: String,
    pub node: String,
    pub desired: String,
    /// Without the time.
    pub state: String,
    pub error: String,
}

impl Task {
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.state == "Running" && self.desired == "Running"
    }
}

impl Host {
    /// Runs a command whose arguments are separated by spaces, and returns its output.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn run(&self, command: &str) -> Result<String> {
        self.attempt(command)?.ok()
    }

    /// Like [`Host::run`], for a command that may fail.
    ///
    /// # Errors
    /// Fails if it cannot be run or does not end in time.
    pub fn attempt(&self, command: &str) -> Result<crate::CommandOutput> {
        self.shoal(&command.split_whitespace().collect::<Vec<_>>())
    }

    /// Joins the cluster of `manager` in a role.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn join(&self, manager: &Self, role: &str) -> Result<()> {
        self.join_with(manager, role, &["--advertise-addr", self.address()])
    }

    /// Joins with these address options. Without any, the node detects its address.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn join_with(&self, manager: &Self, role: &str, options: &[&str]) -> Result<()> {
        let token = manager.shoal(&["swarm", "join-token", "-q", role])?.ok()?;
        let remote = format!("{}:2377", manager.address());
        let args = [&["swarm", "join", "--token", token.trim()], options, &[&remote]].concat();
        self.shoal(&args)?.ok().map(drop)
    }

    /// The VXLAN network identifier of a network.
    ///
    /// # Errors
    /// Fails if it has none.
    pub fn vni(&self, network: &str) -> Result<u32> {
        let shown = self.shoal(&["network", "inspect", network])?.json()?;
        let option = &shown[0]["Options"]["com.docker.network.driver.overlay.vxlanid_list"];
        Ok(option.as_str().with_context(|| format!("no identifier: {shown}"))?.parse()?)
    }

    /// Waits until so many nodes are ready.
    ///
    /// # Errors
    /// Fails if they are not in time.
    pub fn wait_for_nodes(&self, count: usize, deadline: Duration) -> Result<()> {
        eventually(&format!("{count} ready nodes"), deadline, || {
            let lines = self.shoal(&["node", "ls", "--format", "{{.Status}}"])?.lines()?;
            Ok(lines.iter().filter(|status| status.starts_with("Ready")).count() == count)
        })
    }

    /// The host name of the leader, as this host sees it.
    ///
    /// # Errors
    /// Fails if there is none.
    pub fn leader(&self) -> Result<String> {
        let format = "{{.Hostname}} {{.ManagerStatus}}";
        let lines = self.shoal(&["node", "ls", "--format", format])?.lines()?;
        let leader = lines.iter().find_map(|line| line.strip_suffix(" Leader"));
        leader.map(str::to_owned).with_context(|| format!("no leader in {lines:?}"))
    }

    /// All tasks of a service, old ones too.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn tasks(&self, service: &str) -> Result<Vec<Task>> {
        let args = ["service", "ps", "--no-trunc", "--format", TASK_FORMAT, service];
        self.shoal(&args)?.lines()?.iter().map(|line| parse_task(line)).collect()
    }

    /// The tasks of a service that run.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn running_tasks(&self, service: &str) -> Result<Vec<Task>> {
        Ok(self.tasks(service)?.into_iter().filter(Task::is_running).collect())
    }

    /// Waits until exactly this many tasks of a service are running, and returns them.
    ///
    /// # Errors
    /// Fails if they do not in time.
    pub fn wait_for_running(
        &self,
        service: &str,
        count: usize,
        deadline: Duration,
    ) -> Result<Vec<Task>> {
        eventually(&format!("{count} running tasks of {service}"), deadline, || {
            let tasks = self.tasks(service)?;
            let running: Vec<Task> =
                tasks.iter().filter(|task| task.is_running()).cloned().collect();
            let others = tasks.iter().any(|task| task.desired == "Running" && !task.is_running());
            if running.len() != count || others {
                bail!("{tasks:#?}");
            }
            Ok(Some(running))
        })
    }

    /// How many running tasks each node has.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn spread(&self, service: &str) -> Result<BTreeMap<String, usize>> {
        let mut counts = BTreeMap::new();
        for task in self.running_tasks(service)? {
            *counts.entry(task.node).or_insert(0) += 1;
        }
        Ok(counts)
    }
}

const TASK_FORMAT: &str = "{{.ID}}\t{{.Name}}\t{{.Node}}\t{{.DesiredState}}\t\
                           {{.CurrentState}}\t{{.Error}}";

fn parse_task(line: &str) -> Result<Task> {
    let cells: Vec<&str> = line.split('\t').collect();
    let [id, name, node, desired, state, error] = cells[..] else {
        bail!("`service ps` printed `{line}`")
    };
    Ok(Task {
        id: id.to_owned(),
        name: name.to_owned(),
        node: node.to_owned(),
        desired: desired.to_owned(),
        state: state.split(' ').next().unwrap_or_default().to_owned(),
        error: error.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_service_ps_is_read() {
        let line = "abc\tweb.1\th1\tShutdown\tFailed 3 seconds ago\t\"exit\"";
        let task = parse_task(line).unwrap();
        assert_eq!((task.name.as_str(), task.state.as_str()), ("web.1", "Failed"));
        assert!(!task.is_running());
        assert!(parse_task("x").is_err());
    }
}
