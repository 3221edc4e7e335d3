//! Groups a service's tasks by slot, and tells a slot's current task from its predecessors. They
//! are ordered by creation, newest last.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Millis, Timestamp};
use state::{LastKnown, Snapshot, TaskPhase, TaskRole};
use types::{Service, SlotKey, Task, TaskState};

/// How long a start-first replacement must run before its predecessor is stopped.
const STEADY_TIME: Millis = Millis::from_secs(1);

/// The tasks of one slot.
pub struct SlotView<'a> {
    pub key: SlotKey,
    pub tasks: Vec<&'a Arc<Task>>,
    view: &'a Snapshot,
}

impl<'a> SlotView<'a> {
    /// The newest task that is not being stopped.
    #[must_use]
    pub fn current(&self) -> Option<&'a Arc<Task>> {
        self.tasks.iter().rev().find(|task| task.desired <= TaskState::Running).copied()
    }

    /// Tasks that are not being stopped but are not the current one either, the newest first.
    pub fn surplus(&self) -> impl Iterator<Item = &'a Arc<Task>> {
        let current = self.current().map(|task| task.id);
        self.tasks
            .iter()
            .rev()
            .copied()
            .filter(move |t| t.desired <= TaskState::Running && Some(t.id) != current)
    }

    /// The older task that keeps serving until the current one runs: after a start-first
    /// replacement, or possibly on an unreachable node.
    #[must_use]
    pub fn serving(&self, now: Timestamp) -> Option<&'a Arc<Task>> {
        if self.current().is_none_or(|task| self.steady_from(task).is_some_and(|from| from <= now))
        {
            return None;
        }
        let running = self.surplus().find(|task| self.has_started(task));
        // The oldest has had the most time to start.
        running.or_else(|| self.surplus().filter(|task| may_run(task)).last())
    }

    /// The tasks that were told to stop, and may still be running on a reachable node.
    pub fn stopping(&self) -> impl Iterator<Item = &'a Arc<Task>> {
        self.tasks.iter().copied().filter(|task| self.view.phase(task) == TaskPhase::Stopping)
    }

    /// The current task's container runs, or may run by now.
    #[must_use]
    pub fn may_run(&self) -> bool {
        self.current().is_some_and(|task| may_run(task))
    }

    /// The current task's container runs.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.current().is_some_and(|task| self.has_started(task))
    }

    /// The current task, if it has to listen before it counts as running.
    #[must_use]
    pub fn silent(&self) -> Option<&'a Arc<Task>> {
        self.current().filter(|task| self.view.phase(task) == TaskPhase::NotListening)
    }

    /// When a task has run long enough to take over from another. Broken ones often exit at once.
    #[must_use]
    pub fn steady_from(&self, task: &Task) -> Option<Timestamp> {
        self.has_started(task).then(|| task.status.at + STEADY_TIME)
    }

    fn has_started(&self, task: &Task) -> bool {
        match self.view.phase(task) {
            TaskPhase::Ready => !self.is_withdrawn_and_silent(task),
            // It may well be serving the clients that can still reach it.
            TaskPhase::Unreachable(known) => known == LastKnown::Running,
            TaskPhase::Unplaced
            | TaskPhase::Starting
            | TaskPhase::NotListening
            | TaskPhase::Unhealthy
            | TaskPhase::Stopping
            | TaskPhase::Ended(_) => false,
        }
    }

    /// A rollback ends the wait for the port, but the task must still not displace one that works.
    fn is_withdrawn_and_silent(&self, task: &Task) -> bool {
        self.view.misses_port(task)
            && self.view.service(task.service).is_some_and(|it| it.revision != task.revision)
            && self.surplus().any(|other| self.view.is_listening(other))
    }
}

/// `true` if the node has the task, since it may be further along than its last report.
fn may_run(task: &Task) -> bool {
    task.desired == TaskState::Running
        && (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)
}

/// Groups a service's tasks by slot, if they are in the set. Pre-deploy commands fill no slot.
pub fn slots_of<'a>(
    view: &'a Snapshot,
    service: &Service,
    is_in_set: impl Fn(&Task) -> bool,
) -> BTreeMap<SlotKey, SlotView<'a>> {
    let is_command = |task: &Task| view.role(service, task) == TaskRole::Command;
    let mut slots: BTreeMap<SlotKey, SlotView<'_>> = BTreeMap::new();
    for task in
        view.tasks_of_service(service.id).filter(|task| is_in_set(task) && !is_command(task))
    {
        if let Some(key) = task.slot_key() {
            let slot =
                slots.entry(key).or_insert_with(|| SlotView { key, tasks: Vec::new(), view });
            slot.tasks.push(task);
        }
    }
    for slot in slots.values_mut() {
        slot.tasks.sort_by_key(|task| (task.meta.spec_version, task.id));
    }
    slots
}
