//! `/shoal/overview`: a summary of the whole cluster from one snapshot, for the dashboard.
//!
//! It contains no specs or secret content, and its size doesn't grow with the number of tasks.
//! Times are in milliseconds.

use std::collections::BTreeSet;
use std::sync::Arc;

use access::{FileUser, FileUsers};
use base::Millis;
use docker_api::object::{
    Overview, OverviewCaller, OverviewCondition, OverviewFile, OverviewNetwork, OverviewNode,
    OverviewReason, OverviewService, OverviewTask,
};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::{completed, find, sole_volumes};
use state::{Census, TaskClass};
use types::{
    Caller, Fault, MountKind, Network, Node, SecretOrConfig, Service, ServiceMode, ServiceReason,
    Task, TaskState,
};

use crate::token_access::{
    check_stack, check_task, is_visible, is_visible_or_shared, sees_cluster,
};

pub(crate) async fn cluster(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let diagnosed = super::alerts::diagnosed_problems(&cluster).await;
    let view = &cluster.view;
    let problems = cluster.reachability_problems();
    let caller = &cluster.caller;
    let (role, own_stacks) = caller.grants.highest();
    let identity = OverviewCaller {
        name: caller.token_name().unwrap_or(&caller.name).to_owned(),
        role: role.name().to_owned(),
        stacks: own_stacks.limit().cloned(),
    };

    let networks = view.networks().filter(|it| is_visible_or_shared(caller, &it.spec.labels));
    let files =
        view.secrets_and_configs().filter(|it| is_visible_or_shared(caller, &it.spec.labels));
    let users = FileUsers::find(view);
    let census = Census::new(view);
    let services = view.services().filter(|it| is_visible(caller, &it.spec.labels));
    let services = Vec::from_iter(services);
    let show = |item: &&Arc<Service>| service(&cluster, &census, item, &problems.reasons(item));
    let shown = Vec::from_iter(services.iter().map(show));
    let members = services.iter().zip(&shown).filter(|(item, _)| !item.spec.is_one_off());
    let states = members.filter_map(|(item, shown)| Some((item.spec.stack()?, shown.progress)));
    let mut stacks = super::stack_health::health_of_stacks(view, states, &diagnosed);
    stacks.retain(|stack, _| access::allows(caller, types::Permission::View, Some(stack)));
    let nodes = view.nodes().map(|item| node(&cluster, item));

    Ok(docker_api::json(&Overview {
        caller: identity,
        now: cluster.api.now().0,
        problems: diagnosed,
        services: shown,
        stacks,
        nodes: nodes.collect(),
        networks: networks.map(|item| network(&cluster, item)).collect(),
        files: files.map(|item| secret_or_config(&cluster, item, users.of(item.id))).collect(),
    }))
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
    if !sees_cluster(&cluster.caller) {
        tasks.retain(|task| check_task(&cluster, task).is_ok());
    }
    Ok(docker_api::list(tasks.into_iter().map(move |item| task(&cluster, &item))))
}

fn service(
    cluster: &ClusterRequest,
    census: &Census<'_>,
    service: &Service,
    more: &[ServiceReason],
) -> OverviewService {
    let view = &cluster.view;
    let spec = &service.spec;
    let container = &service.spec.task.container;
    let (running, desired) = census.task_counts(service);
    let reason = |item: &ServiceReason| OverviewReason {
        code: item.code.to_string(),
        message: item.message.clone(),
        count: item.count,
    };
    let mut reasons: Vec<_> = service.reasons.iter().chain(more).map(reason).collect();
    if reasons.is_empty() && running < desired {
        reasons.extend(slow_start(cluster, service));
    }
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let files = container.secrets.iter().chain(&container.configs);
    let replicas = match spec.mode {
        ServiceMode::Replicated(replicas) if spec.scale_policy().is_none() => Some(replicas),
        _ => None,
    };
    let schedule = spec.schedule().filter(|_| !spec.is_stopped());
    let next_run = schedule.and_then(|schedule| schedule.next_after(cluster.api.now()));
    let progress = rollout::progress_by_census(census, service, more, cluster.api.now());
    OverviewService {
        id: service.id.to_string(),
        name: spec.name.clone(),
        progress: progress.state,
        stack: spec.stack().unwrap_or_default().to_owned(),
        image: container.image.split('@').next().unwrap_or_default().to_owned(),
        mode: spec.mode.name().to_owned(),
        replicas,
        running,
        desired,
        completed: spec.mode.is_job().then(|| completed(view, service)),
        last_run: service.run.as_ref().map(|run| run.started.0),
        next_run: next_run.map(|at| at.0),
        stopped: spec.is_stopped(),
        update: service.update.as_ref().map_or("", |update| update.state.name()).to_owned(),
        phase: service.hold().map_or("", |hold| hold.phase.name()).to_owned(),
        awaits_promotion: service.awaits_promotion(),
        asleep: service.is_asleep(),
        has_delivery: service.delivery.was_ever_held() || service.delivery.scale.is_some(),
        has_previous: service.previous.is_some(),
        previous_failed: progress.state != types::delivery::ProgressState::Done
            && view.is_previous_bad(service),
        template_changed: service.previous.as_ref().is_some_and(|old| old.task != spec.task),
        has_failed_run: view.count_tasks(service.id, TaskClass::Failed) > 0,
        reasons,
        ports: ports.map(|port| port.published.into()).filter(|port| *port > 0).collect(),
        port_lists: crate::routes::port_access::summaries(view, service),
        volumes: volume_names(view, service),
        files: files.map(|file| file.id.to_string()).collect(),
    }
}

/// A name with a template is followed by the volumes that it has led to.
fn volume_names(view: &state::Snapshot, service: &Service) -> Vec<String> {
    let mounts = service.spec.task.container.mounts.iter();
    let volumes = mounts.filter(|mount| mount.kind == MountKind::Volume);
    let mut names = Vec::from_iter(volumes.map(|mount| mount.source.clone()));
    if names.iter().any(|name| name.contains("{{")) {
        let by_slot = view
            .volumes()
            .filter(|it| it.services.contains(&service.id) && !names.contains(&it.name));
        names.extend(Vec::from_iter(by_slot.map(|volume| volume.name.clone())));
    }
    names
}

/// Flags a hanging pull or a task that never becomes healthy, which no decider reports.
fn slow_start(cluster: &ClusterRequest, service: &Service) -> Option<OverviewReason> {
    let task = cluster.view.tasks_of_service(service.id).find(|task| {
        let is_starting = task.desired == TaskState::Running && task.status.state < task.desired;
        is_starting && cluster.api.now().since(task.status.at) > SLOW_START_THRESHOLD
    })?;
    let message = cluster.explain_task(task).into_iter().next().unwrap_or_default();
    Some(OverviewReason { code: "slow-start".to_owned(), message, count: 1 })
}

fn node(cluster: &ClusterRequest, node: &Node) -> OverviewNode {
    let facts = cluster.api.node_facts(&cluster.view, node);
    let lists_volumes = node.is_lost() && sees_cluster(&cluster.caller);
    let described = &node.description;
    let conditions = facts.conditions.iter();
    let conditions = conditions
        .map(|item| OverviewCondition { code: item.code as i32, message: item.message.clone() });
    OverviewNode {
        id: node.id.to_string(),
        name: node.hostname().to_owned(),
        role: if facts.leader { "leader" } else { node.role.name() }.to_owned(),
        reachable: facts.reachable,
        state: node.status.state.name().to_owned(),
        message: node.status.message.clone(),
        since: node.status.since.0,
        availability: node.spec.availability.name().to_owned(),
        address: node.status.address.clone(),
        version: described.engine_version.clone(),
        cores: described.resources.cpu_nanos as f64 / 1e9,
        memory: described.resources.memory_bytes,
        labels: node.spec.labels.clone(),
        tasks: cluster.view.active_tasks_on(node.id) as usize,
        only_copies: if lists_volumes { sole_volumes(&cluster.view, node) } else { Vec::new() },
        site: node.site().unwrap_or(types::site::NO_SITE).to_owned(),
        certificate: facts.tls_status.to_owned(),
        conditions: conditions.collect(),
    }
}

fn network(cluster: &ClusterRequest, network: &Network) -> OverviewNetwork {
    let ClusterRequest { view, caller, .. } = cluster;
    let (services, others): (Vec<_>, Vec<_>) = view
        .services_needing_network(network.id)
        .partition(|it| is_visible(caller, &it.spec.labels));
    let deploy = view.deploy_needing_network(network.id).map(FileUser::Deploy);
    let deploy = deploy.filter(|_| view.services_on_network(network.id).next().is_none());
    let containers = view.external_endpoints_on_network(network.id);

    let others = others.into_iter().map(|it| FileUser::Service(it)).chain(deploy);
    let others = others.map(|user| user.to_string());
    let others = others.chain(containers.map(|it| format!("container {}", it.name())));
    OverviewNetwork {
        other_users: BTreeSet::from_iter(others.map(|it| other_user(caller, it)))
            .into_iter()
            .collect(),
        id: network.id.to_string(),
        name: network.spec.name.clone(),
        driver: network.spec.driver_name().to_owned(),
        ingress: network.spec.ingress,
        encrypted: network.spec.is_encrypted(),
        subnets: network.subnets.iter().map(|subnet| subnet.net.to_string()).collect(),
        services: services.iter().map(|service| service.spec.name.clone()).collect(),
    }
}

fn secret_or_config(
    ClusterRequest { view, caller, .. }: &ClusterRequest,
    file: &SecretOrConfig,
    users: &[FileUser<'_>],
) -> OverviewFile {
    let mut services = BTreeSet::new();
    let mut outdated = BTreeSet::new();
    let mut other_users = BTreeSet::new();
    for user in users {
        let Some(service) = user.service().filter(|it| is_visible(caller, &it.spec.labels)) else {
            other_users.insert(other_user(caller, user.to_string()));
            continue;
        };
        services.insert(service.spec.name.clone());
        if view.history(service).files().get(&file.id).is_some_and(|it| *it != file.revision()) {
            outdated.insert(service.spec.name.clone());
        }
    }

    OverviewFile {
        services,
        outdated,
        other_users,
        id: file.id.to_string(),
        name: file.spec.name.clone(),
        kind: file.kind.name().to_owned(),
        updated: file.meta.updated.0,
        driver: file.spec.driver_name().map(str::to_owned),
    }
}

fn other_user(caller: &Caller, name: String) -> String {
    match sees_cluster(caller) {
        true => name,
        false => "something outside your services".to_owned(),
    }
}

fn task(cluster: &ClusterRequest, task: &Task) -> OverviewTask {
    let status = super::objects::task(&cluster.view, task).status;
    // A message of one word repeats the state, as does the explanation's first line.
    let message = Some(status.message).filter(|text| text.contains(' '));
    let cause = Some(status.err).filter(|text| !text.is_empty()).or(message);
    let reason = cause.into_iter().chain(cluster.explain_task(task).into_iter().skip(1));
    let is_unknown = !task.status.state.is_terminal()
        && cluster.view.node_of(task).is_some_and(|node| node.is_lost());
    OverviewTask {
        id: task.id.to_string(),
        name: find::task_name(&cluster.view, task),
        node: task.node.map(|node| node.to_string()),
        state: if is_unknown { "unknown" } else { task.status.state.name() }.to_owned(),
        active: task.is_active() && !is_unknown,
        awaits_node: task.is_active() && is_unknown,
        since: task.status.at.0,
        why: reason.collect::<Vec<_>>().join("; "),
    }
}

const SLOW_START_THRESHOLD: Millis = Millis::from_secs(300);
