//! The last step of an update: moves the new tasks that missed their best node, typically because
//! an old task still held its port, its resources or its place under the limit per node.
//!
//! Tasks move one at a time, in the update's order. Tasks that the update didn't create never move.

use rollout::SlotView;
use types::{Task, UpdateConfig, UpdateState};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::parallelism::ReplacementBudget;

/// Starts the next move when it is due. Returns `true` if the update has to wait for a move.
pub(crate) fn decide_move(
    decision: &mut ServiceDecision<'_>,
    kept: &KeptSlots<'_>,
    config: &UpdateConfig,
) -> bool {
    if decision.service.spec.mode.is_global() || !kept.iter().all(|slot| slot.is_running()) {
        return false;
    }
    let Some(slot) = crowded_slot(decision, kept) else { return false };

    // Whether the better node has room is only certain once the old tasks have exited.
    if kept.iter().any(|slot| slot.surplus().next().is_some()) {
        return true;
    }
    let stopping = kept.iter().flat_map(|slot| slot.stopping());
    if let Some(until) = stopping.map(|task| rollout::exit_deadline(decision.view, task)).max() {
        return !decision.has_come(until);
    }

    if ReplacementBudget::new(decision, kept, config).replace(decision, slot) {
        let name = &decision.service.spec.name;
        decision.note("updating", format!("{name} moves a task to a less crowded node"));
    }
    true
}

fn crowded_slot<'a>(
    decision: &ServiceDecision<'_>,
    kept: &KeptSlots<'a>,
) -> Option<&'a SlotView<'a>> {
    // One move per slot keeps nodes that come and go from prolonging the update.
    let is_first_try = |slot: &SlotView<'_>| {
        slot.tasks.iter().filter(|task| decision.belongs_to_update(task)).count() <= 1
    };
    // The status of a held update starts again at its promotion, when its tasks already exist.
    let state = decision.service.update.as_ref().map(|update| update.state);
    let is_new = |task: &&Task| match state {
        Some(UpdateState::Updating) => task.revision == decision.revision.number,
        _ => decision.belongs_to_update(task),
    };
    let current = kept.iter().filter(|slot| is_first_try(slot)).filter_map(|slot| slot.current());
    let movable: Vec<&Task> = current.map(|task| &**task).filter(is_new).collect();

    let ServiceDecision { view, service, revision, disconnected, .. } = *decision;
    let id = scheduler::crowded_task(view, service, revision, &movable, disconnected)?;
    kept.iter().copied().find(|slot| slot.current().is_some_and(|task| task.id == id))
}
