//! Delays a service's first tasks until the services it depends on are ready, checking every
//! second.
//!
//! Once a service has started, it keeps running even if its dependencies fail.

use base::{Millis, Timestamp};
use state::Snapshot;
use types::delivery::ScaleCause;
use types::labels::{Dependency, StartCondition};
use types::{Service, ServiceMode, Task, TaskState};

use crate::decision::ServiceDecision;
use crate::wait::Wait;

const POLL_PERIOD: Millis = Millis::from_secs(1);

/// `true` if the first tasks of the service may be created now: its dependencies are ready.
pub(crate) fn may_start(decision: &mut ServiceDecision<'_>) -> bool {
    let Some(text) = unmet_dependency(decision) else { return true };
    await_prerequisite(decision, text);
    false
}

pub(crate) fn unmet_dependency(decision: &ServiceDecision<'_>) -> Option<String> {
    let spec = &decision.service.spec;
    spec.dependencies().into_iter().find_map(|item| unmet(decision.view, spec, &item))
}

pub(crate) fn await_prerequisite(decision: &mut ServiceDecision<'_>, text: String) {
    decision.plan.wake(decision.now + POLL_PERIOD);
    decision.wait_for(Wait::Prerequisite(text));
}

/// `true` if the service has run before, and only lacks tasks because it slept or made way for a
/// pre-deploy command.
pub(crate) fn is_resuming(service: &Service) -> bool {
    let cause = service.delivery.scale.map(|scale| scale.cause);
    let is_updating = service.update.as_ref().is_some_and(|update| update.state.is_in_progress());
    matches!(cause, Some(ScaleCause::Request | ScaleCause::Backup))
        || service.stable().is_some()
        || service.delivery.was_ever_held() && is_updating
}

/// Describes a wait for a task to end, with the way out if its node is down.
pub(crate) fn waiting_for_task(view: &Snapshot, what: &str, task: &Task) -> String {
    let Some(node) = view.node_of(task).filter(|node| node.is_lost()) else {
        return format!("waiting for {what} to finish");
    };

    let name = node.hostname();
    format!(
        "waiting for {what} on node {name}, which is down: bring the node back, or make sure that \
         it is off and run `shoal node rm {name}`"
    )
}

fn unmet(view: &Snapshot, spec: &types::ServiceSpec, wanted: &Dependency) -> Option<String> {
    let name = &wanted.service;
    let Some(service) =
        spec.dependency_candidates(wanted).find_map(|name| view.service_by_name(&name))
    else {
        return Some(format!("waiting for {name}, which does not exist"));
    };
    let is_ready = match wanted.on {
        StartCondition::Started | StartCondition::Healthy if service.is_asleep() => true,
        StartCondition::Started => {
            has_started(view, service) || has_nothing_to_start(view, service)
        }
        StartCondition::Healthy => {
            let wanted = match service.spec.mode {
                ServiceMode::Replicated(_) => service.wanted_replicas().unwrap_or(0),
                _ => tasks(view, service).filter(|task| task.is_active()).count() as u64,
            };
            wanted > 0 && running(view, service) >= wanted
        }
        StartCondition::Completed => has_completed(view, service),
    };
    (!is_ready).then(|| format!("waiting for {name} to be {}", wanted.on.name()))
}

fn tasks<'a>(view: &'a Snapshot, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    view.tasks_of_service(service.id)
        .map(|task| &**task)
        .filter(move |task| view.is_replica(service, task))
}

fn running(view: &Snapshot, service: &Service) -> u64 {
    tasks(view, service).filter(|task| view.is_ready(task)).count() as u64
}

/// A container counts even if it has exited since, or isn't healthy yet.
fn has_started(view: &Snapshot, service: &Service) -> bool {
    let has_run = |task: &Task| match task.status.state {
        TaskState::Starting | TaskState::Running | TaskState::Complete | TaskState::Failed => true,
        _ => task.status.ran_since > Timestamp::ZERO,
    };
    // The tasks of a finished job may have been deleted.
    tasks(view, service).any(has_run) || service.run.as_ref().is_some_and(|run| run.has_ended())
}

fn has_nothing_to_start(view: &Snapshot, service: &Service) -> bool {
    let has_no_slot = match service.spec.mode {
        ServiceMode::Replicated(replicas) => replicas == 0 && service.wanted_replicas() == Some(0),
        ServiceMode::ReplicatedJob(job) => job.total_completions == 0,
        ServiceMode::Global | ServiceMode::GlobalJob => view
            .revision(service.id, service.revision)
            .is_some_and(|revision| !view.nodes().any(|node| revision.allows(node))),
    };
    has_no_slot || service.spec.is_scheduled()
}

fn has_completed(view: &Snapshot, service: &Service) -> bool {
    if let Some(run) = &service.run {
        return run.has_ended();
    }
    let mut wanted =
        tasks(view, service).filter(|task| task.desired <= TaskState::Running).peekable();
    wanted.peek().is_some() && wanted.all(|task| task.status.state == TaskState::Complete)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use types::delivery::{SLEEP_AFTER, ScaleCause};
    use types::{Service, labels};

    use super::is_resuming;

    #[test]
    fn a_woken_service_waits_for_its_dependencies_after_a_stop() {
        let view = testkit::fixture("service web replicas=1 label.shoal.http=a.example.com").view;
        let mut web = Service::clone(view.service_by_name("web").unwrap());
        let now = base::Timestamp(1);
        Arc::make_mut(&mut web.spec).labels.insert(SLEEP_AFTER.into(), "1m".into());
        web.delivery.scale = Some(web.woken(ScaleCause::Request, now));
        web.delivery.scale = web.scale_after_deploy(now);
        assert!(is_resuming(&web));

        Arc::make_mut(&mut web.spec).labels.insert(labels::STOPPED.into(), "true".into());
        web.delivery.scale = web.scale_after_deploy(now);
        assert!(!is_resuming(&web));
    }
}
