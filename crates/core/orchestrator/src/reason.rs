//! Records on a service why its tasks don't stay running.
//!
//! The reason is written at once when its code changes, and otherwise at most every five seconds.

use base::Millis;
use rollout::{SlotOutcome, SlotView};
use state::ChangeAuthor;
use types::{ReasonCode, ServiceReason, TaskState};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::wait::WaitEnd;

/// A restarted task that runs this long is no longer failing.
const SETTLED_RUN: Millis = Millis::from_secs(10);

pub(crate) fn decide_reason(decision: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) {
    let is_urgent = decision.wait.as_ref().is_some_and(|wait| {
        wait.is_for_other_service(decision.service.id)
            || wait.end(decision.view, decision.now) == WaitEnd::ByUser
    });
    let failing = if is_urgent { None } else { failing(decision, kept) };
    let wanted = failing.or_else(|| waiting(decision)).or_else(|| paused(decision));
    let decider = ChangeAuthor::Orchestrator.name();
    let known = decision.service.reasons.iter().find(|r| r.decider == decider);
    if decision.plan.should_update_reason(decision.now, known, wanted.as_ref()) {
        decision.set_reason(wanted);
    }
}

fn failing(decision: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) -> Option<ServiceReason> {
    let failing: Vec<&&SlotView<'_>> =
        kept.iter().filter(|slot| is_failing(decision, slot)).collect();
    let slot = failing.first()?;
    let last = slot.tasks.iter().copied().rfind(|task| task.status.ends_by_itself());
    let reason = last.map_or_else(String::new, |task| {
        let error = task.status.error.as_deref().unwrap_or("the task exited");
        format!(": {error}")
    });
    let is_rejected = last.is_some_and(|task| task.status.state == TaskState::Rejected);
    let verb = match (is_rejected, exhausted(decision, slot)) {
        (true, true) => "cannot start and will not be tried again",
        (true, false) => "cannot start",
        (false, true) => "exited and will not be restarted",
        (false, false) => "keeps exiting",
    };
    Some(ServiceReason {
        decider: ChangeAuthor::Orchestrator.name().to_owned(),
        code: ReasonCode::TaskFailing,
        message: format!(
            "task {}.{} {verb}{reason}",
            decision.service.spec.name,
            slot_text(decision, slot)
        ),
        count: failing.len() as u64,
        since: decision.now,
    })
}

fn waiting(decision: &ServiceDecision<'_>) -> Option<ServiceReason> {
    let (code, message) = decision.wait.as_ref()?.reason(decision.view, decision.now)?;
    Some(ServiceReason {
        decider: ChangeAuthor::Orchestrator.name().to_owned(),
        code,
        message,
        count: 1,
        since: decision.now,
    })
}

fn paused(decision: &ServiceDecision<'_>) -> Option<ServiceReason> {
    let status = decision.service.update.as_ref()?;
    status.state.is_paused().then(|| ServiceReason {
        decider: ChangeAuthor::Orchestrator.name().to_owned(),
        code: ReasonCode::UpdatePaused,
        message: status.message.clone(),
        count: 1,
        since: decision.now,
    })
}

/// `true` if the slot's task has failed and waits to restart, has just restarted, or was given up
/// on.
fn is_failing(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    if exhausted(decision, slot) {
        return true;
    }
    let Some(tally) = decision.view.restart_history(decision.service.id, slot.key) else {
        return false;
    };
    let Some(current) = slot.current() else { return false };
    if tally.attempts == 0 || tally.revision != current.revision {
        return false;
    }
    if current.status.state != TaskState::Running {
        return true;
    }
    !decision.has_come(current.status.at + SETTLED_RUN)
}

/// `true` if the current task has failed and the restart policy allows no more attempts.
fn exhausted(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> bool {
    match decision.outcome(slot) {
        SlotOutcome::Failed(task) | SlotOutcome::Stranded(task) | SlotOutcome::Unknown(task) => {
            task.status.is_failing() && !decision.is_decided(task.id)
        }
        _ => false,
    }
}

pub(crate) fn slot_text(decision: &ServiceDecision<'_>, slot: &SlotView<'_>) -> String {
    match slot.key {
        types::SlotKey::Replica(number) => number.to_string(),
        types::SlotKey::Node(node) => decision.view.node_name(node),
    }
}
