//! Rolling updates and rollbacks: picks the next slots to replace, and maintains the update status.
//!
//! All progress is read from the stored tasks and status, so a new leader continues where the old
//! one stopped.

use std::collections::BTreeSet;

use base::Timestamp;
use rollout::{SlotOutcome, SlotView};
use state::{ChangeAuthor, RollbackTarget};
use types::{
    ConditionCode, FailureAction, SlotKey, Task, TaskCause, TaskSpec, TaskState, UpdateCause,
    UpdateConfig, UpdateDetail, UpdateOrder, UpdateState, UpdateStatus,
};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::judgement::{Judgement, UpdateFailure, UpdateJudge};
use crate::parallelism::{ReplacementBudget, active_config};
use crate::reason::slot_text;
use crate::{lost_nodes, respread};

pub(crate) fn decide_update(decision: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) {
    let known = decision.service.update.clone();
    if known.as_ref().is_some_and(|status| status.state.is_paused()) {
        return;
    }
    // A node that accepts no tasks keeps the one it has, and the update doesn't wait for it.
    let takes = |slot: &SlotView<'_>| match slot.key {
        SlotKey::Node(id) => decision.view.node(id).is_some_and(|node| node.is_available()),
        SlotKey::Replica(_) => true,
    };
    let kept: &KeptSlots<'_> = &kept.iter().copied().filter(|slot| takes(slot)).collect();
    let dirty: Vec<&&SlotView<'_>> =
        kept.iter().filter(|slot| is_outdated(decision, slot)).collect();
    let known = known.filter(|status| status.state.is_in_progress());
    // A paused update that is resumed may have nothing left to replace, but must still be judged.
    if dirty.is_empty() && known.is_none() && kept.iter().all(|slot| slot.silent().is_none()) {
        return;
    }
    let status = known.unwrap_or_else(|| {
        UpdateStatus::new(
            UpdateState::Updating,
            decision.now,
            UpdateCause::Other,
            "update in progress",
        )
    });
    let config = active_config(&decision.service.spec, Some(status.state));
    let Judgements { failures, is_pending, watched, retried } =
        judge_slots(decision, kept, &status);

    // The ratio is over all slots, not just those that have been updated so far.
    let ratio = failures.len() as f64 / kept.len().max(1) as f64;
    let is_tolerated = ratio <= config.max_failure_ratio;
    if let Some(first) = failures.first()
        && config.failure_action != FailureAction::Continue
        && !is_tolerated
    {
        fail(decision, status, &config, first);
        return;
    }
    if !retried.is_empty() {
        decision.set_update(Some(status));
        decision.has_come(watched);
        return retry(decision, kept, &retried, &config);
    }
    if dirty.is_empty() {
        if failures.is_empty() && respread::decide_move(decision, kept, &config) {
            return;
        }
        // Failures within the allowed ratio count as done, or the update would never complete.
        if !is_pending && decision.has_come(watched) {
            let has_failed = !is_tolerated || !kept.is_empty() && failures.len() == kept.len();
            complete(decision, with_waiting_note(status, None), has_failed);
        }
        return;
    }
    let is_held =
        |slot: &&&SlotView<'_>| slot.is_running() && is_bound_to_full_node(decision, slot);
    let waiting = dirty.iter().all(is_held).then(|| slot_text(decision, dirty[0]));
    decision.set_update(Some(with_waiting_note(status, waiting)));
    replace_some(decision, kept, dirty, &config);
}

/// The judgements of all slots.
#[derive(Default)]
struct Judgements {
    failures: Vec<UpdateFailure>,
    is_pending: bool,
    /// Until when any task is watched.
    watched: Timestamp,
    /// The slots that failed in an earlier attempt, and have yet to pass or fail again.
    retried: BTreeSet<SlotKey>,
}

fn judge_slots(
    decision: &mut ServiceDecision<'_>,
    kept: &KeptSlots<'_>,
    status: &UpdateStatus,
) -> Judgements {
    let judge = UpdateJudge::new(decision, status);
    let mut all = Judgements::default();
    for slot in kept {
        let judgement = judge.judge(decision, slot);
        if !matches!(judgement, Judgement::Failed(_)) && judge.is_retried(decision, slot) {
            all.retried.insert(slot.key);
        }
        match judgement {
            Judgement::Pending => all.is_pending = true,
            Judgement::Watched(until) => all.watched = all.watched.max(until),
            Judgement::Proven => {}
            Judgement::Failed(failure) => all.failures.push(failure),
        }
    }
    all
}

/// A repeated update tries the slots that have failed, and touches no serving task until they have
/// passed. For example, a pipeline's retry of a version that crashes costs no further replica.
fn retry(
    decision: &mut ServiceDecision<'_>,
    kept: &KeptSlots<'_>,
    retried: &BTreeSet<SlotKey>,
    config: &UpdateConfig,
) {
    let needs_task = |slot: &&&SlotView<'_>| match retried.contains(&slot.key) {
        // The restart policy may give such a slot no further task.
        true => {
            is_outdated(decision, slot) || matches!(decision.outcome(slot), SlotOutcome::Failed(_))
        }
        false => is_outdated(decision, slot) && !slot.may_run(),
    };
    let slots = kept.iter().filter(needs_task).collect();
    replace_some(decision, kept, slots, config);
}

/// Says in the status message if the update waits for space on a node.
fn with_waiting_note(status: UpdateStatus, node: Option<String>) -> UpdateStatus {
    let detail = status.detail();
    let message = match &node {
        Some(node) => format!("{}; waiting for free disk space on node {node}", detail.summary),
        None if detail.waits_for_disk => detail.summary.clone(),
        None => return status,
    };

    let detail = UpdateDetail { waits_for_disk: node.is_some(), ..detail };
    UpdateStatus { message, stated_detail: Some(detail), ..status }
}

fn replace_some(
    decision: &mut ServiceDecision<'_>,
    kept: &KeptSlots<'_>,
    mut dirty: Vec<&&SlotView<'_>>,
    config: &UpdateConfig,
) {
    let mut pace = ReplacementBudget::new(decision, kept, config);
    // Replace tasks that aren't running first, since that costs no capacity.
    dirty.sort_by_key(|slot| slot.is_running());
    let left = dirty.len();
    // The new task could only go to the same node, so the old one stays until there is space.
    dirty.retain(|slot| !(slot.is_running() && is_bound_to_full_node(decision, slot)));
    let mut started = false;
    for slot in dirty {
        started |= match slot.current().filter(|_| older_task_is_current(decision, slot)) {
            Some(current) => decision.desire(current, TaskState::Shutdown),
            None => pace.replace(decision, slot),
        };
    }
    if started {
        let name = &decision.service.spec.name;
        decision.note("updating", format!("{name} {left} slots left"));
    }
}

fn is_bound_to_full_node(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    let SlotKey::Node(id) = slot.key else { return false };
    decision.view.node(id).is_some_and(|node| node.status.has(ConditionCode::DiskFull))
}

fn complete(decision: &mut ServiceDecision<'_>, status: UpdateStatus, has_failed: bool) {
    let (state, message) = match status.state {
        UpdateState::RollbackStarted => (UpdateState::RollbackCompleted, "rollback completed"),
        _ => (UpdateState::Completed, "update completed"),
    };
    // Later rollbacks must skip a version whose update only completed because it had to continue.
    let cause = if has_failed && state == UpdateState::Completed {
        UpdateCause::TasksFailed
    } else {
        UpdateCause::Other
    };
    let mut done = UpdateStatus::new(state, status.started, cause, message);
    done.completed = decision.now;
    if status.is_automatic_rollback() {
        // Docker's message, followed by the reason for the rollback.
        let detail = status.detail();
        done.message = format!("{message}; {}", detail.summary);
        done.stated_detail = Some(detail);
    }
    decision.set_update(Some(done));
}

/// Explains why a task has not started, as far as that is known.
pub(crate) fn why_not_running(
    decision: &ServiceDecision<'_>,
    slot: &SlotView<'_>,
    task: &Task,
) -> String {
    let slot = format!("{}.{}", decision.service.spec.name, slot_text(decision, slot));
    if task.status.is_not_listening() {
        let ports = task.status.silent_ports.iter().flat_map(|ports| ports.iter());
        let ports = Vec::from_iter(ports.map(u16::to_string));
        let which = match ports.len() {
            0 => "all of its published ports".to_owned(),
            1 => format!("port {}", ports[0]),
            _ => format!("ports {}", ports.join(", ")),
        };
        return format!("task {slot} did not listen on {which} before the update's deadline");
    }

    let reasons = || decision.service.reasons.iter();
    let is_held = matches!(task.status.cause(), TaskCause::AwaitsWriter | TaskCause::DataHeld);
    let cause = match task.status.error.as_deref() {
        Some(error) => Some(error),
        None if is_held => task.status.message.as_deref(),
        None if task.status.state < TaskState::Assigned => {
            let reason = reasons().find(|it| it.decider != ChangeAuthor::Orchestrator.name());
            reason.map(|reason| reason.message.as_str())
        }
        None => reasons().find(|it| it.code.awaits_other_task()).map(|it| it.message.as_str()),
    };
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    format!("task {slot} is still {}{cause}", task.status.state.name())
}

fn fail(
    decision: &mut ServiceDecision<'_>,
    status: UpdateStatus,
    config: &UpdateConfig,
    failure: &UpdateFailure,
) {
    let rolls_back = status.state == UpdateState::RollbackStarted;
    let what = if rolls_back { "rollback" } else { "update" };
    let reason = match failure.missed_deadline {
        true => format!(": {}", failure.text),
        false => format!(" due to failure or early termination of task {}", failure.text),
    };
    let failed = |state, started, message: String| {
        UpdateStatus::new(state, started, UpdateCause::TasksFailed, message)
    };

    let has_fallback = config.order == UpdateOrder::StartFirst && is_baseline_asleep(decision);
    if (config.failure_action == FailureAction::Rollback || has_fallback) && !rolls_back {
        match decision.view.resolve_rollback(decision.service, RollbackTarget::BeforeFailure) {
            Ok(_) => {
                let message = format!("update rolled back{reason}");
                decision.roll_back(failed(UpdateState::RollbackStarted, decision.now, message));
                return;
            }
            Err(rejection) => {
                let message =
                    format!("update paused{reason} (it cannot be rolled back: {rejection})");
                decision.set_update(Some(failed(UpdateState::Paused, status.started, message)));
                return;
            }
        }
    }

    let state = if rolls_back { UpdateState::RollbackPaused } else { UpdateState::Paused };
    decision.set_update(Some(failed(state, status.started, format!("{what} paused{reason}"))));
}

/// A start-first update that pauses leaves the old tasks serving, but a sleeping service had none.
fn is_baseline_asleep(decision: &ServiceDecision<'_>) -> bool {
    let service = decision.service;
    let mut tasks = decision.view.tasks_of_service(service.id);
    service.spec.sleep_after().is_some()
        && service.baseline().is_some_and(|baseline| {
            !tasks.any(|task| task.is_active() && task.revision <= baseline.revision)
        })
}

/// `true` if the slot's task differs from the service's template in a way that matters.
fn is_outdated(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    slot.current().is_some_and(|task| !is_up_to_date(decision, task) && !is_evicted(decision, task))
}

/// `true` if the task's node has stopped meeting constraints that were added after the task
/// started. The task then leaves as it would have with those constraints from the start, even if
/// no other node suits it. A new constraint that the node doesn't meet is an ordinary update.
pub(crate) fn is_evicted(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let ServiceDecision { view, service, revision, .. } = *decision;
    let has_changed = view.node_of(task).is_some_and(|it| it.meta.spec_version > revision.number);
    has_changed
        && !service.has_unfinished_update()
        && !service.spec.mode.is_global()
        && crate::scaling::is_displaced(view, task.node, revision)
        && view.revision(task.service, task.revision).is_some_and(|old| {
            let placement = revision.spec.placement.clone();
            TaskSpec { placement, ..TaskSpec::clone(&old.spec) }.satisfies(&revision.spec)
        })
}

/// `true` if an older task still runs and matches the spec again, so only its replacement has to
/// stop.
pub(crate) fn older_task_is_current(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    slot.serving(decision.now).is_some_and(|task| lost_nodes::is_serving(decision, task))
}

/// `true` if the task matches the version that its slot should run.
pub(crate) fn is_up_to_date(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    rollout::is_up_to_date(decision.view, task, decision.template_of(task))
}
