//! Rolling updates and rollbacks: picks the next slots to replace, detects failures, and maintains
//! the update status.
//!
//! All progress is read from the stored tasks and status, so a new leader continues where the old
//! one stopped.

use base::Timestamp;
use state::RollbackTarget;
use types::{
    ConditionCode, FailureAction, RestartCondition, SlotKey, Task, TaskState, UpdateCause,
    UpdateConfig, UpdateDetail, UpdateOrder, UpdateState, UpdateStatus,
};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::parallelism::{ReplacementBudget, active_config};
use crate::reason::slot_text;
use crate::slots::SlotView;
use crate::{lost_nodes, respread};

pub(crate) fn decide_update(decision: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) {
    let known = decision.service.update.clone();
    if known.as_ref().is_some_and(|status| status.state.is_paused()) {
        return;
    }
    // A node that accepts no tasks keeps the one it has, and the update doesn't wait for it.
    let takes = |slot: &SlotView<'_>| match slot.key {
        SlotKey::Node(id) => decision.view.node(id).is_some_and(|node| node.is_schedulable()),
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
    let failures = find_failures(decision, kept, &config, status.started);
    // The ratio is over all slots, not just those that have been updated so far.
    let ratio = failures.len() as f64 / kept.len().max(1) as f64;
    if let Some(first) = failures.first()
        && config.failure_action != FailureAction::Continue
        && ratio > config.max_failure_ratio
    {
        fail(decision, status, &config, first);
        return;
    }
    if dirty.is_empty() {
        if failures.is_empty() && respread::decide_move(decision, kept, &config) {
            return;
        }
        decide_completion(decision, kept, with_waiting_note(status, None), &config, failures.len());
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

/// Completes the update once all slots are up to date and have run for the monitor period.
fn decide_completion(
    decision: &mut ServiceDecision<'_>,
    kept: &KeptSlots<'_>,
    status: UpdateStatus,
    config: &UpdateConfig,
    failures: usize,
) {
    let monitor = config.monitor.as_millis();
    let mut running = 0;
    for task in kept.iter().filter(|slot| slot.is_running()).filter_map(|slot| slot.current()) {
        let watched = task.status.at + monitor;
        let is_new = task.meta.created >= status.started;
        if lost_nodes::is_on_lost_node(decision, task) {
            continue;
        }
        if is_new && watched > decision.now {
            decision.plan.wake(watched);
            continue;
        }
        running += 1;
    }
    // Failures within the allowed ratio count as done, or the update would never complete.
    if running + failures < kept.len() {
        return;
    }

    let (state, message) = match status.state {
        UpdateState::RollbackStarted => (UpdateState::RollbackCompleted, "rollback completed"),
        _ => (UpdateState::Completed, "update completed"),
    };
    let mut done = UpdateStatus::new(state, status.started, UpdateCause::Other, message);
    done.completed = decision.now;
    if status.is_automatic_rollback() {
        // Docker's message, followed by the reason for the rollback.
        let detail = status.detail();
        done.message = format!("{message}; {}", detail.summary);
        done.stated_detail = Some(detail);
    }
    decision.set_update(Some(done));
}

/// How often a slot's new task may find a full disk before that counts as a failure. An image that
/// fits on no node must not keep the update going forever.
const FULL_DISKS_PER_SLOT_MAX: usize = 2;

/// A new task that exited too soon or failed to start in time.
struct UpdateFailure {
    text: String,
    /// Other failures keep Docker's message.
    missed_deadline: bool,
}

/// Returns one failure for each slot whose new task exited too soon or failed to start in time.
fn find_failures(
    decision: &mut ServiceDecision<'_>,
    kept: &KeptSlots<'_>,
    config: &UpdateConfig,
    started: Timestamp,
) -> Vec<UpdateFailure> {
    let monitor = config.monitor.as_millis();
    let deadline = decision.service.spec.update_deadline();
    let ends_by_itself = decision.revision.spec.restart.condition != RestartCondition::Any;
    let number = decision.revision.number;
    let mut found = Vec::new();
    for slot in kept {
        if let Some(task) = slot.silent().filter(|task| is_up_to_date(decision, task))
            && let Some(due) = deadline.map(|limit| task.meta.created.max(started) + limit)
        {
            if due <= decision.now {
                let text = why_not_running(decision, slot, task);
                found.push(UpdateFailure { text, missed_deadline: true });
                continue;
            }
            decision.plan.wake(due);
        }

        let created =
            slot.tasks.iter().filter(|t| t.revision == number && t.meta.created >= started);
        let mut full_disks = 0;
        for task in created.filter(|task| !task.was_interrupted()) {
            let status = &task.status;
            if status.is_out_of_disk_space() && full_disks < FULL_DISKS_PER_SLOT_MAX {
                full_disks += 1;
                continue;
            }
            let ended =
                status.has_failed() || status.state == TaskState::Complete && !ends_by_itself;
            let soon =
                status.ran_since == Timestamp::ZERO || status.at.since(status.ran_since) < monitor;
            if ended && soon {
                found.push(UpdateFailure { text: task.id.to_string(), missed_deadline: false });
                break;
            }
            let waits = status.state < TaskState::Running && task.desired == TaskState::Running
                || status.awaits_secrets() && task.is_active();
            let due = deadline.filter(|_| waits).map(|limit| task.meta.created + limit);
            match due {
                Some(due) if due <= decision.now => {
                    found.push(UpdateFailure {
                        text: why_not_running(decision, slot, task),
                        missed_deadline: true,
                    });
                    break;
                }
                Some(due) => decision.plan.wake(due),
                None => {}
            }
        }
    }
    found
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

    let waits_for = decision.service.reasons.iter().find(|reason| reason.decider != "orchestrator");
    let cause = match (&task.status.error, waits_for) {
        (Some(error), _) => format!(": {error}"),
        (None, Some(reason)) if task.status.state < TaskState::Assigned => {
            format!(": {}", reason.message)
        }
        _ => String::new(),
    };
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

/// `true` if the task matches the service's current spec.
pub(crate) fn is_up_to_date(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    rollout::is_up_to_date(decision.view, task, decision.revision)
}
