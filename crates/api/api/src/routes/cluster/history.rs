//! The histories of services and stacks, and rollbacks to the versions in them.

use docker_api::object::{Decision, FileRevision, ServiceHistory, ServiceVersion};
use docker_api::{ApiRequest, ApiResult, Body};
use http::Response;
use manager::ClusterRequest;
use manager::api::{StackRollback, StackRollbackRequest, find, last_scaling, version_changes};
use state::RollbackTarget;
use types::Fault;
use types::delivery::HoldPhase;

use crate::server::set_object_name;

pub(crate) async fn list(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    let history = cluster.view.history(service);
    let versions = history.versions.iter().map(|version| {
        let is_current = history.current().is_some_and(|it| it.number == version.number);
        let hold = service.hold().filter(|hold| is_current && hold.phase != HoldPhase::Paused);
        // A version that is being retried still has the decision about its last attempt.
        let decision = service.delivery.decision_about(version.number).filter(|_| hold.is_none());
        let phase = hold.map(|hold| hold.phase.description().to_owned());

        let failed = match is_current {
            true => {
                hold.is_none() && rollout::has_failed(&cluster.view, service, cluster.api.now())
            }
            false => cluster.view.is_recorded_as_failed(service, version.number),
        };
        // A version can pass its hold, and fail in the rolling update that follows.
        let outcome = decision.filter(|it| !failed || it.verdict.cause.is_failure());

        ServiceVersion {
            number: version.number,
            created_at: version.created,
            caller: version.caller.clone(),
            image: version.spec.task.container.image.clone(),
            files: files(version),
            changes: version_changes(&history, version),
            failed,
            crashes: history.crashes.get(&version.number).map_or(0, |crashes| crashes.total),
            outcome: outcome.map(|it| it.verdict.to_string()).or(phase).unwrap_or_default(),
            decision: decision.map(Decision::from),
        }
    });
    let undoes = cluster.preview_rollback(service).map(|preview| preview.undoes);
    let shown = ServiceHistory {
        versions: versions.collect(),
        last_scaling: last_scaling(service),
        rollback_undoes: undoes.unwrap_or_default(),
    };
    Ok(docker_api::json(&shown))
}

/// Unlike the history, this has only names, so every role may read it.
pub(crate) async fn last_changes(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    Ok(docker_api::json(&cluster.last_changes(service)))
}

fn files(version: &types::ServiceVersion) -> Vec<FileRevision> {
    let container = &version.spec.task.container;
    let secrets = container.secrets.iter().map(|file| ("secret", file));
    let configs = container.configs.iter().map(|file| ("config", file));
    let shown = secrets.chain(configs).map(|(kind, file)| FileRevision {
        kind: kind.to_owned(),
        name: file.name.clone(),
        revision: version.files.get(&file.id).copied().filter(|_| !file.in_place),
    });
    shown.collect()
}

pub(crate) async fn restore(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    set_object_name(&request, &service.spec.name);
    let number = request.query.number("to")?;
    let number = number.ok_or_else(|| Fault::invalid("to", "specify a version number"))?;
    let expect = request.query.number("version")?.unwrap_or(service.meta.spec_version);
    super::imports::check_rollback(&cluster.view, &service.spec)?;
    let mut warnings = cluster.rollback_warnings(service, RollbackTarget::Version(number));
    if let Ok((spec, _)) = cluster.view.resolve_rollback(service, RollbackTarget::Version(number)) {
        warnings.extend(crate::routes::host_directories::check_data(&cluster, &spec).await?);
    }
    cluster.restore_version(service, expect, number).await?;
    Ok(with_warnings(docker_api::no_content(), &warnings))
}

pub(crate) async fn list_stack(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&cluster.stack_history(&request.parameter)?))
}

pub(crate) async fn preview_stack_rollback(
    mut cluster: ClusterRequest,
    request: ApiRequest,
) -> ApiResult {
    let options = rollback_options(&request)?;
    let rollback = prepare(&mut cluster, &request.parameter, options).await?;
    Ok(docker_api::json(&rollback.into_preview()))
}

pub(crate) async fn roll_back_stack(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    perform(cluster, &request.parameter, StackRollbackRequest::default()).await
}

pub(crate) async fn restore_stack(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let options = rollback_options(&request)?;
    perform(cluster, &request.parameter, options).await
}

fn rollback_options(request: &ApiRequest) -> Result<StackRollbackRequest, Fault> {
    Ok(StackRollbackRequest {
        to: request.query.number("to")?,
        if_version: request.query.number("version")?,
        is_forced: request.query.flag("force"),
    })
}

async fn prepare<'a>(
    cluster: &'a mut ClusterRequest,
    stack: &str,
    options: StackRollbackRequest,
) -> Result<StackRollback<'a>, Fault> {
    for service in cluster.view.services_of_stack(stack) {
        super::imports::check_rollback(&cluster.view, &service.spec)?;
    }
    cluster.deploy = cluster.api.new_id().to_string();
    cluster.prepare_stack_rollback(stack, options).await
}

async fn perform(
    mut cluster: ClusterRequest,
    stack: &str,
    options: StackRollbackRequest,
) -> ApiResult {
    let rollback = prepare(&mut cluster, stack, options).await?;
    let warnings = rollback.warnings().to_vec();
    Ok(with_warnings(docker_api::json(&rollback.perform().await?), &warnings))
}

/// Clients limit the size of a header.
const WARNINGS_MAX: usize = 10;

fn with_warnings(response: Response<Body>, warnings: &[String]) -> Response<Body> {
    let mut text = warnings[..warnings.len().min(WARNINGS_MAX)].join("; ");
    if warnings.len() > WARNINGS_MAX {
        text += &format!("; and {} more", warnings.len() - WARNINGS_MAX);
    }
    docker_api::with_warning(response, (!text.is_empty()).then(|| format!("WARNING: {text}")))
}
