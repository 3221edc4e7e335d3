//! Deletes tasks that exceed the history limit or whose service is gone.
//!
//! A task is never deleted while its node might still run it, unless the node is gone.

use std::collections::BTreeMap;

use rollout::SlotView;
use state::{Change, ChangeAuthor, ChangeSet, Plan, Snapshot};
use types::{ServiceId, SlotKey, Task, TaskId, TaskState};

use crate::decision::{ServiceDecision, TASKS_PER_PLAN_MAX};
use crate::{fence, job};

/// Stops the tasks of a removed service, and deletes them once they have stopped.
pub(crate) fn decide_removed_service(view: &Snapshot, service: ServiceId) -> Plan {
    let mut plan = Plan::default();
    let mut stop: Vec<TaskId> = Vec::new();
    let mut delete: Vec<TaskId> = Vec::new();
    for task in view.tasks_of_service(service) {
        if stop.len() + delete.len() == TASKS_PER_PLAN_MAX {
            plan.more = true;
            break;
        }
        if may_delete(view, task) {
            delete.push(task.id);
        } else if task.desired < TaskState::Remove {
            stop.push(task.id);
        }
    }
    let mut changes = Vec::new();
    if !stop.is_empty() {
        changes.push(Change::SetDesiredState { desired: TaskState::Remove, tasks: stop });
    }
    if !delete.is_empty() {
        changes.push(Change::RemoveTasks(delete));
    }
    if !changes.is_empty() {
        plan.change_sets.push(ChangeSet { author: ChangeAuthor::Orchestrator, changes });
    }
    plan
}

/// Deletes ended tasks beyond the history limit, and those that are to be removed.
pub(crate) fn decide_history(
    decision: &mut ServiceDecision<'_>,
    slots: &BTreeMap<SlotKey, SlotView<'_>>,
) {
    for slot in slots.values() {
        let mut ended: Vec<&Task> = Vec::new();
        for task in slot.tasks.iter().filter(|task| task.desired > TaskState::Running) {
            if !may_delete(decision.view, task) {
                continue;
            }
            // Keep it, because it is what holds back its replacement.
            if let Some(until) =
                fence::writes_until(decision, task).filter(|until| *until > decision.now)
            {
                decision.plan.wake(until);
                continue;
            }
            if task.desired < TaskState::Remove && decides_job_slot(decision, slot, task) {
                continue;
            }
            if task.desired == TaskState::Remove || !was_accepted(task) {
                decision.delete(task.id);
            } else if !job::is_from_earlier_run(decision, task) {
                ended.push(task);
            }
        }
        let Ok(limit) = usize::try_from(decision.history_limit) else { continue };
        // Keep the first one, because the update that created them is judged by it.
        let has_exited =
            |task: &Task| task.status.has_failed() || task.status.state == TaskState::Complete;
        let judged = ended.iter().find(|task| has_exited(task) && decision.belongs_to_update(task));
        let judged = judged.map(|task| task.id);
        ended.retain(|task| Some(task.id) != judged);
        for task in ended.iter().take(ended.len().saturating_sub(limit)) {
            decision.delete(task.id);
        }
    }
}

/// Without this task, the run would forget that it has been in the slot.
fn decides_job_slot(decision: &ServiceDecision<'_>, slot: &SlotView<'_>, task: &Task) -> bool {
    decision.service.run.as_ref().is_some_and(|run| !run.has_ended())
        && decision.outcome(slot).task().is_some_and(|it| it.id == task.id)
}

/// `true` if the task has exited, never had a node, or its node is gone.
fn may_delete(view: &Snapshot, task: &Task) -> bool {
    let node_gone = task.node.is_none_or(|node| view.node(node).is_none());
    task.status.state.is_terminal() || node_gone
}

fn was_accepted(task: &Task) -> bool {
    task.status.state >= TaskState::Accepted
}
