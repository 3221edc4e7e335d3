//! Counts a service's replicas for its verdict.

use base::Timestamp;
use state::Snapshot;
use types::delivery::WaitIntent;
use types::{Node, RestartCondition, Service, ServiceMode, Task, TaskState};

use crate::tasks::is_up_to_date;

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
    ) -> Self {
        let mut tally = Self::default();
        let mut finished = 0;
        let newest = view.revision(service.id, service.revision);
        for task in view.tasks_of_service(service.id) {
            let is_ready = if is_complete { task.is_active() } else { view.is_ready(task) };
            tally.serving += u64::from(is_ready && (is_complete || view.takes_traffic(task)));
            let is_finished = has_finished(service, task);
            if !(task.is_active() || is_finished) || !view.is_replica(service, task) {
                continue;
            }

            let is_current = match &service.run {
                Some(run) => run.revision == task.revision,
                None => newest.is_some_and(|newest| is_up_to_date(view, task, newest)),
            };
            if is_finished {
                finished += u64::from(is_current);
            } else if !is_stranded(view, service, task, is_current) {
                tally.active += 1;
                tally.outdated += u64::from(!is_current);
                if is_current && is_ready {
                    tally.ready += 1;
                    tally.last_start = tally.last_start.max(task.meta.updated);
                }
            }
        }

        match service.spec.mode {
            ServiceMode::ReplicatedJob(job) => {
                tally.of_job(service, finished, job.total_completions)
            }
            ServiceMode::GlobalJob => tally.of_job(service, finished, tally.active + finished),
            _ => tally.of_service(service, finished, intent),
        }
    }

    fn of_service(self, service: &Service, finished: u64, intent: WaitIntent) -> Self {
        let ready = self.ready + finished;
        let present = self.active + finished;
        let wanted = service.wanted_replicas().unwrap_or(present);

        let is_updating = service.update.as_ref().is_some_and(|it| it.state.is_in_progress());
        let is_moving =
            intent == WaitIntent::Rebalance && service.rebalance.is_some_and(|it| it.moves > 0);
        // A global service has no tasks to count while it waits for its dependencies.
        let is_waiting = service.spec.mode.is_global()
            && service.reasons.iter().any(|reason| reason.code == "waits-for-service");
        let is_busy = is_updating || is_moving || is_waiting;
        Self { ready, wanted, is_settled: ready == wanted && present == wanted && !is_busy, ..self }
    }

    /// A job is settled when its run is over, or when it waits for its time.
    fn of_job(self, job: &Service, finished: u64, wanted: u64) -> Self {
        let run = job.run.clone().unwrap_or_default();
        let is_idle = run.started == Timestamp::ZERO || self.active + finished == 0;
        let is_settled =
            run.has_ended() || job.spec.is_stopped() || job.spec.is_scheduled() && is_idle;
        let ready = if run.has_ended() { wanted } else { finished };
        Self { ready, wanted, is_settled, ..self }
    }
}

/// `true` if the task has succeeded, and no replacement is coming.
fn has_finished(service: &Service, task: &Task) -> bool {
    let stays_finished = service.spec.task.restart.condition != RestartCondition::Any
        && task.desired <= TaskState::Running;
    task.status.state == TaskState::Complete && (stays_finished || service.spec.mode.is_job())
}

/// No update waits for a global task on a node that is down, or that accepts no replacement.
fn is_stranded(view: &Snapshot, service: &Service, task: &Task, is_current: bool) -> bool {
    let is_absent = |node: &Node| node.is_lost() || !is_current && !node.is_schedulable();
    service.spec.mode.is_global() && view.node_of(task).is_some_and(|node| is_absent(node))
}
