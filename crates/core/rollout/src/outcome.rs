//! The one outcome of a slot. Restarts, jobs, the pace and the end of an update, the verdict and
//! the problems all match on it.

use base::{Millis, Timestamp};
use state::{Snapshot, TaskEnd, TaskPhase};
use types::{RestartCondition, Revision, Service, Slot, Task, TaskState, limits};

use crate::slots::{SlotView, slots_of};
use crate::tasks::is_up_to_date;

/// Each variant has the task that decides the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotOutcome<'a> {
    /// The slot has no task that counts.
    Empty,
    Starting(&'a Task),
    Running(&'a Task),
    /// The task's node is down, so the task will be replaced or the node awaited.
    Unreachable(&'a Task),
    /// The task has ended, and another one will follow.
    Restarting(&'a Task),
    /// The task has exited with 0, and no other follows.
    Succeeded(&'a Task),
    /// The task has ended in any other way, and no other follows.
    Failed(&'a Task),
    /// A global job has not succeeded on a node that now takes no tasks.
    Stranded(&'a Task),
    /// A job's task may or may not have done its work, and can't be repeated elsewhere.
    Unknown(&'a Task),
}

impl<'a> SlotOutcome<'a> {
    #[must_use]
    pub fn task(self) -> Option<&'a Task> {
        match self {
            Self::Empty => None,
            Self::Starting(task)
            | Self::Running(task)
            | Self::Unreachable(task)
            | Self::Restarting(task)
            | Self::Succeeded(task)
            | Self::Failed(task)
            | Self::Stranded(task)
            | Self::Unknown(task) => Some(task),
        }
    }
}

/// What the outcomes of a service's slots depend on.
#[derive(Clone, Copy)]
pub struct SlotRules<'a> {
    pub view: &'a Snapshot,
    pub service: &'a Service,
    /// The revision that the slot's next task would have. For a job, that of its run.
    pub template: &'a Revision,
    pub now: Timestamp,
}

impl<'a> SlotRules<'a> {
    /// Returns the rules for the service's newest template, or for a job's unfinished run. A
    /// scheduled job may have a newer template for its next run.
    #[must_use]
    pub fn of(view: &'a Snapshot, service: &'a Service, now: Timestamp) -> Option<Self> {
        let run = service.run.as_ref().filter(|run| !run.has_ended());
        let of_run = run.and_then(|run| view.revision(service.id, run.revision));
        let template = of_run.or_else(|| view.revision(service.id, service.revision))?;
        Some(Self { view, service, template, now })
    }

    #[must_use]
    pub fn outcome<'t>(&self, slot: &SlotView<'t>) -> SlotOutcome<'t> {
        let Some(run) = &self.service.run else {
            return slot.current().map_or(SlotOutcome::Empty, |task| self.outcome_of(task));
        };

        // A run owns each slot in which a node has had one of its tasks, even if that was stopped.
        let placed = slot.tasks.iter().copied().rfind(|task| {
            task.revision == run.revision && task.status.state >= TaskState::Assigned
        });
        let current = slot.current().filter(|task| task.revision == run.revision);
        match current.or(placed).map(|task| self.outcome_of(task)) {
            Some(SlotOutcome::Stranded(_)) if placed.is_none() => SlotOutcome::Empty,
            outcome => outcome.unwrap_or(SlotOutcome::Empty),
        }
    }

    /// Returns the outcomes of the slots that have a task of this revision. A removed node has no
    /// slot any more.
    #[must_use]
    pub fn outcomes(&self, revision: u64) -> Vec<SlotOutcome<'a>> {
        // A rollback keeps the tasks that match it, but each run of a job has its own.
        let wanted = self.view.revision(self.service.id, revision);
        let wanted = wanted.filter(|_| !self.service.spec.mode.is_job());
        let is_kept = |task: &Task| wanted.is_some_and(|it| is_up_to_date(self.view, task, it));

        let slots = slots_of(self.view, self.service, |task| {
            (task.revision == revision || is_kept(task))
                && task.desired < TaskState::Remove
                && (task.slot != Slot::Node || self.view.node_of(task).is_some())
        });
        slots.values().map(|slot| self.outcome(slot)).collect()
    }

    /// Returns the outcome of the slot whose newest task this is.
    #[must_use]
    pub fn outcome_of<'t>(&self, task: &'t Task) -> SlotOutcome<'t> {
        let phase = self.view.phase(task);
        if self.service.spec.mode.is_job()
            && let Some(outcome) = self.final_job_outcome(task, phase)
        {
            return outcome;
        }

        let restarts_always = self.template.spec.restart.condition == RestartCondition::Any;
        match phase {
            _ if task.desired > TaskState::Running => SlotOutcome::Empty,
            TaskPhase::Unplaced | TaskPhase::Starting | TaskPhase::NotListening => {
                SlotOutcome::Starting(task)
            }
            TaskPhase::Ready => SlotOutcome::Running(task),
            TaskPhase::Unreachable(_) => SlotOutcome::Unreachable(task),
            // A job's attempt lasts until its process has exited.
            TaskPhase::Unhealthy if self.service.spec.mode.is_job() => SlotOutcome::Running(task),
            TaskPhase::Unhealthy if self.may_restart(task, TaskEnd::Failed) => {
                SlotOutcome::Restarting(task)
            }
            TaskPhase::Unhealthy => SlotOutcome::Failed(task),
            TaskPhase::Stopping => SlotOutcome::Empty,
            TaskPhase::Ended(TaskEnd::Succeeded) if !restarts_always => {
                SlotOutcome::Succeeded(task)
            }
            TaskPhase::Ended(end) if self.may_restart(task, end) => SlotOutcome::Restarting(task),
            TaskPhase::Ended(_) => SlotOutcome::Failed(task),
        }
    }

    /// `true` if the task belongs to a job that must not run twice, and may have started.
    #[must_use]
    pub fn is_only_attempt(&self, task: &Task) -> bool {
        self.service.spec.mode.is_job()
            && self.template.spec.restart.condition == RestartCondition::None
            && task.desired >= TaskState::Running
            && task.status.state >= TaskState::Assigned
    }

    /// Returns the outcome of a job's slot in which no further task can start.
    fn final_job_outcome<'t>(&self, task: &'t Task, phase: TaskPhase) -> Option<SlotOutcome<'t>> {
        let node = self.view.node_of(task);
        let is_only_attempt = self.is_only_attempt(task);
        let is_stranded = task.slot == Slot::Node
            && !node.is_some_and(|node| node.is_available() && self.template.allows(node));

        match phase {
            TaskPhase::Ended(TaskEnd::Succeeded) => Some(SlotOutcome::Succeeded(task)),
            _ if !is_only_attempt && !is_stranded => None,
            TaskPhase::Starting
            | TaskPhase::NotListening
            | TaskPhase::Ready
            | TaskPhase::Unhealthy => None,
            // After a restore, the node may be about to connect.
            TaskPhase::Unreachable(_) if node.is_some_and(|node| !node.is_lost()) => None,
            TaskPhase::Unreachable(_) | TaskPhase::Ended(TaskEnd::Orphaned) => {
                Some(SlotOutcome::Unknown(task))
            }
            TaskPhase::Ended(_) if task.status.ended_with_node() => {
                Some(SlotOutcome::Unknown(task))
            }
            TaskPhase::Stopping | TaskPhase::Ended(_) if is_only_attempt => {
                Some(SlotOutcome::Failed(task))
            }
            TaskPhase::Unplaced | TaskPhase::Stopping | TaskPhase::Ended(_) => {
                Some(SlotOutcome::Stranded(task))
            }
        }
    }

    fn may_restart(&self, task: &Task, end: TaskEnd) -> bool {
        let was_only_prepared = task.status.ran_since == Timestamp::ZERO
            && task.status.exit_code.is_none()
            && !task.status.ended_with_node();
        match end {
            // Losing a task with its node doesn't count as a failure of the task.
            TaskEnd::Orphaned => true,
            // Its node shut down during the preparation. An update would otherwise complete, and
            // leave the old task running.
            TaskEnd::Stopped | TaskEnd::Interrupted
                if was_only_prepared && !self.service.spec.mode.is_job() =>
            {
                true
            }
            _ if self.template.spec.restart.condition == RestartCondition::None => false,
            TaskEnd::Interrupted => true,
            TaskEnd::Succeeded | TaskEnd::Failed | TaskEnd::Stopped => self.has_attempts_left(task),
        }
    }

    fn has_attempts_left(&self, task: &Task) -> bool {
        let policy = &self.template.spec.restart;
        let history = task.slot_key().and_then(|key| self.view.restart_history(task.service, key));
        // A new version gets all of its attempts.
        let Some(history) = history.filter(|it| it.revision == self.template.number) else {
            return true;
        };

        let window = policy.window.as_millis();
        let counts = |at: &&Timestamp| window == Millis::ZERO || self.now.since(**at) <= window;
        let used = history.times.iter().filter(counts).count() as u64;
        policy.max_attempts == 0 || used < policy.max_attempts.min(limits::RESTART_TIMES_MAX as u64)
    }
}
