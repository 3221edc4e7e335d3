//! Records on a service why its tasks don't stay running.
//!
//! The reason is written at once when its code changes, and otherwise at most every five seconds.

use base::Millis;
use state::ChangeAuthor;
use types::{ServiceReason, TaskState};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::slots::SlotView;

/// A restarted task that runs this long is no longer failing.
const SETTLED_RUN: Millis = Millis::from_secs(10);

pub(crate) fn decide_reason(turn: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) {
    let wanted = failing(turn, kept).or_else(|| waiting(turn)).or_else(|| paused(turn));
    let decider = ChangeAuthor::Orchestrator.name();
    let known = turn.service.reasons.iter().find(|r| r.decider == decider);
    if turn.plan.should_update_reason(turn.now, known, wanted.as_ref()) {
        turn.set_reason(wanted);
    }
}

fn failing(turn: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) -> Option<ServiceReason> {
    let failing: Vec<&&SlotView<'_>> = kept.iter().filter(|slot| is_failing(turn, slot)).collect();
    let slot = failing.first()?;
    let ended = |task: &&std::sync::Arc<types::Task>| {
        matches!(task.status.state, TaskState::Failed | TaskState::Rejected | TaskState::Complete)
    };
    let last = slot.tasks.iter().copied().rev().find(ended);
    let reason = last.map_or_else(String::new, |task| {
        let error = task.status.error.as_deref().unwrap_or("the task has ended");
        format!(": {error}")
    });
    let verb =
        if exhausted(turn, slot) { "has ended and is not restarted" } else { "keeps ending" };
    Some(ServiceReason {
        decider: ChangeAuthor::Orchestrator.name().to_owned(),
        code: "task-failing".into(),
        message: format!(
            "task {}.{} {verb}{reason}",
            turn.service.spec.name,
            slot_text(turn, slot)
        ),
        count: failing.len() as u64,
        since: turn.now,
    })
}

fn waiting(turn: &ServiceDecision<'_>) -> Option<ServiceReason> {
    turn.waits_for.as_ref().map(|message| ServiceReason {
        decider: ChangeAuthor::Orchestrator.name().to_owned(),
        code: "waits-for-service".into(),
        message: message.clone(),
        count: 1,
        since: turn.now,
    })
}

fn paused(turn: &ServiceDecision<'_>) -> Option<ServiceReason> {
    let status = turn.service.update.as_ref()?;
    status.state.is_paused().then(|| ServiceReason {
        decider: ChangeAuthor::Orchestrator.name().to_owned(),
        code: "update-paused".into(),
        message: status.message.clone(),
        count: 1,
        since: turn.now,
    })
}

/// `true` if the slot's task has failed and waits to restart, has just restarted, or was given up
/// on.
fn is_failing(turn: &mut ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    if exhausted(turn, slot) {
        return true;
    }
    let Some(tally) = turn.view.restart_history(turn.service.id, slot.key) else { return false };
    let Some(current) = slot.current() else { return false };
    if tally.attempts == 0 || tally.revision != current.revision {
        return false;
    }
    if current.status.state != TaskState::Running {
        return true;
    }
    let settled = current.status.at + SETTLED_RUN;
    if settled > turn.now {
        turn.plan.wake(settled);
    }
    settled > turn.now
}

/// `true` if the current task has failed and the restart policy allows no more attempts.
fn exhausted(turn: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    let failed = |task: &std::sync::Arc<types::Task>| {
        matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
    };
    let waits = turn
        .view
        .restart_history(turn.service.id, slot.key)
        .is_some_and(|tally| tally.revision == turn.revision.number && tally.resume_at > turn.now);
    slot.current().is_some_and(|task| failed(task) && !turn.is_decided(task.id) && !waits)
}

pub(crate) fn slot_text(turn: &ServiceDecision<'_>, slot: &SlotView<'_>) -> String {
    match slot.key {
        types::SlotKey::Replica(number) => number.to_string(),
        types::SlotKey::Node(node) => turn.view.node_name(node),
    }
}
