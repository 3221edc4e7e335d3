//! Judges each slot of a rolling update once. The update's pace, its failure action and its
//! completion all follow from that.

use base::{Millis, Timestamp};
use rollout::{SlotOutcome, SlotView};
use state::{TaskEnd, TaskPhase};
use types::{Task, TaskState, UpdateStatus};

use crate::decision::ServiceDecision;
use crate::parallelism::active_config;
use crate::preparation;
use crate::start::{Candidate, start_blocker};
use crate::update::{is_up_to_date, why_not_running};
use crate::wait::{Wait, WaitEnd};

/// How often a slot's new task may find a full disk before that counts as a failure. An image that
/// fits on no node must not keep the update going forever.
const FULL_DISKS_PER_SLOT_MAX: usize = 2;

pub(crate) enum Judgement {
    /// The slot's task is starting, or is about to be restarted.
    Pending,
    /// Its task runs, and is proven if it lasts until then.
    Watched(Timestamp),
    /// The update has nothing more to wait for in this slot.
    Proven,
    Failed(UpdateFailure),
}

/// A new task that exited too soon, keeps exiting or failed to start in time.
pub(crate) struct UpdateFailure {
    pub text: String,
    /// Other failures keep Docker's message.
    pub missed_deadline: bool,
}

impl UpdateFailure {
    fn exited(task: &Task) -> Self {
        Self { text: task.id.to_string(), missed_deadline: false }
    }
}

/// What an update or a rollback expects of its tasks.
pub(crate) struct UpdateJudge {
    started: Timestamp,
    monitor: Millis,
    deadline: Option<Millis>,
}

impl UpdateJudge {
    pub(crate) fn new(decision: &ServiceDecision<'_>, status: &UpdateStatus) -> Self {
        let spec = &decision.service.spec;
        let monitor = active_config(spec, Some(status.state)).monitor.as_millis();
        Self { started: status.started, monitor, deadline: spec.update_deadline() }
    }

    pub(crate) fn judge(
        &self,
        decision: &mut ServiceDecision<'_>,
        slot: &SlotView<'_>,
    ) -> Judgement {
        if let Some(failure) = self.find_failure(decision, slot) {
            return Judgement::Failed(failure);
        }

        let is_retried = self.is_retried(decision, slot);
        let is_proven = match decision.outcome(slot) {
            SlotOutcome::Running(task) if is_retried => {
                return Judgement::Watched(task.status.at + self.monitor);
            }
            _ if is_retried => false,
            SlotOutcome::Running(task) => {
                let until = task.status.at + self.monitor;
                // With many replicas that exit regularly, one of them is always new.
                let is_first = last_exit(decision, slot).is_none();
                if is_first && task.meta.created >= self.started && until > decision.now {
                    return Judgement::Watched(until);
                }
                slot.is_running()
            }
            // A failure after the monitor period is the service's problem, and not the update's.
            SlotOutcome::Succeeded(_) | SlotOutcome::Failed(_) => true,
            // A service that does its work and exits may never run in all slots at once.
            SlotOutcome::Starting(_) | SlotOutcome::Restarting(_) => last_exit(decision, slot)
                .is_some_and(|task| task.status.state == TaskState::Complete),
            SlotOutcome::Empty
            | SlotOutcome::Unreachable(_)
            | SlotOutcome::Stranded(_)
            | SlotOutcome::Unknown(_) => false,
        };
        if is_proven { Judgement::Proven } else { Judgement::Pending }
    }

    /// `true` if the slot failed in an earlier attempt of this update, and no task of it has lasted
    /// the monitor period since.
    pub(crate) fn is_retried(&self, decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
        let number = decision.revision.number;
        for task in slot.tasks.iter().rev().filter(|task| task.revision == number) {
            let status = &task.status;
            if self.has_exited_too_soon(decision, task) {
                return task.meta.created < self.started;
            }
            let is_running = decision.view.phase(task) == TaskPhase::Ready;
            let has_passed = match is_running {
                true => status.at + self.monitor <= decision.now,
                false => status.state == TaskState::Complete || status.has_failed(),
            };
            if has_passed {
                return false;
            }
        }

        // With a short task history, only the restarts are left.
        let history = decision.restart_history(slot.key).filter(|it| it.revision == number);
        history.is_some_and(|it| it.attempts > 0 && it.times.last() < Some(&self.started))
    }

    fn find_failure(
        &self,
        decision: &mut ServiceDecision<'_>,
        slot: &SlotView<'_>,
    ) -> Option<UpdateFailure> {
        // The update also waits for a suitable task that is older than itself.
        let awaited = slot.current().filter(|task| {
            is_up_to_date(decision, task)
                && (slot.silent().is_some() || is_expected_to_start(decision, slot, task))
        });
        if let Some(failure) = awaited.and_then(|task| self.check_deadline(decision, slot, task)) {
            return Some(failure);
        }

        let number = decision.revision.number;
        let is_new = |task: &Task| task.revision == number && task.meta.created >= self.started;
        let mut full_disks = 0;
        // A task of an earlier attempt fails this one too if it exits only now.
        let is_judged = |task: &Task| {
            is_new(task)
                || task.revision == number
                    && task.meta.updated >= self.started
                    && (task.status.state.is_terminal() && task.desired <= TaskState::Running)
        };
        for task in slot.tasks.iter().filter(|task| is_judged(task)) {
            if task.status.is_out_of_disk_space() && full_disks < FULL_DISKS_PER_SLOT_MAX {
                full_disks += 1;
            } else if self.has_exited_too_soon(decision, task) {
                return Some(UpdateFailure::exited(task));
            } else if is_expected_to_start(decision, slot, task)
                && let Some(failure) = self.check_deadline(decision, slot, task)
            {
                return Some(failure);
            }
        }

        // Each run may outlast the monitor period, but the slot would hold the update up for good.
        let current = slot.current().filter(|task| is_new(task))?;
        let last = last_exit(decision, slot).filter(|task| task.status.has_failed())?;
        let is_looping =
            rollout::is_crash_looping(decision.view, current, self.started, decision.now);
        (is_looping && !last.status.is_out_of_disk_space()).then(|| UpdateFailure::exited(last))
    }

    fn has_exited_too_soon(&self, decision: &ServiceDecision<'_>, task: &Task) -> bool {
        let has_exited = match decision.view.phase(task) {
            TaskPhase::Ended(TaskEnd::Failed) => true,
            TaskPhase::Ended(TaskEnd::Succeeded) => decision.service.spec.is_crash(&task.status),
            _ => task.status.is_unhealthy(),
        };

        let status = &task.status;
        has_exited
            && (status.ran_since == Timestamp::ZERO
                || status.at.since(status.ran_since) < self.monitor)
    }

    fn check_deadline(
        &self,
        decision: &mut ServiceDecision<'_>,
        slot: &SlotView<'_>,
        task: &Task,
    ) -> Option<UpdateFailure> {
        let predecessors = slot.tasks.iter().map(|task| &***task);
        let began = task.meta.created.max(self.started).max(last_stop(decision, predecessors));
        let due = began + self.deadline?;
        decision.has_come(due).then(|| UpdateFailure {
            text: why_not_running(decision, slot, task),
            missed_deadline: true,
        })
    }
}

/// When the last of these tasks made way. A slow shutdown doesn't count against the deadline of the
/// task that has waited for it.
pub(crate) fn last_stop<'a>(
    decision: &ServiceDecision<'_>,
    tasks: impl Iterator<Item = &'a Task>,
) -> Timestamp {
    let stopped = tasks.filter(|it| decision.view.phase(it) == TaskPhase::Ended(TaskEnd::Stopped));
    stopped.map(|task| task.status.at).max().unwrap_or_default()
}

/// `false` while the task only waits for its restart delay, or for another task to exit in time.
fn is_expected_to_start(decision: &ServiceDecision<'_>, slot: &SlotView<'_>, task: &Task) -> bool {
    let is_being_prepared = || {
        task.status.state < TaskState::Ready
            && slot.surplus().any(|old| preparation::keeps_running(decision, old, task))
    };
    let is_stuck = || match start_blocker(decision, Candidate::waiting(decision, Some(slot), task))
    {
        Some(Wait::Placement) => task.node.is_none(),
        Some(wait) => wait.end(decision.view, decision.now) == WaitEnd::ByUser,
        None => false,
    };
    task.is_active()
        && task.status.state < TaskState::Running
        && (task.desired == TaskState::Running
            || task.status.awaits_secrets()
            || is_being_prepared()
            || is_stuck())
}

/// Returns the slot's current task and those that it has restarted, the newest first.
pub(crate) fn restarts<'a>(
    decision: &ServiceDecision<'_>,
    slot: &SlotView<'a>,
) -> impl Iterator<Item = &'a Task> {
    let current = slot.current().map(|task| &**task);
    let earlier = slot.tasks.iter().rev().map(|task| &***task);
    let earlier = earlier.skip_while(move |task| Some(task.id) != current.map(|it| it.id)).skip(1);

    let was_restarted = move |task: &&Task| {
        let phase = decision.view.phase(task);
        let has_exited = matches!(phase, TaskPhase::Ended(TaskEnd::Succeeded | TaskEnd::Failed));
        (has_exited || task.status.is_unhealthy())
            && current.is_some_and(|it| it.revision == task.revision)
    };
    current.into_iter().chain(earlier.take_while(was_restarted))
}

fn last_exit<'a>(decision: &ServiceDecision<'_>, slot: &SlotView<'a>) -> Option<&'a Task> {
    restarts(decision, slot)
        .find(|task| task.status.state.is_terminal() || task.status.is_unhealthy())
}
