//! Checks that the log index, the time and the states of tasks never go backwards.

use std::collections::BTreeMap;

use base::Timestamp;
use state::Snapshot;
use types::{TaskId, TaskState};

/// Index, time and task states of the previous check.
#[derive(Default)]
pub(crate) struct MonotonicCheck {
    index: u64,
    time: Timestamp,
    tasks: BTreeMap<TaskId, (TaskState, TaskState)>,
}

impl MonotonicCheck {
    pub(crate) fn check(&mut self, view: &Snapshot) -> Result<(), String> {
        if view.index() < self.index || view.time() < self.time {
            return Err(format!("index or time went back to {} {}", view.index(), view.time()));
        }
        self.index = view.index();
        self.time = view.time();
        for task in view.tasks() {
            let now = (task.desired, task.status.state);
            let before = self.tasks.insert(task.id, now);
            if before.is_some_and(|(desired, state)| now.0 < desired || now.1 < state) {
                return Err(format!("task {} went back from {before:?} to {now:?}", task.id));
            }
        }
        Ok(())
    }
}
