//! Rolling updates and rollbacks: picks the next slots to replace, and maintains the update status.
//!
//! All progress is read from the stored tasks and status, so a new leader continues where the old
//! one stopped.

use base::Timestamp;
use rollout::SlotView;
use state::{ChangeAuthor, RollbackTarget};
use types::{
    ConditionCode, FailureAction, SlotKey, Task, TaskCause, TaskState, UpdateCause, UpdateConfig,
    UpdateDetail, UpdateOrder, UpdateState, UpdateStatus,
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
    let judge = UpdateJudge::new(decision, &status);
    let mut failures = Vec::new();
    let mut is_pending = false;
    let mut watched = Timestamp::ZERO;
    for slot in kept {
        match judge.judge(decision, slot) {
            Judgement::Pending => is_pending = true,
            Judgement::Watched(until) => watched = watched.max(until),
            Judgement::Proven => {}
            Judgement::Failed(failure) => failures.push(failure),
        }
    }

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
    slot.current().is_some_and(|task| !is_up_to_date(decision, task))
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
