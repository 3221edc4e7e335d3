//! Works out the verdict on a service for managers below format level 6, which give none.
//!
//! The wait succeeds once its tasks run stably or have completed. It fails when the update is
//! paused, or tasks can't be placed or keep failing, since that won't resolve by itself.

mod hold;
mod poll;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Millis, Timestamp};
use types::delivery::{HoldDecision, HoldPhase, WaitIntent};
use types::{
    JobRun, RestartCondition, Service, ServiceMode, ServiceReason, SlotKey, Task, TaskCause,
    TaskSpec, TaskState, UpdateState,
};

use super::STUCK_AFTER;

/// A task of the service, as the daemon shows it.
pub(crate) struct TaskView {
    pub(crate) task: Task,
    /// The template that it was created from.
    pub(crate) spec: Arc<TaskSpec>,
    pub(crate) name: String,
    /// Error of the task, or the reason why it waits.
    pub(crate) error: String,
    /// `false` for a canary, or a task in the idle set of a blue-green update.
    pub(crate) is_replica: bool,
}

impl TaskView {
    /// `true` if the task matches the service's spec, even if it was created from an earlier
    /// template.
    fn is_up_to_date(&self, service: &Service) -> bool {
        self.task.revision == service.revision || self.spec.satisfies(&service.spec.task)
    }

    fn failure(&self) -> String {
        match (self.error.as_str(), self.task.status.exit_code) {
            ("", Some(code)) => format!("exit code {code}"),
            ("", None) => self.task.status.state.name().to_owned(),
            (error, _) => match self.task.status.failed_health_check() {
                Some(check) => format!("{error} ({check})"),
                None => error.to_owned(),
            },
        }
    }
}

pub(crate) enum Outcome {
    Wait,
    Converged,
    /// The update is still held, but there is nothing more to wait for. The text says what is next.
    Held(String),
    Failed(String),
}

/// The result of one poll.
pub(crate) struct Verdict {
    pub(crate) outcome: Outcome,
    /// Tasks that are as wanted.
    pub(crate) done: u64,
    pub(crate) desired: u64,
    /// Seconds until tasks that run count as stable, while they are watched.
    pub(crate) verify_secs: Option<u64>,
    /// Description of what is still missing, with the reason when there is one.
    pub(crate) waits_for: String,
}

/// What the user has asked for, which decides whether a failed update fails the wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    Update,
    /// An automatic rollback has the same result.
    Rollback,
    /// This succeeds even if it leaves a held update paused.
    StopOrStart,
}

/// Evaluates successive polls of a service, and remembers how long it has been stable or stuck.
pub(crate) struct ConvergenceTracker {
    /// Failures before that belong to an earlier change.
    since: Timestamp,
    stable_from: Option<Duration>,
    /// Since when there has been no progress.
    stuck_from: Option<Duration>,
    /// Tasks are being stopped, and since when.
    leaving_from: Option<Duration>,
    set_aside_from: Option<Duration>,
    best: u64,
    /// The job has just been told to run, so its schedule is no reason to stop waiting.
    expects_run: bool,
    /// The decisions that had been made when the wait first saw a held update.
    earlier_decisions: Option<Vec<HoldDecision>>,
    phase: Option<HoldPhase>,
    intent: Intent,
}

impl ConvergenceTracker {
    pub(crate) fn new(since: Timestamp) -> Self {
        let expects_run = false;
        Self {
            since,
            stable_from: None,
            stuck_from: None,
            leaving_from: None,
            set_aside_from: None,
            best: 0,
            expects_run,
            earlier_decisions: None,
            phase: None,
            intent: Intent::Update,
        }
    }

    pub(crate) fn with_intent(since: Timestamp, intent: Intent) -> Self {
        Self { intent, ..Self::new(since) }
    }

    pub(crate) fn for_intent(since: Timestamp, intent: WaitIntent) -> Self {
        match intent {
            WaitIntent::Update | WaitIntent::Rebalance => Self::new(since),
            WaitIntent::Rollback => Self::with_intent(since, Intent::Rollback),
            WaitIntent::StopOrStart => Self::with_intent(since, Intent::StopOrStart),
            WaitIntent::Run => Self::for_run(since),
        }
    }

    /// Waits for the run of a job that `service run` has started.
    pub(crate) fn for_run(since: Timestamp) -> Self {
        Self { expects_run: true, ..Self::new(since) }
    }

    /// Discounts the time so far, which the service has spent waiting for others.
    pub(crate) fn reset_stuck_timer(&mut self) {
        self.stuck_from = None;
    }

    /// Evaluates one poll, made `elapsed` after the wait began.
    pub(crate) fn evaluate(
        &mut self,
        service: &Service,
        tasks: &[TaskView],
        elapsed: Duration,
    ) -> Verdict {
        self.follow_hold(service);
        if let Some(verdict) = self.evaluate_stop_or_start(service, tasks, elapsed) {
            return verdict;
        }

        let mut verdict = self.evaluate_tasks(service, tasks, elapsed);
        if let Some(reason) = self.why_rejected(service, &verdict.outcome) {
            verdict.outcome = Outcome::Failed(reason);
        }
        verdict
    }

    fn evaluate_tasks(
        &mut self,
        service: &Service,
        tasks: &[TaskView],
        elapsed: Duration,
    ) -> Verdict {
        let status = TaskCounts::of(service, tasks, self.since);
        let TaskCounts { done, desired, .. } = status;
        let mut verdict = Verdict {
            outcome: Outcome::Wait,
            done,
            desired,
            verify_secs: None,
            waits_for: reason(service, tasks, self.since)
                .unwrap_or_else(|| format!("{done} of {desired} tasks running")),
        };
        if let Some(update) = service.update.as_ref().filter(|update| update.state.is_paused()) {
            verdict.outcome =
                Outcome::Failed(with_failure(update.message.clone(), tasks, self.since));
            return verdict;
        }

        // The tasks may look as wanted although their nodes have not been told.
        if let Some(found) = service.reasons.iter().find(|it| it.code == ServiceReason::SET_ASIDE) {
            self.stable_from = None;
            let from = *self.set_aside_from.get_or_insert(elapsed);
            // The managers retry the failed step after a change, which may have fixed it.
            if elapsed.saturating_sub(from) >= DECISION_MAX {
                verdict.outcome = Outcome::Failed(found.message.clone());
            }
            return verdict;
        }
        self.set_aside_from = None;

        if let Some(phase) = self.phase {
            return self.evaluate_hold(service, phase, tasks, elapsed);
        }

        let is_running = self.expects_run && !service.run.as_ref().is_some_and(JobRun::has_ended);
        if is_running && service.spec.is_stopped() {
            verdict.outcome = Outcome::Failed("the job was stopped before it completed".to_owned());
            return verdict;
        }
        if let Some(watch) = status.watch.filter(|_| !is_running) {
            let from = *self.stable_from.get_or_insert(elapsed);
            let left = watch.saturating_sub(elapsed.saturating_sub(from));
            verdict.verify_secs = Some(left.as_secs_f64().ceil() as u64);
            if left.is_zero() {
                let cause = rolled_back(service, self.since);
                verdict.outcome = match cause.filter(|_| self.intent != Intent::Rollback) {
                    Some(cause) => Outcome::Failed(with_failure(cause, tasks, self.since)),
                    None => Outcome::Converged,
                };
            }
            return verdict;
        }
        self.stable_from = None;
        if let Some(reason) = self.why_stuck(service, tasks, done, elapsed) {
            verdict.outcome = Outcome::Failed(reason);
        }
        verdict
    }

    /// `true` if the latest relevant failure came from a registry that wants a login.
    pub(crate) fn is_login_missing(&self, service: &Service, tasks: &[TaskView]) -> bool {
        let is_relevant = |seen: &&TaskView| {
            has_failed(seen, self.since) || is_failure(service, seen, Timestamp::ZERO)
        };
        let newest = tasks.iter().filter(is_relevant).max_by_key(|seen| seen.task.status.at);
        newest.is_some_and(|seen| seen.task.status.cause() == TaskCause::RegistryDenied)
    }

    /// `true` while tasks are shutting down, but for no longer than they may take: a lost node does
    /// not report their end.
    fn is_shutting_down(&mut self, tasks: &[TaskView], elapsed: Duration) -> bool {
        let is_leaving = |seen: &&TaskView| {
            seen.task.desired > TaskState::Running && !seen.task.status.state.is_terminal()
        };
        let graces = tasks.iter().filter(is_leaving).map(|seen| seen.spec.container.stop_grace());
        let Some(grace) = graces.max() else {
            self.leaving_from = None;
            return false;
        };
        let from = *self.leaving_from.get_or_insert(elapsed);
        elapsed.saturating_sub(from) < STUCK_AFTER + grace.as_duration()
    }

    /// The reason, when waiting longer would not help.
    fn why_stuck(
        &mut self,
        service: &Service,
        tasks: &[TaskView],
        done: u64,
        elapsed: Duration,
    ) -> Option<String> {
        let failures = || tasks.iter().filter(|seen| is_failure(service, seen, self.since));
        if service.spec.task.restart.condition == RestartCondition::None
            && let Some(seen) = failures().next()
        {
            return Some(format!("task {} will not be restarted: {}", seen.name, seen.failure()));
        }
        if let Some(seen) = keeps_failing(failures()) {
            return Some(format!("task {} keeps failing: {}", seen.name, seen.failure()));
        }
        let on_the_way = tasks.iter().any(|seen| {
            seen.task.is_active()
                && (TaskState::Assigned..TaskState::Running).contains(&seen.task.status.state)
        });
        let moved = done > self.best;
        self.best = self.best.max(done);
        let awaits_exit = service.reasons.iter().any(|it| it.code == ServiceReason::WAITS_FOR_EXIT);
        if moved || on_the_way || awaits_exit {
            self.stuck_from = None;
            return None;
        }
        // A pending task may be waiting for the resources of one that is shutting down.
        if self.is_shutting_down(tasks, elapsed) {
            self.stuck_from = None;
            return None;
        }
        let from = *self.stuck_from.get_or_insert(elapsed);
        if elapsed.saturating_sub(from) < STUCK_AFTER {
            return None;
        }
        let is_idle = self.expects_run && !tasks.iter().any(|seen| seen.task.is_active());
        reason(service, tasks, self.since).or_else(|| {
            is_idle.then(|| "the job has not completed, and no node runs it".to_owned())
        })
    }
}

/// How many tasks are as desired, out of how many.
struct TaskCounts {
    done: u64,
    desired: u64,
    /// When all are: how long they must stay so.
    watch: Option<Duration>,
}

impl TaskCounts {
    fn of(service: &Service, tasks: &[TaskView], since: Timestamp) -> Self {
        let spec = &service.spec;
        let is_current = |seen: &&TaskView| {
            seen.is_up_to_date(service)
                && service.run.as_ref().is_none_or(|run| run.revision == seen.task.revision)
        };
        let active: Vec<&TaskView> = tasks.iter().filter(|seen| seen.task.is_active()).collect();
        let is_job = spec.mode.is_job();
        let restarts_all = !is_job && spec.task.restart.condition == RestartCondition::Any;
        // No replacement is coming: the desired state of an exited task has stayed the same.
        let finished = |seen: &&TaskView| {
            !restarts_all
                && (seen.task.desired <= TaskState::Running || is_job)
                && seen.task.status.state == TaskState::Complete
        };
        let finished = tasks.iter().filter(finished).filter(is_current).count() as u64;
        let current = active.iter().copied().filter(is_current);
        let running = current.filter(|seen| seen.task.status.state == TaskState::Running);
        let there = active.len() as u64 + finished;
        let done = running.count() as u64 + finished;
        if let Some(status) = Self::of_job(service, finished, there) {
            return status;
        }
        let desired = service.wanted_replicas().unwrap_or(there);
        let updates = service.update.as_ref().is_some_and(|u| u.state.is_in_progress());
        let moves = service.rebalance.is_some_and(|balance| balance.moves > 0);
        let monitor = spec.update.clone().unwrap_or_default().monitor.as_millis().as_duration();
        let watch = match active.iter().any(|seen| seen.task.revision != service.revision) {
            _ if active.is_empty() && finished > 0 => Duration::ZERO,
            // The managers have watched them for as long.
            _ if has_just_ended(service, since) => Duration::ZERO,
            // Only the managers can say whether such a task may stay, and they may not have decided
            // yet.
            true => monitor.max(DECISION_MAX),
            false => monitor,
        };
        let all = done == desired && there == desired && !updates && !moves;
        Self { done, desired, watch: all.then_some(watch) }
    }

    /// A job is as wanted when its run is over, or when it waits for its time.
    fn of_job(service: &Service, finished: u64, there: u64) -> Option<Self> {
        let desired = match service.spec.mode {
            ServiceMode::ReplicatedJob(job) => job.total_completions,
            ServiceMode::GlobalJob => there,
            ServiceMode::Replicated(_) | ServiceMode::Global => return None,
        };
        let run = service.run.clone().unwrap_or_default();
        let waits = service.spec.is_scheduled() && (run.started == Timestamp::ZERO || there == 0);
        let is_over = waits || run.has_ended() || service.spec.is_stopped();
        let done = if run.has_ended() { desired } else { finished };
        Some(Self { done, desired, watch: is_over.then_some(Duration::ZERO) })
    }
}

/// Returns the reason for an automatic rollback that has completed.
fn rolled_back(service: &Service, since: Timestamp) -> Option<String> {
    let update = service.update.as_ref().filter(|update| update.completed >= since)?;
    let is_undone =
        update.state == UpdateState::RollbackCompleted && update.is_automatic_rollback();
    is_undone.then(|| update.detail().summary)
}

/// Appends the error of the newest task that failed during the wait, whatever its template.
fn with_failure(reason: String, tasks: &[TaskView], since: Timestamp) -> String {
    let failed = tasks.iter().filter(|seen| has_failed(seen, since));
    match failed.max_by_key(|seen| seen.task.status.at) {
        Some(seen) if !reason.contains(&seen.failure()) => {
            format!("{reason}; task {}: {}", seen.name, seen.failure())
        }
        _ => reason,
    }
}

/// `true` if the update that this wait is about has finished.
fn has_just_ended(service: &Service, since: Timestamp) -> bool {
    // A change of ports completes as soon as it is stored, before the nodes have applied it.
    let update = service.update.as_ref().filter(|update| update.completed != update.started);
    update
        .is_some_and(|u| !u.state.is_in_progress() && !u.state.is_paused() && u.completed >= since)
}

/// Why the service has not converged: its deciders' reason, or else the newest failure.
fn reason(service: &Service, tasks: &[TaskView], since: Timestamp) -> Option<String> {
    if !service.reasons.is_empty() {
        let texts: Vec<&str> =
            service.reasons.iter().map(|reason| reason.message.as_str()).collect();
        return Some(texts.join("; "));
    }
    if let Some(update) = service.update.as_ref().filter(|update| update.detail().waits_for_disk) {
        return Some(update.message.clone());
    }
    let failed = tasks.iter().filter(|seen| is_failure(service, seen, since));
    let newest = failed.max_by_key(|seen| seen.task.status.at)?;
    Some(format!("task {}: {}", newest.name, newest.failure()))
}

fn is_failure(service: &Service, seen: &TaskView, since: Timestamp) -> bool {
    seen.task.revision == service.revision && has_failed(seen, since)
}

fn has_failed(seen: &TaskView, since: Timestamp) -> bool {
    seen.task.status.at + CLOCK_SKEW >= since
        && matches!(seen.task.status.state, TaskState::Failed | TaskState::Rejected)
}

/// A task of a slot that failed [`FAILURES_MAX`] times.
fn keeps_failing<'a>(failed: impl Iterator<Item = &'a TaskView>) -> Option<&'a TaskView> {
    let mut failures: BTreeMap<SlotKey, Vec<&TaskView>> = BTreeMap::new();
    for seen in failed {
        failures.entry(seen.task.slot_key()?).or_default().push(seen);
    }
    failures.into_values().find(|list| list.len() >= FAILURES_MAX)?.pop()
}

/// Failures of one slot after which waiting ends.
const FAILURES_MAX: usize = 3;
/// Many times what the managers take to decide on a changed service.
const DECISION_MAX: Duration = Duration::from_secs(2);
/// Times of tasks are by their nodes' clocks.
const CLOCK_SKEW: Millis = Millis(2_000);

#[cfg(test)]
pub(crate) mod tests;
