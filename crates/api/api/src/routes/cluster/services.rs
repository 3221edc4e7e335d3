//! `/services`: lists, inspects, creates, updates and removes services. A spec is returned as it
//! was sent.

use std::sync::Arc;

use docker_api::object::{Created, ServiceStatus, with_defaults};
use docker_api::{ApiRequest, ApiResult, decode_value};
use http::HeaderMap;
use manager::ClusterRequest;
use manager::api::{AcceptedData, completed, find, task_counts};
use serde_json::{Value, json};
use types::{
    ErrorCode, Fault, ImageName, NodeRole, RedactedString, Service, ServiceSpec, SharedImage,
    UpdateOrder, random_name,
};

pub(crate) use super::unsupported::reject_unsupported;
use super::update_settings::{hide_auto_order, means_auto, monitor_warning};
use super::{delivery, imports, objects};
use crate::server::set_object_name;
use crate::token_access;
use crate::viewer;

const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];
/// What clients without a login send: an empty object, or nothing.
const NO_AUTH: [&str; 2] = ["", "e30="];

pub(crate) async fn list(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(FILTERS)?;
    let with_status = request.query.strict_flag("status")?;
    let problems = cluster.reachability_problems();
    let listed = |service: &&Arc<Service>| {
        token_access::is_visible(&cluster.caller, &service.spec.labels)
            && filters.prefix("id", &service.id.to_string())
            && filters.prefix("name", &service.spec.name)
            && filters.exact("mode", service.spec.mode.name())
            && filters.exact("runtime", "container")
            && filters.labels("label", &viewer::labels_for(&cluster.caller, &service.spec.labels))
    };
    let shown = |service: &Arc<Service>| {
        let mut shown = for_caller(&cluster, service, problems.reasons(service));
        shown.service_status = with_status.then(|| status(&cluster.view, service, &request));
        for_client(shown, &request)
    };
    let services: Vec<_> = cluster.view.services().filter(listed).map(shown).collect();
    let mut response = docker_api::list(services.into_iter());
    if filters.pairs("label").get(types::labels::STACK).is_some_and(|stack| !stack.is_empty()) {
        docker_api::StackListing::mark(
            request.headers(),
            cluster.view.index(),
            response.headers_mut(),
        );
    }
    Ok(response)
}

fn for_caller(
    cluster: &ClusterRequest,
    service: &Service,
    reasons: Vec<types::ServiceReason>,
) -> docker_api::object::Service {
    let mut shown = objects::service(&cluster.view, service, reasons);
    if !viewer::sees_values(&cluster.caller, &service.spec.labels) {
        for spec in [&mut shown.spec].into_iter().chain(&mut shown.previous_spec) {
            *spec = Arc::new(types::public_spec::service_spec(spec));
        }
    }
    shown
}

fn for_client(
    mut shown: docker_api::object::Service,
    request: &ApiRequest,
) -> docker_api::object::Service {
    if !request.knows_auto_order() {
        hide_auto_order(&mut shown.spec);
        shown.previous_spec.iter_mut().for_each(hide_auto_order);
    }
    // Other clients compare a spec with the one that they have sent.
    if !request.is_from_own_cli() {
        let specs = [&mut shown.spec].into_iter().chain(&mut shown.previous_spec);
        for spec in specs.filter(|spec| !spec.data_sharing.is_empty()) {
            Arc::make_mut(spec).data_sharing.clear();
        }
    }
    shown
}

fn status(view: &state::Snapshot, service: &Service, request: &ApiRequest) -> ServiceStatus {
    let (running_tasks, mut desired_tasks) = task_counts(view, service);
    // Docker's CLI adds a global job's completed tasks to this number, whereas ours doesn't.
    if service.spec.mode == types::ServiceMode::GlobalJob && !request.is_from_own_cli() {
        let active = view.tasks_of_service(service.id).filter(|task| task.is_active());
        desired_tasks = active.count() as u64;
    }
    ServiceStatus { running_tasks, desired_tasks, completed_tasks: completed(view, service) }
}

pub(crate) async fn get(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    let problems = cluster.reachability_problems();
    let mut shown = for_caller(&cluster, service, problems.reasons(service));
    if shown.update_status.is_none() && !request.is_from_own_cli() {
        shown.update_status = delivery::settled_status(&cluster.view, service);
    }
    if request.query.strict_flag("insertDefaults")? {
        shown.spec = Arc::new(with_defaults(&shown.spec));
    }
    if request.query.strict_flag("status")? {
        shown.service_status = Some(status(&cluster.view, service, &request));
    }
    Ok(docker_api::json(&for_client(shown, &request)))
}

pub(crate) async fn create(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let mut spec = read_spec(&mut request, None).await?;
    if spec.name.is_empty() {
        spec.name = random_name(cluster.api.new_id().as_u128() as u64);
    }
    set_object_name(&request, &spec.name);
    store_credentials(&mut spec, request.headers());
    let (id, warnings) = store(&cluster, spec).await?;
    let warnings = (!warnings.is_empty()).then_some(warnings);
    Ok(docker_api::created(&Created { id: id.to_string(), warnings }))
}

/// Creates the service, and returns its ID and the warnings.
pub(crate) async fn store(
    cluster: &ClusterRequest,
    mut spec: ServiceSpec,
) -> Result<(types::ServiceId, Vec<String>), Fault> {
    imports::check_create(&cluster.view, &spec)?;
    spec.respell_labels(None);
    docker_api::check_new_labels(&spec, None)?;
    let adapted = spec.adapt_swarm_settings();
    let source = worker_image_warning(&cluster.view, &spec.task.container.image);
    let mut writers = manager::api::writer_warnings(&cluster.view, &spec);
    writers.extend(crate::routes::host_directories::check_data(cluster, &spec).await?);
    writers.extend(crate::routes::port_access::check(cluster, None, &spec).await?);

    let found = crate::routes::host_directories::find(cluster, &spec, &mut writers).await?;
    let (id, routes) = cluster.create_service_near(spec.clone(), &found).await?;
    let notes = adapted.into_iter().chain(source).chain(routes).chain(writers);
    Ok((id, warnings(&spec, notes.chain(monitor_warning(&spec, None)).collect())))
}

pub(crate) async fn update(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let service = Arc::clone(find::service(&cluster.view, &request.parameter)?);
    // Docker's command names a service by its ID.
    set_object_name(&request, &service.spec.name);
    let spec_version = request.query.version("service")?;
    if wants_previous(request.query.get("rollback"))? {
        return roll_back(&cluster, &service, spec_version).await;
    }
    let mut spec = read_spec(&mut request, Some(&service.spec)).await?;
    spec.respell_labels(Some(&service.spec));
    // Unlike `docker service update`, `docker service scale` says nothing about credentials.
    if request.query.get("registryAuthFrom").is_empty()
        && !request.headers().contains_key("x-registry-auth")
    {
        swarm_import::start_if_scaled_again(&service.spec, &mut spec);
        if is_scale_of_paused_service(&cluster, &request, &service, &spec) {
            return Ok(docker_api::json(&json!({ "Warnings": null })));
        }
    }

    store_credentials(&mut spec, request.headers());
    let login = &mut spec.task.container.registry_auth;
    match request.query.get("registryAuthFrom") {
        "" | "spec" => {}
        "previous-spec" if !login.0.is_empty() => {}
        "previous-spec" => {
            let previous = service.previous.as_ref();
            let known = previous.map(|spec| spec.task.container.registry_auth.clone());
            *login = known.unwrap_or_default();
        }
        other => {
            let message = format!("unsupported registryAuthFrom: {other}");
            return Err(Fault::new(ErrorCode::Invalid, message).hint("use spec or previous-spec"));
        }
    }
    let warnings = replace(&cluster, &service, spec_version, spec).await?;
    Ok(docker_api::json(&json!({ "Warnings": (!warnings.is_empty()).then_some(warnings) })))
}

/// Gives the service a new spec, and returns the warnings.
pub(crate) async fn replace(
    cluster: &ClusterRequest,
    service: &Service,
    expect: u64,
    mut spec: ServiceSpec,
) -> Result<Vec<String>, Fault> {
    docker_api::check_new_labels(&spec, Some(&service.spec))?;
    let phase = imports::phase_of(&cluster.view, &service.spec);
    swarm_import::keep_import_settings(&service.spec, &mut spec, phase)?;

    let is_same_image = spec.task.container.image == service.spec.task.container.image;
    let source = worker_image_warning(&cluster.view, &spec.task.container.image);
    let mut notes = Vec::from_iter(source.filter(|_| !is_same_image));
    notes.extend(spec.adapt_swarm_settings());
    notes.extend(route_warnings(cluster, Some(service.id), &spec));
    notes.extend(manager::api::writer_warnings(&cluster.view, &spec));
    notes.extend(crate::routes::host_directories::check_data(cluster, &spec).await?);
    notes.extend(crate::routes::port_access::check(cluster, Some(service), &spec).await?);
    notes.extend(monitor_warning(&spec, Some(&service.spec)));
    notes.extend(delivery::scale_warning(service, &spec));
    notes.extend(rollout::superseding_warning(service, &spec, cluster.api.now()));
    let mut warnings = warnings(&spec, notes);
    if spec.is_scheduled() && spec.task.force_update != service.spec.task.force_update {
        let name = &spec.name;
        warnings.push(format!("{name} runs on a schedule: to run it now, use `shoal service run`"));
    }
    let found = crate::routes::host_directories::find(cluster, &spec, &mut warnings).await?;
    cluster.update_service_near(service.id, expect, spec, &found).await?;
    Ok(warnings)
}

/// The same spec resumes a paused update, but `docker service scale` doesn't mean that.
fn is_scale_of_paused_service(
    cluster: &ClusterRequest,
    request: &ApiRequest,
    service: &Service,
    spec: &ServiceSpec,
) -> bool {
    let is_scale = docker_api::is_docker_cli(request.headers()) && cluster.docker_deploy.is_none();
    let is_same = || {
        // A client never sees the stored credentials.
        let mut stored = service.spec.normalized();
        stored.task.container.registry_auth = RedactedString::default();
        stored == spec.normalized()
    };
    is_scale && service.update.as_ref().is_some_and(|it| it.state.is_paused()) && is_same()
}

async fn roll_back(cluster: &ClusterRequest, service: &Service, version: u64) -> ApiResult {
    let previous = service.previous.as_deref().ok_or_else(|| {
        let name = &service.spec.name;
        let message = format!("service {name} does not have a previous spec");
        let fault = Fault::new(ErrorCode::FailedPrecondition, message);
        match cluster.view.history(service).versions.len() {
            0 | 1 => fault,
            _ => fault.hint(format!("see `shoal service history {name}`, and use --to")),
        }
    })?;
    imports::check_rollback(&cluster.view, &service.spec)?;
    imports::check_previous(&service.spec, previous)?;

    let mut warnings = Vec::from_iter(cluster.preview_rollback(service).and_then(|it| it.warning));
    warnings.extend(cluster.rollback_warnings(service, state::RollbackTarget::Previous));
    warnings.extend(crate::routes::host_directories::check_data(cluster, previous).await?);
    cluster.roll_back_service(service.id, version).await?;
    Ok(docker_api::json(&json!({ "Warnings": (!warnings.is_empty()).then_some(warnings) })))
}

/// Docker's command sends `none` with every update since its version 29.
fn wants_previous(rollback: &str) -> Result<bool, Fault> {
    match rollback {
        "" | "none" => Ok(false),
        "previous" => Ok(true),
        other => {
            let message = format!("unrecognized rollback option {other}");
            Err(Fault::new(ErrorCode::Invalid, message).hint("use previous or none"))
        }
    }
}

/// Accepts host directories that were lost, moved or restored.
pub(crate) async fn accept_data(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    let accepted = match (request.query.get("node"), request.query.get("path")) {
        ("", "") => AcceptedData::All,
        ("", path) => AcceptedData::One(path),
        (node, path) => {
            let node = find::node(&cluster.view, node)?.id;
            AcceptedData::MovedTo(node, Some(path).filter(|path| !path.is_empty()))
        }
    };
    cluster.accept_data(service, accepted).await?;
    Ok(docker_api::empty())
}

/// Moves tasks from crowded nodes to others.
pub(crate) async fn rebalance(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    let moves = cluster.rebalance_service(service).await?;
    Ok(docker_api::json(&docker_api::object::Rebalance { moves }))
}

pub(crate) async fn promote(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    set_object_name(&request, &service.spec.name);
    let expect = request.query.number("version")?.unwrap_or(service.meta.spec_version);
    cluster.promote_service(service, expect).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn run(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.run_job(find::service(&cluster.view, &request.parameter)?).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn create_one_off(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let wanted: types::one_off::OneOffRequest = request.json().await?;
    let service = find::service(&cluster.view, &request.parameter)?;
    let id = cluster.create_one_off(service, wanted).await?.to_string();
    Ok(docker_api::created(&Created { id, warnings: None }))
}

pub(crate) async fn poll_one_off(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let job = find::service(&cluster.view, &request.parameter)?;
    Ok(docker_api::json(&cluster.poll_one_off(job)?))
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_service(find::service(&cluster.view, &request.parameter)?.id).await?;
    Ok(docker_api::empty())
}

/// `known` is the spec that the request replaces.
async fn read_spec(
    request: &mut ApiRequest,
    known: Option<&ServiceSpec>,
) -> Result<ServiceSpec, Fault> {
    let mut document = request.document().await?;
    reject_unsupported(&document)?;
    move_networks(&mut document);

    let is_auto = !request.knows_auto_order()
        && means_auto(&document, request.query.get("updateOrder"), known)?;
    let mut spec: ServiceSpec = decode_value(document)?;
    if let Some(config) = spec.update.as_mut().filter(|it| it.order == UpdateOrder::StopFirst)
        && is_auto
    {
        config.order = UpdateOrder::Auto;
    }
    Ok(spec)
}

/// Older clients put the networks next to the task template. Those inside the template win.
fn move_networks(spec: &mut Value) {
    fn field<'a>(value: &'a mut Value, name: &str) -> Option<&'a mut Value> {
        let fields = value.as_object_mut()?;
        fields.iter_mut().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }
    let Some(networks) = field(spec, "Networks").map(Value::take) else { return };
    let Some(template) = field(spec, "TaskTemplate") else { return };
    let is_said = field(template, "Networks").is_some_and(|known| !known.is_null());
    if let (false, Some(template)) = (is_said, template.as_object_mut()) {
        template.insert("Networks".into(), networks);
    }
}

/// Puts the caller's registry credentials into the spec.
fn store_credentials(spec: &mut ServiceSpec, headers: &HeaderMap) {
    let login = headers.get("x-registry-auth").and_then(|value| value.to_str().ok());
    if let Some(login) = login.filter(|login| !NO_AUTH.contains(login)) {
        spec.task.container.registry_auth = RedactedString(login.to_owned());
    }
}

/// Names the worker that the service's image comes from, if one does.
fn worker_image_warning(view: &state::Snapshot, image: &str) -> Option<String> {
    let name = ImageName::parse(image).ok()?;
    let is_from_worker =
        |record: &&Arc<SharedImage>| view.image_named_by(record) == NodeRole::Worker;
    let records: Vec<_> = view.images().filter(|record| record.matches_reference(&name)).collect();
    let record = records.first().filter(|_| records.iter().all(is_from_worker))?;
    let worker = view.node_name(record.node);
    let shown = docker_api::object::familiar_name(&record.name);
    match name.digest {
        Some(_) => Some(format!("image {shown} comes from worker {worker}")),
        None if ImageName::has_explicit_registry(image) => None,
        None => Some(format!("image {shown} comes from worker {worker}, unless a registry has it")),
    }
}

/// An error is reported when the spec is stored.
fn route_warnings(
    cluster: &ClusterRequest,
    id: Option<types::ServiceId>,
    spec: &ServiceSpec,
) -> Vec<String> {
    cluster.check_routes(id, spec).unwrap_or_default()
}

/// Adds the warnings about settings that have no effect yet.
fn warnings(spec: &ServiceSpec, mut warnings: Vec<String>) -> Vec<String> {
    warnings.extend(docker_api::service_label_warnings(spec));
    for network in &spec.task.networks {
        let problems = types::InterfaceOptions::parse(&network.driver_options).problems;
        warnings.extend(problems.iter().map(|it| format!("--network: ignoring an option: {it}")));
    }
    let labels = ["node.labels.", "engine.labels."];
    let of_label = |text: &String| {
        let text = text.to_ascii_lowercase();
        labels.iter().any(|prefix| text.starts_with(prefix) && text.len() > prefix.len())
    };
    if let Some(other) = spec.task.placement.spread.iter().find(|text| !of_label(text)) {
        warnings.push(format!(
            "cannot spread tasks over `{other}`: use node.labels.KEY or engine.labels.KEY"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_rollback_has_two_spellings() {
        for (text, expected) in [("", Some(false)), ("none", Some(false)), ("previous", Some(true))]
        {
            assert_eq!(wants_previous(text).ok(), expected, "{text}");
        }
        assert!(wants_previous("next").unwrap_err().message.contains("rollback option next"));
    }

    #[test]
    fn networks_beside_the_template_count_where_it_names_none() {
        let moved = |mut spec: Value| {
            move_networks(&mut spec);
            spec["TaskTemplate"]["Networks"].clone()
        };
        let a = json!([{ "Target": "a" }]);
        let b = json!([{ "Target": "b" }]);
        assert_eq!(moved(json!({ "Networks": a, "TaskTemplate": {} })), a);
        assert_eq!(moved(json!({ "networks": a, "TaskTemplate": { "Networks": b } })), b);
        let none = json!([]);
        assert_eq!(moved(json!({ "Networks": a, "TaskTemplate": { "Networks": [] } })), none);
    }
}
