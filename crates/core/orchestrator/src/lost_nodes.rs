//! Handles tasks on unreachable nodes, which may well still be running.
//!
//! If the node returns before the replacement runs, the old task is kept. Until then the
//! replacement is only prepared, so that the two never share a volume. A task that must never
//! run twice can only return until its isolation timeout has expired, which `fence` works out.

use rollout::SlotView;
use state::TaskPhase;
use types::{Task, TaskState, UpdateOrder};

use crate::decision::ServiceDecision;
use crate::drain_and_rebalance::drain_stops_first;
use crate::fence;
use crate::scaling::is_displaced;
use crate::update::is_up_to_date;

/// `true` if the task's node is lost, but the task is still what the service wants.
pub(crate) fn may_return(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let node = decision.view.node_of(task);
    let update = decision.service.update.as_ref();
    node.is_some_and(|node| node.is_lost() && !node.is_drained())
        && runs(task)
        && is_up_to_date(decision, task)
        // During an update, the replacement must get to run, since that is how the update is
        // judged.
        && update.is_none_or(|update| !update.state.is_in_progress())
        && (!decision.is_fenced() || can_prepare_beside_fenced(decision, task))
        && !decision.has_fixed_addresses()
}

/// A job has one task per slot.
fn can_prepare_beside_fenced(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    fence::stopped_by(decision, task).is_some_and(|until| until > decision.now)
        && !decision.service.spec.mode.is_job()
}

/// `true` if the task's node is lost, but it gets no replacement yet. Either the leader awaits
/// the node, or the replacement would stop the task long before it could start itself.
pub(crate) fn is_left_alone(decision: &mut ServiceDecision<'_>, task: &Task) -> bool {
    let node = decision.view.node_of(task).filter(|node| node.is_lost() && !node.is_drained());
    let Some(node) = node else { return false };
    let fenced_until = fence::stopped_by(decision, task);

    // A fenced task that hasn't started is cancelled at once. Otherwise its node could return and
    // start it while the entry that releases its replacement is being committed.
    if fenced_until.is_some() && task.status.state < TaskState::Running {
        return false;
    }
    if node.is_awaited() {
        return true;
    }

    fenced_until.is_some_and(|until| !may_return(decision, task) && !decision.has_come(until))
}

/// `true` if the slot's replacement has a predecessor that may return.
pub(crate) fn predecessor_may_return(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    slot.surplus().any(|task| may_return(decision, task))
}

/// `true` if the predecessor is reachable again, or its node is no longer drained, so the
/// replacement is not needed.
pub(crate) fn predecessor_is_back(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    let view = decision.view;
    let Some(current) = slot.current() else { return false };
    let is_drain_cancelled = |old: &Task| {
        view.phase(current) == TaskPhase::Unplaced
            && view.node_of(old).is_some_and(|node| node.available_since > current.meta.created)
    };

    slot.surplus().any(|old| {
        (current.desired == TaskState::Ready || is_drain_cancelled(old))
            && is_serving(decision, old)
    })
}

/// `true` if the task is running, up to date and allowed on its node.
pub(crate) fn is_serving(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let node = decision.view.node_of(task);
    runs(task)
        && is_up_to_date(decision, task)
        && node.is_some_and(|node| !node.is_drained() && !node.is_lost())
        && !is_displaced(decision.view, task.node, decision.template_of(task))
}

/// `true` if the service ever starts a replacement while this task still runs.
pub(crate) fn may_overlap(decision: &ServiceDecision<'_>, old: &Task) -> bool {
    let spec = &decision.service.spec;
    let mut configs = spec.update.iter().chain(&spec.rollback);
    configs.any(|config| config.order == UpdateOrder::StartFirst)
        || !drain_stops_first(decision, old)
}

/// `true` if the task was running at its last report.
fn runs(task: &Task) -> bool {
    task.status.state == TaskState::Running && !task.status.is_unhealthy()
}
