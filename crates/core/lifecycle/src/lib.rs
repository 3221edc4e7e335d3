//! Decides the next step for a task on its node, from its desired state and its container's
//! observed state.
//!
//! The agent calls it again after every operation, observation or new assignment. Each call returns
//! exactly one step, and the reported state never moves backwards. A terminal state means that the
//! task's process has exited, because the managers may then give its data to another task.

pub mod csi_mount;
pub mod host_ports;
pub mod lease;
pub mod plugin_mount;
mod reporting;
pub mod retention;
pub mod shutdown;
pub mod standalone;
pub mod unlisted;
pub mod volume_data;
pub mod volume_dir;
pub mod volume_options;

use std::sync::Arc;

use base::Timestamp;
use types::task_errors::{CONTAINER_LOST, HEALTH_CHECK_FAILED, NODE_RESTARTED};
use types::{RestartCondition, TaskCause, TaskState, TaskStatus};

pub use self::reporting::report_delay;

const UNHEALTHY_STOPPING: &str = "unhealthy container: waiting for it to stop";
/// Docker's message.
const UNHEALTHY_EXITED: &str = "task: non-zero exit (137): dockerexec: unhealthy container";

/// State of a task's container, as far as the node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskObservation {
    /// Nothing of it exists.
    Absent,
    /// Prepared, not started.
    Created,
    Running {
        pid: u32,
        health: Health,
    },
    Exited {
        code: i32,
        oom: bool,
    },
    /// It was started, but nothing is left to tell how it exited.
    Lost,
}

/// A running container's health, according to its health checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// It has no health check, or the checks pass.
    #[default]
    Healthy,
    /// No check has succeeded yet, and not enough have failed.
    Starting,
    Unhealthy,
}

/// Derives a container's health from the results of its checks.
#[must_use]
pub fn health_from_checks(failures_in_row: u32, ever_succeeded: bool, retries: u32) -> Health {
    match (failures_in_row >= retries.max(1), ever_succeeded) {
        (true, _) => Health::Unhealthy,
        (false, true) => Health::Healthy,
        (false, false) => Health::Starting,
    }
}

/// Next action of a node for one of its tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskStep {
    /// Store and report this status, then ask again.
    Report(TaskStatus),
    /// Make image, network and container ready.
    Prepare,
    Start,
    /// Stop it within its grace.
    Stop,
    /// Remove every trace of it.
    Remove,
    /// It is gone from this node: forget it.
    Forget,
    /// Nothing to do until something changes.
    Wait,
}

/// Desired state of a task, as its manager has set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DesiredTask {
    Desired(TaskState),
    /// The manager has deleted the task.
    Deleted,
}

/// The next step of a task.
#[must_use]
pub fn decide_step(
    wanted: DesiredTask,
    status: &TaskStatus,
    observed: &TaskObservation,
    now: Timestamp,
) -> TaskStep {
    let desired = match wanted {
        DesiredTask::Deleted => {
            return match observed {
                TaskObservation::Absent => TaskStep::Forget,
                // A node that was cut off gets no order to stop before the deletion.
                TaskObservation::Running { .. } => TaskStep::Stop,
                _ => TaskStep::Remove,
            };
        }
        DesiredTask::Desired(desired) => desired,
    };
    if status.state.is_terminal() {
        // The container stays for its logs until the manager deletes the task. It only runs if a
        // daemon of release 0.5 stored this status.
        return match observed {
            TaskObservation::Running { .. } => TaskStep::Stop,
            _ => TaskStep::Wait,
        };
    }
    if status.is_unhealthy() {
        return end_unhealthy(status, observed);
    }
    if desired > TaskState::Running {
        return match observed {
            TaskObservation::Running { .. } => TaskStep::Stop,
            TaskObservation::Exited { code, oom } => {
                let ended = TaskStatus {
                    exit_code: Some(*code),
                    oom: *oom,
                    ..at(TaskState::Shutdown, now, "shutdown")
                };
                TaskStep::Report(ended)
            }
            TaskObservation::Absent | TaskObservation::Created | TaskObservation::Lost => {
                TaskStep::Report(at(TaskState::Shutdown, now, "shutdown"))
            }
        };
    }
    step_towards_running(desired, status, observed, now)
}

/// A task that was reported as unhealthy is stopped and then fails, whatever happens meanwhile. For
/// example, its check may pass again, or its process may handle the stop signal and exit with 0.
fn end_unhealthy(status: &TaskStatus, observed: &TaskObservation) -> TaskStep {
    if matches!(observed, TaskObservation::Running { .. }) {
        return TaskStep::Stop;
    }

    // The time stays, so that a slow exit doesn't make a short run look like a stable one.
    let ended = failed(TaskState::Failed, UNHEALTHY_EXITED, Some(137), status.at);
    let message = status.message.clone();
    TaskStep::Report(TaskStatus { message, stated_cause: status.stated_cause, ..ended })
}

/// Interprets what a daemon finds when it starts. A reboot leaves no record that a container was
/// started, so a task that is never restarted may already have done its work.
#[must_use]
pub fn observe_after_restart(
    found: TaskObservation,
    status: &TaskStatus,
    condition: RestartCondition,
) -> TaskObservation {
    let may_have_run = status.state == TaskState::Starting && !started(&found);
    if may_have_run && runs_once(condition) { TaskObservation::Lost } else { found }
}

/// `true` for a task that must not run twice. Its start is on disk before its container starts.
#[must_use]
pub fn runs_once(condition: RestartCondition) -> bool {
    condition == RestartCondition::None
}

/// One step towards running.
fn step_towards_running(
    desired: TaskState,
    status: &TaskStatus,
    observed: &TaskObservation,
    now: Timestamp,
) -> TaskStep {
    if status.state >= TaskState::Starting || started(observed) {
        return run(status, observed, now);
    }
    match (status.state, observed) {
        (TaskState::New | TaskState::Pending | TaskState::Assigned, _) => {
            TaskStep::Report(at(TaskState::Accepted, now, "accepted"))
        }
        (TaskState::Accepted, _) => TaskStep::Report(at(TaskState::Preparing, now, "preparing")),
        (TaskState::Preparing, TaskObservation::Created) => {
            TaskStep::Report(at(TaskState::Ready, now, "prepared"))
        }
        (TaskState::Preparing, _) => TaskStep::Prepare,
        (_, TaskObservation::Absent) => TaskStep::Prepare,
        _ if desired == TaskState::Running => {
            TaskStep::Report(at(TaskState::Starting, now, "starting"))
        }
        _ => TaskStep::Wait,
    }
}

fn started(observed: &TaskObservation) -> bool {
    matches!(
        observed,
        TaskObservation::Running { .. } | TaskObservation::Exited { .. } | TaskObservation::Lost
    )
}

fn run(status: &TaskStatus, observed: &TaskObservation, now: Timestamp) -> TaskStep {
    match observed {
        TaskObservation::Absent if status.state == TaskState::Starting => TaskStep::Prepare,
        // The record that it was started doesn't survive a reboot.
        TaskObservation::Created if status.state >= TaskState::Running => {
            TaskStep::Report(interrupted(TaskCause::NodeRestarted, NODE_RESTARTED, now))
        }
        TaskObservation::Created => TaskStep::Start,
        TaskObservation::Running { pid, health: Health::Unhealthy } => {
            TaskStep::Report(TaskStatus {
                pid: *pid,
                error: Some(Arc::from(UNHEALTHY_STOPPING)),
                stated_cause: Some(TaskCause::HealthCheckFailed),
                // It must never be reported as running if it was never healthy.
                ..at(status.state.max(TaskState::Starting), now, "unhealthy")
            })
        }
        // A container that was claimed again has no record of its start, and would be started once
        // more after a power cut.
        TaskObservation::Running { health: Health::Starting, .. }
            if status.state < TaskState::Starting =>
        {
            TaskStep::Report(at(TaskState::Starting, now, "starting"))
        }
        TaskObservation::Running { health: Health::Starting, .. } => TaskStep::Wait,
        TaskObservation::Running { pid, .. } if status.state < TaskState::Running => {
            TaskStep::Report(TaskStatus { pid: *pid, ..at(TaskState::Running, now, "started") })
        }
        TaskObservation::Running { .. } => TaskStep::Wait,
        TaskObservation::Exited { code, oom } => TaskStep::Report(exit_status(*code, *oom, now)),
        TaskObservation::Absent | TaskObservation::Lost => {
            TaskStep::Report(interrupted(TaskCause::ContainerLost, CONTAINER_LOST, now))
        }
    }
}

/// Describes a failed health check on one line. `code` is negative if the check timed out.
#[must_use]
pub fn describe_check(code: i32, output: &str) -> String {
    let result = if code < 0 { "timed out".to_owned() } else { format!("exited with {code}") };
    let words: Vec<&str> = output.split(|c: char| c.is_whitespace() || c.is_control()).collect();
    let output = words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    // The error is usually at the end, after any progress output.
    let tail = &output[output.ceil_char_boundary(output.len().saturating_sub(CHECK_BYTES_MAX))..];
    match tail.is_empty() {
        true => format!("{HEALTH_CHECK_FAILED} {result} and printed nothing"),
        false => format!("{HEALTH_CHECK_FAILED} {result}: {tail}"),
    }
}

/// How much of a health check's output goes into a task's status.
const CHECK_BYTES_MAX: usize = 240;

/// The status of a container that exited by itself.
fn exit_status(code: i32, oom: bool, now: Timestamp) -> TaskStatus {
    if code == 0 && !oom {
        return TaskStatus { exit_code: Some(0), ..at(TaskState::Complete, now, "finished") };
    }
    let error = match oom {
        true => format!("task: non-zero exit ({code}): killed: out of memory"),
        false => format!("task: non-zero exit ({code})"),
    };
    TaskStatus { oom, ..failed(TaskState::Failed, &error, Some(code), now) }
}

/// The status after an operation has failed permanently: Rejected before the start, Failed after
/// it.
#[must_use]
pub fn decide_failure(
    status: &TaskStatus,
    error: &str,
    code: Option<i32>,
    now: Timestamp,
) -> TaskStatus {
    let state = match status.state < TaskState::Starting {
        true => TaskState::Rejected,
        false => TaskState::Failed,
    };
    failed(state, error, code, now)
}

fn interrupted(cause: TaskCause, error: &str, now: Timestamp) -> TaskStatus {
    TaskStatus { stated_cause: Some(cause), ..failed(TaskState::Failed, error, None, now) }
}

fn failed(state: TaskState, error: &str, exit_code: Option<i32>, now: Timestamp) -> TaskStatus {
    let mut end = error.len().min(types::limits::STATUS_TEXT_BYTES_MAX);
    while !error.is_char_boundary(end) {
        end -= 1;
    }
    TaskStatus { error: Some(Arc::from(&error[..end])), exit_code, ..at(state, now, state.name()) }
}

fn at(state: TaskState, at: Timestamp, message: &str) -> TaskStatus {
    TaskStatus {
        state,
        at,
        message: Some(Arc::from(message)),
        stated_cause: Some(TaskCause::Other),
        ..TaskStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_is_never_restarted_is_not_started_again_after_a_reboot() {
        let now = Timestamp(1);
        let status = at(TaskState::Starting, now, "starting");
        let step = |condition| {
            let observed = observe_after_restart(TaskObservation::Created, &status, condition);
            decide_step(DesiredTask::Desired(TaskState::Running), &status, &observed, now)
        };

        assert_eq!(step(RestartCondition::Any), TaskStep::Start);
        let lost = step(RestartCondition::None);
        assert!(matches!(&lost, TaskStep::Report(it) if it.ended_with_node()), "{lost:?}");
    }

    #[test]
    fn a_failed_check_is_one_line_that_ends_like_its_output() {
        let output = format!("{}\n\x1bconnection refused\n", "é".repeat(500));
        let text = describe_check(7, &output);
        assert!(text.starts_with("the last health check exited with 7"), "{text}");
        assert!(text.ends_with("é connection refused") && text.len() < 300, "{text}");
        assert_eq!(describe_check(-1, "\n"), "the last health check timed out and printed nothing");
    }

    fn step(desired: TaskState, state: TaskState, observed: TaskObservation) -> String {
        let status = TaskStatus { state, ..TaskStatus::default() };
        match decide_step(DesiredTask::Desired(desired), &status, &observed, Timestamp(9)) {
            TaskStep::Report(status) => match &status.error {
                Some(error) => format!("{}: {error}", status.state.name()),
                None => status.state.name().to_owned(),
            },
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn steps_follow_in_order() {
        use TaskState::*;
        let exited = |code, oom| TaskObservation::Exited { code, oom };
        let health = Health::Healthy;
        let running = TaskObservation::Running { pid: 7, health };
        let with = |health| TaskObservation::Running { pid: 7, health };
        for (desired, state, observed, want) in [
            (Running, Assigned, TaskObservation::Absent, "accepted"),
            (Running, Accepted, TaskObservation::Absent, "preparing"),
            (Running, Preparing, TaskObservation::Absent, "Prepare"),
            (Running, Preparing, TaskObservation::Created, "ready"),
            (Ready, Ready, TaskObservation::Created, "Wait"),
            (Running, Ready, TaskObservation::Created, "starting"),
            (Running, Ready, TaskObservation::Absent, "Prepare"),
            (Running, Starting, TaskObservation::Created, "Start"),
            (Running, Starting, running.clone(), "running"),
            (Running, Preparing, running.clone(), "running"),
            (Running, Running, running.clone(), "Wait"),
            (Running, Starting, with(Health::Starting), "Wait"),
            (Running, Running, with(Health::Starting), "Wait"),
            (
                Running,
                Starting,
                with(Health::Unhealthy),
                "starting: unhealthy container: waiting for it to stop",
            ),
            (Running, Running, exited(0, false), "complete"),
            (Running, Running, exited(3, false), "failed: task: non-zero exit (3)"),
            (
                Running,
                Running,
                exited(137, true),
                "failed: task: non-zero exit (137): killed: out of memory",
            ),
            (
                Running,
                Running,
                TaskObservation::Lost,
                "failed: the container was lost: its exit status is unknown",
            ),
            (
                Running,
                Running,
                TaskObservation::Absent,
                "failed: the container was lost: its exit status is unknown",
            ),
            (Running, Running, TaskObservation::Created, "failed: the node restarted"),
            (Shutdown, Running, running.clone(), "Stop"),
            (Shutdown, Running, exited(143, false), "shutdown"),
            (Shutdown, Assigned, TaskObservation::Absent, "shutdown"),
            (Remove, Starting, TaskObservation::Created, "shutdown"),
            (Running, Failed, exited(1, false), "Wait"),
            (Running, Failed, running, "Stop"),
        ] {
            assert_eq!(
                step(desired, state, observed.clone()),
                want,
                "{desired:?} {state:?} {observed:?}"
            );
        }
    }

    #[test]
    fn an_unhealthy_task_fails_only_when_its_process_is_gone() {
        let with = |health| TaskObservation::Running { pid: 7, health };
        let runs = DesiredTask::Desired(TaskState::Running);
        let started = at(TaskState::Running, Timestamp(1), "started");
        let step = decide_step(runs, &started, &with(Health::Unhealthy), Timestamp(5));
        let TaskStep::Report(unhealthy) = step else { panic!("{step:?}") };
        assert!(unhealthy.is_unhealthy() && unhealthy.state == TaskState::Running);

        for wanted in [runs, DesiredTask::Desired(TaskState::Shutdown)] {
            let step = |observed| decide_step(wanted, &unhealthy, &observed, Timestamp(9));
            for health in [Health::Unhealthy, Health::Healthy, Health::Starting] {
                assert_eq!(step(with(health)), TaskStep::Stop);
            }
            let exited = TaskObservation::Exited { code: 0, oom: false };
            for gone in [exited, TaskObservation::Lost, TaskObservation::Created] {
                let TaskStep::Report(ended) = step(gone) else { panic!("it must be reported") };
                assert_eq!((ended.state, ended.at), (TaskState::Failed, Timestamp(5)));
                assert_eq!(ended.cause(), TaskCause::HealthCheckFailed);
            }
        }
    }

    #[test]
    fn a_deleted_task_leaves_nothing() {
        let status = TaskStatus::default();
        let step = |observed| decide_step(DesiredTask::Deleted, &status, &observed, Timestamp(9));
        assert_eq!(
            step(TaskObservation::Running { pid: 1, health: Health::Healthy }),
            TaskStep::Stop
        );
        assert_eq!(step(TaskObservation::Exited { code: 0, oom: false }), TaskStep::Remove);
        assert_eq!(step(TaskObservation::Absent), TaskStep::Forget);
    }

    #[test]
    fn enough_failures_in_a_row_make_it_unhealthy() {
        for (failures, ever, health) in [
            (0, false, Health::Starting),
            (2, false, Health::Starting),
            (0, true, Health::Healthy),
            (2, true, Health::Healthy),
            (3, true, Health::Unhealthy),
            (3, false, Health::Unhealthy),
        ] {
            assert_eq!(health_from_checks(failures, ever, 3), health, "{failures} {ever}");
        }
    }

    #[test]
    fn a_failure_is_a_rejection_only_before_the_start() {
        let of = |state| {
            let status = TaskStatus { state, ..TaskStatus::default() };
            decide_failure(&status, "no such image", None, Timestamp(9)).state
        };
        assert_eq!(of(TaskState::Preparing), TaskState::Rejected);
        assert_eq!(of(TaskState::Starting), TaskState::Failed);
    }
}
