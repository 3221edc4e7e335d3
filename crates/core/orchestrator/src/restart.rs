//! Handles a slot whose task has exited or can't stay on its node: restart policy and back-off.
//!
//! A task gets exactly one replacement, created in the same change set that marks it as replaced.

use std::sync::Arc;

use base::{Millis, Timestamp};
use rollout::{STABLE_RUN, SlotOutcome, SlotView};
use state::{TaskEnd, TaskPhase};
use types::{Feature, NodeId, RestartHistory, RestartPolicy, SlotKey, Task, TaskState, limits};

use crate::decision::ServiceDecision;
use crate::drain_and_rebalance::drain_deadline;
use crate::scaling::is_displaced;
use crate::start::{Start, decide_release};
use crate::{lost_nodes, paused, preparation, single_writer, update, volumes};

/// Consecutive restarts at the configured delay, before it starts to double.
const RESTARTS_BEFORE_BACKOFF: u32 = 3;
/// How long a start-first replacement waits for room next to its predecessor.
const PLACEMENT_WAIT: Millis = Millis::from_secs(5);

pub(crate) fn decide_slot(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>) {
    let Some(current) = slot.current() else { return };
    if paused::must_withdraw(decision, slot, current) {
        decision.desire(current, TaskState::Shutdown);
        return;
    }
    if volumes::stop_for_volumes(decision, slot, current) {
        return;
    }

    if was_released_too_early(decision, slot, current) {
        // A desired state is never lowered, so the task makes way for one that waits.
        decision.replace(slot, current, Start::Later);
        return;
    }

    decide_surplus(decision, slot, current);
    let revision = decision.view.revision(current.service, current.revision);
    let revision = revision.map_or(decision.revision, |revision| revision);
    let replicated = !decision.service.spec.mode.is_global();
    // An unhealthy task is replaced while its node is still stopping it.
    let has_ended =
        current.status.state.is_terminal() || decision.view.phase(current) == TaskPhase::Unhealthy;
    if has_ended && leaves_slot_to_predecessor(decision, slot, current) {
        decision.desire(current, TaskState::Shutdown);
    } else if has_ended {
        if let SlotOutcome::Restarting(ended) = decision.outcome(slot) {
            decide_restart(decision, slot, ended);
        }
    } else if replicated
        && (is_displaced(decision.view, current.node, revision)
            || update::is_evicted(decision, current))
        && !volumes::leaves_with_volume(decision, current)
        && !volumes::stays_with_anchor(decision.view, current)
        && !decision.rules(slot.key).is_only_attempt(current)
    {
        if lost_nodes::is_left_alone(decision, current) {
            return;
        }
        let name = &decision.service.spec.name;
        let text = format!("{name} task {} leaves its node", current.id);
        let is_replaced = match lost_nodes::may_return(decision, current) {
            // It is stopped when the new one runs.
            true => decision.create(slot, Start::Later),
            false => decision.replace(slot, current, Start::Later),
        };
        if is_replaced {
            decision.note("displaced", text);
            reset_backoff(decision, slot.key, current);
        }
    } else if lost_nodes::predecessor_is_back(decision, slot) {
        decision.desire(current, TaskState::Shutdown);
    } else if current.desired == TaskState::Ready {
        decide_release(decision, Some(slot), current);
    }
}

/// `true` if a task that may run as soon as it has a node must wait for its predecessor after all.
fn was_released_too_early(
    decision: &mut ServiceDecision<'_>,
    slot: &SlotView<'_>,
    current: &Task,
) -> bool {
    let view = decision.view;
    if current.desired != TaskState::Running || view.phase(current) != TaskPhase::Unplaced {
        return false;
    }

    // It was released while the predecessor's node was down.
    let has_returned = |old: &Arc<Task>| {
        view.node_of(old).is_some_and(|node| node.status.since > current.meta.created)
            && decision.now < rollout::exit_deadline(view, old)
    };
    slot.stopping().any(has_returned)
        || slot.surplus().any(|old| preparation::awaits_update(decision, old))
            && is_blocked_by_predecessor(decision, current)
}

/// `true` if an ended replacement is not restarted, because its predecessor still serves. If it was
/// of an earlier update, its restart would bring the newest version past the update's pace.
fn leaves_slot_to_predecessor(
    decision: &ServiceDecision<'_>,
    slot: &SlotView<'_>,
    ended: &Task,
) -> bool {
    let is_kept = |old: &Arc<Task>| decision.is_live(old) && !decision.is_decided(old.id);
    // The update tries again. Otherwise it would count the slot as done, with the old task in it.
    let is_lost_for_good =
        ended.was_interrupted() && matches!(decision.outcome(slot), SlotOutcome::Failed(_));
    update::older_task_is_current(decision, slot)
        || (is_lost_for_good || !update::is_up_to_date(decision, ended))
            && slot.serving(decision.now).is_some_and(is_kept)
}

/// Shuts down the older tasks of a slot. The previous task keeps running until the current one
/// runs, if the update order is start-first or the previous task's node is lost.
fn decide_surplus(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>, current: &Task) {
    let serving = slot.serving(decision.now).filter(|task| {
        let node = decision.view.node_of(task);
        match node {
            None => false,
            Some(node) if node.is_lost() => lost_nodes::may_return(decision, task),
            Some(node)
                if !volumes::stays_with_anchor(decision.view, task)
                    && is_drain_overdue(decision, node.id) =>
            {
                false
            }
            Some(_) if lost_nodes::predecessor_is_back(decision, slot) => true,
            Some(_) if preparation::keeps_running(decision, task, current) => true,
            Some(_) if preparation::stops_first(decision, task, current) => false,
            Some(_) => {
                !is_blocked_by_predecessor(decision, current)
                    && lost_nodes::may_overlap(decision, task)
                    && !single_writer::must_stop_first(decision, task)
            }
        }
    });
    let serving = serving.map(|task| task.id);
    if let Some(due) = slot.steady_from(current).filter(|_| serving.is_some()) {
        decision.plan.wake(due);
    }
    for task in slot.surplus().filter(|task| Some(task.id) != serving) {
        decision.desire(task, TaskState::Shutdown);
    }
}

fn is_drain_overdue(decision: &mut ServiceDecision<'_>, node: NodeId) -> bool {
    drain_deadline(decision.view, node).is_some_and(|due| decision.has_come(due))
}

/// `true` if the current task can't be placed because its predecessor holds a host port or
/// resources that it needs.
fn is_blocked_by_predecessor(decision: &mut ServiceDecision<'_>, current: &Task) -> bool {
    current.status.state == TaskState::Pending
        && preparation::tasks_per_node(decision).is_some()
        && decision.has_come(current.status.at + PLACEMENT_WAIT)
}

fn decide_restart(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>, ended: &Task) {
    let key = slot.key;
    let phase = decision.view.phase(ended);
    if phase == TaskPhase::Ended(TaskEnd::Orphaned) {
        if !waits_for_node(decision, key) {
            decision.replace(slot, ended, Start::Later);
        }
        return;
    }

    let template = decision.template(key);
    let policy = &template.spec.restart;
    let history = match decision.view.restart_history(decision.service.id, key) {
        Some(history) if history.revision == template.number => (**history).clone(),
        _ => RestartHistory { revision: template.number, ..RestartHistory::default() },
    };

    // A reboot uses up no restart attempts and adds nothing to the back-off.
    if phase == TaskPhase::Ended(TaskEnd::Interrupted) {
        let resume_at = decision.now + policy.delay.as_millis();
        if decision.replace(slot, ended, Start::Later) {
            decision.plan.wake(resume_at);
            let history = RestartHistory { attempts: 0, resume_at, ..history };
            decision.set_restart_history(key, Some(history));
        }
        return;
    }

    // It failed while being prepared, before its own delay had passed. Prepare the next one when
    // this one would have started, or a missing image would be pulled in a tight loop.
    if !decision.has_come(history.resume_at) {
        return;
    }
    let history = match is_exit_of_older_version(decision, ended) {
        true => RestartHistory { resume_at: decision.now + policy.delay.as_millis(), ..history },
        false => count_restart(decision, policy, history, ended),
    };
    if decision.can_replace() {
        decision.plan.wake(history.resume_at);
        decision.set_restart_history(key, Some(history));
        decision.replace(slot, ended, Start::InTurn);
    }
}

/// `true` if the task was outdated, or had exited before the update. Its replacement is then the
/// first task of the current version, and not a restart.
fn is_exit_of_older_version(decision: &ServiceDecision<'_>, ended: &Task) -> bool {
    // Both numbers are log indexes.
    ended.meta.version < decision.template_of(ended).number
        || !update::is_up_to_date(decision, ended)
}

/// `true` for a global slot whose node is down.
fn waits_for_node(decision: &ServiceDecision<'_>, slot: SlotKey) -> bool {
    let SlotKey::Node(id) = slot else { return false };
    decision.view.node(id).is_some_and(|node| node.is_lost())
}

/// Returns the restart history with one more restart, decided now.
fn count_restart(
    decision: &ServiceDecision<'_>,
    policy: &RestartPolicy,
    mut history: RestartHistory,
    ended: &Task,
) -> RestartHistory {
    let now = decision.now;
    let status = &ended.status;
    let is_periodic = decision.service.spec.is_periodic_run(status);
    if status.ran_since > Timestamp::ZERO && status.at.since(status.ran_since) >= STABLE_RUN {
        history.attempts = 0;
    }
    history.attempts = history.attempts.saturating_add(1);
    if is_periodic {
        history.attempts = 0;
    }
    history.is_periodic = is_periodic && decision.view.supports(Feature::RunOutcomes);
    history.times.push(now);
    let past = history.times.len().saturating_sub(limits::RESTART_TIMES_MAX);
    history.times.drain(..past);
    history.resume_at = now + backoff(policy.delay.as_millis(), history.attempts);
    history
}

/// Resets the back-off when a running task has to leave its node. Otherwise host crashes would add
/// up, and delay the restart on the next node by minutes.
pub(crate) fn reset_backoff(decision: &mut ServiceDecision<'_>, slot: SlotKey, leaving: &Task) {
    let history = decision
        .view
        .restart_history(decision.service.id, slot)
        .filter(|history| history.attempts > 0);
    if let Some(history) = history.filter(|_| leaving.status.state == TaskState::Running) {
        decision.set_restart_history(
            slot,
            Some(RestartHistory { attempts: 0, ..RestartHistory::clone(history) }),
        );
    }
}

/// The delay before the n-th restart in a row.
fn backoff(delay: Millis, attempts: u32) -> Millis {
    let doublings = attempts.saturating_sub(RESTARTS_BEFORE_BACKOFF).min(16);
    let longest = delay.max(limits::RESTART_BACKOFF_MAX);
    delay.saturating_mul(1 << doublings).min(longest)
}
