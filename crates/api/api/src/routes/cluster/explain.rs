//! `/shoal/explain`: why a service, task, node, stack, volume or host name is in its current state.

use std::collections::BTreeSet;

use base::Millis;
use docker_api::object::{ClusterVolume, Explanation, ObjectDiagnosis, Problem, WebRouteSummary};
use docker_api::{ApiRequest, ApiResult, human_duration};
use futures::future::try_join_all;
use manager::ClusterRequest;
use manager::api::{ServiceExplanation, find, trial_lines};
use rollout::Wait;
use types::delivery::ProgressState;
use types::{ErrorCode, Fault, Service};

use super::alerts::current_problems;
use super::{git_follows, progress, web, web_logs};

/// Each may wait for a node's logs, and more would bury the first cause.
const SERVICES_EXPLAINED_MAX: usize = 5;

/// The kinds of object that can be explained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Service,
    Task,
    Node,
    Stack,
    Host,
    Volume,
}

/// Exact names come before ID prefixes, so a node named `a1` isn't mistaken for a service's ID.
pub(crate) fn subject_named(cluster: &ClusterRequest, name: &str) -> Option<Subject> {
    let view = &cluster.view;
    let is_missing = |fault: Option<Fault>| fault.is_some_and(|it| it.code == ErrorCode::NotFound);
    Some(match () {
        () if view.service_by_name(name).is_some() => Subject::Service,
        () if view.nodes().any(|node| node.hostname() == name) => Subject::Node,
        () if find::task_by_name(view, name).is_some() => Subject::Task,
        () if is_stack(cluster, name) => Subject::Stack,
        () if !routes_of(cluster, name).is_empty() => Subject::Host,
        () if !volumes_named(cluster, name).is_empty() => Subject::Volume,
        () if !is_missing(find::service(view, name).err()) => Subject::Service,
        () if !is_missing(find::node(view, name).err()) => Subject::Node,
        () if !is_missing(find::task(view, name).err()) => Subject::Task,
        () => return None,
    })
}

pub(crate) async fn any(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let name = &request.parameter;
    match subject_named(&cluster, name) {
        Some(Subject::Service) => service(cluster, request).await,
        Some(Subject::Task) => task(cluster, request).await,
        Some(Subject::Node) => node(cluster, request).await,
        Some(Subject::Stack) => stack(cluster, request).await,
        Some(Subject::Host) => host(cluster, request).await,
        Some(Subject::Volume) => volume(cluster, request).await,
        None => {
            let kinds = "service, task, node, stack, volume or host name";
            Err(Fault::new(ErrorCode::NotFound, format!("no {kinds} is named {name}")))
        }
    }
}

pub(crate) async fn service(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    if request.query.flag("trial") {
        return respond(Vec::new(), trial_lines(&cluster.api.live_load(service.id)));
    }
    let ServiceExplanation { diagnosis, details } = explain_service(&cluster, service).await?;
    respond(Vec::from_iter(diagnosis), details)
}

pub(crate) async fn task(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let task = match find::task_by_name(&cluster.view, &request.parameter) {
        Some(task) => task,
        None => find::task(&cluster.view, &request.parameter)?,
    };
    respond(Vec::new(), cluster.explain_task(task))
}

pub(crate) async fn node(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let node = find::node(&cluster.view, &request.parameter)?;
    let drain = cluster.drain_status(node);
    let mut details = cluster.explain_node(node, drain.as_ref());

    // A drain polls this route, and has its own account of what is in its way.
    let problems = if drain.is_some() { Vec::new() } else { current_problems(&cluster) };
    let id = node.id.to_string();
    let diagnoses = diagnoses_of(&problems, |problem| problem.object_id == id);
    details.retain(|line| !diagnoses.iter().any(|it| it.diagnosis.cause.contains(line)));
    Ok(docker_api::json(&Explanation { drain, ..explanation(diagnoses, details) }))
}

/// Only the services that need attention are explained.
pub(crate) async fn stack(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let name = &request.parameter;
    if !is_stack(&cluster, name) {
        return Err(not_found("stack", name));
    }

    let problems = current_problems(&cluster);
    let services: Vec<&Service> = cluster.view.services_of_stack(name).map(|it| &**it).collect();
    let reachability = cluster.reachability_problems();
    let needs_attention = |service: &&Service| {
        let progress = progress::show(&cluster, service, Wait::default());
        let id = service.id.to_string();
        progress.state != ProgressState::Done
            || progress.note.is_some()
            || problems.iter().any(|problem| problem.object_id == id)
            || reachability.has_bad_path(service)
    };
    let unwell: Vec<&Service> = services.iter().copied().filter(needs_attention).collect();

    let ready = services.len() - unwell.len();
    let mut lines = vec![format!("stack {name}: {ready} of {} services are ready", services.len())];
    if let Some(follow) = cluster.view.git_follow(name) {
        let status = git_follows::status(&cluster, follow);
        lines.push(format!("it follows Git, and its state is {}", status.state.name()));
        lines.extend(status.error.lines().map(str::to_owned).chain(status.waiting));
    }
    let diagnoses = diagnoses_of(&problems, |problem| {
        problem.object_type != "service"
            && super::stack_health::stacks_of(&cluster.view, problem).contains(name.as_str())
    });
    respond_with_services(&cluster, &unwell, diagnoses, lines).await
}

pub(crate) async fn host(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let routes = routes_of(&cluster, &request.parameter);
    let Some(first) = routes.first() else {
        return Err(not_found("host name", &request.parameter));
    };

    let mut lines: Vec<String> = routes.iter().map(route_line).collect();
    lines.push(certificate_line(first));
    let diagnoses = diagnoses_of(&current_problems(&cluster), |problem| {
        problem.object_type == "certificate"
            && [&first.host, &first.certificate].contains(&&problem.object)
    });

    let names: BTreeSet<&str> = routes.iter().map(|route| route.service.as_str()).collect();
    let services = names.into_iter().filter_map(|name| cluster.view.service_by_name(name));
    let services = Vec::from_iter(services.map(|it| &**it));
    respond_with_services(&cluster, &services, diagnoses, lines).await
}

/// Several nodes can each have a volume with the name.
pub(crate) async fn volume(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let name = &request.parameter;
    let volumes = volumes_named(&cluster, name);
    if volumes.is_empty() {
        return Err(not_found("volume", name));
    }

    let view = &cluster.view;
    let mut lines: Vec<String> = volumes.iter().flat_map(volume_lines).collect();
    let users = view.volumes_named(name).flat_map(|volume| &volume.services);
    let users = users.filter_map(|id| Some(view.service(*id)?.spec.name.as_str()));
    let users: BTreeSet<&str> = users.collect();
    lines.extend(users.into_iter().map(|service| format!("service {service} uses it")));
    let diagnoses = diagnoses_of(&current_problems(&cluster), |problem| {
        problem.object_type == "volume" && problem.object == *name
    });
    respond(diagnoses, lines)
}

fn respond(diagnoses: Vec<ObjectDiagnosis>, details: Vec<String>) -> ApiResult {
    Ok(docker_api::json(&explanation(diagnoses, details)))
}

/// Clients of every release print `lines`, so they all show the causes first.
fn explanation(diagnoses: Vec<ObjectDiagnosis>, details: Vec<String>) -> Explanation {
    let mut lines = Vec::new();
    for ObjectDiagnosis { diagnosis, .. } in &diagnoses {
        lines.push(diagnosis.cause.clone());
        lines.extend(diagnosis.lines_after_cause().map(|line| format!("  {line}")));
    }
    lines.extend_from_slice(&details);
    Explanation { lines, diagnoses, details, drain: None }
}

fn not_found(kind: &str, name: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("{kind} {name} not found"))
}

fn is_stack(cluster: &ClusterRequest, name: &str) -> bool {
    let view = &cluster.view;
    view.services_of_stack(name).next().is_some()
        || view.stack(name).is_some()
        || view.git_follow(name).is_some()
}

fn routes_of(cluster: &ClusterRequest, host: &str) -> Vec<WebRouteSummary> {
    let mut routes = web::routes(cluster);
    routes.retain(|route| route.host.eq_ignore_ascii_case(host));
    routes
}

fn volumes_named(cluster: &ClusterRequest, name: &str) -> Vec<ClusterVolume> {
    let local = cluster.api.volumes().into_iter().map(|(volume, _)| volume);
    local.chain(cluster.csi_volume_rows()).filter(|volume| volume.name == name).collect()
}

async fn explain_service(
    cluster: &ClusterRequest,
    service: &Service,
) -> Result<ServiceExplanation, Fault> {
    let mut explanation = cluster.explain_service(service).await;
    explanation.details.extend(web_logs::recent_errors(cluster, service).await?);
    Ok(explanation)
}

/// Adds the services' diagnoses and details. The details are indented below their first line.
async fn respond_with_services(
    cluster: &ClusterRequest,
    services: &[&Service],
    mut diagnoses: Vec<ObjectDiagnosis>,
    mut lines: Vec<String>,
) -> ApiResult {
    let (explained, others) = services.split_at(services.len().min(SERVICES_EXPLAINED_MAX));
    let mut requests = Vec::new();
    for service in explained {
        requests.push(explain_service(cluster, service));
    }

    for ServiceExplanation { diagnosis, details } in try_join_all(requests).await? {
        // A service that waits for a broken one has the same cause.
        let is_new = |new: &ObjectDiagnosis| {
            diagnoses.iter().all(|known| known.diagnosis.cause != new.diagnosis.cause)
        };
        let diagnosis = diagnosis.filter(is_new);
        diagnoses.extend(diagnosis);

        let mut details = details.into_iter();
        lines.extend(details.next());
        lines.extend(details.map(|line| format!("  {line}")));
    }
    let names = others.iter().map(|service| &service.spec.name);
    lines.extend(names.map(|name| format!("{name}: see `shoal explain service {name}`")));
    respond(diagnoses, lines)
}

fn diagnoses_of(problems: &[Problem], is_meant: impl Fn(&Problem) -> bool) -> Vec<ObjectDiagnosis> {
    let meant = problems.iter().filter(|problem| is_meant(problem));
    let diagnoses = meant.map(|problem| ObjectDiagnosis {
        object: problem.object.clone(),
        diagnosis: problem.to_diagnosis(),
    });
    diagnoses.collect()
}

fn route_line(route: &WebRouteSummary) -> String {
    let WebRouteSummary { host, path, service, target, .. } = route;
    match service.as_str() {
        "" => format!("{host}{path}: {target}"),
        service => format!("{host}{path}: service {service}, {target}"),
    }
}

fn certificate_line(route: &WebRouteSummary) -> String {
    let WebRouteSummary { issuer, expires_at, error, .. } = route;
    match () {
        () if !error.is_empty() => format!("the last attempt to get a certificate failed: {error}"),
        () if route.is_pending => "its certificate is being issued".to_owned(),
        () if issuer.is_empty() => "it has no certificate".to_owned(),
        () => format!("its certificate is valid until {expires_at} (issuer: {issuer})"),
    }
}

fn volume_lines(volume: &ClusterVolume) -> Vec<String> {
    let ClusterVolume { name, node, .. } = volume;
    let place = match (&volume.csi_driver, node.as_str()) {
        (Some(driver), "") => format!("is a CSI volume of {driver}"),
        (Some(driver), nodes) => format!("is a CSI volume of {driver}, attached to {nodes}"),
        (None, "") => "is on no node yet".to_owned(),
        (None, node) => format!("is on node {node}"),
    };
    let status = volume.kept.as_ref().map(|reason| format!("it is retained: {reason}"));
    let status = status.or_else(|| Some(volume.status.clone()).filter(|text| !text.is_empty()));
    let mut lines = Vec::from_iter([format!("volume {name} {place}")].into_iter().chain(status));
    if volume.csi_driver.is_some() || volume.kept.is_some() {
        return lines;
    }

    let age = |ms: u64| human_duration(Millis(ms)).to_lowercase();
    lines.push(match (&volume.holder, volume.copy_age_ms) {
        (Some(node), Some(ms)) => format!("its standby is on node {node}, synced {} ago", age(ms)),
        (Some(node), None) => format!("its standby on node {node} has not confirmed a sync yet"),
        (None, _) if volume.copied => "it has no standby yet".to_owned(),
        (None, _) => "it is not replicated; the label shoal.copies=1 adds a standby".to_owned(),
    });
    lines.push(match (&volume.backup_target, volume.backup_age_ms) {
        (_, Some(ms)) => format!("its last backup was {} ago", age(ms)),
        (Some(_), None) => format!("it has no backup yet: run `shoal volume backup {name}`"),
        (None, None) => "it is not backed up; the label shoal.backup sets a target".to_owned(),
    });
    lines
}
