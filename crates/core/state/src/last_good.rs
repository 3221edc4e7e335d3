//! Says which versions of a service worked, for baselines, a stack's rollback and hints.
//!
//! `apply` doesn't use these rules, so they can change without a new format level.

use std::sync::Arc;

use types::delivery::VersionOutcome;
use types::{Service, ServiceVersion, VersionCause};

use crate::Snapshot;

impl Snapshot {
    /// The stored outcome. That lags behind for the current version, which `rollout::has_failed`
    /// judges.
    #[must_use]
    pub fn version_outcome(&self, service: &Service, number: u64) -> VersionOutcome {
        match service.delivery.outcomes.get(&number).copied() {
            stored @ (None | Some(VersionOutcome::Superseded)) => {
                self.outcome_below_level_8(service, number, stored)
            }
            Some(outcome) => outcome,
        }
    }

    /// Release 0.5 stored neither a success nor a failure that the history shows anyway.
    fn outcome_below_level_8(
        &self,
        service: &Service,
        number: u64,
        stored: Option<VersionOutcome>,
    ) -> VersionOutcome {
        let next = self.history(service).version(number + 1).map(|it| it.cause);
        match service.delivery.decision_about(number).map(|it| it.verdict.cause) {
            _ if next == Some(VersionCause::AutomaticRollback) => VersionOutcome::Failed,
            Some(cause) if cause.is_failure() => VersionOutcome::Failed,
            Some(cause) if !cause.is_accepted() => VersionOutcome::Superseded,
            _ => stored.unwrap_or(VersionOutcome::Worked),
        }
    }

    /// See [`Self::version_outcome`].
    #[must_use]
    pub fn is_recorded_as_failed(&self, service: &Service, number: u64) -> bool {
        self.version_outcome(service, number) == VersionOutcome::Failed
    }

    /// `true` if a version before `number` has worked.
    #[must_use]
    pub fn has_worked_before(&self, service: &Service, number: u64) -> bool {
        let history = self.history(service);
        let mut earlier = history.versions.iter().filter(|it| it.number < number);
        earlier.any(|it| self.version_outcome(service, it.number) == VersionOutcome::Worked)
    }

    /// The newest version before `number` that worked. During an update, that is its baseline.
    #[must_use]
    pub fn last_good_version(&self, service: &Service, number: u64) -> Option<Arc<ServiceVersion>> {
        let history = self.history(service);
        let mut earlier = history.versions.iter().filter(|it| it.number < number);
        earlier.rfind(|it| self.is_good_version(service, it.number)).cloned()
    }

    /// The newest version that worked, and differs from the current one.
    #[must_use]
    pub fn other_good_version(&self, service: &Service) -> Option<u64> {
        let history = self.history(service);
        let files = history.files();
        let mut others = history.versions.iter().filter(|it| !it.matches(&service.spec, &files));
        others.rfind(|it| self.is_good_version(service, it.number)).map(|it| it.number)
    }

    /// `true` if `service rollback`, which undoes only the last change, would lead to a version
    /// that didn't work.
    #[must_use]
    pub fn is_previous_bad(&self, service: &Service) -> bool {
        let Some(previous) = service.previous.as_ref().filter(|_| service.stable().is_none())
        else {
            return false;
        };
        let history = self.history(service);
        let mut versions = history.versions.iter();
        let Some(version) = versions.rfind(|it| it.matches(previous, &history.previous_files))
        else {
            return false;
        };

        // Undoing a failed restart returns to the tasks that worked, but undoing a scaling doesn't.
        let stays_paused = version.matches(&service.spec, &history.files())
            && service.update.as_ref().is_some_and(|update| update.state.is_paused())
            && previous.task.force_update == service.spec.task.force_update;
        stays_paused || !self.is_good_version(service, version.number)
    }

    /// The arguments of `shoal` that would undo the service's update, if any would help.
    #[must_use]
    pub fn rollback_command(&self, service: &Service) -> Option<Vec<String>> {
        let mut words = vec!["service".to_owned(), "rollback".to_owned()];
        if service.previous.is_none() || self.is_previous_bad(service) {
            words.extend(["--to".to_owned(), self.other_good_version(service)?.to_string()]);
        }
        words.push(service.spec.name.clone());
        Some(words)
    }

    /// A version on trial only counts while no earlier one has worked. For example, if v1 has
    /// worked and v2 was deployed at zero replicas, a failed v3 returns to v1.
    fn is_good_version(&self, service: &Service, number: u64) -> bool {
        if let Some(baseline) = service.baseline().filter(|it| it.version <= number) {
            // A baseline may have failed too, if no version has ever worked.
            return baseline.version == number && !self.is_recorded_as_failed(service, number);
        }

        // A service without tasks can't show that any version works, and a job may not be due yet.
        let may_be_idle = service.wanted_replicas() == Some(0) || service.spec.mode.is_job();
        match self.version_outcome(service, number) {
            VersionOutcome::Worked => true,
            VersionOutcome::OnTrial => may_be_idle || !self.has_worked_before(service, number),
            VersionOutcome::Failed | VersionOutcome::Superseded => false,
        }
    }
}
