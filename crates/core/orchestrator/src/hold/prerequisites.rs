//! Holds an update until the jobs and pre-deploy commands that it depends on have succeeded.

use std::collections::BTreeSet;

use base::Millis;
use state::Snapshot;
use types::delivery::{Hold, HoldCause, HoldStep, Verdict};
use types::{Service, Task, TaskState, VersionCause};

use super::{command, has_come, is_overdue, missed_deadline};
use crate::decision::ServiceDecision;
use crate::dependencies::{POLL_PERIOD, may_start, waiting_for_task};
use crate::restart::is_given_up;

/// A stack is deployed with one request for each secret, config and service, in any order. This
/// gives the rest of them time to arrive.
const DEPLOY_SETTLE_TIME: Millis = Millis::from_secs(2);

/// Docker's CLI may look up an image between two requests, and doesn't mark them as one deploy.
const LATE_JOB_WAIT: Millis = Millis::from_secs(30);

pub(super) fn next_step(decision: &mut ServiceDecision<'_>, hold: &Hold) -> Option<HoldStep> {
    let service = decision.service;
    let spec = &service.spec;
    let is_update = hold.stable.is_some();
    let is_settling =
        is_update && spec.stack().is_some() && !has_come(decision, hold.since + DEPLOY_SETTLE_TIME);
    if spec.is_stopped() || is_settling {
        return None;
    }
    if hold.is_prepared {
        return Some(HoldStep::Advance);
    }

    let others = decision.view.update_prerequisites(spec);
    // Like any other first start, a held one waits until its dependencies are repaired.
    if is_update && let Some(verdict) = others.iter().find_map(|it| failure(decision, hold, it)) {
        return Some(HoldStep::Fail(verdict));
    }

    decision.waits_for = command::unfinished(decision)
        .map(|task| waiting_for_task(decision.view, "an earlier pre-deploy command", task))
        .or_else(|| others.iter().find_map(|other| unfinished(decision.view, hold, other)))
        .or_else(|| others.iter().find_map(|other| awaited_update(decision, hold, other)));
    // The command needs its database as much as a first replica does.
    if decision.waits_for.is_none() && (spec.pre_deploy().is_none() || may_start(decision)) {
        return Some(HoldStep::Advance);
    }

    decision.plan.wake(decision.now + POLL_PERIOD);
    let reason = decision.waits_for.clone()?;
    (is_update && is_overdue(decision, hold.since)).then(|| HoldStep::Fail(missed_deadline(reason)))
}

/// A job that still has the service's old image is probably about to be updated too.
fn awaited_update(decision: &ServiceDecision<'_>, hold: &Hold, job: &Service) -> Option<String> {
    let view = decision.view;
    let service = decision.service;
    let stable = view.stable_version(service)?;
    let old = &stable.spec.task.container.image;

    let is_unmarked = view.history(service).current().is_some_and(|it| it.deploy.is_empty());
    let is_behind =
        job.spec.task.container.image == *old && service.spec.task.container.image != *old;
    let is_expected = job.run.as_ref().is_some_and(|run| run.started < hold.started)
        && service.spec.stack().is_some()
        && decision.now < hold.started + LATE_JOB_WAIT;
    (is_unmarked && is_behind && is_expected)
        .then(|| format!("waiting for an update of {}, which has the old image", job.spec.name))
}

/// A global job's run ends without the nodes that it has lost. Returns a task that such a run left
/// incomplete during the hold, preferring one that may still succeed.
fn left_behind<'a>(view: &'a Snapshot, hold: &Hold, job: &Service) -> Option<&'a Task> {
    let run =
        job.run.as_ref().filter(|run| job.spec.mode.is_global() && run.ended >= hold.started)?;
    let tasks = || view.tasks_of_service(job.id).filter(|task| task.revision == run.revision);
    let done: BTreeSet<_> =
        tasks().filter(|task| task.status.state == TaskState::Complete).map(|it| it.node).collect();
    let incomplete =
        tasks().filter(|task| !done.contains(&task.node) && view.node_of(task).is_some());
    incomplete.map(|task| &**task).max_by_key(|task| task.is_active())
}

fn unfinished(view: &Snapshot, hold: &Hold, other: &Service) -> Option<String> {
    let name = &other.spec.name;
    if other.run.as_ref().is_some_and(|run| !run.has_ended()) {
        return Some(format!("waiting for {name} to be completed"));
    }

    if let Some(task) = left_behind(view, hold, other).filter(|task| task.is_active()) {
        return Some(waiting_for_task(view, name, task));
    }

    let is_preparing = other.hold().is_some_and(|hold| !hold.is_prepared);
    is_preparing.then(|| format!("waiting for the pre-deploy steps of {name}"))
}

fn failure(decision: &ServiceDecision<'_>, hold: &Hold, other: &Service) -> Option<Verdict> {
    let view = decision.view;
    let name = &other.spec.name;
    let failed =
        |detail, task| Verdict { detail, task, ..Verdict::new(HoldCause::DependencyFailed) };
    if let Some(run) = &other.run {
        let is_rolled_back = view.history(other).current().is_some_and(|version| {
            version.cause == VersionCause::Rollback && version.created > hold.started
        });
        if is_rolled_back {
            return Some(failed(format!("job {name} was rolled back"), None));
        }
        if let Some(task) = left_behind(view, hold, other).filter(|task| !task.is_active()) {
            return Some(failed(
                format!("job {name} did not complete on every node"),
                Some(task.id),
            ));
        }

        let task = view.tasks_of_service(other.id).find(|task| {
            !run.has_ended()
                && task.revision == run.revision
                && task.desired <= TaskState::Running
                && is_given_up(decision, task)
        })?;
        return Some(failed(format!("job {name} did not complete"), Some(task.id)));
    }

    // The other service has been rolled back by now, so only its last decision shows the failure.
    let last = other.delivery.decisions.last().filter(|last| {
        other.hold().is_none() && !last.verdict.cause.is_accepted() && !last.phase.has_new_tasks()
    })?;
    let deploy = view.history(other).version(last.version).map(|it| it.deploy.clone());
    let own = view.history(decision.service).current().map(|it| it.deploy.clone());
    let is_same_deploy = deploy == own && own.is_some_and(|id| !id.is_empty());
    (is_same_deploy || last.at >= hold.started)
        .then(|| failed(format!("{name}: {}", last.verdict), last.verdict.task))
}
