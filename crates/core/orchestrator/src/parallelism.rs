//! Limits how many tasks of a service are replaced at a time. Updates, drains and rebalancing share
//! the limit.
//!
//! Replacements never leave more slots without a running task than the service's parallelism
//! allows. With `start-first` they leave none.

use base::{Millis, Timestamp};
use rollout::{SlotOutcome, SlotView};
use types::{ServiceSpec, SlotKey, Task, TaskState, UpdateConfig, UpdateOrder, UpdateState};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::judgement::{Judgement, UpdateJudge, restarts};
use crate::start::Start;

/// A task that is pending for longer has no suitable node.
const SCHEDULING_TIME: Millis = Millis::from_secs(2);

/// How many replacements may still start now, and in which order.
pub(crate) struct ReplacementBudget {
    pub order: UpdateOrder,
    remaining: usize,
}

impl ReplacementBudget {
    pub(crate) fn new(
        decision: &mut ServiceDecision<'_>,
        kept: &KeptSlots<'_>,
        config: &UpdateConfig,
    ) -> Self {
        // As in Docker, a parallelism of 0 replaces all tasks at once.
        let most = match config.parallelism {
            0 => usize::MAX,
            count => usize::try_from(count).unwrap_or(usize::MAX),
        };
        // The slots in progress are counted from the tasks every time, so the budget needs no state
        // of its own and survives a change of leader.
        let update = decision.service.update.as_ref().filter(|it| it.state.is_in_progress());
        let judge = update.map(|status| UpdateJudge::new(decision, status));
        let mut busy = kept.to_vec();
        busy.retain(|slot| is_being_replaced(decision, slot, config, judge.as_ref()));
        let busy = busy.len() - count_traded(decision, kept, &busy);
        Self { order: config.order, remaining: most.saturating_sub(busy) }
    }

    /// Replaces the task of a slot, if one more may be replaced now.
    pub(crate) fn replace(
        &mut self,
        decision: &mut ServiceDecision<'_>,
        slot: &SlotView<'_>,
    ) -> bool {
        let Some(current) = slot.current() else { return false };
        if self.remaining == 0 || decision.is_decided(current.id) || decision.is_created(slot.key) {
            return false;
        }
        if crate::volumes::leaves_with_volume(decision, current) {
            return false;
        }
        self.remaining -= 1;
        let first = self.order == UpdateOrder::StartFirst
            && slot.may_run()
            && !crate::single_writer::must_stop_first(decision, current);
        match first {
            // The old task is stopped once its replacement runs. See `restart::decide_surplus`.
            true => decision.create(slot, Start::First),
            // The old task is stopped once its replacement is prepared.
            false if crate::preparation::awaits_update(decision, current) => {
                decision.create(slot, Start::Later)
            }
            // The replacement is only prepared. `start::decide_release` starts it once the old
            // task has stopped.
            false => decision.replace(slot, current, Start::Later),
        }
    }
}

/// The rollback settings during a rollback, otherwise the update settings.
pub(crate) fn active_config(spec: &ServiceSpec, state: Option<UpdateState>) -> UpdateConfig {
    let rolls_back = matches!(state, Some(UpdateState::RollbackStarted));
    let config = if rolls_back { &spec.rollback } else { &spec.update };
    config.clone().unwrap_or_default().without_auto()
}

/// Counts the `busy` slots that have lost their place to a slot that had none before the update.
/// As many tasks run as before, so waiting for them would only stall the update.
fn count_traded(
    decision: &mut ServiceDecision<'_>,
    kept: &KeptSlots<'_>,
    busy: &[&SlotView<'_>],
) -> usize {
    // Without a history, every slot would look new.
    if matches!(decision.history_limit, 0 | 1) {
        return 0;
    }
    let has_gained = |slot: &SlotView<'_>| {
        let mut placed = slot.tasks.iter().filter(|task| task.node.is_some());
        slot.is_running()
            && slot.tasks.iter().all(|task| !task.status.has_failed())
            && placed.all(|task| decision.belongs_to_update(task))
    };
    let gained = kept.iter().filter(|slot| has_gained(slot)).count();

    let pending = busy.iter().filter_map(|slot| slot.current());
    let mut unplaced = 0;
    for task in pending.filter(|task| gained > 0 && task.status.state == TaskState::Pending) {
        unplaced += usize::from(decision.has_come(task.status.at + SCHEDULING_TIME));
    }
    gained.min(unplaced)
}

/// `true` if the slot's task is being replaced, or was within the update delay.
fn is_being_replaced(
    decision: &mut ServiceDecision<'_>,
    slot: &SlotView<'_>,
    config: &UpdateConfig,
    judge: Option<&UpdateJudge>,
) -> bool {
    // A replacement that this plan has only just released leaves its slot without a running task.
    let is_told = slot.current().is_some_and(|task| decision.is_decided(task.id));
    let is_changing = is_told || decision.is_created(slot.key);
    let template = decision.template(slot.key).number;
    let Some(current) = slot.current().filter(|task| task.revision == template) else {
        return is_changing;
    };

    // The restarts of a slot that the update has finished with don't hold it up.
    let is_judged = |decision: &mut ServiceDecision<'_>| {
        judge.is_some_and(|it| {
            matches!(it.judge(decision, slot), Judgement::Proven | Judgement::Failed(_))
        })
    };
    let is_down = match decision.outcome(slot) {
        // Its status is out of date, and its own replacement is still to come.
        SlotOutcome::Unreachable(_) => matches!(slot.key, SlotKey::Replica(_)),
        SlotOutcome::Starting(_) => had_place(decision, slot) && !is_judged(decision),
        SlotOutcome::Restarting(_) => decision.belongs_to_update(current) && !is_judged(decision),
        SlotOutcome::Empty
        | SlotOutcome::Running(_)
        | SlotOutcome::Succeeded(_)
        | SlotOutcome::Failed(_)
        | SlotOutcome::Stranded(_)
        | SlotOutcome::Unknown(_) => false,
    };
    is_changing || is_down || is_resting(decision, slot, config)
}

/// An unschedulable task in a slot that never had a node doesn't hold up other replacements.
fn had_place(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    decision.history_limit == 0
        || slot.tasks.iter().any(|task| task.status.state >= TaskState::Assigned)
}

/// A replacement keeps its share of the budget until the update delay has passed, whatever has
/// become of it since. With start-first, also until its predecessor may be stopped.
fn is_resting(
    decision: &mut ServiceDecision<'_>,
    slot: &SlotView<'_>,
    config: &UpdateConfig,
) -> bool {
    let tasks = Vec::from_iter(restarts(decision, slot));
    let Some((current, first)) = tasks.first().zip(tasks.last()) else { return false };
    // The first task of a slot is not a replacement.
    if !decision.belongs_to_update(first) && slot.tasks.len() == tasks.len() {
        return false;
    }

    let ran_since = |task: &&Task| match task.status.state {
        TaskState::Running if !task.status.is_unhealthy() => {
            slot.is_running().then_some(task.status.at)
        }
        _ => Some(task.status.ran_since).filter(|since| *since > Timestamp::ZERO),
    };
    let has_ended = first.status.state.is_terminal() || first.status.is_unhealthy();
    let failed_at = has_ended.then_some(first.status.at);
    let began = tasks.iter().rev().find_map(ran_since).or(failed_at);

    let rested = began.map(|at| at + config.delay.as_millis());
    let steady = slot.steady_from(current).filter(|_| config.order == UpdateOrder::StartFirst);
    rested.max(steady).is_some_and(|until| !decision.has_come(until))
}
