//! Finds tasks that a node accepted but no longer has, for example after its disk was replaced.
//!
//! A task that the node never confirmed is not lost, since it may still be on its way.

use std::collections::BTreeSet;

use base::Timestamp;
use state::Snapshot;
use types::task_errors::TASK_LOST;
use types::{NodeId, Task, TaskCause, TaskId, TaskState, TaskStatus};

/// Returns the final states for the tasks that `node` accepted but that are missing from `has`, its
/// full inventory.
#[must_use]
pub fn lost_tasks(
    view: &Snapshot,
    node: NodeId,
    has: &BTreeSet<TaskId>,
    now: Timestamp,
) -> Vec<(TaskId, TaskStatus)> {
    let accepted =
        |task: &Task| task.status.state >= TaskState::Accepted && !task.status.state.is_terminal();
    view.task_ids_on_node(node)
        .filter(|id| !has.contains(id))
        .filter_map(|id| view.task(id))
        .filter(|task| accepted(task))
        .map(|task| (task.id, final_status(task, now)))
        .collect()
}

/// A task that was meant to stop counts as stopped. Any other has failed.
fn final_status(task: &Task, now: Timestamp) -> TaskStatus {
    let state = match task.desired > TaskState::Running {
        true => TaskState::Shutdown,
        false => TaskState::Failed,
    };
    TaskStatus {
        state,
        at: now,
        error: Some(TASK_LOST.into()),
        stated_cause: Some(TaskCause::TaskLost),
        ..TaskStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use testkit::{fixture, node_id};

    use super::*;

    #[test]
    fn accepted_tasks_missing_from_the_inventory_are_lost() {
        let fixture = fixture(
            "now 12:00:00
             node a ready
             service web replicas=7
             task web.1 @a running
             task web.2 @a running
             task web.3 @a running desired=shutdown
             task web.4 @a preparing
             task web.5 @a assigned
             task web.6 @a failed
             task web.7 @b running",
        );
        let named = |slots: &[u32]| -> BTreeSet<TaskId> {
            let tasks = fixture.view.tasks().filter(|task| match task.slot {
                types::Slot::Replica(number) => slots.contains(&number),
                types::Slot::Node => false,
            });
            tasks.map(|task| task.id).collect()
        };
        let lost = |has: &[u32]| -> Vec<(types::Slot, TaskState)> {
            let lost = lost_tasks(&fixture.view, node_id("a"), &named(has), fixture.now);
            lost.iter().map(|(id, s)| (fixture.view.task(*id).unwrap().slot, s.state)).collect()
        };
        let slot = types::Slot::Replica;
        assert_eq!(lost(&[1, 2, 3, 4]), []);
        assert_eq!(lost(&[1, 3, 4, 6]), [(slot(2), TaskState::Failed)]);
        let all = [
            (slot(1), TaskState::Failed),
            (slot(2), TaskState::Failed),
            (slot(3), TaskState::Shutdown),
            (slot(4), TaskState::Failed),
        ];
        assert_eq!(lost(&[]), all);
        let status = lost_tasks(&fixture.view, node_id("a"), &named(&[]), fixture.now);
        assert!(status.iter().all(|(_, status)| status.error.is_some()));
    }
}
