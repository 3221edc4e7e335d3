//! `/shoal/overview`: a summary of the whole cluster from one snapshot, for the dashboard.
//!
//! It contains no specs or secret content, and its size doesn't grow with the number of tasks.
//! Times are in milliseconds.

use std::sync::Arc;

use base::Millis;
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::{completed, find, sole_volumes};
use serde_json::{Value as Json, json};
use state::{Census, TaskClass};
use types::{
    Fault, MountKind, Network, Node, SecretOrConfig, Service, ServiceMode, ServiceReason, Task,
    TaskState,
};

use crate::token_access::{check_stack, check_task, is_visible, is_visible_or_shared};

pub(crate) async fn cluster(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let view = &cluster.view;
    let problems = cluster.reachability_problems();
    let caller = &cluster.caller;
    let identity = json!({
        "Name": caller.token_name().unwrap_or(&caller.name),
        "Role": caller.role.permission.name(),
        "Stacks": caller.role.stacks,
    });

    let networks = view.networks().filter(|it| is_visible_or_shared(caller, &it.spec.labels));
    let files =
        view.secrets_and_configs().filter(|it| is_visible_or_shared(caller, &it.spec.labels));
    let census = Census::new(view);
    let services = view.services().filter(|it| is_visible(caller, &it.spec.labels));
    let services = services.map(|item| service(&cluster, &census, item, &problems.reasons(item)));
    let nodes = view.nodes().map(|item| node(&cluster, item));

    let parts: [(&str, Json); 7] = [
        ("Caller", identity),
        ("Now", cluster.api.now().0.into()),
        ("Problems", json!(super::alerts::current_problems(&cluster))),
        ("Services", services.collect()),
        ("Nodes", nodes.collect()),
        ("Networks", networks.map(|item| network(&cluster, item)).collect()),
        ("Files", files.map(|item| secret_or_config(item)).collect()),
    ];
    Ok(docker_api::json(&Json::from_iter(parts)))
}

/// The tasks of a service or of a node, each with its explanation.
pub(crate) async fn tasks(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let view = &cluster.view;
    let mut tasks: Vec<Arc<Task>> = match (request.query.get("service"), request.query.get("node"))
    {
        ("", "") => return Err(Fault::invalid("service", "specify a service or a node")),
        (name, "") => {
            let service = find::service(view, name)?;
            check_stack(&cluster.caller, name, service.spec.stack())?;
            view.tasks_of_service(service.id).cloned().collect()
        }
        ("", name) => view.tasks_on_node(find::node(view, name)?.id).cloned().collect(),
        _ => return Err(Fault::invalid("node", "specify a service or a node, not both")),
    };
    if cluster.caller.role.stacks.is_some() {
        tasks.retain(|task| check_task(&cluster, task).is_ok());
    }
    Ok(docker_api::list(tasks.into_iter().map(move |item| task(&cluster, &item))))
}

fn service(
    cluster: &ClusterRequest,
    census: &Census<'_>,
    service: &Service,
    more: &[ServiceReason],
) -> Json {
    let view = &cluster.view;
    let spec = &service.spec;
    let container = &service.spec.task.container;
    let (running, desired) = census.task_counts(service);
    let reason = |item: &ServiceReason| {
        json!({
            "Code": item.code,
            "Message": item.message,
            "Count": item.count,
        })
    };
    let mut reasons: Vec<Json> = service.reasons.iter().chain(more).map(reason).collect();
    if reasons.is_empty() && running < desired {
        reasons.extend(slow_start(cluster, service));
    }
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let volumes = container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    let mut volumes = Vec::from_iter(volumes.map(|mount| mount.source.as_str()));
    if volumes.iter().any(|name| name.contains("{{")) {
        let by_slot = view
            .volumes()
            .filter(|it| it.services.contains(&service.id) && !volumes.contains(&it.name.as_str()));
        volumes.extend(Vec::from_iter(by_slot.map(|volume| volume.name.as_str())));
    }
    let files = container.secrets.iter().chain(&container.configs);
    let replicas = match spec.mode {
        ServiceMode::Replicated(replicas) if spec.scale_policy().is_none() => Some(replicas),
        _ => None,
    };
    let schedule = spec.schedule().filter(|_| !spec.is_stopped());
    let next_run = schedule.and_then(|schedule| schedule.next_after(cluster.api.now()));
    let progress = rollout::progress(view, service, more, <_>::default(), cluster.api.now());
    json!({
        "ID": service.id.to_string(),
        "Name": spec.name,
        "Progress": progress.state,
        "Stack": spec.labels.get("com.docker.stack.namespace").map_or("", String::as_str),
        "Image": container.image.split('@').next(),
        "Mode": spec.mode.name(),
        "Replicas": replicas,
        "Running": running,
        "Desired": desired,
        "Completed": spec.mode.is_job().then(|| completed(view, service)),
        "LastRun": service.run.as_ref().map(|run| run.started.0),
        "NextRun": next_run.map(|at| at.0),
        "Stopped": spec.is_stopped(),
        "Update": service.update.as_ref().map_or("", |update| update.state.name()),
        "Phase": service.hold().map_or("", |hold| hold.phase.name()),
        "AwaitsPromotion": service.awaits_promotion(),
        "Asleep": service.is_asleep(),
        "HasDelivery": service.delivery.was_ever_held() || service.delivery.scale.is_some(),
        "HasPrevious": service.previous.is_some(),
        "TemplateChanged": service.previous.as_ref().is_some_and(|old| old.task != spec.task),
        "HasFailedRun": view.count_tasks(service.id, TaskClass::Failed) > 0,
        "Reasons": reasons,
        "Ports": ports.map(|port| port.published).filter(|port| *port > 0).collect::<Json>(),
        "Volumes": volumes,
        "Files": files.map(|file| file.id.to_string()).collect::<Json>(),
    })
}

/// Flags a hanging pull or a task that never becomes healthy, which no decider reports.
fn slow_start(cluster: &ClusterRequest, service: &Service) -> Option<Json> {
    let task = cluster.view.tasks_of_service(service.id).find(|task| {
        let is_starting = task.desired == TaskState::Running && task.status.state < task.desired;
        is_starting && cluster.api.now().since(task.status.at) > SLOW_START_THRESHOLD
    })?;
    Some(json!({ "Code": "slow-start", "Message": cluster.explain_task(task).first(), "Count": 1 }))
}

fn node(cluster: &ClusterRequest, node: &Node) -> Json {
    let facts = cluster.api.node_facts(&cluster.view, node);
    let lists_volumes = node.is_lost() && cluster.caller.role.stacks.is_none();
    let described = &node.description;
    let conditions = facts.conditions.iter();
    let conditions =
        conditions.map(|item| json!({ "Code": item.code as i32, "Message": item.message }));
    json!({
        "ID": node.id.to_string(),
        "Name": node.hostname(),
        "Role": if facts.leader { "leader" } else { node.role.name() },
        "Reachable": facts.reachable,
        "State": node.status.state.name(),
        "Message": node.status.message,
        "Since": node.status.since.0,
        "Availability": node.spec.availability.name(),
        "Address": node.status.address,
        "Version": described.engine_version,
        "Cores": described.resources.cpu_nanos as f64 / 1e9,
        "Memory": described.resources.memory_bytes,
        "Labels": node.spec.labels,
        "Tasks": cluster.view.active_tasks_on(node.id),
        "OnlyCopies": if lists_volumes { sole_volumes(&cluster.view, node) } else { Vec::new() },
        "Site": node.site().unwrap_or(types::site::NO_SITE),
        "Certificate": facts.tls_status,
        "Conditions": conditions.collect::<Json>(),
    })
}

fn network(cluster: &ClusterRequest, network: &Network) -> Json {
    let services = cluster.view.services_on_network(network.id);
    let services = services.filter(|it| is_visible(&cluster.caller, &it.spec.labels));
    json!({
        "ID": network.id.to_string(),
        "Name": network.spec.name,
        "Driver": network.spec.driver_name(),
        "Ingress": network.spec.ingress,
        "Encrypted": network.spec.is_encrypted(),
        "Subnets": network.subnets.iter().map(|subnet| subnet.net.to_string()).collect::<Json>(),
        "Services": services.map(|service| service.spec.name.as_str()).collect::<Json>(),
    })
}

fn secret_or_config(file: &SecretOrConfig) -> Json {
    let id = file.id.to_string();
    let kind = file.kind.name();
    json!({
        "ID": id, "Name": file.spec.name, "Kind": kind, "Updated": file.meta.updated.0,
        "Driver": file.spec.driver_name(),
    })
}

fn task(cluster: &ClusterRequest, task: &Task) -> Json {
    let status = super::objects::task(&cluster.view, task).status;
    // A message of one word repeats the state, as does the explanation's first line.
    let message = Some(status.message).filter(|text| text.contains(' '));
    let cause = Some(status.err).filter(|text| !text.is_empty()).or(message);
    let reason = cause.into_iter().chain(cluster.explain_task(task).into_iter().skip(1));
    let is_unknown = !task.status.state.is_terminal()
        && cluster.view.node_of(task).is_some_and(|node| node.is_lost());
    json!({
        "ID": task.id.to_string(),
        "Name": find::task_name(&cluster.view, task),
        "Node": task.node.map(|node| node.to_string()),
        "State": if is_unknown { "unknown" } else { task.status.state.name() },
        "Active": task.is_active() && !is_unknown,
        "AwaitsNode": task.is_active() && is_unknown,
        "Since": task.status.at.0,
        "Why": reason.collect::<Vec<_>>().join("; "),
    })
}

const SLOW_START_THRESHOLD: Millis = Millis::from_secs(300);
