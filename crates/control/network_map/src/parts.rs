//! Builds the parts of the network map from a snapshot.

use std::net::IpAddr;

use slices::{Item, TaskName};
use state::Snapshot;
use types::port_access::PortAccess;
use types::web::LabelDialect;
use types::{
    EndpointMode, EndpointPart, IpFamily, LocalEncryption, LocalNodePart, Network, NetworkId,
    NetworkPart, Node, NodeId, PeerEncryption, PeerPart, PortPart, PublishMode, Service,
    ServicePart, Slot, Task, TaskId, TaskState, limits,
};

use crate::endpoints::PublishedTask;
use crate::versions::{NameClaim, TaskVersion, VersionCounts};

/// `None` until it has a number.
pub(super) fn local_node(
    view: &Snapshot,
    node: NodeId,
    address: Option<IpAddr>,
) -> Option<LocalNodePart> {
    let cluster = view.cluster()?;
    let found = view.node(node)?;
    let data_path_port = u16::try_from(cluster.data_path_port).ok().filter(|port| *port != 0);
    let data_path_port = data_path_port.unwrap_or(limits::DATA_PATH_PORT_DEFAULT);
    let encryption = LocalEncryption {
        generation: cluster.network_key_generation,
        ports: cluster.encryption_ports,
        keepalive: is_behind_nat(found),
    };
    let number = found.number;
    (number != 0).then_some(LocalNodePart { node, number, data_path_port, encryption, address })
}

fn is_behind_nat(node: &Node) -> bool {
    node.status.address.parse().is_ok_and(|seen| node.description.data_path.is_translated_to(seen))
}

/// `None` until it has what tasks need.
pub(super) fn network(network: &Network) -> Option<NetworkPart> {
    network.is_allocated().then(|| NetworkPart {
        id: network.id,
        name: network.spec.name.clone(),
        driver: network.spec.driver,
        vni: network.vni,
        mtu: network.mtu,
        ingress: network.spec.ingress,
        internal: network.spec.internal,
        encrypted: network.spec.is_encrypted(),
        subnets: network.subnets.iter().map(|subnet| (subnet.net, subnet.gateway)).collect(),
        options: network.spec.options.clone(),
        config_from: network.spec.config_from.clone(),
        plugin: network.spec.plugins.driver.clone(),
    })
}

/// `None` until its number and the address of its data path are known.
pub(super) fn peer(
    view: &Snapshot,
    network: NetworkId,
    id: NodeId,
    network_mtu: u32,
) -> Option<PeerPart> {
    let node = view.node(id).filter(|node| node.number != 0)?;
    let path = &node.description.data_path;
    let address: IpAddr = match path.address {
        Some(address) => address,
        None => node.status.address.parse().ok()?,
    };
    let spec = &view.network(network)?.spec;
    let inside = path.mtu.saturating_sub(spec.overhead(IpFamily::of(address)));
    let mtu = if path.mtu != 0 && inside < network_mtu { inside } else { 0 };
    let name = node.hostname().to_owned();
    let encryption = path.encryption.as_ref().filter(|_| spec.is_encrypted()).map(|of| {
        PeerEncryption { keys: of.keys.clone(), sends_with: of.sends_with, is_down: node.is_lost() }
    });
    Some(PeerPart { network, node: id, name, number: node.number, address, mtu, encryption })
}

/// One part for each network that a service or one of its tasks is on.
pub(super) fn services(
    view: &Snapshot,
    service: &Service,
    versions: &VersionCounts,
    ingress: Option<NetworkId>,
    dialect: LabelDialect,
) -> Vec<ServicePart> {
    let spec = view.serving_spec(service);
    let given = service.endpoint.as_deref();
    let mode = spec.endpoint_mode();
    let ports: Vec<PortPart> = given.map(|given| given.ports.clone()).unwrap_or_default();
    let part = |network: NetworkId, aliases: Vec<String>, ports: Vec<PortPart>| {
        let vip = given.and_then(|given| given.vips.iter().find(|vip| vip.network == network));
        ServicePart {
            network,
            service: service.id,
            name: spec.name.clone(),
            stack: spec.stack().unwrap_or_default().to_owned(),
            aliases,
            mode,
            v4: vip.and_then(|vip| vip.v4),
            v6: vip.and_then(|vip| vip.v6),
            ports,
            access: PortAccess::default(),
        }
    };
    let mut all = Vec::new();
    for (network, aliases) in versions.names(view, service, &spec) {
        let is_named = aliases.is_some();
        let mut part = part(network, aliases.unwrap_or_default(), ports.clone());
        if !is_named {
            // Nodes still need the stack and the virtual IP, and nobody looks up the ID.
            part.name = service.id.to_string();
        }
        // The allocator keeps a virtual IP for old tasks, but never adds one for them.
        if part.v4.is_none() && part.v6.is_none() && spec.networks().all(|(id, _)| id != network) {
            part.mode = EndpointMode::Dnsrr;
        }
        all.push(part);
    }

    let in_mesh = |port: &&PortPart| port.mode == PublishMode::Ingress && port.published != 0;
    let mut mesh: Vec<PortPart> = ports.iter().filter(in_mesh).cloned().collect();
    let published = mesh.len();
    if spec.uses_proxy(dialect) || service.spec.uses_proxy(dialect) {
        let mut targets = spec.web(dialect).unwrap_or_default().target_ports();
        if service.hold().is_some() {
            // The new tasks may listen on other ports.
            targets.extend(service.spec.web(dialect).unwrap_or_default().target_ports());
        }
        mesh.extend(targets.into_iter().map(|target| PortPart {
            name: String::new(),
            protocol: types::PortProtocol::Tcp,
            target,
            published: 0,
            mode: PublishMode::Ingress,
            host: String::new(),
        }));
    }
    if let (Some(ingress), false) = (ingress, mesh.is_empty()) {
        let access = view.port_access(service, &mesh[..published]);
        all.push(ServicePart { access, ..part(ingress, Vec::new(), mesh) });
    }
    all
}

/// Returns `None` for a task that can't receive traffic: it has no network or no node, or has
/// exited.
pub(super) fn locate(view: &Snapshot, id: TaskId) -> Option<PublishedTask> {
    if let Some(endpoint) = view.external_endpoint(id) {
        let node = endpoint.node;
        let networks = endpoint.attachments().map(|item| item.network).collect();
        let item = Item::Endpoints(None, number_of(view, node));
        return Some(PublishedTask { node, item, networks, version: None });
    }

    let task = view.task(id)?;
    let state = task.status.state;
    let given = task.network.as_deref()?;
    if state < TaskState::Assigned || state.is_terminal() {
        return None;
    }

    let networks = given.all().map(|item| item.network).filter(|id| !id.is_predefined());
    let node = task.node?;
    let slot = match task.slot {
        Slot::Replica(number) => number,
        Slot::Node => number_of(view, node),
    };
    Some(PublishedTask {
        node,
        item: Item::tasks(task.service, slot),
        networks: networks.collect(),
        version: Some(TaskVersion {
            service: task.service,
            revision: task.revision,
            claim: name_claim(view, task),
        }),
    })
}

/// A canary has no claim, because a held update changes the names when it goes live.
fn name_claim(view: &Snapshot, task: &Task) -> NameClaim {
    let is_replica = view.service(task.service).is_some_and(|it| view.is_replica(it, task));
    if !is_replica || task.desired > TaskState::Running || task.status.is_unhealthy() {
        NameClaim::None
    } else if is_serving(view, task) {
        NameClaim::Serving
    } else {
        NameClaim::Starting
    }
}

/// Nothing can be routed to a node without a number.
fn is_serving(view: &Snapshot, task: &Task) -> bool {
    view.is_serving(task) && task.node.is_some_and(|node| number_of(view, node) != 0)
}

/// Returns zero if the node has no number or is gone, so that nothing routes there.
fn number_of(view: &Snapshot, node: NodeId) -> u32 {
    view.node(node).map_or(0, |node| node.number)
}

/// The result ignores suspicion, and lacks the names that nodes derive from [`task_name`].
pub(super) fn endpoint(
    view: &Snapshot,
    network: NetworkId,
    is_ingress: bool,
    id: TaskId,
) -> Option<EndpointPart> {
    if let Some(endpoint) = view.external_endpoint(id) {
        let connection = endpoint.connection(network)?;
        let number = number_of(view, endpoint.node);
        return Some(EndpointPart {
            network,
            task: id,
            service: None,
            node: endpoint.node,
            number,
            v4: connection.attachment.v4,
            v6: connection.attachment.v6,
            names: endpoint.names.iter().chain(&connection.aliases).cloned().collect(),
            serving: number != 0,
            is_abandoned: false,
            own_ports: Vec::new(),
        });
    }

    let task = view.task(id)?;
    let given = task.network.as_deref()?;
    let held = given.all().find(|item| item.network == network)?;
    let node = task.node?;
    let number = number_of(view, node);
    let connection = given.connection(network);
    Some(EndpointPart {
        network,
        task: id,
        // On a network that was connected later, the task belongs to no service.
        service: connection.is_none().then_some(task.service),
        node,
        number,
        v4: held.v4,
        v6: held.v6,
        names: connection.map(|connection| connection.aliases.clone()).unwrap_or_default(),
        serving: is_serving(view, task),
        is_abandoned: is_abandoned(view, task),
        own_ports: if is_ingress { own_ports(view, task) } else { Vec::new() },
    })
}

/// Returns `None` for a standalone container.
pub(super) fn task_name(view: &Snapshot, id: TaskId) -> Option<TaskName> {
    let task = view.task(id)?;
    let service = view.service(task.service).map(|it| it.spec.name.clone()).unwrap_or_default();
    Some(TaskName { service, slot: task.slot, is_pre_deploy: view.is_pre_deploy(task) })
}

/// Returns the task's mesh ports whose target differs from the one that is published now.
fn own_ports(view: &Snapshot, task: &Task) -> Vec<PortPart> {
    let endpoint = view.service(task.service).and_then(|service| service.endpoint.as_deref());
    let published = endpoint.map_or(&[][..], |endpoint| &endpoint.ports);
    if published.is_empty() {
        return Vec::new();
    }

    let own = view.ports_of(task).filter(|own| *own != published).unwrap_or_default();

    let differs = |own: &&PortPart| {
        published.iter().any(|port| own.is_same_mesh_port(port) && own.target != port.target)
    };
    own.iter().filter(differs).cloned().collect()
}

/// A task on a node that is down stays wanted for as long as the node's return would save it.
fn is_abandoned(view: &Snapshot, task: &Task) -> bool {
    task.desired > TaskState::Running && view.node_of(task).is_none_or(|node| node.is_lost())
}
