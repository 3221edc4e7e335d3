//! What can happen to a rollout, and which of those events a change to a service is.

use types::delivery::Verdict;
use types::{FileRevisions, Service, ServiceSpec, ServiceVersion, TaskSpec, VersionCause};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Create,
    /// A new version, whose tasks differ from the last one's.
    Deploy,
    /// A user has returned to an earlier version.
    Rollback,
    /// The same tasks, but another pre-deploy command for a hold that still needs one.
    NewCommand,
    Restart,
    /// The service no longer has a canary or blue-green label.
    TrialRemoved,
    /// The service was stopped or started, or has another kind of trial.
    TrialChanged,
    /// The same spec again.
    Repeat,
    /// Any other change, such as scaling or a label.
    Edit,
    /// The phase's condition is met.
    Ready,
    /// A user or a judgement has accepted the new version.
    Promote(Verdict),
    /// A task, a command or a dependency has failed, a deadline has passed, or a judgement has
    /// rejected the new version.
    Fail(Verdict),
    /// The outcome of the pre-deploy command is unknown.
    Pause(Verdict),
}

/// A change to a service's spec or files, which the leader's copy of the state already has.
pub(crate) struct SpecChange<'a> {
    pub old: &'a Service,
    /// The version that `old` was at.
    pub before: &'a ServiceVersion,
    /// That version has failed.
    pub has_failed: bool,
    /// The stable version of `old`, if its update is held.
    pub stable: Option<&'a ServiceVersion>,
    pub spec: &'a ServiceSpec,
    pub files: &'a FileRevisions,
    pub cause: VersionCause,
}

impl SpecChange<'_> {
    pub(crate) fn event(&self) -> Event {
        let old = &*self.old.spec;
        let new = self.spec;
        let is_other = self.replaces(self.before);
        let is_rollback = self.cause != VersionCause::Update;
        let needs_command = self.old.hold().is_some_and(|hold| !hold.is_prepared);
        let has_trial = |spec: &ServiceSpec| spec.canary().is_some() || spec.blue_green().is_some();
        let trial = |spec: &ServiceSpec| {
            [spec.is_stopped(), spec.canary().is_some(), spec.blue_green().is_some()]
        };

        // Deploying the stable version again is the way to roll back from a file.
        if is_rollback && is_other || self.stable.is_some_and(|stable| !self.replaces(stable)) {
            Event::Rollback
        } else if is_other {
            Event::Deploy
        } else if needs_command && old.pre_deploy() != new.pre_deploy() {
            Event::NewCommand
        } else if old.task.force_update != new.task.force_update {
            Event::Restart
        } else if has_trial(old) && !has_trial(new) && !new.is_stopped() {
            Event::TrialRemoved
        } else if trial(old) != trial(new) {
            Event::TrialChanged
        } else if old == new {
            Event::Repeat
        } else {
            Event::Edit
        }
    }

    /// `true` if a user has only scaled, stopped or started the service.
    pub(crate) fn only_scales(&self) -> bool {
        let old = &*self.old.spec;
        self.cause == VersionCause::Update
            && old.is_same_version(self.spec)
            && old.task.force_update == self.spec.task.force_update
            && (old.mode != self.spec.mode || old.is_stopped() != self.spec.is_stopped())
    }

    /// `true` if tasks of `version` have to be replaced, for another reason than a restart.
    pub(crate) fn replaces(&self, version: &ServiceVersion) -> bool {
        !has_tasks_of(self.spec, self.files, version)
    }
}

/// `true` if the tasks of `version` suit this spec and these files, apart from a restart.
#[must_use]
pub fn has_tasks_of(spec: &ServiceSpec, files: &FileRevisions, version: &ServiceVersion) -> bool {
    let task = TaskSpec { force_update: spec.task.force_update, ..version.spec.task.clone() };
    version.files == *files
        && task.satisfies(&spec.task)
        && version.spec.host_ports().eq(spec.host_ports())
}
