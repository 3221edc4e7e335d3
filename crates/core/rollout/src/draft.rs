//! Carries out the table's actions on a copy of a service, and returns the transition to store.

mod outcomes;
mod start;

use base::Timestamp;
use state::{ApplyError, KeptTasks, PreviousSpec, Revert, Snapshot, Transition, TransitionBasis};
use types::delivery::{HoldCause, HoldDecision, HoldPhase, Verdict, VersionOutcome};
use types::{ErrorCode, Fault, Service, Task, UpdateCause, UpdateState, UpdateStatus, limits};

use crate::event::{Event, SpecChange};
use crate::progress::is_switch_confirmed;
use crate::restrictions::plan_revert;
use crate::table::{self, Action, Facts, Winners};

/// One service's rollout, while the leader decides about it.
pub(crate) struct Draft<'a> {
    /// It has the change that caused the event, but not the transition.
    view: &'a Snapshot,
    now: Timestamp,
    /// The Raft index that `view` has assumed for the change.
    index: u64,
    stored: &'a Service,
    service: Service,
    revert: Option<Revert>,
    previous: PreviousSpec,
    kept: KeptTasks,
    ready_new_tasks: u64,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(view: &'a Snapshot, stamp: state::EntryStamp, stored: &'a Service) -> Self {
        Self {
            view,
            now: stamp.time,
            index: stamp.index,
            stored,
            service: stored.clone(),
            revert: None,
            previous: PreviousSpec::Unchanged,
            kept: KeptTasks::Both,
            ready_new_tasks: 0,
        }
    }

    /// Decides about a new service, or a step of its hold.
    pub(crate) fn handle(mut self, event: Event) -> Result<Transition, ApplyError> {
        if event == Event::Create {
            self.service.delivery.scale = self.service.scale_after_deploy(self.now);
            self.set_outcome(self.version(), VersionOutcome::OnTrial);
        }
        let can_revert = matches!(event, Event::Fail(_))
            && self.stored.stable().is_some()
            && plan_revert(self.view, self.stored).is_ok();
        let facts = Facts { can_revert, ..self.facts(self.stored) };

        let action = table::next(self.phase(), event, &facts);
        self.act(action)?;
        Ok(self.finish())
    }

    /// Decides about a change to the service's spec or files.
    pub(crate) fn handle_change(mut self, change: &SpecChange<'_>) -> Transition {
        self.service.delivery.scale = self.service.scale_after_deploy(self.now);
        // The change may have cleared the status that shows that the baseline's update is over.
        self.service.delivery.baseline = change.old.baseline().cloned();
        self.record_outcomes(change);

        let event = change.event();
        let action = table::next(self.phase(), event.clone(), &self.facts(change.old));
        self.act_on_change(action, &event, change);
        self.finish()
    }

    /// A job runs again instead of being updated, so only its outcomes change.
    pub(crate) fn handle_job_change(mut self, change: &SpecChange<'_>) -> Option<Transition> {
        self.record_outcomes(change);
        (self.service.delivery != self.stored.delivery).then(|| self.finish())
    }

    /// Rolls back a rolling update that has failed.
    pub(crate) fn handle_failure(mut self, status: UpdateStatus) -> Result<Transition, ApplyError> {
        self.revert(status)?;
        Ok(self.finish())
    }

    /// `service` is from before the event, because a changed spec may want other tasks.
    fn facts(&self, service: &Service) -> Facts {
        let Some(hold) = service.hold() else {
            return Facts { has_command: service.spec.pre_deploy().is_some(), ..Facts::default() };
        };
        let view = self.view;
        let spec = &service.spec;
        let has_stable_tasks = hold.stable.is_some() && service.wanted_replicas() != Some(0);
        let trial = spec.canary().map(|_| HoldPhase::CanaryStarting);
        let trial = trial.or(spec.blue_green().map(|_| HoldPhase::PreviewStarting));
        let are_new_tasks_ready = view.are_new_tasks_ready(service);
        let mut ready = view.tasks_of_service(service.id).filter(|it| view.is_ready(it)).peekable();

        Facts {
            is_prepared: hold.is_prepared,
            has_command: spec.pre_deploy().is_some(),
            awaits_lost_command: view.awaits_lost_command(service),
            has_trial: trial.is_some(),
            trial: trial.filter(|_| has_stable_tasks),
            is_manual: spec.blue_green().is_some_and(|it| it.is_manual),
            are_new_tasks_ready,
            runs_only_new_tasks: ready.peek().is_some() && ready.all(|it| view.is_new_task(it)),
            is_switch_confirmed: are_new_tasks_ready && is_switch_confirmed(service, self.now),
            can_revert: false,
        }
    }

    fn act(&mut self, action: Action) -> Result<(), ApplyError> {
        match action {
            Action::Stay => {}
            Action::HoldFirstStart => self.begin(None, self.service.revision),
            Action::Enter(phase) => {
                self.ready_new_tasks = self.stored.wanted_new_tasks();
                self.enter(phase);
            }
            Action::StartTrial(phase) => {
                self.service.delivery.hold.iter_mut().for_each(|hold| hold.is_prepared = true);
                self.enter(phase);
            }
            Action::Release(winners, verdict) => {
                self.ready_new_tasks = self.stored.wanted_new_tasks();
                self.release(winners, verdict);
            }
            Action::Revert(verdict) => {
                let message = format!("update rolled back: {verdict}");
                let state = UpdateState::RollbackStarted;
                self.record(self.version(), verdict);
                self.revert(UpdateStatus::new(state, self.now, UpdateCause::TasksFailed, message))?;
            }
            Action::Pause(verdict) => self.pause(verdict),
            Action::Postpone(reason) => return Err(self.too_early(reason)),
            _ => {
                let what = format!("the update of service {}", self.service.spec.name);
                return Err(ApplyError::OutOfDate { what });
            }
        }
        Ok(())
    }

    fn phase(&self) -> Option<HoldPhase> {
        self.service.hold().map(|hold| hold.phase)
    }

    /// The number of the service's current version.
    fn version(&self) -> u64 {
        self.view.history(&self.service).current().map_or(0, |version| version.number)
    }

    fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.view.tasks_of_service(self.service.id).map(|task| &**task)
    }

    fn enter(&mut self, phase: HoldPhase) {
        let Some(hold) = &mut self.service.delivery.hold else { return };
        hold.phase = phase;
        hold.since = self.now;
        hold.index = Transition::THIS_ENTRY;

        let message = format!("update in progress: {}", phase.description());
        let state = UpdateState::Updating;
        self.service.update =
            Some(UpdateStatus::new(state, hold.started, UpdateCause::Other, message));
    }

    fn start_rolling(&mut self) {
        let message = "update in progress";
        self.service.update =
            Some(UpdateStatus::new(UpdateState::Updating, self.now, UpdateCause::Other, message));
    }

    fn record(&mut self, version: u64, verdict: Verdict) {
        let Some(phase) = self.phase() else { return };
        let cause = verdict.cause;
        let decisions = &mut self.service.delivery.decisions;
        decisions.retain(|decision| decision.version != version);
        decisions.push(HoldDecision { version, at: self.now, phase, verdict });

        let surplus = decisions.len().saturating_sub(limits::SERVICE_VERSIONS_MAX);
        decisions.drain(..surplus);
        self.record_verdict(version, cause);
    }

    fn release(&mut self, winners: Winners, verdict: Verdict) {
        self.kept = match winners {
            Winners::None => KeptTasks::Both,
            // Each canary takes over its slot, and the rolling update replaces the rest.
            Winners::Canaries => {
                KeptTasks::NewInSlots(self.view.ready_new_slots(self.stored).into_iter().collect())
            }
            Winners::All => KeptTasks::New,
        };
        self.record(self.version(), verdict);

        if self.service.stable().is_some() {
            // A later rollback skips the deploys and the scaling that happened during the hold.
            self.previous = PreviousSpec::Stable;
            self.start_rolling();
        } else {
            // A rollback must not start an earlier attempt whose command never succeeded.
            let earlier = self.service.delivery.decision_about(self.version().saturating_sub(1));
            if earlier.is_some_and(|decision| !decision.verdict.cause.is_accepted()) {
                self.previous = PreviousSpec::Nothing;
            }
            self.service.update = None;
        }
        self.service.delivery.hold = None;
    }

    fn pause(&mut self, verdict: Verdict) {
        let message = format!("update paused: {verdict}");
        self.record(self.version(), verdict);
        self.kept = KeptTasks::Stable;
        self.enter(HoldPhase::Paused);

        let started = self.service.hold().map_or(self.now, |hold| hold.started);
        let cause = UpdateCause::TasksFailed;
        self.service.update = Some(UpdateStatus::new(UpdateState::Paused, started, cause, message));
    }

    fn revert(&mut self, status: UpdateStatus) -> Result<(), ApplyError> {
        let planned = plan_revert(self.view, self.stored)?;
        let message = format!("{}{}", status.message, planned.note);
        let cause = status.detail().cause;
        self.service.update = Some(UpdateStatus::new(status.state, status.started, cause, message));

        self.record_automatic_rollback(&planned.revert);
        self.service.spec = planned.revert.spec.clone();
        self.service.delivery.scale = self.service.scale_after_deploy(self.now);
        self.revert = Some(planned.revert);
        self.end_update();
        // Nobody wants to return to the spec that has failed.
        self.previous = PreviousSpec::Nothing;
        Ok(())
    }

    fn cancel(&mut self, held: u64) {
        if self.service.hold().is_some() {
            self.record(held, Verdict::new(HoldCause::Cancelled));
            // A second rollback would release the held version without its checks.
            self.previous = PreviousSpec::Nothing;
        }
        self.end_update();
    }

    fn end_update(&mut self) {
        if self.service.delivery.hold.take().is_some() {
            self.kept = KeptTasks::Stable;
        }
        // The next deploy may come before the restored tasks have shown that they listen.
        if !is_rolled_back(&self.service) {
            self.service.delivery.baseline = None;
        }
    }

    fn too_early(&self, reason: &str) -> ApplyError {
        let name = &self.service.spec.name;
        let message = format!("the update of service {name} cannot be promoted yet: {reason}");
        let hint = format!("try again later, or cancel it with `shoal service rollback {name}`");
        ApplyError::Invalid(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
    }

    fn finish(mut self) -> Transition {
        let index = self.index;
        let relative = |it: u64| if it == index { Transition::THIS_ENTRY } else { it };
        if let Some(hold) = &mut self.service.delivery.hold {
            hold.first_revision = relative(hold.first_revision);
        }

        let basis = TransitionBasis {
            spec_version: relative(self.stored.meta.spec_version),
            delivery: self.stored.delivery.clone(),
            update: self.stored.update.as_ref().map(|update| update.state),
            ready_new_tasks: self.ready_new_tasks,
        };
        let is_held = self.service.stable().is_some();
        Transition {
            service: self.service.id,
            basis,
            revert: self.revert,
            delivery: self.service.delivery,
            update: self.service.update,
            previous: if is_held { PreviousSpec::Stable } else { self.previous },
            kept: self.kept,
        }
    }
}

/// `true` if the last update of the service is a rollback, which may still be running.
fn is_rolled_back(service: &Service) -> bool {
    let state = service.update.as_ref().map(|update| update.state);
    matches!(state, Some(UpdateState::RollbackStarted | UpdateState::RollbackCompleted))
}
