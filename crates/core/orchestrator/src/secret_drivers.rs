//! Makes a stop-first update fetch the new task's secrets before it stops the old task, so that a
//! provider that is down can't take the service down with it.
//!
//! The replacement is created with the desired state `Ready`, so it can't start too early. Its node
//! keeps it `Accepted` until the values have arrived. If it can't get a node, for example because
//! the old task holds its host port, the dispatcher makes a trial fetch instead.

use base::Timestamp;
use types::{Task, TaskCause, TaskState, UpdateOrder, UpdateState};

use crate::decision::ServiceDecision;
use crate::parallelism::active_config;
use crate::slots::SlotView;
use crate::update::is_up_to_date;

/// `true` if the task must keep running until its replacement has its secrets.
pub(crate) fn fetches_first(decision: &ServiceDecision<'_>, old: &Task) -> bool {
    decision.view.uses_secret_drivers(&decision.revision.spec) && awaits_update(decision, old)
}

/// `true` if `old` has to stop before `current` starts, although it was not stopped when `current`
/// was created. A later update may have removed the secrets, so any task of the slot may have them.
pub(crate) fn stops_first(
    decision: &ServiceDecision<'_>,
    slot: &SlotView<'_>,
    old: &Task,
    current: &Task,
) -> bool {
    // A replacement goes on waiting after its rollback has paused.
    let state = decision.service.update.as_ref().map(|update| match update.state {
        UpdateState::RollbackPaused => UpdateState::RollbackStarted,
        state => state,
    });
    current.desired == TaskState::Ready
        && active_config(&decision.service.spec, state).order == UpdateOrder::StopFirst
        && awaits_update(decision, old)
        && slot.tasks.iter().any(|task| uses_drivers(decision, task))
}

fn uses_drivers(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let revision = decision.view.revision(task.service, task.revision);
    revision.is_some_and(|revision| decision.view.uses_secret_drivers(&revision.spec))
}

/// `true` if the task is running, and only an update wants to replace it.
fn awaits_update(decision: &ServiceDecision<'_>, old: &Task) -> bool {
    old.desired == TaskState::Running
        && old.status.state == TaskState::Running
        && !is_up_to_date(decision, old)
        && decision.view.node_of(old).is_some_and(|node| !node.is_drained() && !node.is_lost())
}

/// `true` if `old` is being kept for `current`, which doesn't have its secrets yet.
pub(crate) fn keeps_running(decision: &ServiceDecision<'_>, old: &Task, current: &Task) -> bool {
    let status = &current.status;
    let has_fetched = match status.state {
        TaskState::New | TaskState::Pending => status.cause() == TaskCause::SecretsAvailable,
        state => state >= TaskState::Preparing && !state.is_terminal(),
    };
    current.desired == TaskState::Ready && !has_fetched && fetches_first(decision, old)
}

/// `true` if a predecessor is being kept, or this plan has only just stopped it.
pub(crate) fn must_wait(
    decision: &ServiceDecision<'_>,
    slot: &SlotView<'_>,
    current: &Task,
) -> bool {
    slot.surplus().any(|old| {
        let is_live = decision.view.node_of(old).is_some_and(|node| !node.is_lost());
        let is_stopping = is_live && old.is_active() && decision.is_decided(old.id);
        current.desired == TaskState::Ready && is_stopping || keeps_running(decision, old, current)
    })
}

/// The time from which a replacement's wait for its predecessor counts. A fetch may have delayed
/// the stop for any length of time.
pub(crate) fn stop_began(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> Timestamp {
    let has_fetched = slot.current().is_some_and(|task| uses_drivers(decision, task));
    let stops = slot.stopping().map(|task| task.meta.updated);
    stops.max().filter(|_| has_fetched).unwrap_or(Timestamp::ZERO)
}
