//! Reports stacks that still exist although they have expired, that can't follow Git, or whose
//! deploy the leader has rolled back.

use std::collections::BTreeSet;

use base::{Millis, Timestamp};
use state::Snapshot;
use types::delivery::HoldPhase;
use types::git_follow::GitFollow;
use types::stack::{DeployOutcome, DeployRun, DeployState, StackRecord};
use types::{Service, Task, TaskState, labels};

use crate::remedy::Command;
use crate::services::{ROLLBACK_NOTICE, is_recently_rolled_back};
use crate::{Problem, ProblemKind, Subject};

/// Longer than a new leader's grace period plus a normal removal.
const PATIENCE: Millis = Millis::from_secs(15 * 60);
const SYNC_PATIENCE: Millis = Millis::from_secs(10 * 60);

/// Returns `true` if a pre-deploy command is due or running. A command outlives its update if that
/// is rolled back or replaced.
#[must_use]
pub fn runs_pre_deploy(view: &Snapshot, service: &Service) -> bool {
    let is_running = |task: &Task| {
        view.is_pre_deploy(task)
            && task.holds_resources()
            && view.node_of(task).is_some_and(|node| !node.is_lost())
    };
    service.hold().is_some_and(|hold| hold.phase == HoldPhase::PreDeploy)
        || view.tasks_of_service(service.id).any(|task| is_running(task))
}

/// Says what a deploy would cut off if it replaced or removed the service now.
#[must_use]
pub fn running_work(view: &Snapshot, service: &Service) -> Option<&'static str> {
    if !service.spec.mode.is_job() {
        return runs_pre_deploy(view, service).then_some("its pre-deploy command is running");
    }
    let mut tasks = view.tasks_of_service(service.id);
    tasks.any(|it| view.phase(it).is_running()).then_some("the job is running")
}

/// A rollback is reported for a day or until the next change, unless a service reports it. A
/// stack that it has left on two releases is reported until the next deploy or rollback.
pub(crate) fn deploy_failure(view: &Snapshot, run: &DeployRun, now: Timestamp) -> Option<Problem> {
    let stack = &run.stack;
    let DeployOutcome { state, service, cause, notes, .. } = &run.outcome;
    let is_reported =
        || view.service_by_name(service).is_some_and(|it| is_recently_rolled_back(view, it, now));
    let is_changed = || view.members_of_stack(stack).any(|it| it.meta.spec_version > run.version);
    let is_news = || now.since(run.started) < ROLLBACK_NOTICE && !is_reported() && !is_changed();
    let rollback = Command::new(&format!("stack rollback {stack}"));
    let (message, hint) = match state {
        DeployState::Stopped if service.is_empty() => (
            format!("the deploy of stack {stack} has only been stored in part"),
            "unless it is still being stored, deploy the stack again".to_owned(),
        ),
        DeployState::Stopped => (
            format!(
                "the deploy of stack {stack} has stopped after service {service} failed: {}",
                notes.join("; ")
            ),
            format!(
                "deploy a fixed release, or run {rollback} if the earlier one can still use the \
                 data"
            ),
        ),
        DeployState::RolledBack if is_news() => (
            format!("the deploy of stack {stack} was rolled back: {cause}"),
            format!("deploy a fixed release, or accept the rollback with {rollback}"),
        ),
        _ => return None,
    };
    let problem =
        Problem::new(ProblemKind::DeployFailed, Subject::named("stack", stack), message, hint);
    let is_partial = *state == DeployState::Stopped && service.is_empty();
    Some(if is_partial { problem } else { problem.cleared_by(rollback) })
}

/// Returns the reason why the removal of an expired stack must not begin yet.
#[must_use]
pub fn expiry_obstacle(view: &Snapshot, stack: &str) -> Option<String> {
    if view.git_follow(stack).is_some() {
        return Some("it follows Git".to_owned());
    }

    let stacks = BTreeSet::from([stack.to_owned()]);
    for service in view.services_of_stack(stack) {
        let name = &service.spec.name;
        if runs_pre_deploy(view, service) {
            return Some(format!("service {name} is running its pre-deploy command"));
        }

        // A job may be a migration too, and the stack's volumes usually outlive it.
        let mut tasks = view.tasks_of_service(service.id);
        if service.spec.mode.is_job() && tasks.any(|it| it.status.state == TaskState::Running) {
            return Some(format!("job {name} is running"));
        }

        let is_kept = labels::is_shared(&service.spec.labels);
        if !is_kept
            && let Err(reason) =
                ::web::check_delegated_change(view, &stacks, Some(service.id), None)
        {
            return Some(format!("its expiry {reason}"));
        }
    }
    None
}

pub(crate) fn overdue(view: &Snapshot, stack: &StackRecord, now: Timestamp) -> Option<Problem> {
    let expiry = stack.expiry.as_ref().filter(|expiry| now >= expiry.at + PATIENCE)?;
    let name = &stack.name;
    let obstacle = expiry_obstacle(view, name);
    let (reason, step) = if view.is_expiry_paused(expiry) {
        ("a restore of the cluster has paused its removal", "deploy it again with --expires")
    } else if expiry.removal.is_some() {
        ("some of its networks or volumes remain", "check its nodes and the leader's log")
    } else if let Some(reason) = &obstacle {
        (reason.as_str(), "deploy it with --expires never to keep it")
    } else {
        ("is still running", "check the leader's clock and log")
    };

    let remove = Command::new(&format!("stack rm {name}"));
    Some(
        Problem::new(
            ProblemKind::ExpiryOverdue,
            Subject::named("stack", name),
            format!("stack {name} expired at {}, but {reason}", expiry.at),
            format!("{step}, or run {remove}"),
        )
        .cleared_by(remove),
    )
}

/// The error itself is left out, because it may quote a decrypted value.
pub(crate) fn sync_failure(view: &Snapshot, follow: &GitFollow, now: Timestamp) -> Option<Problem> {
    let GitFollow { name, commit, rejected_commit, .. } = follow;
    let (reason, command) = if view.is_rehearsal() {
        return None;
    } else if view.is_follow_paused(follow) {
        ("a restore of the cluster has paused it".to_owned(), "sync")
    } else if !rejected_commit.is_empty() {
        (format!("commit {rejected_commit:.12} was rejected"), "status")
    } else if !follow.error.is_empty() {
        ("its repository can't be fetched".to_owned(), "status")
    } else if !follow.deploy.error.is_empty() || rollout::git::late_failure(view, follow).is_some()
    {
        (format!("the deploy of commit {commit:.12} has failed"), "status")
    } else if is_stuck(view, follow, now) {
        (format!("the deploy of commit {commit:.12} is taking over 10 minutes"), "ps")
    } else {
        return None;
    };

    Some(Problem::new(
        ProblemKind::SyncFailed,
        Subject::named("stack", name),
        format!("stack {name} is not in sync with Git: {reason}"),
        format!("run `shoal stack {command} {name}`"),
    ))
}

/// A canary or a blue-green update is judged for as long as its labels say.
fn is_stuck(view: &Snapshot, follow: &GitFollow, now: Timestamp) -> bool {
    let mut holds = view.services_of_stack(&follow.name).filter_map(|service| service.hold());
    follow.deploy.is_running
        && now >= follow.deploy.started + SYNC_PATIENCE
        && !holds.any(|hold| matches!(hold.phase, HoldPhase::Canary | HoldPhase::Switched))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deploy_that_was_stored_in_part_is_reported() {
        let fixture = testkit::fixture("node a ready");
        let outcome = DeployOutcome { state: DeployState::Stopped, ..DeployOutcome::default() };
        let run = DeployRun { stack: "shop".into(), outcome, ..DeployRun::default() };
        let problem = deploy_failure(&fixture.view, &run, fixture.now).unwrap();
        assert_eq!(problem.message, "the deploy of stack shop has only been stored in part");
    }

    #[test]
    fn an_expiry_waits_for_a_running_job_or_command() {
        // The service isn't held, as after a rollback.
        let command = "container-label.shoal.pre-deploy-task=migrate";
        for (mode, state, expected) in [
            ("job=1/1", "running", Some("job migrate is running")),
            ("job=1/1", "complete", None),
            ("replicas=1", "running", None),
            (command, "running", Some("service migrate is running its pre-deploy command")),
            (command, "complete", None),
        ] {
            let fixture = testkit::fixture(&format!(
                "node a ready\nservice migrate {mode} label.{}=pr-1\ntask migrate.1 @a {state}",
                labels::STACK
            ));
            assert_eq!(expiry_obstacle(&fixture.view, "pr-1").as_deref(), expected);
        }
    }
}
