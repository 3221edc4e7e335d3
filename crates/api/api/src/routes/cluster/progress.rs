//! `/shoal/services/{id}/progress` and `/shoal/progress`: the verdict on a service, and on all
//! that are being updated.

use base::{Millis, Timestamp};
use docker_api::object::{ServiceProgress, SlotProgress, TaskExit};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::{find, trial_lines};
use rollout::{Progress, Wait};
use state::Snapshot;
use types::delivery::{ProgressState, WaitIntent};
use types::{Fault, Service, Slot, TaskState};

use crate::token_access::is_visible;

pub(crate) async fn get(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    let intent = match request.query.get("intent") {
        "" => Some(WaitIntent::default()),
        name => WaitIntent::ALL.into_iter().find(|intent| intent.name() == name),
    };
    let intent = intent.ok_or_else(|| {
        let names = WaitIntent::ALL.map(WaitIntent::name).join(", ");
        Fault::invalid("intent", format!("use one of {names}"))
    })?;
    // A duration means the same on the client's clock as on ours.
    let waited = request.query.number("waited")?.map(Millis);
    let since = waited.map(|waited| cluster.api.now() - waited).unwrap_or_default();
    let wait = Wait { intent, since, version: request.query.number("version")? };

    let mut shown = diagnosed(&cluster, service, wait, request.query.flag("logs")).await;

    let is_on_trial = service.hold().is_some_and(|hold| hold.phase.serves_new_tasks());
    if is_on_trial && request.query.flag("trial") {
        shown.trial = trial_lines(&cluster.api.live_load(service.id));
    }
    if shown.wanted <= ServiceProgress::SLOTS_MAX {
        shown.slots = slots(&cluster.view, service);
    }
    Ok(docker_api::json(&shown))
}

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let updating = cluster.view.services().filter(|service| {
        service.hold().is_some()
            || service.update.as_ref().is_some_and(|update| update.state.is_in_progress())
    });
    let visible = updating.filter(|service| is_visible(&cluster.caller, &service.spec.labels));
    let all: Vec<_> = visible.map(|service| show(&cluster, service, Wait::default())).collect();
    Ok(docker_api::json(&all))
}

pub(super) async fn diagnosed(
    cluster: &ClusterRequest,
    service: &Service,
    wait: Wait,
    wants_log: bool,
) -> ServiceProgress {
    let progress = cluster.progress(service, wait);
    let finding = cluster.diagnose_progress(service, &progress);
    let mut shown = convert(cluster, service, progress, wait);
    // A command asks several times a second, but only prints the diagnosis when it stops waiting.
    let quotes_log = wants_log && shown.state != ProgressState::Working;
    shown.diagnosis = match finding {
        Some(finding) if quotes_log => Some(cluster.quote_log(finding).await),
        finding => finding.map(|finding| finding.with_log(&[])),
    };
    shown
}

pub(super) fn show(cluster: &ClusterRequest, service: &Service, wait: Wait) -> ServiceProgress {
    convert(cluster, service, cluster.progress(service, wait), wait)
}

fn convert(
    cluster: &ClusterRequest,
    service: &Service,
    progress: Progress,
    wait: Wait,
) -> ServiceProgress {
    let is_failing = matches!(progress.state, ProgressState::Blocked | ProgressState::Failed);
    ServiceProgress {
        name: service.spec.name.clone(),
        state: progress.state,
        cause: progress.cause.name().to_owned(),
        message: progress.message,
        note: progress.note,
        diagnosis: None,
        ready: progress.ready,
        wanted: progress.wanted,
        summary: progress.summary,
        verifying_ms: progress.verifying.map(|left| left.0),
        version: progress.version,
        accepted: progress.accepted.map(|verdict| verdict.to_string()),
        failed_task_id: progress.failed_task.map(|task| task.to_string()),
        last_exit: is_failing.then(|| last_exit(&cluster.view, service, wait.since)).flatten(),
        is_login_missing: progress.is_login_missing,
        is_job: service.spec.mode.is_job(),
        is_held: service.hold().is_some(),
        has_dependencies: !service.spec.dependencies().is_empty(),
        trial: Vec::new(),
        slots: Vec::new(),
    }
}

/// A task that exits with 0 counts too, unless it belongs to a job.
fn last_exit(view: &Snapshot, service: &Service, since: Timestamp) -> Option<TaskExit> {
    let exited = view.tasks_of_service(service.id).filter(|task| {
        let is_early = task.status.state == TaskState::Complete && !service.spec.mode.is_job();
        let is_recent = task.meta.updated >= since;
        (task.status.has_failed() || is_early) && is_recent && !view.is_pre_deploy(task)
    });
    let task = exited.max_by_key(|task| task.status.at)?;

    let revision = view.revision(service.id, task.revision);
    Some(TaskExit {
        task_id: task.id.to_string(),
        is_rejected: task.status.state == TaskState::Rejected,
        image: revision.map(|it| it.spec.container.image.clone()).unwrap_or_default(),
    })
}

fn slots(view: &Snapshot, service: &Service) -> Vec<SlotProgress> {
    let current = view.tasks_of_service(service.id).filter(|task| {
        task.is_active() && task.revision == service.revision && !view.is_pre_deploy(task)
    });
    let mut slots = Vec::from_iter(current.map(|task| SlotProgress {
        name: find::task_name(view, task),
        number: match task.slot {
            Slot::Replica(number) => Some(u64::from(number)),
            Slot::Node => None,
        },
        state: task.status.state.name().to_owned(),
    }));
    slots.sort_by_key(|slot| slot.number);
    slots
}
