//! Holds an update until the jobs and pre-deploy commands that it depends on have succeeded.

use base::Millis;
use rollout::{SlotOutcome, SlotRules};
use types::delivery::{Hold, HoldCause, HoldStep, Verdict};
use types::{Service, VersionCause};

use super::{command, is_overdue, missed_deadline};
use crate::decision::ServiceDecision;
use crate::dependencies::{await_prerequisite, unmet_dependency, waiting_for_task};

/// Unless the leader commits a deploy as a whole, that has one request for each secret, config and
/// service, in any order. This gives the rest of them time to arrive.
const DEPLOY_SETTLE_TIME: Millis = Millis::from_secs(2);

/// Docker's CLI may look up an image between two requests, and doesn't mark them as one deploy.
const LATE_JOB_WAIT: Millis = Millis::from_secs(30);

pub(super) fn next_step(decision: &mut ServiceDecision<'_>, hold: &Hold) -> Option<HoldStep> {
    let service = decision.service;
    let spec = &service.spec;
    let is_update = hold.stable.is_some();
    let is_whole =
        |stack| decision.view.deploy_run(stack).is_some_and(|it| it.committed == service.revision);
    let may_be_partial = spec.stack().is_some_and(|stack| !is_whole(stack));
    let is_settling =
        is_update && may_be_partial && !decision.has_come(hold.since + DEPLOY_SETTLE_TIME);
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

    let awaited = command::unfinished(decision)
        .map(|task| waiting_for_task(decision.view, "an earlier pre-deploy command", task))
        .or_else(|| others.iter().find_map(|other| unfinished(decision, other)))
        .or_else(|| others.iter().find_map(|other| awaited_update(decision, hold, other)))
        // The command needs its database as much as a first replica does.
        .or_else(|| spec.pre_deploy().and_then(|_| unmet_dependency(decision)));
    let Some(reason) = awaited else { return Some(HoldStep::Advance) };

    await_prerequisite(decision, reason.clone());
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

/// Returns the outcomes of the slots in a job's run, unless the run is complete.
fn open_run<'a, 'd: 'a>(
    decision: &ServiceDecision<'d>,
    job: &'a Service,
) -> Option<Vec<SlotOutcome<'a>>> {
    let run = job.run.as_ref().filter(|run| !run.has_ended())?;
    Some(SlotRules::of(decision.view, job, decision.now)?.outcomes(run.revision))
}

/// `true` for a task whose node is down, but may still report that it has succeeded.
fn may_succeed(outcome: SlotOutcome<'_>) -> bool {
    matches!(outcome, SlotOutcome::Unknown(task) if task.is_active())
}

fn unfinished(decision: &ServiceDecision<'_>, other: &Service) -> Option<String> {
    let name = &other.spec.name;
    if let Some(outcomes) = open_run(decision, other) {
        return Some(
            match outcomes.into_iter().find(|it| may_succeed(*it)).and_then(SlotOutcome::task) {
                Some(task) => waiting_for_task(decision.view, name, task),
                None => format!("waiting for {name} to be completed"),
            },
        );
    }

    let is_preparing = other.hold().is_some_and(|hold| !hold.is_prepared);
    is_preparing.then(|| format!("waiting for the pre-deploy steps of {name}"))
}

fn failure(decision: &ServiceDecision<'_>, hold: &Hold, other: &Service) -> Option<Verdict> {
    let view = decision.view;
    let name = &other.spec.name;
    let failed =
        |detail, task| Verdict { detail, task, ..Verdict::new(HoldCause::DependencyFailed) };
    if other.run.is_some() {
        let is_rolled_back = view.history(other).current().is_some_and(|version| {
            version.cause == VersionCause::Rollback && version.created > hold.started
        });
        if is_rolled_back {
            return Some(failed(format!("job {name} was rolled back"), None));
        }

        return open_run(decision, other)?.into_iter().find_map(|outcome| match outcome {
            _ if may_succeed(outcome) => None,
            SlotOutcome::Failed(task) => {
                Some(failed(format!("job {name} did not complete"), Some(task.id)))
            }
            SlotOutcome::Stranded(task) | SlotOutcome::Unknown(task) => {
                let place = if other.spec.mode.is_global() { " on every node" } else { "" };
                Some(failed(format!("job {name} did not complete{place}"), Some(task.id)))
            }
            _ => None,
        });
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
