//! Decides when to stop waiting for a held update, and which decision to report.

use std::time::Duration;

use types::delivery::{HoldDecision, HoldPhase};
use types::web::LabelDialect;
use types::{Service, TaskState};

use super::{
    CLOCK_SKEW, ConvergenceTracker, DECISION_MAX, Intent, Outcome, STUCK_AFTER, TaskView, Verdict,
};

/// How long it takes at most until the first requests are reported, confirmed and judged.
const FIRST_JUDGEMENT: Duration = Duration::from_secs(32);
/// If the stable tasks take longer to start, the wait reports the paused update.
const STABLE_START_MAX: Duration = Duration::from_secs(120);

impl ConvergenceTracker {
    pub(super) fn follow_hold(&mut self, service: &Service) {
        let phase = service.hold().map(|hold| hold.phase);
        if phase != self.phase {
            self.phase = phase;
            self.stable_from = None;
            self.stuck_from = None;
        }
        if phase.is_some() && self.earlier_decisions.is_none() {
            self.earlier_decisions = Some(service.delivery.decisions.clone());
        }
    }

    /// The managers' decision about the update that this wait is about.
    pub(crate) fn decision<'a>(&self, service: &'a Service) -> Option<&'a HoldDecision> {
        let last = service.delivery.decisions.last()?;
        let is_relevant = match &self.earlier_decisions {
            Some(earlier) => !earlier.contains(last) || self.phase == Some(HoldPhase::Paused),
            // An update can fail before the first poll.
            None => {
                self.intent != Intent::Rollback
                    && last.verdict.cause.is_failure()
                    && last.at + CLOCK_SKEW >= self.since
                    && service.update.as_ref().is_some_and(|it| it.is_automatic_rollback())
            }
        };
        is_relevant.then_some(last)
    }

    /// A service converges after its update was rejected too, but at another version.
    pub(super) fn why_rejected(&self, service: &Service, outcome: &Outcome) -> Option<String> {
        let verdict = &self.decision(service)?.verdict;
        let result = match (self.phase, outcome) {
            _ if verdict.cause.is_accepted() => return None,
            _ if !verdict.cause.is_failure() => "withdrawn",
            (Some(HoldPhase::Paused), _) => "paused",
            (None, Outcome::Wait) => return None,
            _ => "rolled back",
        };
        Some(format!("update {result}: {verdict}"))
    }

    /// Waits for the stable tasks to stop or start while the update stays paused.
    pub(super) fn evaluate_stop_or_start(
        &mut self,
        service: &Service,
        tasks: &[TaskView],
        elapsed: Duration,
    ) -> Option<Verdict> {
        let is_stopped = service.spec.is_stopped();
        let can_succeed = is_stopped || service.stable().is_some();
        let is_paused = self.phase == Some(HoldPhase::Paused);
        if self.intent != Intent::StopOrStart || !is_paused || !can_succeed {
            return None;
        }

        let done = running(tasks, true);
        let active = tasks.iter().filter(|seen| seen.task.is_active()).count() as u64;
        let desired =
            service.wanted_replicas().unwrap_or_else(|| active.max(u64::from(!is_stopped)));
        let is_done = match is_stopped {
            true => active == 0 && !self.is_shutting_down(tasks, elapsed),
            false => done >= desired,
        };

        let name = &service.spec.name;
        let note = format!("the update of service {name} is paused: see `shoal explain {name}`");
        let outcome = if is_done {
            Outcome::Held(note)
        } else if is_stopped || elapsed < STABLE_START_MAX {
            Outcome::Wait
        } else {
            return None;
        };
        let waits_for = format!("{done} of {desired} tasks running");
        Some(Verdict { outcome, done, desired, verify_secs: None, waits_for })
    }

    pub(super) fn evaluate_hold(
        &mut self,
        service: &Service,
        phase: HoldPhase,
        tasks: &[TaskView],
        elapsed: Duration,
    ) -> Verdict {
        let done = running(tasks, phase == HoldPhase::Switched);
        let desired = match phase.has_new_tasks() {
            true => service.wanted_new_tasks(),
            false => service.wanted_replicas().unwrap_or_else(|| running(tasks, true)),
        };
        let mut texts = vec![phase.description()];
        texts.extend(service.reasons.iter().map(|reason| reason.message.as_str()));

        let outcome = if service.spec.is_stopped() {
            let is_active = tasks.iter().any(|seen| seen.task.is_active());
            if is_active || self.is_shutting_down(tasks, elapsed) {
                Outcome::Wait
            } else {
                Outcome::Converged
            }
        } else if let Some((watch, note)) = next_step(service, phase, tasks)
            && done >= desired
        {
            let from = *self.stable_from.get_or_insert(elapsed);
            if elapsed.saturating_sub(from) >= watch { Outcome::Held(note) } else { Outcome::Wait }
        } else {
            self.stable_from = None;
            let stuck = self.why_stuck(service, tasks, done, elapsed);
            let is_blocked = !service.reasons.is_empty() && !has_deadline(service, phase);
            stuck.filter(|_| is_blocked).map_or(Outcome::Wait, Outcome::Failed)
        };
        Verdict { outcome, done, desired, verify_secs: None, waits_for: texts.join(": ") }
    }
}

fn running(tasks: &[TaskView], is_replica: bool) -> u64 {
    let set = tasks.iter().filter(|seen| seen.task.is_active() && seen.is_replica == is_replica);
    set.filter(|seen| seen.task.status.state == TaskState::Running).count() as u64
}

/// `true` if the managers fail an update that is stuck in this phase.
fn has_deadline(service: &Service, phase: HoldPhase) -> bool {
    service.spec.update_deadline().is_some()
        && (phase != HoldPhase::Waiting || service.stable().is_some())
}

/// For a phase that ends the wait: how long to watch it first, and what to tell the user.
fn next_step(
    service: &Service,
    phase: HoldPhase,
    tasks: &[TaskView],
) -> Option<(Duration, String)> {
    let name = &service.spec.name;
    if phase == HoldPhase::Switched {
        let monitor = service.spec.update.clone().unwrap_or_default().monitor;
        let note = format!(
            "service {name} has switched to the new tasks: while the old ones are kept, `shoal \
             service rollback {name}` switches back at once"
        );
        let awaits_judgement = service.spec.uses_proxy(LabelDialect::ShoalAndTraefik)
            && service.spec.blue_green().is_some_and(|it| !it.is_manual);
        let least = if awaits_judgement { FIRST_JUDGEMENT } else { DECISION_MAX };
        return Some((monitor.as_millis().as_duration().max(least), note));
    }

    // The stable tasks may be scaling, but they may also be what this update is meant to repair.
    let is_complete = service.wanted_replicas() == Some(running(tasks, true));
    let watch = if is_complete { DECISION_MAX } else { STUCK_AFTER };
    let note = format!(
        "service {name} is waiting to be promoted: run `shoal service promote {name}` to continue, \
         or `shoal service rollback {name}` to cancel"
    );
    service.awaits_promotion().then_some((watch, note))
}
