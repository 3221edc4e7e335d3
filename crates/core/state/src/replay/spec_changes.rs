//! Starts, restarts or cancels a hold when a service's spec or files change. This happens in the
//! same Raft entry as the change, so the orchestrator never sees a new version without its hold.

use std::sync::Arc;

use types::delivery::{Hold, HoldCause, HoldPhase, StableVersion, Verdict};
use types::replay::Gate;
use types::{
    Service, ServiceHistory, ServiceId, ServiceMode, ServiceSpec, ServiceVersion, TaskSpec,
    TaskState, UpdateState, VersionCause,
};

use super::{HoldEdit, TaskSet};
use crate::apply::EntryStamp;
use crate::history::NewVersion;
use crate::{ApplyError, Snapshot, StateEvent};

/// A change to a service, which has already been stored.
struct SpecChange<'a> {
    old: &'a Service,
    /// The version that `old` was at.
    before: &'a ServiceVersion,
    new: &'a NewVersion<'a>,
}

impl SpecChange<'_> {
    fn is_restart(&self) -> bool {
        self.old.spec.task.force_update != self.new.spec.task.force_update
    }

    /// `true` if tasks of `version` have to be replaced, for another reason than a restart.
    fn replaces(&self, version: &ServiceVersion) -> bool {
        let spec = &self.new.spec;
        let task = TaskSpec { force_update: spec.task.force_update, ..version.spec.task.clone() };
        version.files != self.new.files
            || !task.satisfies(&spec.task)
            || !version.spec.host_ports().eq(spec.host_ports())
    }

    /// `true` if the new spec asks for no trial, and leaves the tasks running.
    fn drops_trial(&self) -> bool {
        let spec = &self.new.spec;
        spec.blue_green().is_none()
            && spec.canary().is_none()
            && !spec.is_stopped()
            && !self.is_restart()
    }

    /// `true` if the new tasks can't continue their trial.
    fn interrupts_trial(&self) -> bool {
        let kind = |spec: &ServiceSpec| {
            (spec.is_stopped(), spec.canary().is_some(), spec.blue_green().is_some())
        };
        self.is_restart() || kind(&self.old.spec) != kind(&self.new.spec)
    }
}

impl Snapshot {
    fn decides_rollouts(&self) -> bool {
        self.follows(Gate::Delivery) && !self.follows(Gate::DecidedRollouts)
    }

    pub(crate) fn deliver_first_version(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if !self.decides_rollouts() {
            return Ok(());
        }

        self.edit_hold(stamp, id, events, |edit| {
            edit.service.delivery.scale = edit.service.scale_after_deploy(stamp.time);
            if edit.service.spec.pre_deploy().is_some() {
                edit.begin(None, stamp.index);
            }
            Ok(())
        })
    }

    /// Call this before the service gets its new spec.
    pub(crate) fn fail_interrupted_dependants(
        &mut self,
        stamp: EntryStamp,
        old: &Service,
        new: &NewVersion<'_>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let Some(action) = interruption(&old.spec, new) else { return Ok(()) };
        self.fail_dependants(stamp, old.id, action, new.origin.deploy, events)
    }

    /// `old` and `history` are from before the change.
    pub(crate) fn deliver_change(
        &mut self,
        stamp: EntryStamp,
        (old, history): (&Service, &ServiceHistory),
        new: &NewVersion<'_>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let Some(before) = history.current() else { return Ok(()) };
        if !self.decides_rollouts() || new.spec.mode.is_job() {
            return Ok(());
        }

        let change = SpecChange { old, before, new };
        self.edit_hold(stamp, old.id, events, |edit| {
            edit.service.delivery.scale = edit.service.scale_after_deploy(stamp.time);
            match old.hold() {
                Some(hold) => edit.change_held(hold, &change),
                None => edit.hold_if_needed(&change),
            }
            Ok(())
        })
    }
}

impl HoldEdit<'_> {
    fn begin(&mut self, stable: Option<StableVersion>, first_revision: u64) {
        self.service.delivery.hold = Some(Hold {
            phase: HoldPhase::Waiting,
            since: self.stamp.time,
            index: self.stamp.index,
            started: self.stamp.time,
            first_revision,
            stable,
            command: None,
            is_prepared: false,
        });
        self.enter(HoldPhase::Waiting);
    }

    fn hold_if_needed(&mut self, change: &SpecChange<'_>) {
        let spec = &change.new.spec;
        let has_command = spec.pre_deploy().is_some();
        let is_wanted = has_command
            || spec.canary().is_some()
            || spec.blue_green().is_some()
            || self.view.awaits_missing_job(spec)
            || !self.view.update_prerequisites(spec).is_empty();
        if !is_wanted
            || change.new.cause != VersionCause::Update
            || self.service.revision == change.old.revision
            || !change.replaces(change.before)
        {
            return;
        }

        match self.running_version(change) {
            Some(running) if change.replaces(&running) => {
                let revision = change.old.revision;
                let stable =
                    StableVersion { version: running.number, revision, pinned: Vec::new() };
                self.begin(Some(stable), self.service.revision);
            }
            None if has_command => self.begin(None, self.service.revision),
            _ => {}
        }
    }

    /// The version to keep running, or `None` if the service is not running.
    fn running_version(&self, change: &SpecChange<'_>) -> Option<Arc<ServiceVersion>> {
        let old = change.old;
        let state = old.update.as_ref().map(|update| update.state);
        let is_running = old.is_asleep()
            || state.is_some_and(UpdateState::is_in_progress)
            || self.view.tasks_of_service(old.id).any(|task| task.desired <= TaskState::Running);
        if !is_running {
            return None;
        }

        let last = self.view.live_version_before(&self.service, self.version())?;
        // A version whose rolling update has failed must not spread any further.
        let has_failed = state == Some(UpdateState::Paused) && last.number == change.before.number;
        let earlier = self.view.live_version_before(&self.service, last.number);
        Some(earlier.filter(|_| has_failed).unwrap_or(last))
    }

    fn change_held(&mut self, hold: &Hold, change: &SpecChange<'_>) {
        let held = change.before.number;
        let is_other = change.replaces(change.before);
        let is_rollback = change.new.cause != VersionCause::Update;
        let is_cancelled = self
            .view
            .stable_version(change.old)
            .is_some_and(|stable| !change.replaces(&stable) || is_rollback && is_other);

        if is_cancelled {
            self.record(held, Verdict::new(HoldCause::Cancelled));
            self.stop(TaskSet::New);
            self.service.delivery.hold = None;
            // A second rollback would release the held version without its checks.
            self.service.previous = None;
        } else if hold.phase == HoldPhase::Switched
            && (is_other || change.interrupts_trial())
            && self.view.runs_only_new_tasks(change.old)
        {
            // The traffic has nowhere to return to, so the serving set becomes the stable one.
            self.record(held, Verdict::new(HoldCause::Ready));
            self.stop(TaskSet::Stable);
            self.service.delivery.hold = None;
            self.hold_if_needed(change);
        } else {
            self.continue_held(hold, change, is_other);
        }
    }

    fn continue_held(&mut self, hold: &Hold, change: &SpecChange<'_>, is_other: bool) {
        let old = &change.old.spec;
        let new = &change.new.spec;
        let has_other_command = !hold.is_prepared && old.pre_deploy() != new.pre_deploy();
        // A command that may have succeeded only runs again if the user insists.
        let is_retry = hold.phase == HoldPhase::Paused
            && (change.is_restart() || old == new && !change.old.is_command_lost());
        let is_new_attempt = is_other || has_other_command || is_retry;

        let held = change.before.number;
        if held != self.version() && hold.phase != HoldPhase::Paused {
            self.record(held, Verdict::new(HoldCause::Superseded));
        }

        // The new version has the same tasks, so it is paused for the same reason.
        let stays_paused = hold.phase == HoldPhase::Paused && !is_new_attempt;
        if stays_paused
            && held != self.version()
            && let Some(pause) = change.old.delivery.decision_about(held)
        {
            self.record(self.version(), pause.verdict.clone());
        }

        let can_wait_again = hold.phase.has_new_tasks() || hold.phase == HoldPhase::Waiting;
        if is_new_attempt {
            self.stop(TaskSet::New);
            self.begin(hold.stable.clone(), hold.first_revision);
        } else if hold.phase == HoldPhase::Switched
            && change.drops_trial()
            && self.view.are_new_tasks_running(change.old)
        {
            let detail = "its blue-green label was removed".to_owned();
            self.stop(TaskSet::Stable);
            self.release(&Verdict { detail, ..Verdict::new(HoldCause::Promoted) });
        } else if can_wait_again && change.interrupts_trial() {
            self.stop(TaskSet::New);
            self.enter(HoldPhase::Waiting);
        } else {
            self.service.update.clone_from(&change.old.update);
        }
    }
}

/// Describes a change after which the service would no longer do the work that others wait for.
/// The orchestrator judges a job's rollback, because a stack's rollback changes the dependants too.
fn interruption(old: &ServiceSpec, new: &NewVersion<'_>) -> Option<&'static str> {
    match (old.mode, new.spec.mode) {
        _ if new.spec.is_stopped() && !old.is_stopped() => Some("stopped"),
        _ if new.spec.is_scheduled() && !old.is_scheduled() => Some("given a schedule"),
        (ServiceMode::ReplicatedJob(before), ServiceMode::ReplicatedJob(after)) => {
            let has_fewer = after.total_completions < before.total_completions;
            (has_fewer && new.cause == VersionCause::Update).then_some("scaled down")
        }
        _ => None,
    }
}
