//! Adds up the requests of a held update's two sets of tasks, and ends its period with a verdict.

use std::collections::BTreeSet;

use base::{Millis, Timestamp};
use state::{Change, Snapshot};
use types::delivery::{HoldCause, HoldPhase, HoldStep, RequestCounts, TrafficComparison, Verdict};
use types::{NodeId, Service, Task, TaskState};

use super::Context;
use super::judgement::{JUDGEMENT_PERIOD, has_failed};
use super::unconfirmed::{SignOfLife, Unconfirmed};

const BASELINE_PERIOD: Millis = Millis::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Trial {
    /// Identifies the deploy that `counts` belong to.
    started: Option<Timestamp>,
    counts: TrafficComparison,
    unconfirmed: Unconfirmed,
    /// The stable tasks' requests while they served alone, in this period and the one before.
    baseline: [RequestCounts; 2],
    baseline_since: Millis,
    /// The index of the hold's phase, and when this leader first saw it.
    phase: Option<(u64, Millis)>,
    judged_at: Millis,
    decided_at: Millis,
}

impl Trial {
    pub(super) fn record(
        &mut self,
        service: &Service,
        task: &Task,
        counts: RequestCounts,
        now: Millis,
    ) {
        // Late reports about a version that was withdrawn must not count for another one.
        if !task.is_active() {
            return;
        }

        let hold = service.hold();
        let is_stable = hold.is_none_or(|hold| hold.is_stable(task.revision));
        match (hold.is_some_and(|hold| hold.phase.serves_new_tasks()), is_stable) {
            (true, _) => self.unconfirmed.add(task.id, counts, now),
            (false, true) => self.baseline[0] += counts,
            (false, false) => {}
        }
    }

    pub(super) fn confirm(&mut self, view: &Snapshot, sign: SignOfLife) {
        let count = |task: &Task, counts| *set_of(&mut self.counts, view, task) += counts;
        self.unconfirmed.confirm(view, sign, count);
    }

    /// The requests of the last few minutes in which the stable tasks served alone.
    pub(super) fn baseline(&self) -> RequestCounts {
        let [mut counts, earlier] = self.baseline;
        counts += earlier;
        counts
    }

    /// Drops the waiting requests of tasks on unreachable nodes. If a new task is among those
    /// tasks, this pauses the period and returns `true`.
    fn excuse_lost_nodes(&mut self, context: Context<'_>, silent: &BTreeSet<NodeId>) -> bool {
        let Context { view, service, now, .. } = context;
        let mut is_paused = false;
        for task in view.tasks_of_service(service.id) {
            if view.node_of(task).is_some_and(|it| it.is_lost() || silent.contains(&it.id)) {
                self.unconfirmed.remove(task.id);
                is_paused |= task.is_active() && view.is_new_task(task);
            }
        }

        let before = std::mem::replace(&mut self.decided_at, now);
        if is_paused && let Some((_, since)) = &mut self.phase {
            since.0 = (since.0 + now.0.saturating_sub(before.0)).min(now.0);
        }
        is_paused
    }

    /// `true` if the update would fail once the waiting requests are confirmed.
    fn may_still_fail(&self, view: &Snapshot, mut traffic: TrafficComparison) -> bool {
        for (id, counts) in self.unconfirmed.iter() {
            if let Some(task) = view.task(id) {
                *set_of(&mut traffic, view, task) += counts;
            }
        }
        has_failed(traffic.new, traffic.stable)
    }

    pub(super) fn decide(
        &mut self,
        context: Context<'_>,
        silent: &BTreeSet<NodeId>,
    ) -> Option<Change> {
        let Context { view, service, now, .. } = context;
        self.follow(service, now);
        let hold = service.hold().filter(|hold| hold.phase.serves_new_tasks())?;
        let is_paused = self.excuse_lost_nodes(context, silent);
        self.confirm(view, SignOfLife::HeartbeatsUntil(now));

        let is_over = !is_paused
            && self.remaining(service, now) == Some(Millis::ZERO)
            && view
                .tasks_of_service(service.id)
                .filter(|task| task.desired <= TaskState::Running && view.is_new_task(task))
                .all(|task| task.status.state == TaskState::Running && !task.status.is_unhealthy());
        if !is_over && now.0 < self.judged_at.0 + JUDGEMENT_PERIOD.0 {
            return None;
        }

        let traffic = self.traffic(view, service);
        let verdict = |cause| Verdict { traffic, ..Verdict::new(cause) };
        let step = if traffic.is_some_and(|it| has_failed(it.new, it.stable)) {
            HoldStep::Fail(verdict(HoldCause::ErrorRate))
        } else if is_over && traffic.is_none_or(|it| !self.may_still_fail(view, it)) {
            HoldStep::Promote(verdict(HoldCause::Passed))
        } else {
            self.judged_at = now;
            return None;
        };
        Some(Change::StepHold { id: service.id, expect: hold.index, step })
    }

    /// Restarts the counts for a new deploy, and the period for a new phase.
    fn follow(&mut self, service: &Service, now: Millis) {
        let hold = service.hold();
        let started = hold.map(|hold| hold.started);
        if std::mem::replace(&mut self.started, started) != started {
            self.counts = TrafficComparison::default();
            self.unconfirmed = Unconfirmed::default();
        }
        if self.phase.map(|(index, _)| index) != hold.map(|hold| hold.index) {
            self.phase = hold.map(|hold| (hold.index, now));
            self.judged_at = now;
        }

        let is_switched = hold.is_some_and(|hold| hold.phase == HoldPhase::Switched);
        if !is_switched && self.baseline_since.0 + BASELINE_PERIOD.0 <= now.0 {
            self.baseline = [RequestCounts::default(), self.baseline[0]];
            self.baseline_since = now;
        }
    }

    pub(super) fn traffic(&self, view: &Snapshot, service: &Service) -> Option<TrafficComparison> {
        let hold = service.hold().filter(|hold| self.started == Some(hold.started))?;
        let mut counts = self.counts;
        if hold.phase == HoldPhase::Switched {
            counts.stable += self.baseline();
        }
        web::load_order(view, service)?.is_judged.then_some(counts)
    }

    pub(super) fn remaining(&self, service: &Service, now: Millis) -> Option<Millis> {
        let hold = service.hold()?;
        let (_, since) = self.phase.filter(|(index, _)| *index == hold.index)?;
        let period = match hold.phase {
            HoldPhase::Canary => service.spec.canary()?.period?,
            HoldPhase::Switched => service.spec.blue_green()?.keep,
            _ => return None,
        };
        Some(Millis((since.0 + period.0).saturating_sub(now.0)))
    }
}

fn set_of<'a>(
    traffic: &'a mut TrafficComparison,
    view: &Snapshot,
    task: &Task,
) -> &'a mut RequestCounts {
    if view.is_new_task(task) { &mut traffic.new } else { &mut traffic.stable }
}
