//! Runs pre-deploy commands. A command's task is never replaced, and a service's next command waits
//! until it has ended.
//!
//! A command outlives a rollback or another deploy, because half a migration is worse than a whole
//! one.

use base::IdGenerator;
use scheduler::Succession;
use state::TaskPhase;
use types::delivery::{Hold, HoldCause, HoldPhase, HoldStep, PRE_DEPLOY_TASK, Verdict};
use types::{Task, TaskId, TaskState};

use super::is_overdue;
use crate::decision::ServiceDecision;
use crate::drain_and_rebalance::drain_deadline;
use crate::judgement::last_stop;
use crate::start::Candidate;
use crate::wait::Wait;
use crate::{fence, preparation, start};

/// How many finished commands are kept for their logs.
const FINISHED_KEPT: usize = 3;
const OLD_TASKS_REMAIN: &str = "the old tasks have not stopped";

pub(super) fn next_step(
    decision: &mut ServiceDecision<'_>,
    hold: &Hold,
    ids: &mut IdGenerator,
) -> Option<HoldStep> {
    let view = decision.view;
    let is_paused = hold.phase == HoldPhase::Paused;
    if is_paused && !decision.service.is_command_lost() {
        return None;
    }
    let Some(task) = hold.command.and_then(|id| view.task(id)) else {
        return if is_paused { None } else { start(decision, ids) };
    };

    // If a lost node returns with the result, the paused update continues.
    let verdict = |cause, detail| Verdict { cause, detail, task: Some(task.id), traffic: None };
    let was_cut_short = task.desired > TaskState::Running || task.was_interrupted();
    if !was_cut_short && task.status.state == TaskState::Complete {
        return Some(HoldStep::Advance);
    }
    if !was_cut_short && task.status.has_failed() {
        let error = task.status.error.as_deref().unwrap_or_default().to_owned();
        return Some(HoldStep::Fail(verdict(HoldCause::CommandFailed, error)));
    }
    if is_paused {
        return None;
    }

    let is_lost = task.node.is_some() && !is_reachable(decision, task);
    if is_lost && task.desired == TaskState::Ready {
        let detail = "its node went down before it could start".to_owned();
        return Some(HoldStep::Fail(verdict(HoldCause::CommandFailed, detail)));
    }
    if is_lost || was_cut_short || task.status.state.is_terminal() {
        let detail = if is_lost { "its node is down" } else { "it was interrupted" };
        return Some(HoldStep::Pause(verdict(HoldCause::CommandLost, detail.to_owned())));
    }
    is_command_overdue(decision, task).then(|| {
        let detail = match task.status.state {
            TaskState::Ready if task.desired == TaskState::Ready => OLD_TASKS_REMAIN.to_owned(),
            state => format!("the pre-deploy command is still {}", state.name()),
        };
        HoldStep::Fail(verdict(HoldCause::DeadlineExceeded, detail))
    })
}

fn start(decision: &mut ServiceDecision<'_>, ids: &mut IdGenerator) -> Option<HoldStep> {
    if decision.service.spec.is_stopped() {
        return None;
    }

    // The command is only prepared now, and `decide_commands` releases it.
    Some(HoldStep::RunCommand(TaskId(ids.generate())))
}

/// `true` if the command must run alone, and another of the service's tasks may still run.
pub(crate) fn awaits_replicas(decision: &ServiceDecision<'_>, command: &Task) -> bool {
    let tasks = decision.view.tasks_of_service(decision.service.id);
    let mut others = tasks.filter(|task| task.id != command.id);
    is_exclusive(decision) && others.any(|task| task.is_active() || may_write(decision, task))
}

fn is_command_overdue(decision: &mut ServiceDecision<'_>, task: &Task) -> bool {
    let awaited = replicas(decision).filter(|_| is_exclusive(decision));
    let began = task.meta.created.max(last_stop(decision, awaited));
    is_overdue(decision, began)
}

/// `true` if the command may have run after the backup that this cluster was restored from.
pub(super) fn predates_restore(decision: &ServiceDecision<'_>, hold: &Hold) -> bool {
    decision.view.restore_info().is_some_and(|restored| hold.index <= restored.index)
        && !hold.is_prepared
        && decision.service.spec.pre_deploy().is_some()
}

/// Finds a command that may still be running, even on a lost node or for a removed service of the
/// same name.
pub(super) fn unfinished<'a>(decision: &ServiceDecision<'a>) -> Option<&'a Task> {
    let view = decision.view;
    let namesakes = view.revisions().filter(|revision| {
        let owner = revision.spec.container.labels.get(PRE_DEPLOY_TASK);
        owner.is_some_and(|name| name.eq_ignore_ascii_case(&decision.service.spec.name))
    });
    namesakes
        .flat_map(|revision| view.tasks_of_service(revision.service))
        .map(|task| &**task)
        .find(|task| view.is_pre_deploy(task) && (task.is_active() || task.holds_resources()))
}

/// Releases, stops and deletes commands, and decides whether the replicas have to make way for one.
pub(crate) fn decide_commands(decision: &mut ServiceDecision<'_>) {
    let service = decision.service;
    if !service.delivery.was_ever_held() {
        return;
    }

    // A task on a lost node makes way when its isolation timeout expires.
    for task in decision.view.tasks_of_service(service.id) {
        if let Some(until) = fence::stopped_by(decision, task).filter(|it| *it > decision.now) {
            decision.plan.wake(until);
        }
    }

    let commands = commands(decision);
    for (age, task) in commands.iter().rev().enumerate() {
        let is_current = service.hold().is_some_and(|hold| hold.command == Some(task.id));
        if task.desired <= TaskState::Running {
            if must_stop(decision, task, is_current) {
                decision.desire(task, TaskState::Shutdown);
            } else if task.desired == TaskState::Ready {
                start::decide_release(decision, None, task);
            }
        } else if age >= FINISHED_KEPT && !task.holds_resources() {
            decision.delete(task.id);
        }
    }

    decision.yields_to_command = is_exclusive(decision) && must_yield(decision, &commands);
}

fn must_yield(decision: &mut ServiceDecision<'_>, commands: &[&Task]) -> bool {
    let view = decision.view;
    let working = Vec::from_iter(replicas(decision).filter(|task| view.phase(task).is_running()));
    if let Some(hold) = decision.service.hold().filter(|hold| hold.phase == HoldPhase::PreDeploy) {
        let command = hold.command.and_then(|id| view.task(id));
        return working.is_empty()
            || command.is_some_and(|task| could_start(decision, task, &working));
    }

    // A command that is withdrawn beside working replicas was never released.
    let was_released = |task: &Task| {
        working.is_empty()
            || task.desired == TaskState::Running
            || task.status.state >= TaskState::Starting
    };
    commands.iter().any(|task| was_released(task) && may_write(decision, task))
}

/// `true` if the command has got as far as it can while the replicas run.
fn could_start(decision: &mut ServiceDecision<'_>, command: &Task, working: &[&Task]) -> bool {
    if command.desired != TaskState::Ready {
        return command.desired == TaskState::Running;
    }

    if decision.view.phase(command) == TaskPhase::Unplaced {
        let successions = working.iter().map(|old| Succession { old, new: command });
        preparation::place_successors(decision, successions.collect());
    }
    let candidate = Candidate::waiting(decision, None, command);
    preparation::is_prepared(decision, command)
        && !matches!(start::start_blocker(decision, candidate), Some(Wait::Holder { .. }))
}

fn replicas<'a>(decision: &ServiceDecision<'a>) -> impl Iterator<Item = &'a Task> + use<'a> {
    let view = decision.view;
    let tasks = view.tasks_of_service(decision.service.id).map(|task| &**task);
    tasks.filter(move |task| !view.is_pre_deploy(task))
}

fn must_stop(decision: &mut ServiceDecision<'_>, task: &Task, is_current: bool) -> bool {
    let view = decision.view;
    let service = decision.service;
    if task.status.state.is_terminal() {
        return !is_current;
    }
    // A command that can't have started is only needed while its hold waits for it.
    let Some(node) = task.node.filter(|_| task.desired == TaskState::Running) else {
        let is_due = service.hold().is_some_and(|hold| hold.phase == HoldPhase::PreDeploy);
        return !(is_current && is_due) || service.spec.is_stopped();
    };

    let awaits_result = is_current && service.is_command_lost();
    // The replicas return once the fence expires, so a returning node must not start the command.
    let is_too_late = task.status.state < TaskState::Running
        && fence::stopped_by(decision, task).is_some_and(|until| decision.has_come(until));
    service.spec.is_stopped()
        || is_too_late
        || view.must_stop_for_volume(task)
        || view.must_stop_for_csi_volume(task)
        || drain_deadline(view, node).is_some_and(|due| decision.has_come(due))
        || !awaits_result && is_command_overdue(decision, task)
}

/// The service's commands, oldest first.
fn commands<'a>(decision: &ServiceDecision<'a>) -> Vec<&'a Task> {
    let view = decision.view;
    let tasks = view.tasks_of_service(decision.service.id).map(|task| &**task);
    let mut commands: Vec<&Task> = tasks.filter(|task| view.is_pre_deploy(task)).collect();
    commands.sort_by_key(|task| task.revision);
    commands
}

/// `true` if a command and a replica must not run at the same time.
fn is_exclusive(decision: &ServiceDecision<'_>) -> bool {
    let view = decision.view;
    decision.is_fenced()
        || decision.service.spec.follows_volumes()
        || view.exclusive_csi_mount(&decision.service.spec).is_some()
}

/// On a lost node, a task is stopped by its isolation timeout or by its volume's lease.
fn may_write(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    decision.is_live(task)
        || task.is_active() && task.node.is_none()
        || fence::stopped_by(decision, task).is_some_and(|until| until > decision.now)
}

fn is_reachable(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    decision.view.node_of(task).is_some_and(|node| !node.is_lost())
}
