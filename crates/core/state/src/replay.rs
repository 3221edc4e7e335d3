//! The code that only replays the log entries of released formats. **It must never change,** since
//! every release has to apply an entry identically.
//!
//! Most of it is the rollout rules of format level 5, which `apply` itself followed. They serve the
//! entries below level 8 that have no [`crate::Transition`] for their service. The `rollout` crate
//! has the current rules. `wire`'s tests replay logs that older releases have recorded.

mod spec_changes;

use std::collections::BTreeSet;
use std::sync::Arc;

use types::delivery::{HoldCause, HoldDecision, HoldPhase, HoldStep, Verdict};
use types::replay::Gate;
use types::{
    ErrorCode, Fault, Service, ServiceId, Slot, Task, TaskId, TaskState, UpdateCause, UpdateState,
    UpdateStatus, limits,
};

use crate::apply::{ChangeOrigin, EntryStamp, missing, out_of_date};
use crate::{ApplyError, RollbackTarget, Snapshot, StateEvent};

#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskSet {
    Stable,
    New,
}

/// A working copy of a service whose hold is being changed. `view` still has the earlier hold.
struct HoldEdit<'a> {
    pub view: &'a Snapshot,
    pub stamp: EntryStamp,
    pub service: Service,
    stopped: Vec<TaskId>,
}

impl Snapshot {
    /// `true` if the entry that is being applied follows this rule.
    pub(crate) fn follows(&self, gate: Gate) -> bool {
        gate.is_in(self.format_level())
    }

    pub(crate) fn replay_phase_change(
        &mut self,
        stamp: EntryStamp,
        (service, phase): (&Service, HoldPhase),
        step: &HoldStep,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let id = service.id;
        match step {
            _ if self.follows(Gate::DecidedRollouts) => Err(out_of_date(service)),
            HoldStep::Check | HoldStep::PinStable | HoldStep::RunCommand(_) => Ok(()),
            HoldStep::Advance => self.edit_hold(stamp, id, events, |edit| edit.advance(phase)),
            HoldStep::Promote(verdict) => {
                self.edit_hold(stamp, id, events, |edit| edit.promote(phase, verdict))
            }
            HoldStep::Fail(verdict) if self.can_return_to_stable(service) => {
                self.fail_hold(stamp, service, verdict, events)
            }
            HoldStep::Fail(verdict) | HoldStep::Pause(verdict) => {
                self.edit_hold(stamp, id, events, |edit| {
                    edit.pause(verdict);
                    Ok(())
                })
            }
        }
    }

    /// Fails the updates that wait for a service which is about to be interrupted by `action`.
    /// Afterwards, nothing would show that its migration was cut short.
    pub(crate) fn fail_dependants(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        action: &str,
        deploy: &str,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let Some(service) = self.service(id) else { return Ok(()) };
        let is_unfinished = service.run.as_ref().is_some_and(|run| !run.has_ended())
            || service.hold().is_some_and(|hold| !hold.is_prepared);
        if !is_unfinished || self.follows(Gate::DecidedRollouts) {
            return Ok(());
        }

        let detail = format!("{} was {action} before it finished", service.spec.name);
        let step = HoldStep::Fail(Verdict { detail, ..Verdict::new(HoldCause::DependencyFailed) });
        // A rollback would undo this deploy's earlier requests, and its later ones would hide that.
        let is_same_deploy = |other: &Service| {
            !deploy.is_empty()
                && self.history(other).current().is_some_and(|it| it.deploy == deploy)
        };
        let waiting: Vec<(ServiceId, u64)> = self
            .services_in(crate::ServiceClass::Held)
            .filter_map(|other| {
                let hold = other.hold().filter(|hold| hold.phase == HoldPhase::Waiting)?;
                let is_waiting =
                    hold.stable.is_some() && !hold.is_prepared && self.is_prerequisite(id, other);
                (is_waiting && !is_same_deploy(other)).then_some((other.id, hold.index))
            })
            .collect();

        for held in waiting {
            self.step_hold(stamp, held, &step, events)?;
        }
        Ok(())
    }

    fn can_return_to_stable(&self, service: &Service) -> bool {
        service.stable().is_some()
            && self.resolve_rollback(service, RollbackTarget::BeforeFailure).is_ok()
    }

    fn fail_hold(
        &mut self,
        stamp: EntryStamp,
        service: &Service,
        verdict: &Verdict,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let message = format!("update rolled back: {verdict}");
        let state = UpdateState::RollbackStarted;
        let status = UpdateStatus::new(state, stamp.time, UpdateCause::TasksFailed, message);
        let entry = (stamp, ChangeOrigin::default());
        let expect = (service.id, service.meta.spec_version);
        self.roll_back(entry, expect, RollbackTarget::BeforeFailure, &status, events)?;

        // The rollback has ended the hold, and recorded it as cancelled.
        self.with_service(stamp, service.id, events, |service| {
            if let Some(decision) = service.delivery.decisions.last_mut() {
                decision.verdict.clone_from(verdict);
            }
        })
    }

    /// Stores the result of `change`, unless it has changed nothing.
    fn edit_hold(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        events: &mut Vec<StateEvent>,
        change: impl FnOnce(&mut HoldEdit<'_>) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        let old = Arc::clone(self.service(id).ok_or_else(|| missing("service", &id))?);
        let mut edit =
            HoldEdit { view: &*self, stamp, service: Service::clone(&old), stopped: Vec::new() };
        change(&mut edit)?;
        let HoldEdit { mut service, stopped, .. } = edit;
        if service.delivery == old.delivery && service.update == old.update {
            return Ok(());
        }

        // A later rollback skips the deploys and the scaling that happened during the hold.
        let is_promoted = service
            .delivery
            .decisions
            .last()
            .is_some_and(|it| it.verdict.cause == HoldCause::Promoted);
        let is_released =
            service.hold().is_none() && (is_promoted || service.meta.spec_version != stamp.index);
        let stable = self.stable_version(&service);
        if let Some(stable) = stable.or_else(|| self.stable_version(&old).filter(|_| is_released)) {
            service.previous = self.stable_spec(&service).or_else(|| self.stable_spec(&old));
            self.set_previous_files(id, &stable.files);
        }

        // The network map derives from task events which tasks get traffic.
        let is_switched =
            |it: &Service| it.hold().is_some_and(|it| it.phase == HoldPhase::Switched);
        if is_switched(&old) != is_switched(&service) {
            self.announce_tasks(id, Task::is_active, events);
        }

        self.with_service(stamp, id, events, |stored| *stored = service)?;
        for task in stopped {
            self.with_task(stamp, task, events, |task| task.desired = TaskState::Shutdown)?;
        }
        self.release_stable_revision(&old);
        Ok(())
    }

    fn running_tasks(&self, id: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_of_service(id).filter(|task| {
            task.is_active()
                && task.status.state == TaskState::Running
                && self.node_of(task).is_some_and(|node| !node.is_lost())
        })
    }

    fn running_new_slots(&self, service: &Service) -> BTreeSet<Slot> {
        let running = self.running_tasks(service.id).filter(|task| self.is_new_task(task));
        running.map(|task| task.slot).collect()
    }

    fn are_new_tasks_running(&self, service: &Service) -> bool {
        self.running_new_slots(service).len() as u64 >= service.wanted_new_tasks()
    }

    /// `true` if some new tasks are running, and no stable task could take over their traffic.
    fn runs_only_new_tasks(&self, service: &Service) -> bool {
        let mut running = self.running_tasks(service.id).peekable();
        running.peek().is_some() && running.all(|task| self.is_new_task(task))
    }
}

impl HoldEdit<'_> {
    /// The number of the service's current version.
    fn version(&self) -> u64 {
        self.view.history(&self.service).current().map_or(0, |version| version.number)
    }

    fn enter(&mut self, phase: HoldPhase) {
        let Some(hold) = &mut self.service.delivery.hold else { return };
        hold.phase = phase;
        hold.since = self.stamp.time;
        hold.index = self.stamp.index;

        let message = format!("update in progress: {}", phase.description());
        self.service.update = Some(UpdateStatus::new(
            UpdateState::Updating,
            hold.started,
            UpdateCause::Other,
            message,
        ));
    }

    fn record(&mut self, version: u64, verdict: Verdict) {
        let Some(phase) = self.service.hold().map(|hold| hold.phase) else { return };
        let decisions = &mut self.service.delivery.decisions;
        decisions.retain(|decision| decision.version != version);
        decisions.push(HoldDecision { version, at: self.stamp.time, phase, verdict });

        let surplus = decisions.len().saturating_sub(limits::SERVICE_VERSIONS_MAX);
        decisions.drain(..surplus);
    }

    fn stop(&mut self, set: TaskSet) {
        self.stop_if(set, |_| true);
    }

    fn stop_if(&mut self, set: TaskSet, is_meant: impl Fn(&Task) -> bool) {
        let view = self.view;
        let tasks = view.tasks_of_service(self.service.id).filter(|task| {
            task.desired <= TaskState::Running
                && !view.is_pre_deploy(task)
                && view.is_new_task(task) == (set == TaskSet::New)
                && is_meant(task)
        });
        self.stopped.extend(tasks.map(|task| task.id));
    }

    fn advance(&mut self, phase: HoldPhase) -> Result<(), ApplyError> {
        let needs_command = self.service.spec.pre_deploy().is_some()
            && self.service.hold().is_some_and(|hold| !hold.is_prepared);
        let is_manual = self.service.spec.blue_green().is_some_and(|it| it.is_manual);
        // A prepared hold only waits again if its trial was interrupted.
        let is_trial_dropped = self.service.hold().is_some_and(|hold| hold.is_prepared)
            && self.service.spec.canary().is_none()
            && self.service.spec.blue_green().is_none();
        self.check_new_tasks()?;

        match phase {
            HoldPhase::Waiting if is_trial_dropped => {
                let detail = "its canary or blue-green label was removed".to_owned();
                self.release(&Verdict { detail, ..Verdict::new(HoldCause::Promoted) });
            }
            HoldPhase::Waiting if needs_command => self.enter(HoldPhase::PreDeploy),
            HoldPhase::Waiting | HoldPhase::PreDeploy | HoldPhase::Paused => {
                self.finish_preparation(&Verdict::new(HoldCause::Ready));
            }
            HoldPhase::CanaryStarting => self.enter(HoldPhase::Canary),
            HoldPhase::PreviewStarting if is_manual => self.enter(HoldPhase::Preview),
            HoldPhase::PreviewStarting | HoldPhase::Preview if !is_manual => {
                self.enter(HoldPhase::Switched);
            }
            _ => return Err(out_of_date(&self.service)),
        }
        Ok(())
    }

    fn finish_preparation(&mut self, verdict: &Verdict) {
        if let Some(hold) = &mut self.service.delivery.hold {
            hold.is_prepared = true;
        }

        let has_stable_tasks =
            self.service.stable().is_some() && self.service.wanted_replicas() != Some(0);
        if has_stable_tasks && self.service.spec.canary().is_some() {
            self.enter(HoldPhase::CanaryStarting);
        } else if has_stable_tasks && self.service.spec.blue_green().is_some() {
            self.enter(HoldPhase::PreviewStarting);
        } else {
            self.release(verdict);
        }
    }

    fn promote(&mut self, phase: HoldPhase, verdict: &Verdict) -> Result<(), ApplyError> {
        self.check_new_tasks()?;
        match phase {
            HoldPhase::Waiting | HoldPhase::PreDeploy => {
                return Err(self.not_ready(&format!("it is {}", phase.description())));
            }
            HoldPhase::Paused => self.finish_preparation(verdict),
            HoldPhase::PreviewStarting | HoldPhase::Preview => self.enter(HoldPhase::Switched),
            HoldPhase::CanaryStarting | HoldPhase::Canary => {
                // Each canary takes over its slot, and the rolling update replaces the rest.
                let taken = self.view.running_new_slots(&self.service);
                self.stop_if(TaskSet::Stable, |task| taken.contains(&task.slot));
                self.stop_if(TaskSet::New, |task| !taken.contains(&task.slot));
                self.release(verdict);
            }
            HoldPhase::Switched => {
                self.stop(TaskSet::Stable);
                self.release(verdict);
            }
        }
        Ok(())
    }

    /// Ends the hold, and leaves the rest to an ordinary rolling update.
    fn release(&mut self, verdict: &Verdict) {
        self.record(self.version(), verdict.clone());

        // A rollback must not start an earlier attempt whose command never succeeded.
        let earlier = self.service.delivery.decision_about(self.version().saturating_sub(1));
        if earlier.is_some_and(|decision| !decision.verdict.cause.is_accepted()) {
            self.service.previous = None;
        }

        let message = "update in progress";
        let status =
            UpdateStatus::new(UpdateState::Updating, self.stamp.time, UpdateCause::Other, message);
        self.service.update = self.service.stable().is_some().then_some(status);
        self.service.delivery.hold = None;
    }

    fn pause(&mut self, verdict: &Verdict) {
        self.record(self.version(), verdict.clone());
        self.stop(TaskSet::New);
        self.enter(HoldPhase::Paused);

        let started = self.service.hold().map_or(self.stamp.time, |hold| hold.started);
        let message = format!("update paused: {verdict}");
        self.service.update = Some(UpdateStatus::new(
            UpdateState::Paused,
            started,
            UpdateCause::TasksFailed,
            message,
        ));
    }

    /// A new task may have failed since the step was decided.
    fn check_new_tasks(&self) -> Result<(), ApplyError> {
        match self.view.are_new_tasks_running(&self.service) {
            true => Ok(()),
            false => Err(self.not_ready("some of its new tasks are not running")),
        }
    }

    fn not_ready(&self, reason: &str) -> ApplyError {
        let name = &self.service.spec.name;
        let message = format!("the update of service {name} cannot be promoted yet: {reason}");
        let hint = format!("try again later, or cancel it with `shoal service rollback {name}`");
        ApplyError::Invalid(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
    }
}
