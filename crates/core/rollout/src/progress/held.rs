//! The verdict on a service whose update is held.

use std::collections::BTreeSet;

use base::{Millis, Timestamp};
use state::TaskPhase;
use types::delivery::{Hold, HoldPhase, ProgressState, WaitIntent};
use types::web::LabelDialect;
use types::{Service, ServiceSpec};

use super::{DECISION_MAX, Judge, Progress, ProgressCause};
use crate::tasks::{crash_loops, monitor_period};

/// How long it takes at most until the first requests are reported, confirmed and judged.
const FIRST_JUDGEMENT: Millis = Millis::from_secs(32);
/// If the stable tasks take longer to start, the wait reports the paused update.
const STABLE_START_MAX: Millis = Millis::from_secs(120);
/// How long a manual step waits for missing stable tasks before it is announced.
const STABLE_REPAIR_MAX: Millis = Millis::from_secs(20);

/// `true` once a blue-green switch counts as a success, although it can still be rolled back.
pub(crate) fn is_switch_confirmed(service: &Service, now: Timestamp) -> bool {
    let awaits_judgement = service.spec.uses_proxy(LabelDialect::ShoalAndTraefik)
        && service.spec.blue_green().is_some_and(|it| !it.is_manual);
    let least = if awaits_judgement { FIRST_JUDGEMENT } else { DECISION_MAX };
    service.hold().is_some_and(|hold| {
        hold.phase == HoldPhase::Switched
            && now >= hold.since + monitor_period(&service.spec).max(least)
    })
}

pub(crate) fn is_switch_pending(service: &Service, now: Timestamp) -> bool {
    service.hold().is_some_and(|hold| hold.phase == HoldPhase::Switched)
        && !is_switch_confirmed(service, now)
}

/// Warns if new tasks would replace a version that has switched, but hasn't been judged yet.
#[must_use]
pub fn superseding_warning(service: &Service, new: &ServiceSpec, now: Timestamp) -> Option<String> {
    let is_replaced = !service.spec.task.satisfies(&new.task);
    let stable = service.stable()?.version;
    (is_replaced && is_switch_pending(service, now)).then(|| {
        format!(
            "the last version of {} has only just switched: version {stable} serves until the next \
             switch, and stays if this update fails",
            service.spec.name
        )
    })
}

impl Judge<'_> {
    pub(super) fn held(&self) -> Option<Progress> {
        let service = self.service;
        let hold = service.hold()?;
        let ready = self.view.ready_new_slots(service).len() as u64;
        let wanted = match hold.phase.has_new_tasks() {
            true => service.wanted_new_tasks(),
            false => service.wanted_replicas().unwrap_or(self.tally.active),
        };

        let silent = self.silent_new_task();
        let mut texts = vec![hold.phase.description()];
        texts.extend(silent.as_deref());
        texts.extend(self.reasons().map(|reason| reason.message.as_str()));

        let (state, note) = self.state_of_hold(hold, ready >= wanted);
        let verdict = self.verdict(state, ProgressCause::Held, texts.join(": "));
        Some(Progress { note, ready, wanted, ..verdict })
    }

    fn state_of_hold(&self, hold: &Hold, is_complete: bool) -> (ProgressState, Option<String>) {
        let service = self.service;
        let name = &service.spec.name;
        if service.spec.is_stopped() {
            let has_stopped = self.has_stopped();
            return (if has_stopped { ProgressState::Done } else { ProgressState::Working }, None);
        }

        let is_applied = self.now >= self.wait.since + DECISION_MAX;
        if is_complete && is_applied && is_switch_confirmed(service, self.now) {
            let note = format!(
                "service {name} has switched to the new tasks: while the old ones are kept, `shoal \
                 service rollback {name}` switches back at once"
            );
            return (ProgressState::Done, Some(note));
        }

        if is_complete && service.awaits_promotion() {
            // The stable tasks may be scaling, but they may also be what this update is to repair.
            let has_all = service.wanted_replicas() == Some(self.ready_replicas());
            let watch = if has_all { DECISION_MAX } else { STABLE_REPAIR_MAX };
            let is_watched = self.wait.since > Timestamp::ZERO
                && self.now < hold.since.max(self.wait.since) + watch;
            let note = format!(
                "service {name} is waiting to be promoted: run `shoal service promote {name}` to \
                 continue, or `shoal service rollback {name}` to cancel"
            );
            return match is_watched {
                true => (ProgressState::Working, None),
                false => (ProgressState::AwaitingPromotion, Some(note)),
            };
        }

        // With a deadline, the managers fail an update that is stuck.
        let has_deadline = service.spec.update_deadline().is_some()
            && (hold.phase != HoldPhase::Waiting || hold.stable.is_some());
        // As in a rolling update, nobody waits that long for a task that no node takes.
        let command = hold.command.and_then(|id| self.view.task(id));
        let is_unplaceable = command.is_some_and(|it| self.view.phase(it) == TaskPhase::Unplaced);
        let is_blocked =
            (!has_deadline || is_unplaceable) && !service.reasons.is_empty() && !self.is_moving();
        (if is_blocked { ProgressState::Blocked } else { ProgressState::Working }, None)
    }

    /// Waits for the stable tasks to stop, start or scale while the update stays paused.
    pub(super) fn stop_or_start_while_paused(&self) -> Option<Progress> {
        let service = self.service;
        let is_stopped = service.spec.is_stopped();
        let can_succeed = is_stopped || service.hold().is_none_or(|hold| hold.stable.is_some());
        if self.wait.intent != WaitIntent::StopOrStart || !can_succeed {
            return None;
        }

        let ready = self.ready_replicas();
        let least = u64::from(!is_stopped);
        let slots = self.tally.active + self.tally.ended;
        let wanted = service.wanted_replicas().unwrap_or(slots.max(least));
        let has_count = ready >= wanted && self.tally.active <= wanted;
        let is_done = match is_stopped {
            true => self.has_stopped(),
            false => has_count && !self.is_shutting_down(),
        };

        // A slot that the update has reached keeps trying the failed version.
        let has_failing_slot = || {
            crash_loops(self.view, service, Timestamp::ZERO, self.now).next().is_some()
                || self.failed_slot().is_some()
        };
        let is_hopeless = || {
            self.now >= self.wait.since + STABLE_START_MAX
                || service.hold().is_none() && self.tally.active <= wanted && has_failing_slot()
        };
        if !has_count && !is_stopped && is_hopeless() {
            return None;
        }

        let name = &service.spec.name;
        let note = format!("the update of service {name} is paused: see `shoal explain {name}`");
        let state = if is_done { ProgressState::Done } else { ProgressState::Working };
        let message = format!("{ready} of {wanted} tasks running");
        let cause = service.hold().map_or(ProgressCause::Paused, |_| ProgressCause::Held);
        let verdict = self.verdict(state, cause, message);
        Some(Progress { note: is_done.then_some(note), ready, wanted, summary: None, ..verdict })
    }

    /// The replicas that are running, of any version. A slot counts once, even while its task is
    /// being replaced start-first.
    fn ready_replicas(&self) -> u64 {
        let Self { view, service, .. } = *self;
        let ready = self.tasks().filter(|it| view.is_replica(service, it) && view.is_ready(it));
        BTreeSet::from_iter(ready.map(|task| task.slot_key())).len() as u64
    }

    fn has_stopped(&self) -> bool {
        !self.tasks().any(|task| task.is_active()) && !self.is_shutting_down()
    }
}
