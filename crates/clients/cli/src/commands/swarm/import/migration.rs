//! Runs the steps of one import until its goal is reached, and turns around if a step fails.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use serde_json::Value as Json;
use swarm_import::{
    Goal, ImportedVolume, NodeRequest, Phase, Side, Step, VolumeRequest, decide_fallback,
    decide_step,
};
use tokio::time::Instant;
use types::ErrorCode;

use super::clusters::Clusters;
use super::journal::Journal;
use super::{Import, SuppliedSecrets};
use crate::error::CliError;
use crate::output::printable;

pub(super) struct Migration<'a> {
    pub(super) clusters: &'a Clusters,
    pub(super) args: &'a Import,
    pub(super) secrets: &'a SuppliedSecrets,
    pub(super) journal: Journal,
    /// Shoal's tasks that ended before this move began. Their failures don't count against it.
    pub(super) earlier_tasks: BTreeSet<String>,
    wait_timeout: Duration,
}

/// The end of a wait.
pub(super) struct Deadline(Instant);

impl Deadline {
    pub(super) fn extended_by(self, extra: Duration) -> Self {
        Self(self.0 + extra)
    }
}

impl<'a> Migration<'a> {
    pub(super) fn new(
        clusters: &'a Clusters,
        args: &'a Import,
        secrets: &'a SuppliedSecrets,
        journal: Journal,
    ) -> Self {
        Self {
            clusters,
            args,
            secrets,
            journal,
            earlier_tasks: BTreeSet::new(),
            wait_timeout: args.wait_timeout.as_duration(),
        }
    }

    pub(super) async fn run(mut self, goal: Goal) -> Result<(), CliError> {
        if goal != Goal::Finish {
            let phase = Box::pin(self.phase_to_resume()).await?;
            if phase != self.journal.phase {
                self.journal.store(self.clusters, self.journal.run + 1, phase).await?;
            }
        }

        let first = self.journal.phase;
        let is_in_shoal = matches!(
            first,
            Phase::Starting(Side::Shoal) | Phase::Moved | Phase::Leaving(Side::Shoal)
        );
        if goal == Goal::Back && is_in_shoal {
            Box::pin(self.check_way_back()).await?;
        }
        if let Step::Start(side) = decide_step(first, goal) {
            Box::pin(self.check_volumes(side)).await?;
        }

        // Reading them now, before anything is stopped, adds no downtime.
        if goal == Goal::Apply {
            self.earlier_tasks = self.ended_tasks().await?;
        }

        let Err(error) = Box::pin(self.reach(goal)).await else { return Ok(()) };
        let is_in_control = self.journal.check(self.clusters).await.is_ok();
        let fallback = decide_fallback(first, self.journal.phase, goal).filter(|_| is_in_control);
        let Some(fallback) = fallback else {
            self.report_outage();
            return Err(error);
        };

        report(&format!("Undoing the move: {}", error.message));
        self.wait_timeout = self.wait_timeout.max(UNDO_TIMEOUT_MIN);
        // Both sides may be down, so the undo goes ahead even if the tasks can't be listed.
        if fallback == Goal::Apply {
            self.earlier_tasks = self.ended_tasks().await.unwrap_or_default();
        }
        if let Err(second) = Box::pin(self.reach(fallback)).await {
            error.print();
            self.report_outage();
            return Err(second.hint("fix this, and run the command again with --apply or --back"));
        }
        Err(error)
    }

    fn report_outage(&self) {
        if matches!(self.journal.phase, Phase::Leaving(_) | Phase::Starting(_)) {
            report("The services may be down in both clusters until --apply or --back succeeds.");
        }
    }

    async fn reach(&mut self, goal: Goal) -> Result<(), CliError> {
        let run = self.journal.run + 1;
        let mut next = Some(self.journal.phase);
        while let Some(phase) = next {
            let step = decide_step(phase, goal);
            // A command that is refused must not interrupt one that is running.
            if !matches!(step, Step::Refuse(_)) {
                self.journal.store(self.clusters, run, phase).await?;
            }
            self.perform(step).await?;
            next = step.next_phase();
        }
        Ok(())
    }

    async fn perform(&self, step: Step) -> Result<(), CliError> {
        match step {
            Step::Prepare => self.prepare().await,
            Step::Leave(side) => self.leave(side).await,
            Step::Start(side) => self.start(side).await,
            Step::Switch(Phase::Starting(side)) => self.check_reachable_volumes(side).await,
            Step::Switch(_) => Ok(()),
            Step::Settle => self.settle().await,
            Step::CheckBack => self.check_can_leave(Side::Shoal).await,
            Step::CheckFinish => self.check_finish().await,
            Step::Discard => self.discard().await,
            Step::Finish => self.finish().await,
            Step::Refuse(reason) => {
                Err(CliError::failed(format!("{}: {reason}", self.journal.record.name())))
            }
        }
    }

    /// Changes a service's spec, unless the service is gone or `change` returns `None`.
    ///
    /// The journal is checked after the service has been read. A command that takes over later
    /// writes the service too, so this write then fails on its version, however late it arrives.
    pub(super) async fn rewrite(
        &self,
        side: Side,
        name: &str,
        change: &dyn Fn(&Json) -> Option<Json>,
    ) -> Result<(), CliError> {
        let mut result = Ok(());
        let mut tried_version = Json::Null;
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let Some(service) = self.clusters.find(side, "service", name).await? else { break };
            // Swarm has no error code for an outdated version, so compare the versions instead.
            if service["Version"] == tried_version {
                break;
            }
            let Some(spec) = change(&service["Spec"]) else { return Ok(()) };

            self.journal.check(self.clusters).await?;
            result = self.clusters.update(side, "service", &service, &spec).await;
            if result.is_ok() {
                break;
            }
            tried_version = service["Version"].clone();
        }
        result
    }

    /// Fails unless this cluster still has the volumes that were copied.
    pub(super) async fn check_volumes(&self, side: Side) -> Result<(), CliError> {
        // A node that has been removed from the cluster isn't found.
        self.find_volume_error(side, |error| !error.is_not_found()).await
    }

    /// A node that is down must not keep an undo from starting the services on the other nodes.
    pub(super) async fn check_reachable_volumes(&self, side: Side) -> Result<(), CliError> {
        self.find_volume_error(side, |error| error.code == Some(ErrorCode::FailedPrecondition))
            .await
    }

    async fn find_volume_error(
        &self,
        side: Side,
        is_fatal: fn(&CliError) -> bool,
    ) -> Result<(), CliError> {
        for volume in self.journal.record.volumes.iter().filter(|volume| volume.is_copied) {
            let request = NodeRequest::CheckVolume(self.volume_request(volume), side);
            if let Err(error) = self.clusters.ask::<()>(&volume.node, &request, None).await
                && is_fatal(&error)
            {
                return Err(error);
            }
        }
        Ok(())
    }

    pub(super) fn volume_request(&self, volume: &ImportedVolume) -> VolumeRequest {
        let import = self.journal.id.clone();
        VolumeRequest { name: volume.name.clone(), import, run: self.journal.run }
    }

    pub(super) fn deadline(&self) -> Deadline {
        Deadline(Instant::now() + self.wait_timeout)
    }

    /// Waits before the next poll. Fails with `problem` if the deadline has passed.
    pub(super) async fn pause(&self, deadline: &Deadline, problem: &str) -> Result<(), CliError> {
        if Instant::now() >= deadline.0 {
            let hint = "if it only needs more time, raise --wait-timeout";
            return Err(CliError::timed_out(printable(problem)).hint(hint));
        }
        self.journal.check(self.clusters).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// Prints progress. A closed terminal or pipe must not end the command while services are stopped.
pub(super) fn report(line: &str) {
    let _ = writeln!(std::io::stdout(), "{}", printable(line));
}

/// A timeout that was too short for the move must not also end its undo.
const UNDO_TIMEOUT_MIN: Duration = Duration::from_secs(60);
const WRITE_ATTEMPTS_MAX: usize = 10;
/// Each wait during a handover adds up to this much downtime.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
