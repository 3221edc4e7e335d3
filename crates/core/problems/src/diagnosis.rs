//! Decides why a service doesn't work, and what the user should do next.
//!
//! [`diagnose`] is the only place that chooses a cause and a next step for a service. Waiting
//! commands, `explain`, `status` and the dashboard all show its result. It reads no logs: it names
//! the task whose log matters, and a caller who may read that passes it to [`Finding::with_log`].

mod exits;
mod log;
mod obstacles;
mod placement;
mod remedy;
mod updates;

use base::Timestamp;
use rollout::{Progress, ProgressCause};
use state::Snapshot;
use types::delivery::ProgressState;
use types::{Diagnosis, ReasonCode, Service, ServiceReason, Slot, Task, TaskId};

use self::remedy::Remedy;
use crate::ProblemKind;

/// The parts of a service that a diagnosis can be about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    SetAside,
    PausedUpdate,
    /// Tasks that have no node, keep exiting, or wait for another service.
    Tasks,
    /// A global service that no node suits. It counts as converged, since it wants no tasks.
    NoNode,
    SlowStart,
    /// A global service that lacks the task of a node which is down.
    LostNode,
    Listening,
    Publishing,
    RolledBackUpdate,
}

impl Topic {
    /// A rollback comes last, because the service has worked since.
    pub const ALL: &[Self] = &[
        Self::SetAside,
        Self::PausedUpdate,
        Self::Tasks,
        Self::NoNode,
        Self::SlowStart,
        Self::LostNode,
        Self::Listening,
        Self::Publishing,
        Self::RolledBackUpdate,
    ];

    /// The topics that can explain a service's problem.
    #[must_use]
    pub fn of_problem(kind: ProblemKind) -> &'static [Self] {
        match kind {
            ProblemKind::UpdatePaused => &[Self::PausedUpdate],
            ProblemKind::UpdateRolledBack => &[Self::RolledBackUpdate],
            ProblemKind::CrashLoop | ProblemKind::BelowReplicas | ProblemKind::JobFailed => {
                &[Self::PausedUpdate, Self::Tasks, Self::SlowStart, Self::LostNode]
            }
            ProblemKind::DataHeld => &[Self::Tasks],
            ProblemKind::PortNotListening => &[Self::Listening],
            ProblemKind::ServiceUnreachable => &[Self::Publishing],
            _ => &[],
        }
    }

    /// The topics that can explain a verdict. An earlier failure says nothing about this one.
    #[must_use]
    pub fn of_progress(progress: &Progress) -> &'static [Self] {
        match (progress.state, progress.cause) {
            (ProgressState::Done, _) => &[Self::NoNode, Self::Listening, Self::Publishing],
            (_, ProgressCause::Verifying | ProgressCause::Withdrawn | ProgressCause::Stopped) => {
                &[]
            }
            (_, ProgressCause::SetAside) => &[Self::SetAside],
            (_, ProgressCause::Paused) => &[Self::PausedUpdate],
            (_, ProgressCause::RolledBack) => &[Self::RolledBackUpdate],
            (_, ProgressCause::NotListening) => &[Self::Listening],
            (_, ProgressCause::None) => &[Self::SlowStart],
            (_, ProgressCause::Held | ProgressCause::Obstacle | ProgressCause::TasksFailing) => {
                &[Self::Tasks, Self::NoNode, Self::SlowStart]
            }
        }
    }
}

/// A diagnosis that doesn't quote a log yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub topic: Topic,
    /// The name of the service at fault, which may be a dependency in the same stack.
    pub object: String,
    diagnosis: Diagnosis,
    log: Option<TaskLog>,
}

impl Finding {
    /// How many lines from the end of the log are worth reading. An error may be followed by a
    /// long stack trace.
    pub const LOG_LINES_MAX: u64 = 50;

    /// The task whose log is part of the evidence.
    #[must_use]
    pub fn log_task(&self) -> Option<TaskId> {
        self.log.as_ref().map(|log| log.task)
    }

    /// Completes the diagnosis with the end of the task's log, which may be empty.
    #[must_use]
    pub fn with_log(self, lines: &[String]) -> Diagnosis {
        let Self { mut diagnosis, log, .. } = self;
        let Some(TaskLog { name, has_cause, .. }) = log else { return diagnosis };

        let excerpt = log::excerpt(lines, has_cause);
        diagnosis.cause.extend(excerpt.decisive.map(|line| format!(": {line}")));
        diagnosis.evidence.extend(excerpt.context.iter().map(|line| format!("{name} | {line}")));
        diagnosis
    }
}

/// Returns what is wrong with the service, under the first of `topics` that has a finding. `live`
/// are the reasons that only the leader's memory has.
#[must_use]
pub fn diagnose(
    view: &Snapshot,
    service: &Service,
    live: &[ServiceReason],
    topics: &[Topic],
    now: Timestamp,
) -> Option<Finding> {
    Examiner { view, service, live, now, depth: 0 }.examine(topics)
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct TaskLog {
    task: TaskId,
    name: String,
    /// The process exited by itself, so it has probably printed the reason.
    has_cause: bool,
}

/// What was observed, before it is known how the user can change the service.
struct Symptom {
    cause: String,
    evidence: Vec<String>,
    remedy: Remedy,
    log: Option<TaskLog>,
}

impl Symptom {
    fn new(cause: String, remedy: Remedy) -> Self {
        Self { cause, evidence: Vec::new(), remedy, log: None }
    }
}

#[derive(Clone, Copy)]
struct Examiner<'a> {
    view: &'a Snapshot,
    service: &'a Service,
    live: &'a [ServiceReason],
    now: Timestamp,
    /// How many dependencies lie between this service and the one that was asked about.
    depth: usize,
}

impl<'a> Examiner<'a> {
    fn examine(&self, topics: &[Topic]) -> Option<Finding> {
        if self.service.spec.is_stopped() {
            return None;
        }

        topics.iter().find_map(|&topic| {
            let own = |symptom: Option<Symptom>| Some(self.conclude(topic, symptom?));
            match topic {
                Topic::SetAside => own(self.set_aside()),
                Topic::PausedUpdate | Topic::RolledBackUpdate => self.failed_update(topic),
                Topic::Tasks => {
                    let symptom = self.held_data().or_else(|| self.unplaced());
                    let symptom = symptom.or_else(|| self.failing_tasks());
                    own(symptom.or_else(|| self.unallocated()))
                        .or_else(|| self.unready_dependency())
                }
                Topic::NoNode => own(self.global_without_node()),
                Topic::SlowStart => own(self.slow_start()),
                Topic::LostNode => own(self.global_on_lost_node()),
                Topic::Listening => own(self.silent_port()),
                Topic::Publishing => own(self.taken_port()),
            }
        })
    }

    fn conclude(&self, topic: Topic, symptom: Symptom) -> Finding {
        let Symptom { cause, mut evidence, remedy, log } = symptom;
        evidence.extend(self.update_outcome());
        let diagnosis = Diagnosis { cause, evidence, next_step: self.next_step(remedy) };
        Finding { topic, object: self.service.spec.name.clone(), diagnosis, log }
    }

    /// Returns `None` for a service of another stack, which the caller may not be allowed to see.
    fn of_dependency(&self, service: &'a Service) -> Option<Self> {
        let is_related = service.spec.stack() == self.service.spec.stack();
        (is_related && self.depth < DEPENDENCY_DEPTH_MAX).then_some(Self {
            service,
            live: &[],
            depth: self.depth + 1,
            ..*self
        })
    }

    /// Such as `service web` or `job migrate`.
    fn subject(&self) -> String {
        let kind = if self.service.spec.mode.is_job() { "job" } else { "service" };
        format!("{kind} {}", self.service.spec.name)
    }

    fn reason(&self, code: &ReasonCode) -> Option<&'a ServiceReason> {
        self.service.reasons.iter().chain(self.live).find(|reason| reason.code == *code)
    }

    fn tasks(&self) -> impl Iterator<Item = &'a Task> + use<'a> {
        self.view.tasks_of_service(self.service.id).map(|task| &**task)
    }

    fn log_of(&self, task: &Task, has_cause: bool) -> Option<TaskLog> {
        let is_reachable = self.view.node_of(task).is_some_and(|node| !node.is_lost());
        is_reachable.then(|| TaskLog { task: task.id, name: self.task_name(task), has_cause })
    }

    fn task_name(&self, task: &Task) -> String {
        let service = &self.service.spec.name;
        match (task.slot, task.node) {
            (Slot::Replica(number), _) => format!("{service}.{number}"),
            (Slot::Node, Some(node)) => format!("{service}.{}", self.view.node_name(node)),
            (Slot::Node, None) => service.clone(),
        }
    }
}

/// Dependencies may form a cycle, and each level multiplies the work.
const DEPENDENCY_DEPTH_MAX: usize = 3;

#[cfg(test)]
mod tests;
