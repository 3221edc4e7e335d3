//! Tells a writer that is leaving its data from one that keeps it. A task waits for both, but only
//! the second needs the user, and fails the command that waits for the task.

use state::Snapshot;
use types::writable_data::DataName;
use types::{ReasonCode, Service, Task, TaskCause, TaskState};

/// What a task's service means to do with data that the task writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataIntent {
    /// The task's successors will write to it too.
    Keeps,
    /// The service is removed or stopped, has no such slot any more, or is being updated to a
    /// version without the data.
    GivesUp,
    /// It is being updated to a version without the data, but the update waits for the user.
    Stalled,
}

#[must_use]
pub fn data_intent(view: &Snapshot, task: &Task, name: &DataName) -> DataIntent {
    let Some(service) = view.service(task.service) else { return DataIntent::GivesUp };
    let spec = &service.spec;
    if spec.is_stopped() || service.wanted_replicas() == Some(0) {
        return DataIntent::GivesUp;
    }

    let has_data =
        |slot| spec.task.container.writable_data(&spec.name, slot).any(|it| it.name == *name);
    let slot = task.slot.number();
    if has_data(slot) {
        let leaves_with_slot = task.desired == TaskState::Remove && !has_data(slot + 1);
        return if leaves_with_slot { DataIntent::GivesUp } else { DataIntent::Keeps };
    }

    let is_paused = service.update.as_ref().is_some_and(|update| update.state.is_paused());
    if is_paused || service.awaits_promotion() { DataIntent::Stalled } else { DataIntent::GivesUp }
}

/// A task of the service can't start, because its data has a holder that isn't leaving.
#[derive(Clone, Copy, Debug)]
pub struct HeldData<'a> {
    /// Names the holder.
    pub message: &'a str,
    pub since: base::Timestamp,
}

/// Finds such a wait, whether the managers or a node hold the task back.
#[must_use]
pub fn held_data<'a>(view: &'a Snapshot, service: &'a Service) -> Option<HeldData<'a>> {
    if let Some(reason) = service.reasons.iter().find(|it| it.code == ReasonCode::DataHeld) {
        return Some(HeldData { message: &reason.message, since: reason.since });
    }
    if view.count_tasks(service.id, state::TaskClass::Unsettled) == 0 {
        return None;
    }

    let task = view.tasks_of_service(service.id).find(|task| {
        task.status.cause() == TaskCause::DataHeld
            && view.phase(task) == state::TaskPhase::Starting
            && !may_be_given_up(view, task)
    })?;
    let message = task.status.message.as_deref().unwrap_or("another writer holds its data");
    Some(HeldData { message, since: task.meta.updated })
}

/// A node can't know that an update is about to stop the holder. It may also know the data by two
/// names, so this counts any data that a task on the node is giving up.
fn may_be_given_up(view: &Snapshot, waiting: &Task) -> bool {
    let neighbours = waiting.node.into_iter().flat_map(|node| view.tasks_on_node(node));
    let mut others = neighbours.filter(|it| it.service != waiting.service && it.holds_resources());
    others.any(|task| {
        let data = view.writable_data(task);
        data.iter().any(|it| data_intent(view, task, &it.name) == DataIntent::GivesUp)
    })
}
