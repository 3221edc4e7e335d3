//! Runs the canaries, or the new set of a blue-green update. A new task is replaced only if its
//! node is to blame. Any other exit fails the update.

use std::collections::BTreeSet;

use rollout::SlotView;
use state::{TaskEnd, TaskPhase};
use types::delivery::{Hold, HoldCause, HoldPhase, HoldStep, Verdict};
use types::{SlotKey, Task, TaskState};

use super::{is_overdue, missed_deadline};
use crate::decision::{KeptSlots, ServiceDecision};
use crate::job::Slots;
use crate::start::Start;
use crate::{drain_and_rebalance, restart, update};

pub(super) fn next_step(
    decision: &mut ServiceDecision<'_>,
    hold: &Hold,
    slots: &Slots<'_>,
) -> Option<HoldStep> {
    let is_starting = matches!(hold.phase, HoldPhase::CanaryStarting | HoldPhase::PreviewStarting);
    for slot in slots.values() {
        if let Some(task) = slot.tasks.iter().find(|task| has_failed(decision, task)) {
            let detail = task.status.error.as_deref().unwrap_or("it exited").to_owned();
            let failed = Verdict::new(HoldCause::TaskFailed);
            return Some(HoldStep::Fail(Verdict { detail, task: Some(task.id), ..failed }));
        }

        let starting = slot.current().filter(|task| task.status.state < TaskState::Running);
        if let Some(task) = starting.or(slot.silent())
            && is_overdue(decision, if is_starting { hold.since } else { task.meta.created })
        {
            let late = missed_deadline(update::why_not_running(decision, slot, task));
            return Some(HoldStep::Fail(Verdict { task: Some(task.id), ..late }));
        }
    }

    let service = decision.service;
    let is_automatic =
        is_starting || hold.phase == HoldPhase::Preview && !service.awaits_promotion();
    let steady_from = |slot: &SlotView<'_>| slot.current().map(|task| slot.steady_from(task));
    let mut times = slots.values().filter_map(steady_from);
    let is_ready = is_automatic
        && decision.view.are_new_tasks_ready(service)
        && times.all(|from| from.is_some_and(|from| decision.has_come(from)));
    is_ready.then_some(HoldStep::Advance)
}

fn has_failed(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let phase = decision.view.phase(task);
    matches!(phase, TaskPhase::Unhealthy | TaskPhase::Ended(TaskEnd::Succeeded | TaskEnd::Failed))
        && task.desired <= TaskState::Running
}

pub(super) fn decide_tasks(
    decision: &mut ServiceDecision<'_>,
    new: &Slots<'_>,
    stable: &Slots<'_>,
) {
    let wanted = usize::try_from(decision.service.wanted_new_tasks()).unwrap_or(usize::MAX);
    let mut kept: KeptSlots<'_> = new.values().filter(|slot| slot.current().is_some()).collect();
    kept.sort_by_key(|slot| !slot.is_running());
    let surplus = kept.split_off(wanted.min(kept.len()));
    for task in surplus.iter().flat_map(|slot| &slot.tasks) {
        decision.desire(task, TaskState::Remove);
    }

    // A promoted task takes over the stable slot with its number.
    let mut taken: BTreeSet<SlotKey> = kept.iter().map(|slot| slot.key).collect();
    let paired = stable.values().filter(|slot| slot.current().is_some()).map(|slot| slot.key);
    let free = paired.chain((1..=u32::MAX).map(SlotKey::Replica)).filter(|key| taken.insert(*key));
    for key in free.take(wanted - kept.len()) {
        if !decision.fill(key, new.get(&key)) {
            break;
        }
    }

    for slot in &kept {
        // The slot's restart history belongs to the stable task, so there is no back-off.
        if let Some(lost) = slot.current().filter(|task| task.status.state.is_terminal()) {
            decision.replace(slot, lost, Start::InTurn);
        } else {
            restart::decide_slot(decision, slot);
        }
    }
    drain_and_rebalance::decide_drains(decision, &kept);
}
