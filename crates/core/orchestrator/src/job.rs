//! Orchestrates jobs: which tasks a run still needs, when it is complete, when the next one starts,
//! and how long finished tasks are kept.
//!
//! Each run has its own revision. Tasks of other revisions are history.

use std::collections::BTreeMap;

use base::Timestamp;
use rollout::{SlotOutcome, SlotView};
use types::{
    ContainerSpec, ImageName, JobRun, NodeId, ServiceMode, SlotKey, Task, TaskState, labels,
};

use crate::decision::{ServiceDecision, TASKS_PER_PLAN_MAX};
use crate::dependencies::{await_prerequisite, may_start, waiting_for_task};
use crate::drain_and_rebalance::{drain_deadline, is_eligible};
use crate::start::Start;
use crate::wait::Wait;
use crate::{fence, restart};

pub(crate) type Slots<'a> = BTreeMap<SlotKey, SlotView<'a>>;

pub(crate) fn decide_job(decision: &mut ServiceDecision<'_>, slots: &Slots<'_>) {
    let run = decision.service.run.clone().unwrap_or_default();
    // In a rehearsal, a job only runs if a user has started it there.
    let rehearsal = decision.view.restore_info().filter(|restored| restored.is_rehearsal);
    if rehearsal.is_some_and(|restored| run.revision <= restored.index) {
        return stop_all(decision, slots);
    }
    if !goes_on(decision, slots, &run) && is_due(decision, &run) {
        decision.run_job();
        return;
    }
    for (key, task) in slots.iter().flat_map(|(key, slot)| slot.tasks.iter().map(move |t| (key, t)))
    {
        if !is_slot_eligible(decision, *key) {
            decision.desire(task, TaskState::Remove);
        } else if task.revision != run.revision {
            decision.desire(task, TaskState::Shutdown);
        }
    }
    // Only one task per slot works at a time, whatever was there before.
    for task in slots.values().flat_map(SlotView::surplus) {
        decision.desire(task, TaskState::Shutdown);
    }
    if run.started == Timestamp::ZERO || decision.service.spec.is_stopped() {
        stop_all(decision, slots);
        return;
    }
    if run.has_ended() && matches!(decision.service.spec.mode, ServiceMode::ReplicatedJob(_)) {
        stop_all(decision, slots);
        return;
    }
    // Its template is gone, or there is a newer one for the next run.
    if decision.revision.number != run.revision {
        return;
    }
    let has_begun =
        slots.values().any(|slot| slot.tasks.iter().any(|t| t.revision == run.revision));
    if waits_for_earlier_run(decision, &run)
        || !has_begun && (waits_for_removed_tasks(decision) || !may_start(decision))
    {
        return;
    }
    match decision.service.spec.mode {
        ServiceMode::ReplicatedJob(job) => {
            let total = u32::try_from(job.total_completions).unwrap_or(u32::MAX);
            let most = if job.max_concurrent == 0 { u64::from(total) } else { job.max_concurrent };
            decide_slots(decision, slots, &run, (1..=total).map(SlotKey::Replica), most);
        }
        ServiceMode::GlobalJob => {
            let is_owned = |node: NodeId| {
                let slot = slots.get(&SlotKey::Node(node));
                slot.is_some_and(|slot| decision.outcome(slot) != SlotOutcome::Empty)
            };
            let nodes = decision.view.nodes();
            let nodes = nodes.filter(|it| is_eligible(decision.revision, it) || is_owned(it.id));
            let nodes: Vec<SlotKey> = nodes.map(|node| SlotKey::Node(node.id)).collect();
            if nodes.is_empty() && !has_begun {
                let text = "waiting for a node that can run it".to_owned();
                decision.wait_for(Wait::Prerequisite(text));
            }
            decide_slots(decision, slots, &run, nodes.into_iter(), u64::MAX);
        }
        _ => {}
    }
}

/// `true` while the next scheduled run has to wait for this one. A failing run gives way when it
/// would restart a task, and a lost node doesn't keep the job from running on the others.
fn goes_on(decision: &ServiceDecision<'_>, slots: &Slots<'_>, run: &JobRun) -> bool {
    let mut ended = 0;
    let mut is_restarting = false;
    for slot in slots.values() {
        match decision.outcome(slot) {
            SlotOutcome::Starting(_) | SlotOutcome::Running(_) | SlotOutcome::Unreachable(_) => {
                return true;
            }
            SlotOutcome::Empty => {}
            SlotOutcome::Restarting(_) => is_restarting = true,
            SlotOutcome::Succeeded(_)
            | SlotOutcome::Failed(_)
            | SlotOutcome::Stranded(_)
            | SlotOutcome::Unknown(_) => ended += 1,
        }
    }

    // Between two of its tasks, a run has none that works.
    let ServiceMode::ReplicatedJob(job) = decision.service.spec.mode else { return false };
    let can_continue = !run.has_ended() && decision.revision.number == run.revision;
    can_continue && !is_restarting && (1..job.total_completions).contains(&ended)
}

/// A job that others wait for is usually a migration, so its run neither starts nor completes while
/// a task of an earlier run may still write.
fn waits_for_earlier_run(decision: &mut ServiceDecision<'_>, run: &JobRun) -> bool {
    let view = decision.view;
    let id = decision.service.id;
    let earlier =
        view.tasks_of_service(id).find(|it| it.revision != run.revision && it.holds_resources());
    let Some(task) = earlier else { return false };
    if run.has_ended() || !view.services().any(|other| view.is_prerequisite(id, other)) {
        return false;
    }

    await_prerequisite(decision, waiting_for_task(view, "an earlier run", task));
    true
}

/// A job may replace a removed one that is still exiting. Such a task doesn't show its service's
/// name, so this covers all removed services of the job's stack, or else those with its repository.
/// Lost nodes are skipped, because an unrelated task there would block the job for a day.
fn waits_for_removed_tasks(decision: &mut ServiceDecision<'_>) -> bool {
    let view = decision.view;
    let job = decision.service;
    if job.spec.is_scheduled() || job.spec.is_one_off() {
        return false;
    }

    let repository =
        |image: &str| ImageName::parse(image).ok().map(|name| (name.registry, name.path));
    let is_related = |container: &ContainerSpec| match job.spec.stack() {
        Some(stack) => container.labels.get(labels::STACK).is_some_and(|it| it == stack),
        None => repository(&container.image) == repository(&job.spec.task.container.image),
    };
    let removed = view.revisions().filter(|revision| {
        view.service(revision.service).is_none() && is_related(&revision.spec.container)
    });
    let exiting = removed.flat_map(|it| view.tasks_of_service(it.service)).find(|task| {
        task.holds_resources()
            && task.meta.created <= job.meta.created
            && view.node_of(task).is_some_and(|node| !node.is_lost())
    });
    let Some(task) = exiting else { return false };

    decision.wait_for(Wait::RemovedService(task));
    true
}

fn is_slot_eligible(decision: &ServiceDecision<'_>, key: SlotKey) -> bool {
    match (decision.service.spec.mode, key) {
        (ServiceMode::ReplicatedJob(job), SlotKey::Replica(number)) => {
            u64::from(number) <= job.total_completions
        }
        _ => true,
    }
}

/// `true` once the next scheduled time has passed. Several missed runs count as one.
fn is_due(decision: &mut ServiceDecision<'_>, run: &JobRun) -> bool {
    if decision.service.spec.is_stopped() || decision.view.is_rehearsal() {
        return false;
    }

    // An expiry waits for running jobs, so runs that follow each other would put it off for ever.
    let last = match has_expired(decision) {
        true => decision.now,
        false => run.started.max(decision.service.meta.created),
    };
    let next = decision.service.spec.schedule().and_then(|schedule| schedule.next_after(last));
    next.is_some_and(|next| decision.has_come(next))
}

fn has_expired(decision: &ServiceDecision<'_>) -> bool {
    let view = decision.view;
    let expiry = decision.service.spec.stack().and_then(|name| view.stack(name)?.expiry.as_ref());
    expiry.is_some_and(|expiry| expiry.at <= decision.now && !view.is_expiry_paused(expiry))
}

/// Shuts down all tasks of a job. Completed ones stay complete.
fn stop_all(decision: &mut ServiceDecision<'_>, slots: &Slots<'_>) {
    for task in slots.values().flat_map(|slot| &slot.tasks) {
        if task.desired <= TaskState::Running && task.status.state != TaskState::Complete {
            decision.desire(task, TaskState::Shutdown);
        }
    }
}

/// Runs tasks in each slot until one has succeeded. A slot that has failed for good keeps the run
/// from completing, but not the other slots from running.
fn decide_slots(
    decision: &mut ServiceDecision<'_>,
    slots: &Slots<'_>,
    run: &JobRun,
    keys: impl Iterator<Item = SlotKey>,
    most: u64,
) {
    let mut done = 0_u64;
    let mut open = Vec::new();
    let mut active = 0_u64;
    let mut has_failed = false;
    for key in keys {
        let Some(slot) = slots.get(&key) else {
            open.push(key);
            continue;
        };
        match decision.outcome(slot) {
            SlotOutcome::Empty | SlotOutcome::Restarting(_) => open.push(key),
            SlotOutcome::Starting(task)
            | SlotOutcome::Running(task)
            | SlotOutcome::Unreachable(task) => {
                active += 1;
                restart::decide_slot(decision, slot);
                stop_at_drain_deadline(decision, slot, task);
            }
            SlotOutcome::Succeeded(_) => done += 1,
            SlotOutcome::Failed(task)
            | SlotOutcome::Stranded(task)
            | SlotOutcome::Unknown(task) => {
                has_failed = true;
                // A drain doesn't wait for a task that can't make progress.
                if task.is_active() && decision.view.node_of(task).is_some_and(|it| it.is_drained())
                {
                    decision.desire(task, TaskState::Shutdown);
                }
            }
        }
    }

    if open.is_empty() && active == 0 && !has_failed {
        let counted = matches!(decision.service.spec.mode, ServiceMode::ReplicatedJob(_));
        // A node that joins later has its turn too.
        if done != run.completed || (!run.has_ended() && counted) {
            let ended = if run.has_ended() { run.ended } else { decision.now };
            decision.set_job_run(JobRun { ended, completed: done, ..run.clone() });
            let name = &decision.service.spec.name;
            decision.note("job-completed", format!("{name} {done} tasks"));
        }
        return;
    }

    let room = usize::try_from(most.saturating_sub(active)).unwrap_or(usize::MAX);
    for key in open.into_iter().take(room.min(TASKS_PER_PLAN_MAX + 1)) {
        let slot = slots.get(&key);
        if let Some(slot) = slot.filter(|slot| decision.outcome(slot) != SlotOutcome::Empty) {
            restart::decide_slot(decision, slot);
        } else if !decision.fill(key, slot) {
            break;
        }
    }
}

/// On a drained node, a job may keep working until the deadline.
fn stop_at_drain_deadline(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>, task: &Task) {
    let due = task.node.and_then(|id| drain_deadline(decision.view, id));
    let is_overdue = due.is_some_and(|due| decision.has_come(due));
    if is_overdue && !decision.is_decided(task.id) && !decision.is_created(slot.key) {
        match slot.key {
            SlotKey::Replica(_) => decision.replace(slot, task, Start::Later),
            SlotKey::Node(_) => decision.desire(task, TaskState::Shutdown),
        };
    }
}

/// Deletes finished tasks beyond the number and the age that are kept; their logs go with them.
pub(crate) fn decide_finished(decision: &mut ServiceDecision<'_>, slots: &Slots<'_>) {
    let (number, age) = decision.service.spec.kept_finished();
    let all = slots.values().flat_map(|slot| &slot.tasks);
    let mut finished: Vec<_> =
        all.filter(|task| may_delete_finished(decision, task)).copied().collect();
    finished.sort_by_key(|task| std::cmp::Reverse((task.status.at, task.id)));
    for (at, task) in finished.into_iter().enumerate() {
        let due = age.map(|age| task.status.at + age);
        if at >= number || due.is_some_and(|due| due <= decision.now) {
            decision.delete(task.id);
        } else if let Some(due) = due {
            decision.plan.wake(due);
        }
    }
}

/// `true` if no decision depends on the task any more. A global job keeps all tasks of its run, to
/// know where it has run.
fn may_delete_finished(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let Some(run) = &decision.service.run else { return false };
    if is_from_earlier_run(decision, task) {
        let is_held = fence::stopped_by(decision, task).is_some_and(|until| until > decision.now);
        return task.status.state.is_terminal() && task.desired < TaskState::Remove && !is_held;
    }
    let counted = matches!(decision.service.spec.mode, ServiceMode::ReplicatedJob(_));
    run.has_ended() && counted && task.status.state == TaskState::Complete
}

/// It is kept as a finished task of the job, however many its slot has had.
pub(crate) fn is_from_earlier_run(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    decision.service.run.as_ref().is_some_and(|run| task.revision != run.revision)
}
