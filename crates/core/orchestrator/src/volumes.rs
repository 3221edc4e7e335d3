//! Stops tasks whose volume has moved to another node. A task keeps running while its data is being
//! synced for a move.

use rollout::SlotView;
use state::Snapshot;
use types::{Task, TaskState};

use crate::decision::ServiceDecision;
use crate::drain_and_rebalance::is_eligible;
use crate::restart::reset_backoff;
use crate::start::Start;

/// Stops the slot's tasks whose volumes are elsewhere. Returns `true` if there were any.
pub(crate) fn stop_for_volumes(
    decision: &mut ServiceDecision<'_>,
    slot: &SlotView<'_>,
    current: &Task,
) -> bool {
    let view = decision.view;
    let mut any = false;
    for task in slot.tasks.iter().filter(|task| task.is_active() && must_stop(view, task)) {
        any = true;
        if task.id != current.id {
            decision.desire(task, TaskState::Shutdown);
        } else if decision.replace(slot, task, Start::Later) {
            reset_backoff(decision, slot.key, task);
        }
    }
    any
}

fn must_stop(view: &Snapshot, task: &Task) -> bool {
    view.must_stop_for_volume(task)
        || view.must_stop_for_csi_volume(task)
        || view.has_missed_anchor(task)
}

/// `true` if the task stays on its drained node, because it couldn't start anywhere else.
pub(crate) fn stays_with_anchor(view: &Snapshot, task: &Task) -> bool {
    view.node_of(task).is_some_and(|node| node.is_drained() && !node.is_lost())
        && task.is_active()
        && view.is_anchored(task)
}

/// `true` if the task has to leave its node, and its volume's move will say when.
pub(crate) fn leaves_with_volume(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let view = decision.view;
    let has_volume = view.volumes_of(task).any(|volume| volume.primary == task.node);
    has_volume
        && task.is_active()
        && !view.is_anchored(task)
        && view.node_of(task).is_some_and(|node| {
            let can_move = || {
                node.is_peer()
                    && view
                        .nodes()
                        .any(|other| other.is_peer() && is_eligible(decision.revision, other))
            };
            !node.is_lost() && (node.is_drained() || !decision.revision.allows(node) && can_move())
        })
}
