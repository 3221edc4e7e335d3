//! Counts a service's replicas for its verdict.

use std::collections::BTreeMap;

use base::Timestamp;
use state::{Snapshot, TaskPhase};
use types::delivery::WaitIntent;
use types::{Node, ReasonCode, Service, ServiceMode, SlotKey, Task, TaskId, TaskState};

use crate::outcome::{SlotOutcome, SlotRules};
use crate::tasks::{is_periodic, runs_version};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    /// The replicas that are up to date, and are running or have finished for good.
    pub ready: u64,
    pub wanted: u64,
    /// The replicas that should run and have not exited, of any version.
    pub active: u64,
    pub outdated: u64,
    /// The tasks that get traffic, including canaries.
    pub serving: u64,
    /// When the newest of the running replicas was reported.
    pub last_start: Timestamp,
    /// The replicas that have ended, and have neither succeeded nor been replaced.
    pub ended: u64,
    /// A task that is still exiting, in a slot that was given up. An exiting task with a successor
    /// either holds that back, or was meant to overlap with it.
    pub exiting: Option<TaskId>,
    /// Nothing is left to start, replace or move.
    pub is_settled: bool,
}

impl Tally {
    /// `is_complete` means that every active task is known to be ready, and to get traffic.
    pub(super) fn of(
        view: &Snapshot,
        service: &Service,
        intent: WaitIntent,
        is_complete: bool,
        now: Timestamp,
    ) -> Self {
        let mut tally = Self::default();
        let mut finished = 0;
        let mut exiting = BTreeMap::new();
        let rules = SlotRules::of(view, service, now);
        for task in view.tasks_of_service(service.id) {
            let is_known = is_complete && task.is_active();
            let phase = if is_known { TaskPhase::Ready } else { view.phase(task) };
            let is_ready = phase == TaskPhase::Ready;
            tally.serving += u64::from(is_ready && (is_complete || view.takes_traffic(task)));
            if !view.is_replica(service, task) {
                continue;
            }

            let is_current = || is_current(view, service, task);
            if phase == TaskPhase::Stopping {
                exiting.extend(task.slot_key().map(|key| (key, task.id)));
            } else if task.desired <= TaskState::Running
                && is_periodic(view, service, task, now)
                && is_current()
            {
                // Its starts must not keep extending the time for which it is watched.
                tally.active += 1;
                tally.ready += 1;
            } else if task.is_active() {
                tally.count_active(view, service, task, is_current(), is_ready);
            } else if let Some(SlotOutcome::Succeeded(_)) = rules.map(|it| it.outcome_of(task)) {
                finished += u64::from(is_current());
            } else if task.desired <= TaskState::Running {
                tally.ended += u64::from(!is_stranded(view, service, task, is_current()));
            }
        }
        tally.exiting = without_successor(view, service, exiting);

        match service.spec.mode {
            ServiceMode::ReplicatedJob(job) => {
                tally.of_job(service, finished, job.total_completions)
            }
            ServiceMode::GlobalJob => tally.of_job(service, finished, tally.active + finished),
            _ => tally.of_service(service, finished, intent),
        }
    }

    fn count_active(
        &mut self,
        view: &Snapshot,
        service: &Service,
        task: &Task,
        is_current: bool,
        is_ready: bool,
    ) {
        if is_stranded(view, service, task, is_current) {
            return;
        }

        self.active += 1;
        self.outdated += u64::from(!is_current);
        if is_current && is_ready {
            self.ready += 1;
            self.last_start = self.last_start.max(task.meta.updated);
        }
    }

    fn of_service(self, service: &Service, finished: u64, intent: WaitIntent) -> Self {
        let ready = self.ready + finished;
        let present = self.active + finished;
        let wanted = service.wanted_replicas().unwrap_or(present + self.ended);

        let is_updating = service.update.as_ref().is_some_and(|it| it.state.is_in_progress());
        let is_moving =
            intent == WaitIntent::Rebalance && service.rebalance.is_some_and(|it| it.moves > 0);
        // A global service has no tasks to count while it waits for its dependencies or its data.
        let is_wait = |code| matches!(code, &ReasonCode::WaitsForService | &ReasonCode::DataHeld);
        let is_waiting = service.spec.mode.is_global()
            && service.reasons.iter().any(|reason| is_wait(&reason.code));
        let is_busy = is_updating || is_moving || is_waiting;
        Self { ready, wanted, is_settled: ready == wanted && present == wanted && !is_busy, ..self }
    }

    /// A job is settled when its run is over, or when it waits for its time.
    fn of_job(self, job: &Service, finished: u64, wanted: u64) -> Self {
        let run = job.run.clone().unwrap_or_default();
        let is_idle = run.started == Timestamp::ZERO || self.active + finished == 0;
        let is_settled = match job.spec.is_stopped() {
            true => self.active == 0,
            false => run.has_ended() || job.spec.is_scheduled() && is_idle,
        };
        let ready = if run.has_ended() { wanted } else { finished };
        Self { ready, wanted, is_settled, ..self }
    }
}

fn without_successor(
    view: &Snapshot,
    service: &Service,
    mut exiting: BTreeMap<SlotKey, TaskId>,
) -> Option<TaskId> {
    exiting.first_key_value()?;

    let wanted = view.tasks_of_service(service.id).filter(|it| it.desired <= TaskState::Running);
    // The orchestrator may have yet to act on a stop.
    let successors = wanted.filter(|_| !service.spec.is_stopped());
    for key in successors.filter_map(|task| task.slot_key()) {
        exiting.remove(&key);
    }
    exiting.into_values().next()
}

/// No update waits for a global task on a node that is down, or that accepts no replacement. A stop
/// needs no replacement.
fn is_stranded(view: &Snapshot, service: &Service, task: &Task, is_current: bool) -> bool {
    let needs_replacement = !is_current && !service.spec.is_stopped();
    let is_absent = |node: &Node| node.is_lost() || needs_replacement && !node.is_available();
    service.spec.mode.is_global() && view.node_of(task).is_some_and(|node| is_absent(node))
}

/// `true` if the task is of the version that the service, or its current run, asks for.
pub(super) fn is_current(view: &Snapshot, service: &Service, task: &Task) -> bool {
    match &service.run {
        Some(run) => run.revision == task.revision,
        None => task.revision == service.revision || runs_version(view, task, service),
    }
}
