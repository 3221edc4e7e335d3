//! The one verdict on a service: working, blocked, awaiting promotion, done or failed, and why.
//!
//! It follows from the state alone, so every manager and every client gets the same one.

mod data;
mod held;
mod runs;
mod tally;

use base::{Millis, Timestamp};
use state::{Census, Snapshot, TaskClass, TaskPhase};
use types::delivery::{ProgressState, Verdict, WaitIntent};
use types::{
    ReasonCode, Service, ServiceReason, Slot, Task, TaskCause, TaskId, TaskState, UpdateState,
    UpdateStatus, VersionCause, limits,
};

pub use self::held::superseding_warning;
pub(crate) use self::held::{is_switch_confirmed, is_switch_pending};
use self::tally::Tally;
use crate::event::has_tasks_of;
use crate::outcome::{SlotOutcome, SlotRules};
use crate::tasks::{crash_loops, exit_deadline, last_exit, monitor_period};

/// Many times what the managers take to decide on a changed service.
const DECISION_MAX: Millis = Millis::from_secs(2);

/// A command that is waiting for the service. Without one, the verdict covers all that is stored.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wait {
    pub intent: WaitIntent,
    /// When the command made its change.
    pub since: Timestamp,
    /// The version whose update it is waiting for, from its first [`Progress::version`].
    pub version: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProgressCause {
    #[default]
    None,
    /// All tasks run, and are being watched.
    Verifying,
    /// The update is held. If the state is done, the old tasks are still kept.
    Held,
    NotListening,
    /// Something keeps tasks from running, and the message says what.
    Obstacle,
    Paused,
    RolledBack,
    /// A user has rolled the version back, or deployed another one.
    Withdrawn,
    TasksFailing,
    SetAside,
    Stopped,
}

impl ProgressCause {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Verifying => "verifying",
            Self::Held => "held",
            Self::NotListening => "not-listening",
            Self::Obstacle => "obstacle",
            Self::Paused => "paused",
            Self::RolledBack => "rolled-back",
            Self::Withdrawn => "withdrawn",
            Self::TasksFailing => "tasks-failing",
            Self::SetAside => "set-aside",
            Self::Stopped => "stopped",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub state: ProgressState,
    pub cause: ProgressCause,
    /// What the service is waiting for, or why it has failed.
    pub message: String,
    /// Something that the user should know or do, although the wait is over.
    pub note: Option<String>,
    /// The tasks that are as wanted. During a hold, this and `wanted` are about the new set.
    pub ready: u64,
    pub wanted: u64,
    /// During an update, how many tasks it has replaced and how many serve.
    pub summary: Option<String>,
    /// How much longer the tasks are watched.
    pub verifying: Option<Millis>,
    /// The number of the version that is being rolled out, if any.
    pub version: Option<u64>,
    /// Why a held update was accepted.
    pub accepted: Option<Verdict>,
    /// The task whose logs explain why a held update has failed.
    pub failed_task: Option<TaskId>,
    /// The latest failure came from a registry that wants a login.
    pub is_login_missing: bool,
}

/// `live` are the reasons that only the leader's memory has, such as unreachable ports.
#[must_use]
pub fn progress(
    view: &Snapshot,
    service: &Service,
    live: &[ServiceReason],
    wait: Wait,
    now: Timestamp,
) -> Progress {
    let now = now.max(view.time());
    let tally = Tally::of(view, service, wait.intent, false, now);
    Judge { view, service, live, wait, now, tally }.progress()
}

/// Returns the same as [`progress`] without a waiting command. The census saves looking up each
/// task's node, which matters to a caller that judges all services.
#[must_use]
pub fn progress_by_census(
    census: &Census<'_>,
    service: &Service,
    live: &[ServiceReason],
    now: Timestamp,
) -> Progress {
    let view = census.view();
    let wait = Wait::default();
    let now = now.max(view.time());
    let tally = Tally::of(view, service, wait.intent, census.is_complete(service), now);
    Judge { view, service, live, wait, now, tally }.progress()
}

/// The verdict that has paused or rolled back the service's last update, if that was held.
#[must_use]
pub fn hold_failure(service: &Service) -> Option<&Verdict> {
    let update = service.update.as_ref()?;
    let decision = service.delivery.decisions.last()?;
    let has_failed = update.state.is_paused() || update.is_automatic_rollback();
    let is_cause = decision.verdict.cause.is_failure() && decision.at >= update.started;
    (has_failed && is_cause).then_some(&decision.verdict)
}

struct Judge<'a> {
    view: &'a Snapshot,
    service: &'a Service,
    live: &'a [ServiceReason],
    wait: Wait,
    now: Timestamp,
    tally: Tally,
}

impl Judge<'_> {
    fn progress(&self) -> Progress {
        let mut progress = self
            .withdrawn()
            .or_else(|| self.paused())
            .or_else(|| self.set_aside())
            .or_else(|| self.waiting_for_user())
            .or_else(|| self.held())
            .unwrap_or_else(|| self.by_tasks());

        if progress.state != ProgressState::Done {
            let newest = self.newest_failure(|task| {
                task.revision == self.service.revision || task.meta.updated >= self.since()
            });
            progress.is_login_missing =
                newest.is_some_and(|task| task.status.cause() == TaskCause::RegistryDenied);
        }
        progress
    }

    /// A request takes time to arrive, so the command's change may be a little older than it says.
    fn since(&self) -> Timestamp {
        self.wait.since - DECISION_MAX
    }

    fn verdict(&self, state: ProgressState, cause: ProgressCause, message: String) -> Progress {
        let service = self.service;
        let is_updating = service.hold().is_some()
            || self.update_state() == Some(UpdateState::Updating)
            || service.baseline().is_some() && self.tally.outdated > 0;
        let current = self.view.history(service).current().map(|version| version.number);
        let accepted =
            service.delivery.decisions.last().filter(|decision| {
                decision.verdict.cause.is_accepted() && decision.at >= self.since()
            });

        Progress {
            state,
            cause,
            message,
            ready: self.tally.ready,
            wanted: self.tally.wanted,
            summary: self.summary(is_updating),
            version: current.filter(|_| is_updating || self.is_awaited_rollback()),
            accepted: accepted.map(|decision| decision.verdict.clone()),
            failed_task: hold_failure(service).and_then(|verdict| verdict.task),
            ..Progress::default()
        }
    }

    fn summary(&self, is_updating: bool) -> Option<String> {
        let Tally { ready, wanted, serving, .. } = self.tally;
        let verb = match self.update_state() {
            Some(UpdateState::RollbackStarted) => "rolling back",
            // A first start replaces nothing, even if it is held.
            _ if self.service.hold().is_some_and(|hold| hold.stable.is_none()) => return None,
            _ if is_updating => "updating",
            _ => return None,
        };
        Some(format!("{verb}: {ready} of {wanted} replaced, {serving} serving"))
    }

    fn is_awaited_rollback(&self) -> bool {
        self.wait.intent == WaitIntent::Rollback
            && self.update_state() == Some(UpdateState::RollbackStarted)
    }

    fn update_state(&self) -> Option<UpdateState> {
        self.service.update.as_ref().map(|update| update.state)
    }

    fn failed(&self, cause: ProgressCause, message: String) -> Progress {
        self.verdict(ProgressState::Failed, cause, message)
    }

    /// The automatic rollback that the wait is about, if any.
    fn rollback(&self) -> Option<&UpdateStatus> {
        let update = self.service.update.as_ref().filter(|it| it.is_automatic_rollback())?;
        let is_recent = update.state.is_in_progress() || update.completed >= self.since();
        let is_wanted = matches!(self.wait.intent, WaitIntent::Rollback | WaitIntent::Rebalance);
        // A command that waits for the failed update must still learn of it.
        let is_settled = self.wait.since == Timestamp::ZERO
            && crate::was_stack_rolled_back(self.view, self.service);
        (is_recent && !is_wanted && !is_settled).then_some(update)
    }

    fn withdrawn(&self) -> Option<Progress> {
        let is_rollback = self.wait.intent == WaitIntent::Rollback && self.wait.version.is_some();
        if self.wait.intent != WaitIntent::Update && !is_rollback
            || self.wait.since == Timestamp::ZERO
        {
            return None;
        }

        // A user may roll back before the command has asked for the first time.
        let history = self.view.history(self.service);
        let rollback = history.current().filter(|current| {
            current.cause == VersionCause::Rollback && current.created > self.wait.since
        });
        let undone = rollback.and_then(|current| history.before(current.number));
        let number = self.wait.version.or(undone.map(|version| version.number))?;
        let files = history.files();
        let is_current =
            history.version(number).is_some_and(|it| has_tasks_of(&self.service.spec, &files, it));
        let reason = match history.current()?.cause {
            _ if is_current => return None,
            VersionCause::AutomaticRollback if self.service.update.is_some() => return None,
            VersionCause::AutomaticRollback => "it has failed and was rolled back",
            VersionCause::Rollback => "a user rolled the update back",
            _ if self.rollback().is_some() => return None,
            _ => "another deploy replaced this version",
        };
        Some(self.failed(ProgressCause::Withdrawn, format!("update withdrawn: {reason}")))
    }

    fn paused(&self) -> Option<Progress> {
        let update = self.service.update.as_ref().filter(|it| it.state.is_paused())?;
        self.stop_or_start_while_paused().or_else(|| {
            let message = self.with_failure(update.message.clone(), update);
            Some(self.failed(ProgressCause::Paused, message))
        })
    }

    /// The tasks may look as wanted although their nodes have not been told.
    fn set_aside(&self) -> Option<Progress> {
        let reason = self.reasons().find(|reason| reason.code == ReasonCode::SetAside)?;
        // The managers retry the failed step after a change, which may have fixed it.
        let is_retrying = self.now < self.changed_at() + DECISION_MAX;
        let state = if is_retrying { ProgressState::Working } else { ProgressState::Failed };
        Some(self.verdict(state, ProgressCause::SetAside, reason.message.clone()))
    }

    fn changed_at(&self) -> Timestamp {
        self.wait.since.max(self.service.meta.updated)
    }

    fn by_tasks(&self) -> Progress {
        let service = self.service;
        let is_unfinished_run = self.wait.intent == WaitIntent::Run
            && !service.run.as_ref().is_some_and(|run| run.has_ended());
        if let Some(progress) = self.ended_run(is_unfinished_run) {
            return progress;
        }

        // Scheduled runs may follow each other without a gap.
        let has_next_begun = service.spec.is_scheduled() && self.is_run_superseded();
        let mut is_settled = (self.tally.is_settled || has_next_begun) && !is_unfinished_run;
        let is_over = is_settled && service.spec.mode.is_job() || service.spec.is_stopped();
        if let Some(failure) = self.lasting_failure().filter(|_| !is_over) {
            if !self.predates_command() {
                return self.failed(ProgressCause::TasksFailing, self.after_rollback(failure));
            }
            is_settled = true;
        }

        match self.tally.exiting.and_then(|id| self.view.task(id)) {
            _ if !is_settled => self.unsettled(is_unfinished_run),
            Some(task) => self.awaiting_exit(task),
            None => self.verified(),
        }
    }

    /// Describes a failure that restarts won't repair.
    fn lasting_failure(&self) -> Option<String> {
        let service = self.service;
        // A task of an older version says nothing about the one that is going to replace it.
        let mut looping = crash_loops(self.view, service, self.since(), self.now);
        let Some(task) = looping.find(|task| tally::is_current(self.view, service, task)) else {
            return self.failed_slot();
        };

        let failure =
            last_exit(self.view, task).map_or_else(|| "it exited".into(), describe_failure);
        Some(format!("task {} keeps failing: {failure}", self.name(task)))
    }

    fn failed_slot(&self) -> Option<String> {
        let service = self.service;
        let may_have_failed = self.tally.ended > 0 || service.spec.mode.is_job();
        let rules = SlotRules::of(self.view, service, self.now).filter(|_| may_have_failed)?;

        // Older tasks are about to be replaced.
        let mut outcomes = rules.outcomes(service.revision).into_iter();
        outcomes.find_map(|outcome| self.describe_final_failure(outcome))
    }

    fn describe_final_failure(&self, outcome: SlotOutcome<'_>) -> Option<String> {
        match outcome {
            SlotOutcome::Failed(task) => {
                let failure = describe_failure(task);
                Some(format!("task {} will not be restarted: {failure}", self.name(task)))
            }
            SlotOutcome::Stranded(task) => Some(format!(
                "task {} has not succeeded, and its node no longer takes the job's tasks",
                self.name(task)
            )),
            SlotOutcome::Unknown(task) => {
                let node = task.node.map(|id| self.view.node_name(id)).unwrap_or_default();
                let cause = task.status.error.as_deref().map(str::to_owned);
                let cause = cause.unwrap_or_else(|| format!("node {node} is down"));
                Some(format!("the result of task {} is unknown: {cause}", self.name(task)))
            }
            SlotOutcome::Empty
            | SlotOutcome::Starting(_)
            | SlotOutcome::Running(_)
            | SlotOutcome::Unreachable(_)
            | SlotOutcome::Restarting(_)
            | SlotOutcome::Succeeded(_) => None,
        }
    }

    fn awaiting_exit(&self, task: &Task) -> Progress {
        let name = self.name(task);
        if self.now < exit_deadline(self.view, task) {
            let message = format!("waiting for task {name} to exit");
            return self.verdict(ProgressState::Working, ProgressCause::Obstacle, message);
        }

        let message = format!("task {name} has not exited, although its grace period is over");
        self.verdict(ProgressState::Blocked, ProgressCause::Obstacle, message)
    }

    fn verified(&self) -> Progress {
        let left = self.watched_until().since(self.now);
        if left > Millis::ZERO {
            let state = ProgressState::Working;
            let verifying = self.verdict(state, ProgressCause::Verifying, "verifying".to_owned());
            return Progress { verifying: Some(left), ..verifying };
        }
        if let Some(update) = self.rollback() {
            let message = self.with_failure(update.detail().summary, update);
            return self.failed(ProgressCause::RolledBack, message);
        }

        let may_be_silent = self.view.count_tasks(self.service.id, TaskClass::Unsettled) > 0;
        let mut tasks = self.tasks().take_while(|_| may_be_silent);
        let silent = tasks.find(|task| task.is_active() && self.view.is_silent(task));
        let silent = silent.and_then(|task| task.status.message.as_deref());
        let cause = silent.map_or(ProgressCause::None, |_| ProgressCause::NotListening);
        let note = silent.map(|message| format!("service {} {message}", self.service.spec.name));
        Progress { note, ..self.verdict(ProgressState::Done, cause, self.count()) }
    }

    /// Broken tasks often run for a moment, and nodes take a moment to apply a change.
    fn watched_until(&self) -> Timestamp {
        // A change of ports completes as soon as it is stored, before the nodes have applied it.
        let update = self.service.update.as_ref().filter(|it| it.completed != it.started);
        let was_watched = update.is_some_and(|it| {
            it.completed > Timestamp::ZERO
                && it.completed >= self.wait.since
                && it.completed >= self.tally.last_start
        });
        let is_finished = self.tally.active == 0 && self.tally.ready > 0;
        if was_watched || is_finished || self.service.spec.mode.is_job() {
            return Timestamp::ZERO;
        }
        let watched =
            self.changed_at().max(self.tally.last_start) + monitor_period(&self.service.spec);
        watched.max(self.moved_ports_checked())
    }

    /// If running tasks get their requests on another port now, returns when their nodes will have
    /// reported whether it has a listener.
    fn moved_ports_checked(&self) -> Timestamp {
        let spec = &self.service.spec;
        let has_moved = self.service.previous.as_ref().is_some_and(|old| {
            let before = self.view.served_ports(old);
            let after = self.view.served_ports(spec);
            old.task == spec.task && !after.is_subset(&before) && !before.is_subset(&after)
        });
        if has_moved {
            self.changed_at() + limits::LISTEN_TIMEOUT + DECISION_MAX
        } else {
            Timestamp::ZERO
        }
    }

    fn unsettled(&self, is_unfinished_run: bool) -> Progress {
        if let Some(task) = self.silent_new_task() {
            return self.verdict(ProgressState::Working, ProgressCause::NotListening, task);
        }

        let is_idle = is_unfinished_run && self.tally.active == 0;
        let idle = is_idle.then(|| "the job has not completed, and no node runs it".to_owned());
        let Some(obstacle) = self.obstacle().or(idle) else {
            return self.verdict(ProgressState::Working, ProgressCause::None, self.count());
        };
        let cause = ProgressCause::Obstacle;
        match self.is_moving() {
            true => self.verdict(ProgressState::Working, cause, obstacle),
            false => self.verdict(ProgressState::Blocked, cause, self.after_rollback(obstacle)),
        }
    }

    fn silent_new_task(&self) -> Option<String> {
        let task = self.tasks().find(|task| self.view.phase(task) == TaskPhase::NotListening)?;
        Some(format!("waiting for task {} to listen on its ports", self.name(task)))
    }

    /// `true` while a task is starting or stopping, since a pending one may be waiting for that.
    fn is_moving(&self) -> bool {
        self.tasks().any(|task| self.view.phase(task) == TaskPhase::Starting)
            || self.is_shutting_down()
            || self
                .reasons()
                .any(|it| matches!(it.code, ReasonCode::WaitsForExit | ReasonCode::WaitsForWriter))
    }

    fn is_shutting_down(&self) -> bool {
        self.tasks().any(|task| {
            self.view.phase(task) == TaskPhase::Stopping
                && self.now < exit_deadline(self.view, task)
        })
    }

    /// Why the service has not converged: its deciders' reasons, or else the newest failure.
    fn obstacle(&self) -> Option<String> {
        // Between the steps of an update, an unreachable port holds nothing up.
        let is_pacing = self.tally.serving >= self.tally.active.max(self.tally.wanted);
        let live = self.live.iter().filter(|_| !is_pacing);
        let reasons = self.service.reasons.iter().chain(live);
        let texts: Vec<&str> = reasons.map(|reason| reason.message.as_str()).collect();
        if !texts.is_empty() {
            return Some(texts.join("; "));
        }
        if let Some(writer) = self.awaited_writer() {
            return Some(writer);
        }
        if let Some(update) = self.service.update.as_ref().filter(|it| it.detail().waits_for_disk) {
            return Some(update.message.clone());
        }

        let task = self.newest_failure(|task| {
            !is_pacing
                && task.revision == self.service.revision
                && task.meta.updated >= self.since()
        })?;
        Some(format!("task {}: {}", self.name(task), describe_failure(task)))
    }

    fn reasons(&self) -> impl Iterator<Item = &ServiceReason> {
        self.service.reasons.iter().chain(self.live)
    }

    fn count(&self) -> String {
        let Tally { ready, wanted, active, .. } = self.tally;
        let has_finished = active == 0 && ready > 0 && !self.service.spec.mode.is_job();
        let verb = if has_finished { "completed" } else { "running" };
        format!("{ready} of {wanted} tasks {verb}")
    }

    /// Keeps the reason for a rollback in front of a problem with the restored version.
    fn after_rollback(&self, problem: String) -> String {
        match self.rollback() {
            Some(update) => format!("{}; {problem}", update.detail().summary),
            None => problem,
        }
    }

    /// Appends the error of the task that has ended a rolling update.
    fn with_failure(&self, message: String, update: &UpdateStatus) -> String {
        let failed = self.newest_failure(|task| task.meta.updated >= update.started);
        match failed.filter(|_| hold_failure(self.service).is_none()) {
            Some(task) if !message.contains(&describe_failure(task)) => {
                format!("{message}; task {}: {}", self.name(task), describe_failure(task))
            }
            _ => message,
        }
    }

    /// The service's tasks, without its pre-deploy commands.
    fn tasks(&self) -> impl Iterator<Item = &Task> {
        let tasks = self.view.tasks_of_service(self.service.id).map(|task| &**task);
        tasks.filter(|task| !self.view.is_pre_deploy(task))
    }

    fn newest_failure(&self, is_relevant: impl Fn(&Task) -> bool) -> Option<&Task> {
        let failed = self.tasks().filter(|task| task.status.is_failing() && is_relevant(task));
        failed.max_by_key(|task| task.status.at)
    }

    fn name(&self, task: &Task) -> String {
        let service = &self.service.spec.name;
        match (task.slot, task.node) {
            (Slot::Replica(number), _) => format!("{service}.{number}"),
            (Slot::Node, Some(node)) => format!("{service}.{}", self.view.node_name(node)),
            (Slot::Node, None) => service.clone(),
        }
    }
}

fn describe_failure(task: &Task) -> String {
    let status = &task.status;
    match (status.error.as_deref(), status.failed_health_check(), status.exit_code) {
        (Some(error), Some(check), _) => format!("{error} ({check})"),
        (Some(error), None, _) => error.to_owned(),
        _ if status.state == TaskState::Shutdown => "it was stopped".to_owned(),
        (None, _, Some(code)) => format!("exit code {code}"),
        (None, _, None) => status.state.name().to_owned(),
    }
}

#[cfg(test)]
mod tests;
