//! Converts cluster objects to the legacy gRPC messages. Cluster secrets are never included.

use dispatch::{KeyLag, ReachabilityProblems};
use manager::ClusterApi;
use manager::api::{
    CheckItem, CheckedPath, LogItem, NetworkPeer, TaskLine, completed, data_path_address, find,
    task_counts, tasks, with_prefix,
};
use state::Snapshot;
use types::{Cluster, Fault, Network, Node, Service, Task, TaskState, has_labels};
use wire::v1;
use wire::v1::{check_networks_item, logs_item};

pub(super) fn service(
    view: &Snapshot,
    problems: &ReachabilityProblems<'_>,
    service: &Service,
) -> v1::ServiceView {
    let (running, desired) = task_counts(view, service);
    let mut shown = v1::Service::from(service);
    for spec in [&mut shown.spec, &mut shown.previous].into_iter().flatten() {
        let container = spec.task.as_mut().and_then(|task| task.container.as_mut());
        container.into_iter().for_each(|container| container.registry_auth.clear());
    }
    shown.reasons.extend(problems.reasons(service).iter().map(Into::into));
    v1::ServiceView { service: Some(shown), running, desired, completed: completed(view, service) }
}

pub(super) fn is_service_listed(request: &v1::ListServicesRequest, service: &Service) -> bool {
    let mode = service.spec.mode.name();
    find::any_prefix(&request.ids, &service.id.to_string())
        && find::any_prefix(&request.names, &service.spec.name)
        && (request.modes.is_empty() || request.modes.iter().any(|wanted| wanted == mode))
        && has_labels(&service.spec.labels, &request.labels)
}

pub(super) fn node(cluster: &ClusterApi, view: &Snapshot, node: &Node) -> v1::NodeView {
    let facts = cluster.node_facts(view, node);
    v1::NodeView {
        node: Some(node.into()),
        leader: facts.leader,
        reachable: facts.reachable,
        conditions: facts.status_conditions(),
        tasks: facts.tasks,
    }
}

pub(super) fn is_node_listed(request: &v1::ListNodesRequest, node: &Node) -> bool {
    find::any_prefix(&request.ids, &node.id.to_string())
        && find::any_prefix(&request.names, node.hostname())
        && (request.roles.is_empty() || request.roles.contains(&(node.spec.role as i32)))
        && has_labels(&node.spec.labels, &request.node_labels)
        && has_labels(&node.description.engine_labels, &request.engine_labels)
}

pub(super) fn task(view: &Snapshot, task: &Task) -> v1::TaskView {
    let waits = task.status.state < TaskState::Assigned;
    v1::TaskView {
        task: Some(task.into()),
        service_name: view
            .service(task.service)
            .map_or_else(String::new, |service| service.spec.name.clone()),
        node_name: view.node_of(task).map_or_else(String::new, |node| node.hostname().to_owned()),
        spec: view.revision(task.service, task.revision).map(|found| (&*found.spec).into()),
        reason: if waits { tasks::pending_reason(view, task) } else { String::new() },
    }
}

pub(super) fn is_task_listed(view: &Snapshot, request: &v1::ListTasksRequest, task: &Task) -> bool {
    let desired = |task: &Task| match task.desired {
        // Docker lists tasks that are to be removed as shut down.
        TaskState::Remove => TaskState::Shutdown as i32,
        desired => desired as i32,
    };
    let labels = || {
        let service = view.service(task.service);
        service.is_some_and(|service| has_labels(&service.spec.labels, &request.labels))
    };
    find::any_prefix(&request.ids, &task.id.to_string())
        && find::any_prefix(&request.names, &find::task_name(view, task))
        && (request.desired.is_empty() || request.desired.contains(&desired(task)))
        && (request.labels.is_empty() || labels())
}

pub(super) fn network(view: &Snapshot, network: &Network) -> v1::NetworkView {
    let in_use = view.is_network_used(network.id);
    v1::NetworkView { network: Some(network.into()), in_use, ..v1::NetworkView::default() }
}

pub(super) fn is_network_listed(
    view: &Snapshot,
    request: &v1::ListNetworksRequest,
    network: &Network,
) -> bool {
    let one_of =
        |wanted: &[String], own: &str| wanted.is_empty() || wanted.iter().any(|w| w == own);
    let named = |part: &String| network.spec.name.contains(part.as_str());
    find::any_prefix(&request.ids, &network.id.to_string())
        && (request.names.is_empty() || request.names.iter().any(named))
        && one_of(&request.drivers, network.spec.driver_name())
        && one_of(&request.scopes, "swarm")
        // Docker counts the ingress network as a custom network.
        && one_of(&request.types, "custom")
        && has_labels(&network.spec.labels, &request.labels)
        && request.dangling.is_none_or(|dangling| dangling != view.is_network_used(network.id))
}

pub(super) fn peer(peer: NetworkPeer) -> v1::NetworkPeer {
    v1::NetworkPeer {
        node: wire::id_bytes(peer.node.0),
        name: peer.name,
        address: peer.address,
        tasks: peer.tasks,
        problems: peer.problems,
        encryption: peer.encryption.as_ref().map(Into::into),
    }
}

pub(super) fn on_network(network: &Network, service: &Service) -> v1::NetworkService {
    let vip = service.virtual_addresses().find(|vip| vip.network == network.id);
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    v1::NetworkService {
        service: wire::id_bytes(service.id.0),
        name: service.spec.name.clone(),
        mode: service.spec.endpoint_mode().name().into(),
        vips: vip.map(|vip| with_prefix(network, vip)).unwrap_or_default(),
        ports: ports.map(Into::into).collect(),
    }
}

pub(super) fn attached(view: &Snapshot, network: &Network, task: &Task) -> v1::NetworkTask {
    let node = view.node_of(task);
    let held = task.held_network().find(|item| item.network == network.id);
    v1::NetworkTask {
        task: wire::id_bytes(task.id.0),
        name: find::task_name(view, task),
        service: wire::id_bytes(task.service.0),
        node: task.node.map(|node| wire::id_bytes(node.0)).unwrap_or_default(),
        node_name: node.map_or_else(String::new, |node| node.hostname().to_owned()),
        node_address: node.map_or_else(String::new, |node| data_path_address(node)),
        addresses: held.map(|item| with_prefix(network, item)).unwrap_or_default(),
        state: task.status.state as i32,
    }
}

pub(super) fn cluster(cluster: &Cluster) -> v1::ClusterView {
    v1::ClusterView {
        id: wire::id_bytes(cluster.id.0),
        meta: Some(cluster.meta.into()),
        spec: Some((&cluster.spec).into()),
        ca_certificate: cluster.ca_certificate.clone(),
        format_level: cluster.format_level,
        data_path_port: cluster.data_path_port,
        address_pools: cluster.address_pools.clone(),
        address_pool_mask: cluster.address_pool_mask,
        encryption_ports: cluster.encryption_ports.map(u32::from).to_vec(),
        network_key_generation: cluster.network_key_generation,
        ula_prefix: cluster.ula_prefix.map_or_else(String::new, |net| net.to_string()),
    }
}

pub(super) fn key_progress(view: &Snapshot) -> v1::NetworkKeyProgress {
    let progress = dispatch::key_rotation_progress(view);
    let lag = |lag: &KeyLag| v1::NetworkKeyLag {
        node: wire::id_bytes(lag.node.0),
        name: view.node_name(lag.node),
        waits_for: lag.waits_for.clone(),
    };
    v1::NetworkKeyProgress {
        generation: progress.generation,
        live: u32::try_from(progress.live).unwrap_or(u32::MAX),
        away: u32::try_from(progress.down).unwrap_or(u32::MAX),
        lags: progress.lags.iter().map(lag).collect(),
    }
}

pub(super) fn check_item(item: CheckItem) -> v1::CheckNetworksItem {
    let item = match item {
        CheckItem::Progress { asked: requested, answered: responded } => {
            check_networks_item::Item::Progress(v1::CheckProgress {
                asked: requested,
                answered: responded,
            })
        }
        CheckItem::Path(path) => check_networks_item::Item::Path(v1::CheckedPath {
            network: path.network,
            node: path.node,
            peer: path.peer,
            address: path.address,
            loss_percent: path.loss_percent,
            round_trip_us: path.round_trip_us,
            mtu: path.mtu,
            mtu_wanted: path.mtu_wanted,
            problem: path.problem,
            tunnel: path.tunnel.as_ref().map(Into::into),
        }),
    };
    v1::CheckNetworksItem { item: Some(item) }
}

pub(super) fn log_item(item: LogItem) -> v1::LogsItem {
    let item = match item {
        LogItem::Warning(text) => logs_item::Item::Warning(text),
        LogItem::Line(line) => logs_item::Item::Line(v1::LogLine {
            task: wire::id_bytes(line.task.0),
            node: wire::id_bytes(line.node.0),
            service: wire::id_bytes(line.service.0),
            task_name: line.task_name,
            node_name: line.node_name,
            stderr: line.stderr,
            at_ns: line.at_ns,
            data: line.data,
        }),
    };
    v1::LogsItem { item: Some(item) }
}

/// `None`: an item of a kind that is not known here.
pub(super) fn read_log_item(item: v1::LogsItem) -> Result<Option<LogItem>, Fault> {
    Ok(Some(match item.item {
        None => return Ok(None),
        Some(logs_item::Item::Warning(text)) => LogItem::Warning(text),
        Some(logs_item::Item::Line(line)) => LogItem::Line(TaskLine {
            task: wire::id(&line.task, "task")?,
            task_name: line.task_name,
            service: wire::id(&line.service, "service")?,
            node: wire::id(&line.node, "node")?,
            node_name: line.node_name,
            stderr: line.stderr,
            at_ns: line.at_ns,
            data: line.data,
        }),
    }))
}

pub(super) fn read_check_item(item: v1::CheckNetworksItem) -> Option<CheckItem> {
    Some(match item.item? {
        check_networks_item::Item::Progress(v1::CheckProgress {
            asked: requested,
            answered: responded,
        }) => CheckItem::Progress { asked: requested, answered: responded },
        check_networks_item::Item::Path(path) => CheckItem::Path(Box::new(CheckedPath {
            is_peer_down: types::legacy_text::is_peer_down(&path.problem),
            network: path.network,
            node: path.node,
            peer: path.peer,
            address: path.address,
            loss_percent: path.loss_percent,
            round_trip_us: path.round_trip_us,
            mtu: path.mtu,
            mtu_wanted: path.mtu_wanted,
            problem: path.problem,
            tunnel: path.tunnel.and_then(|tunnel| tunnel.try_into().ok()),
        })),
    })
}
