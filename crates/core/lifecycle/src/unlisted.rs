//! Decides what a node does if it has a task that its assignments don't list, or a container that
//! its own records don't list.
//!
//! Only an order stops a container. A missing record is none, because the managers may have been
//! forced from an old disk, and the node may have lost its task database.

use types::{TaskState, TaskStatus};

use crate::{DesiredTask, TaskObservation};

/// What the leader means by omitting a task from a full set of assignments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    /// It doesn't know the task. If it has deleted it, it says so once the node reports it.
    NoRecord,
    /// Below format level 8, this is the only way in which a leader passes on a deletion.
    Deletion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnlistedStep {
    /// Leave it as it is, and report it as an unknown task.
    Keep,
    /// Stop it within its grace period if it runs, and remove it.
    Remove,
}

/// Decides on a task that a full set of assignments omits. It is kept unless it has ended, was
/// told to stop, or was never told to run.
#[must_use]
pub fn decide_unlisted(
    omission: Omission,
    wanted: DesiredTask,
    status: &TaskStatus,
) -> UnlistedStep {
    let is_live = wanted == DesiredTask::Desired(TaskState::Running) && !status.state.is_terminal();
    match omission {
        Omission::NoRecord if is_live => UnlistedStep::Keep,
        Omission::NoRecord | Omission::Deletion => UnlistedStep::Remove,
    }
}

/// Interprets a container that a daemon finds without its task's record. Unless it still runs, its
/// result is unknown: it may have run before a reboot, or exited with 0 because it was stopped.
#[must_use]
pub fn observe_unclaimed(found: TaskObservation) -> TaskObservation {
    match found {
        TaskObservation::Running { .. } => found,
        _ => TaskObservation::Lost,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_record_stops_no_task_that_is_meant_to_run() {
        use TaskState::{Complete, Ready, Running, Shutdown, Starting};
        use UnlistedStep::{Keep, Remove};

        for (omission, desired, state, step) in [
            (Omission::NoRecord, Running, Running, Keep),
            (Omission::NoRecord, Running, Starting, Keep),
            (Omission::NoRecord, Running, Complete, Remove),
            (Omission::NoRecord, Ready, Ready, Remove),
            (Omission::NoRecord, Shutdown, Running, Remove),
            (Omission::Deletion, Running, Running, Remove),
        ] {
            let status = TaskStatus { state, ..TaskStatus::default() };
            let decided = decide_unlisted(omission, DesiredTask::Desired(desired), &status);
            assert_eq!(decided, step, "{omission:?} {desired:?} {state:?}");
        }
    }
}
