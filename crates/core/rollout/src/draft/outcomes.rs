//! Stores each version's outcome. Nothing else writes one.

use state::Revert;
use types::delivery::{HoldCause, VersionOutcome};
use types::{Feature, Task, TaskState, UpdateState, VersionCause};

use super::Draft;
use crate::event::{SpecChange, has_tasks_of};
use crate::tasks::{monitor_period, runs_version};

impl Draft<'_> {
    /// Settles the version before the change, since the change resets the status that shows how it
    /// did, and gives the new version its first outcome.
    pub(super) fn record_outcomes(&mut self, change: &SpecChange<'_>) {
        let before = change.before.number;
        let outcome = self.judge(change);
        self.set_outcome(before, outcome);
        self.keep_good_revision(change, outcome);

        // A deploy that changes a config and then the service completes one version in two steps.
        if self.version() != before || change.replaces(change.before) {
            self.record_new_version(change);
        }

        let history = self.view.history(self.stored);
        let delivery = &mut self.service.delivery;
        delivery.outcomes.retain(|number, _| history.version(*number).is_some());
        delivery.superseded_failures.retain(|number| history.version(*number).is_some());
    }

    /// A version has worked once a task has lasted its monitor period, or has completed. For
    /// example, one that was deployed at zero replicas stays on trial.
    fn judge(&self, change: &SpecChange<'_>) -> VersionOutcome {
        let old = change.old;
        let has_lasted = |task: &Task| {
            let is_steady = self.view.is_ready(task)
                && self.now.since(task.meta.updated) >= monitor_period(&old.spec);
            let has_completed =
                task.status.state == TaskState::Complete && !old.spec.is_crash(&task.status);
            (is_steady || has_completed) && runs_version(self.view, task, old)
        };
        // Its tasks may be gone by now. An edit of the ports shows as an update that took no time.
        let has_passed_update = old.update.as_ref().is_some_and(|update| {
            matches!(update.state, UpdateState::Completed | UpdateState::RollbackCompleted)
                && update.completed != update.started
                && (old.wanted_replicas() != Some(0) || old.is_asleep())
        });

        match self.view.version_outcome(old, change.before.number) {
            _ if change.has_failed => VersionOutcome::Failed,
            VersionOutcome::Worked => VersionOutcome::Worked,
            _ if has_passed_update || self.tasks().any(has_lasted) => VersionOutcome::Worked,
            _ => VersionOutcome::OnTrial,
        }
    }

    fn keep_good_revision(&mut self, change: &SpecChange<'_>, outcome: VersionOutcome) {
        let is_good = outcome == VersionOutcome::Worked
            || outcome == VersionOutcome::OnTrial
                && !self.view.has_worked_before(&self.service, change.before.number);
        if is_good && !change.spec.mode.is_job() && self.view.supports(Feature::RunOutcomes) {
            self.service.delivery.good_revision = Some(change.old.revision);
        }
    }

    /// An edit that replaces no tasks inherits a success. A rollback also inherits a failure, so
    /// returning to a failed version doesn't make it good.
    fn record_new_version(&mut self, change: &SpecChange<'_>) {
        let history = self.view.history(self.stored);
        let Some(current) = history.current() else { return };
        let is_rollback = current.cause != VersionCause::Update;
        let mut earlier = history.versions.iter().filter(|it| it.number < current.number);
        let origin = earlier.rfind(|it| !change.replaces(it));
        let origin = origin.filter(|it| is_rollback || it.number == change.before.number);

        let inherited = origin.map(|it| self.view.version_outcome(&self.service, it.number));
        let outcome = match inherited {
            Some(VersionOutcome::Worked) => VersionOutcome::Worked,
            Some(VersionOutcome::Failed) if is_rollback => VersionOutcome::Failed,
            _ => VersionOutcome::OnTrial,
        };
        self.set_outcome(current.number, outcome);

        // The next fallback would be the version that this rollback has interrupted.
        let is_bad = matches!(inherited, Some(VersionOutcome::Failed | VersionOutcome::Superseded));
        if is_rollback && is_bad && change.old.baseline().is_some() {
            self.supersede(change.before.number);
        }
    }

    /// The baseline ends with its update, but later rollbacks must skip the same versions.
    pub(super) fn supersede_versions_since_baseline(&mut self) {
        let Some(baseline) = &self.service.delivery.baseline else { return };

        let skipped = baseline.version + 1..self.version();
        let history = self.view.history(self.stored);
        for version in history.versions.iter().filter(|it| skipped.contains(&it.number)) {
            self.supersede(version.number);
        }
    }

    /// Stores what the decision about a held version means for it.
    pub(super) fn record_verdict(&mut self, version: u64, cause: HoldCause) {
        if cause.is_failure() {
            self.set_outcome(version, VersionOutcome::Failed);
        } else if !cause.is_accepted() {
            self.supersede(version);
        } else if self.service.delivery.outcomes.get(&version) != Some(&VersionOutcome::Worked) {
            self.set_outcome(version, VersionOutcome::OnTrial);
        }
    }

    /// The current version has failed, and the one that the rollback creates inherits a success.
    /// Undoing a restart creates none, and says nothing about the version.
    pub(super) fn record_automatic_rollback(&mut self, revert: &Revert) {
        let history = self.view.history(self.stored);
        let files = self.view.resolve_files(&revert.spec, &revert.files);
        let Some(failed) = history.current().filter(|it| !it.matches(&revert.spec, &files)) else {
            return;
        };

        self.set_outcome(failed.number, VersionOutcome::Failed);
        let has_worked = history.versions.iter().any(|it| {
            has_tasks_of(&revert.spec, &files, it)
                && self.view.version_outcome(&self.service, it.number) == VersionOutcome::Worked
        });
        let outcome = if has_worked { VersionOutcome::Worked } else { VersionOutcome::OnTrial };
        self.set_outcome(failed.number + 1, outcome);
    }

    fn supersede(&mut self, version: u64) {
        if !self.view.is_recorded_as_failed(&self.service, version) {
            self.set_outcome(version, VersionOutcome::Superseded);
        }
    }

    pub(super) fn set_outcome(&mut self, version: u64, outcome: VersionOutcome) {
        let outcomes = &mut self.service.delivery.outcomes;
        let is_storable = matches!(outcome, VersionOutcome::Failed | VersionOutcome::Superseded)
            || self.view.supports(Feature::RunOutcomes);
        match is_storable {
            true => outcomes.insert(version, outcome),
            false => outcomes.remove(&version),
        };
    }
}
