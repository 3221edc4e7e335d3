//! Holds the latest status of each task until it is due to be reported.

use std::collections::BTreeMap;

use base::Millis;
use types::{TaskId, TaskStatus};

#[derive(Debug, Default)]
pub struct ReportQueue(BTreeMap<TaskId, QueuedReport>);

#[derive(Debug)]
struct QueuedReport {
    status: TaskStatus,
    due: Millis,
}

impl ReportQueue {
    /// Replaces the task's waiting status, whose time still counts if it is earlier. A task that
    /// keeps changing is therefore reported too.
    pub fn push(&mut self, task: TaskId, status: TaskStatus, due: Millis) {
        let due = self.0.get(&task).map_or(due, |waiting| waiting.due.min(due));
        self.0.insert(task, QueuedReport { status, due });
    }

    pub fn remove(&mut self, task: TaskId) {
        self.0.remove(&task);
    }

    #[must_use]
    pub fn next_due(&self) -> Option<Millis> {
        self.0.values().map(|report| report.due).min()
    }

    pub fn take_due(&mut self, now: Millis) -> Vec<(TaskId, TaskStatus)> {
        let due = self.0.extract_if(.., |_, report| report.due <= now);
        due.map(|(task, report)| (task, report.status)).collect()
    }
}

#[cfg(test)]
mod tests {
    use types::TaskState;

    use super::*;

    #[test]
    fn the_latest_status_is_reported_at_the_earliest_time() {
        let status = |state| TaskStatus { state, ..TaskStatus::default() };
        let mut queue = ReportQueue::default();
        queue.push(TaskId::MAX, status(TaskState::Accepted), Millis(250));
        queue.push(TaskId::MAX, status(TaskState::Preparing), Millis(400));

        assert_eq!(queue.take_due(Millis(249)), []);
        assert_eq!(queue.next_due(), Some(Millis(250)));
        assert_eq!(queue.take_due(Millis(250)), [(TaskId::MAX, status(TaskState::Preparing))]);
        assert_eq!(queue.next_due(), None);
    }
}
