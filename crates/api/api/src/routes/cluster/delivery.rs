//! Shows held updates, autoscaling and sleep to the API's clients.

use docker_api::object::{Decision, Delivery, HoldStatus, ScaleStatus, UpdateStatus};
use state::{Snapshot, task_counts};
use types::{Service, ServiceMode, ServiceSpec, UpdateState};

pub(super) fn status(view: &Snapshot, service: &Service) -> Delivery {
    let hold = service.hold().map(|hold| HoldStatus {
        phase: hold.phase.name().to_owned(),
        since: hold.since,
        started_at: hold.started,
        stable_version: service.stable().map(|stable| stable.version),
        running_tasks: view.ready_new_slots(service).len() as u64,
        desired_tasks: service.wanted_new_tasks(),
        awaits_promotion: service.awaits_promotion(),
    });
    let scale = service.delivery.scale.map(|scale| ScaleStatus {
        replicas: scale.replicas,
        asleep: scale.is_asleep,
        cause: scale.cause.name().to_owned(),
        since: scale.since,
        previous: scale.previous,
        load: scale.load,
    });
    Delivery { hold, last_decision: service.delivery.decisions.last().map(Decision::from), scale }
}

/// Docker's CLI waits until it sees the spec's number of replicas or a completed update. Without
/// this status, it would wait forever for a service that has settled at another count.
pub(super) fn settled_status(view: &Snapshot, service: &Service) -> Option<UpdateStatus> {
    let scale = service.delivery.scale?;
    let (running, desired) = task_counts(view, service);
    let differs = service.spec.mode != ServiceMode::Replicated(desired);
    (differs && running == desired).then(|| UpdateStatus {
        state: UpdateState::Completed.name().to_owned(),
        started_at: scale.since,
        completed_at: scale.since,
        message: format!("scaled to {desired} replicas"),
        ..UpdateStatus::default()
    })
}

/// Warns if an update changes a replica count that autoscaling overrides.
pub(super) fn scale_warning(service: &Service, new: &ServiceSpec) -> Option<String> {
    let is_autoscaled = service.delivery.scale?.replicas.is_some() && new.scale_policy().is_some();
    (is_autoscaled && new.mode != service.spec.mode).then(|| docker_api::autoscaling_warning(new))
}
