//! Lists the services and tasks on an overlay from this node's network map, which is all that a
//! worker has.

use std::collections::BTreeMap;
use std::net::IpAddr;

use docker_api::object::{NetworkService, NetworkTask};
use node_network::NodeNetwork;
use types::{EndpointPart, LocalNetwork, PortPart, ServicePart};

pub(super) fn services(
    node: &NodeNetwork,
    network: &LocalNetwork,
) -> BTreeMap<String, NetworkService> {
    let parts = node.path().members(network.id);
    let peers: BTreeMap<_, _> = parts.peers.iter().map(|peer| (peer.node, peer.address)).collect();
    let mut services: BTreeMap<_, _> = parts
        .services
        .iter()
        .map(|it| (it.service, (it.name.clone(), service(it, network))))
        .collect();

    for part in &parts.endpoints {
        if let Some((name, service)) = part.service.and_then(|id| services.get_mut(&id)) {
            // A node is not among its own peers.
            let host = peers.get(&part.node).copied().or_else(|| node.address());
            service.tasks.push(task(part, name, host));
        }
    }
    services.into_values().collect()
}

fn service(part: &ServicePart, network: &LocalNetwork) -> NetworkService {
    let vips: Vec<IpAddr> =
        part.v4.map(IpAddr::V4).into_iter().chain(part.v6.map(IpAddr::V6)).collect();
    let with_prefix =
        |vip: &IpAddr| Some(format!("{vip}/{}", network.subnet_of(*vip)?.net.prefix_len()));
    let port = |port: &PortPart| format!("Target: {}, Publish: {}", port.target, port.published);
    NetworkService {
        vip: text(vips.first().copied()),
        vips: vips.iter().filter_map(with_prefix).collect(),
        ports: part.ports.iter().map(port).collect(),
        ..NetworkService::default()
    }
}

fn task(part: &EndpointPart, service: &str, host: Option<IpAddr>) -> NetworkTask {
    // Nodes get no names or slots for the tasks on the ingress network.
    let without_slot = || format!("{service}.{}", part.task);
    NetworkTask {
        name: part.names.first().cloned().unwrap_or_else(without_slot),
        endpoint_id: part.task.to_string(),
        endpoint_ip: text(part.v4.map(IpAddr::V4).or(part.v6.map(IpAddr::V6))),
        info: BTreeMap::from([("Host IP".to_owned(), text(host))]),
    }
}

fn text(address: Option<IpAddr>) -> String {
    address.map(|address| address.to_string()).unwrap_or_default()
}
