//! Says which versions of a service worked, for baselines, a stack's rollback and hints.
//!
//! `apply` doesn't use these rules, so they can change without a new format level.

use std::sync::Arc;

use types::{Service, ServiceVersion, VersionCause};

use crate::Snapshot;

impl Snapshot {
    /// `true` if the version is recorded as failed. That lags behind for the current version, which
    /// `rollout::has_failed` judges.
    #[must_use]
    pub fn is_recorded_as_failed(&self, service: &Service, number: u64) -> bool {
        let delivery = &service.delivery;
        let is_reverted =
            |next: &Arc<ServiceVersion>| next.cause == VersionCause::AutomaticRollback;
        delivery.failed_versions.contains(&number)
            || delivery.decision_about(number).is_some_and(|it| it.verdict.cause.is_failure())
            || self.history(service).version(number + 1).is_some_and(is_reverted)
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

    fn is_good_version(&self, service: &Service, number: u64) -> bool {
        if let Some(baseline) = service.baseline().filter(|it| it.version <= number) {
            // A baseline may have failed too, if no version has ever worked.
            return baseline.version == number && !self.is_recorded_as_failed(service, number);
        }
        // A service without tasks can't show that any version works.
        let is_untried = service.delivery.untried_versions.contains(&number)
            && service.wanted_replicas() != Some(0);
        service.delivery.went_live(number)
            && !is_untried
            && !service.delivery.unproven_versions.contains(&number)
            && !self.is_recorded_as_failed(service, number)
    }
}
