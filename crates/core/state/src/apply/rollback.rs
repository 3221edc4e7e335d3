//! Rolls a service back to its previous spec, to a version in its history, or to its part of a
//! stack's earlier release.

use std::sync::Arc;

use types::replay::Gate;
use types::{
    ErrorCode, Fault, FileRevisions, Service, ServiceId, ServiceSpec, ServiceVersion, UpdateStatus,
    VersionCause,
};

use super::service::first_run;
use crate::apply::{ChangeOrigin, EntryStamp};
use crate::declare_sharing::with_present_peers;
use crate::history::NewVersion;
use crate::{ApplyError, Snapshot, StateEvent};

/// Where a rollback leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackTarget {
    /// The spec before the last change by a user, as in Docker.
    Previous,
    /// The spec before the update that has failed.
    BeforeFailure,
    Version(u64),
}

impl Snapshot {
    /// Returns the spec and files that a rollback would restore.
    ///
    /// # Errors
    /// Names what is missing, such as a network or a secret that the spec refers to.
    pub fn resolve_rollback(
        &self,
        service: &Service,
        target: RollbackTarget,
    ) -> Result<(Arc<ServiceSpec>, FileRevisions), ApplyError> {
        let name = &service.spec.name;
        let history = self.history(service);
        let stable = service.stable().map(|stable| stable.version);
        let number = match target {
            RollbackTarget::Previous => stable,
            RollbackTarget::BeforeFailure => stable
                .or_else(|| self.baseline_behind_previous(service))
                .or_else(|| self.version_before_scaled_update(service)),
            RollbackTarget::Version(number) => Some(number),
        };
        let (spec, files) = match number {
            None => {
                let nothing = || ApplyError::Missing { what: format!("a previous spec of {name}") };
                (service.previous.clone().ok_or_else(nothing)?, &history.previous_files)
            }
            Some(number) => {
                let version = history.version(number).ok_or_else(|| no_version(name, number))?;
                if stable != Some(number) && self.never_went_live(service, version) {
                    return Err(unproven_version(name, number));
                }

                let is_baseline = target == RollbackTarget::BeforeFailure
                    && service.baseline().is_some_and(|it| it.version == number);
                let running = self.stable_spec(service).filter(|_| stable == Some(number));
                let running =
                    running.or_else(|| self.baseline_spec(service).filter(|_| is_baseline));
                let restored = || Arc::new(version.spec.restored_over(&service.spec));
                (running.unwrap_or_else(restored), &version.files)
            }
        };
        if number.is_some() {
            // An old spec is combined with the current scale, which may not suit it.
            spec.validate(self.format_level()).map_err(ApplyError::Invalid)?;
            self.check_scaling(service, &spec).map_err(ApplyError::Invalid)?;
        }
        self.check_service_networking(service.id, &spec)?;
        self.check_file_references(&spec)?;
        let files = self.resolve_files(&spec, files);
        Ok((with_present_peers(spec, &service.spec), files))
    }

    /// `true` if the version was held, and no version with the same tasks was accepted.
    #[must_use]
    pub fn never_went_live(&self, service: &Service, version: &ServiceVersion) -> bool {
        let history = self.history(service);
        let is_accepted = |number: u64| {
            service.delivery.decision_about(number).map(|it| it.verdict.cause.is_accepted())
        };
        let has_accepted_twin = history.versions.iter().any(|other| {
            is_accepted(other.number) == Some(true)
                && other.files == version.files
                && other.spec.task.satisfies(&version.spec.task)
        });
        is_accepted(version.number) == Some(false) && !has_accepted_twin
    }

    /// After a second change, the previous spec belongs to the failing update too.
    fn baseline_behind_previous(&self, service: &Service) -> Option<u64> {
        let history = self.history(service);
        let version = history.version(service.baseline()?.version)?;
        let is_previous = |spec: &Arc<ServiceSpec>| version.matches(spec, &history.previous_files);
        (!service.previous.as_ref().is_some_and(is_previous)).then_some(version.number)
    }

    /// If the service was scaled during an update, its previous spec is the failing one too.
    /// Returns the version before that update.
    fn version_before_scaled_update(&self, service: &Service) -> Option<u64> {
        if !self.follows(Gate::History) {
            return None;
        }
        let history = self.history(service);
        let current = history.current()?;
        let is_scaled = current.matches(service.previous.as_ref()?, &history.previous_files)
            && current.spec.task.force_update == service.spec.task.force_update;
        let before = self.live_version_before(service, current.number)?;
        (is_scaled && current.cause == VersionCause::Update).then_some(before.number)
    }

    pub(crate) fn roll_back(
        &mut self,
        (stamp, origin): (EntryStamp, ChangeOrigin<'_>),
        (id, expect): (ServiceId, u64),
        target: RollbackTarget,
        status: &UpdateStatus,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = self.service_at_version(id, expect)?;
        let (spec, files) = self.resolve_rollback(&old, target)?;
        let is_automatic = target == RollbackTarget::BeforeFailure;
        let cause =
            if is_automatic { VersionCause::AutomaticRollback } else { VersionCause::Rollback };
        self.restore(stamp, &old, &NewVersion { spec, files, cause, origin }, status, events)
    }

    pub(super) fn restore_service(
        &mut self,
        (stamp, origin): (EntryStamp, ChangeOrigin<'_>),
        (id, expect): (ServiceId, u64),
        (spec, files): (&Arc<ServiceSpec>, &FileRevisions),
        status: &UpdateStatus,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = self.service_at_version(id, expect)?;
        debug_assert!(old.spec.name == spec.name && old.spec.mode.name() == spec.mode.name());
        spec.validate(self.format_level()).map_err(ApplyError::Invalid)?;
        self.check_scaling(&old, spec).map_err(ApplyError::Invalid)?;
        self.check_service_networking(id, spec)?;
        self.check_file_references(spec)?;

        let new = NewVersion {
            spec: with_present_peers(Arc::clone(spec), &old.spec),
            files: self.resolve_files(spec, files),
            cause: VersionCause::Rollback,
            origin,
        };
        self.restore(stamp, &old, &new, status, events)
    }

    fn restore(
        &mut self,
        stamp: EntryStamp,
        old: &Service,
        new: &NewVersion<'_>,
        status: &UpdateStatus,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        self.replace_spec(stamp, old, new, events, |s| {
            // Nobody wants to return to the spec that has failed.
            if new.cause == VersionCause::AutomaticRollback {
                s.previous = None;
            }
            // A job has no tasks to replace: it runs again.
            match first_run(stamp, &new.spec) {
                Some(run) => s.run = Some(run),
                None => s.update = (!new.spec.mode.is_job()).then(|| status.clone()),
            }
        })
    }
}

fn no_version(service: &str, number: u64) -> ApplyError {
    let message = format!("service {service} has no version {number}");
    let hint = format!("`shoal service history {service}` lists the versions that are kept");
    ApplyError::Invalid(Fault::new(ErrorCode::Invalid, message).hint(hint))
}

fn unproven_version(service: &str, number: u64) -> ApplyError {
    let message = format!("version {number} of service {service} never passed its update's checks");
    let hint = format!("deploy it again, or choose another from `shoal service history {service}`");
    ApplyError::Invalid(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
}
