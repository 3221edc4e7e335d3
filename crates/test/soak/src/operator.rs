//! The administrator's side of the test: runs `shoal`, reads its output, and follows the manual's
//! procedures. A procedure checks that its commands have had their effect.

use std::fs;

use anyhow::{Context, Result, ensure};
use integration::{CommandOutput, containers, program};
use serde::Deserialize;

use crate::checks::expect_effect;
use crate::machine::Machine;
use crate::shop::VOLUME;
use crate::world::{World, shell};

/// A row of `shoal status`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Problem {
    pub kind: String,
    pub message: String,
    pub hint: String,
}

impl Problem {
    /// The commands in the hint, without the leading `shoal`.
    pub(crate) fn commands(&self) -> impl Iterator<Item = &str> {
        self.hint.split('`').skip(1).step_by(2).filter_map(|text| text.strip_prefix("shoal "))
    }
}

impl Machine<'_> {
    /// Runs a command on this host, and records it in the journal.
    pub(crate) fn attempt(self, command: &str) -> Result<CommandOutput> {
        self.world.note(&format!("{self}$ shoal {command}"));
        let output = self.host().attempt(command)?;
        self.world.note(&format!("exit {}: {}{}", output.code, output.out, output.err));
        Ok(output)
    }

    pub(crate) fn run(self, command: &str) -> Result<String> {
        Ok(self.attempt(command)?.ok()?.trim().to_owned())
    }

    pub(crate) fn problems(self) -> Result<Vec<Problem>> {
        let output = self.host().attempt("status --format json")?;
        ensure!(output.code == 0 || !output.out.is_empty(), "status: {}", output.err);
        Ok(output.out.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
    }

    pub(crate) fn unlock(self) -> Result<()> {
        if self.host().run("info --format {{.Swarm.LocalNodeState}}")?.trim() == "locked" {
            let shoal = program("shoal", "SHOAL_BIN", false)?;
            let key = self.world.path("unlock.key");
            shell("$1 -H unix://$2 swarm unlock <$3", &[&shoal, &self.host().socket(), &key])?;
        }
        Ok(())
    }

    pub(crate) fn join(self) -> Result<()> {
        let others = self.world.nodes().filter(|node| node.is_manager() && *node != self);
        let manager = others.min_by_key(|node| node.number).context("no other manager")?;
        let role = if self.is_manager() { "manager" } else { "worker" };
        let token = manager.run(&format!("swarm join-token -q {role}"))?;
        self.run(&format!("swarm join --token {token} {}", manager.address())).map(drop)
    }

    /// Drains the node in one of the manual's two ways, and returns at the manual's signal that the
    /// host can be switched off.
    pub(crate) fn drain(self) -> Result<()> {
        let world = self.world;
        let has_command = self.host().attempt("node drain --help")?.code == 0;
        if has_command && world.random_below(3) > 0 {
            world.run(&format!("node drain {self}"))?;
        } else {
            world.run(&format!("node update --availability drain {self}"))?;
            world.retry(120, || {
                let text = world.query(&format!("explain node {self}"))?;
                ensure!(text.contains("no tasks are left"), "{text}");
                Ok(())
            })?;
        }

        expect_effect(containers(self.host())?.is_empty(), "a drained node still runs a task")?;
        expect_effect(world.primary()? != self, "a drained node still has the volume")
    }

    pub(crate) fn activate(self) -> Result<()> {
        let command = format!("node update --availability active {self}");
        self.world.retry(60, || self.world.run(&command)).map(drop)
    }
}

impl World {
    /// Boots all nodes, and makes them a cluster.
    pub(crate) fn form_cluster(&self) -> Result<()> {
        self.nodes().try_for_each(Machine::power_on)?;
        // Frequent snapshots make them overlap with every fault.
        self.node(1).run("swarm init --snapshot-interval 20")?;
        self.node(1).run("volume backups --key")?;
        self.nodes().skip(1).try_for_each(Machine::join)?;
        if self.plan.has_autolock { self.turn_on_autolock() } else { Ok(()) }
    }

    pub(crate) fn turn_on_autolock(&self) -> Result<()> {
        self.run("swarm update --autolock")?;
        Ok(fs::write(self.path("unlock.key"), self.run("swarm unlock-key -q")?)?)
    }

    pub(crate) fn running_managers(&self) -> impl Iterator<Item = Machine<'_>> {
        self.nodes().filter(|node| node.is_manager() && node.is_running())
    }

    pub(crate) fn manager(&self) -> Result<Machine<'_>> {
        self.running_managers().next().context("no manager is running")
    }

    /// Runs a command on a manager, and records it in the journal.
    pub(crate) fn run(&self, command: &str) -> Result<String> {
        self.manager()?.run(command)
    }

    /// Runs a command that changes nothing, and leaves it out of the journal.
    pub(crate) fn query(&self, command: &str) -> Result<String> {
        Ok(self.manager()?.host().run(command)?.trim().to_owned())
    }

    fn named(&self, name: &str) -> Result<Machine<'_>> {
        let node = self.nodes().find(|node| node.host().name() == name);
        node.with_context(|| format!("`{name}` is not a node"))
    }

    pub(crate) fn leader(&self) -> Result<Machine<'_>> {
        self.retry(60, || self.named(&self.manager()?.host().leader()?))
    }

    /// A column of the volume's row. A former primary lists it too, until it has cleaned up.
    fn volume_column(&self, column: &str) -> Result<String> {
        let mut cells = self.manager()?.host().volume_column(VOLUME, column)?;
        ensure!(cells.len() == 1, "the volume is listed {} times", cells.len());
        Ok(cells.remove(0))
    }

    pub(crate) fn primary(&self) -> Result<Machine<'_>> {
        self.retry(60, || self.named(&self.volume_column("Node")?))
    }

    /// Waits for a standby that has a complete copy.
    pub(crate) fn standby(&self) -> Result<Machine<'_>> {
        self.retry(120, || {
            let copy = self.volume_column("Copy")?;
            let complete = copy.split_once(", ").filter(|(_, age)| age.ends_with(" s old"));
            self.named(complete.with_context(|| format!("the copy is: {copy}"))?.0)
        })
    }

    /// Moves the database to a node that fits, unless it is on one, and returns that node.
    pub(crate) fn place_database(&self, fits: impl Fn(Machine<'_>) -> bool) -> Result<Machine<'_>> {
        let primary = self.primary()?;
        if fits(primary) {
            return Ok(primary);
        }

        let target = self.any_node(fits)?;
        self.run(&format!("volume move {VOLUME} {target}"))?;
        expect_effect(self.primary()? == target, "the volume has not moved")?;
        crate::checks::recover(self)?;
        self.standby()?;
        Ok(target)
    }

    /// Puts the database on a node whose loss leaves the cluster with a leader.
    pub(crate) fn dispensable_primary(&self) -> Result<Machine<'_>> {
        self.place_database(|node| !node.is_manager() || self.plan.shape.has_spare_managers())
    }
}
