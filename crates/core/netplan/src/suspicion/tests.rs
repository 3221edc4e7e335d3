//! Tests suspicion on a node with three peers.

use base::Id;
use types::{
    EndpointMode, LocalNodePart, NetworkDriver, NetworkPart, PeerPart, PortPart, PortProtocol,
    PublishMode, ServicePart,
};

use super::*;
use crate::mesh::MeshSubnets;
use crate::set;
use crate::{LostAddresses, LostEndpoint};

fn id<T: From<Id>>(number: u128) -> T {
    T::from(Id::from_u128(number).unwrap())
}

fn network(number: u8, ingress: bool) -> NetworkPart {
    NetworkPart {
        id: id(u128::from(number)),
        name: format!("net{number}"),
        driver: NetworkDriver::Overlay,
        vni: 4096 + u32::from(number),
        mtu: 1450,
        ingress,
        internal: false,
        encrypted: false,
        subnets: vec![(format!("10.0.{number}.0/24").parse().unwrap(), [10, 0, number, 1].into())],
        options: Default::default(),
        config_from: String::new(),
        plugin: String::new(),
    }
}

fn endpoint(network: u8, task: u8, service: u8, node: u32) -> EndpointPart {
    EndpointPart {
        network: id(u128::from(network)),
        task: id(u128::from(task)),
        service: Some(id(100 + u128::from(service))),
        node: id(u128::from(node)),
        number: node,
        v4: Some([10, 0, network, task].into()),
        v6: None,
        names: Vec::new(),
        serving: true,
        is_abandoned: false,
        own_ports: Vec::new(),
    }
}

fn service(network: u8, number: u8) -> ServicePart {
    let port = PortPart {
        name: String::new(),
        protocol: PortProtocol::Tcp,
        target: 80,
        published: 8_000 + u16::from(number),
        mode: PublishMode::Ingress,
        host: String::new(),
    };
    ServicePart {
        network: id(u128::from(network)),
        service: id(100 + u128::from(number)),
        name: format!("s{number}"),
        stack: String::new(),
        aliases: Vec::new(),
        mode: EndpointMode::Vip,
        v4: Some([10, 0, network, 200 + number].into()),
        v6: None,
        ports: vec![port],
        access: Default::default(),
    }
}

/// Node 1, with peers 2, 3 and 4 on an overlay and on the mesh.
fn planner() -> NetworkPlanner {
    let links = MeshSubnets {
        v4: "100.64.0.0/20".parse().unwrap(),
        v6: "fd00:5368::/112".parse().unwrap(),
    };
    let mut planner = NetworkPlanner::new(links, "gw");
    let peer = |network: u8, number: u32| PeerPart {
        network: id(u128::from(network)),
        node: id(u128::from(number)),
        name: format!("n{number}"),
        number,
        address: [192, 0, 2, number as u8].into(),
        mtu: if number == 4 { 1_350 } else { 0 },
        encryption: None,
    };
    let update = NetworkMapUpdate {
        full: true,
        own: Some(LocalNodePart {
            address: None,
            node: id(1),
            number: 1,
            data_path_port: 4789,
            encryption: types::LocalEncryption::default(),
        }),
        networks: vec![network(1, false), network(9, true)],
        peers: [1, 9].into_iter().flat_map(|n| (2..=4).map(move |p| peer(n, p))).collect(),
        services: vec![service(1, 1), service(1, 2), service(9, 1)],
        endpoints: vec![
            endpoint(1, 10, 1, 2),
            endpoint(1, 11, 1, 3),
            endpoint(1, 12, 2, 2),
            endpoint(9, 10, 1, 2),
            endpoint(9, 11, 1, 4),
        ],
        ..NetworkMapUpdate::default()
    };
    planner.update(&update);
    planner
}

fn backends(planner: &NetworkPlanner, scope: NamespaceId, set: &str) -> usize {
    slots(planner.desired(scope).unwrap(), set)
}

/// Returns the number of elements in a set. For the set of backends, it counts the distinct
/// backends in the blocks.
fn slots(wanted: &crate::DesiredState, set: &str) -> usize {
    let elements = |set: &str| wanted.elements.get(set).into_iter().flatten();
    if set != set::BACKEND4 {
        return elements(set).count();
    }
    let different = |value: &crate::ElementValue| match value {
        crate::ElementValue::Bytes(block) => block.chunks(4).collect::<BTreeSet<_>>().len(),
        _ => 0,
    };
    set::BLOCKS4.iter().flat_map(|set| elements(set)).map(|(_, value)| different(value)).sum()
}

#[test]
fn a_suspected_node_gets_no_new_connections_and_no_service_is_emptied() {
    let mut planner = planner();
    let overlay = NamespaceId::Overlay(id(1));
    let whole = (planner.desired(overlay).cloned(), planner.desired(NamespaceId::Mesh).cloned());
    assert_eq!(backends(&planner, overlay, set::BACKEND4), 3);
    let (changes, update) = planner.set_suspected(BTreeSet::from([(2, false)]));
    assert!(changes.contains_key(&overlay) && changes.contains_key(&NamespaceId::Mesh));
    // One backend of the first service remains. The second keeps its only one, though suspected.
    assert_eq!(backends(&planner, overlay, set::BACKEND4), 2);
    assert_eq!(backends(&planner, NamespaceId::Mesh, set::TARGET4), 1);
    let reported: Vec<_> =
        update.endpoints.iter().map(|e| (e.network, e.task, e.serving)).collect();
    assert_eq!(reported, [(id(1), id(10), false), (id(9), id(10), false)]);
    assert_eq!(planner.take_removed_backends().len(), 2);
    // Updates that arrive meanwhile apply too.
    let more = NetworkMapUpdate {
        endpoints: vec![endpoint(1, 13, 2, 3), endpoint(1, 14, 1, 2)],
        ..NetworkMapUpdate::default()
    };
    planner.update(&more);
    assert_eq!(backends(&planner, overlay, set::BACKEND4), 2);
    let less = NetworkMapUpdate {
        removed_endpoints: vec![(id(1), id(13)), (id(1), id(14))],
        ..NetworkMapUpdate::default()
    };
    planner.update(&less);
    let (_, update) = planner.set_suspected(BTreeSet::new());
    assert_eq!(update.endpoints.len(), 2);
    assert!(update.endpoints.iter().all(|part| part.serving));
    let elements = |wanted: &Option<crate::DesiredState>, set| slots(wanted.as_ref().unwrap(), set);
    let now = (planner.desired(overlay).cloned(), planner.desired(NamespaceId::Mesh).cloned());
    for set in [set::BACKEND4, set::VIP4, set::TARGET4, set::PUBLISHED4] {
        assert_eq!(elements(&now.0, set), elements(&whole.0, set), "{set}");
        assert_eq!(elements(&now.1, set), elements(&whole.1, set), "{set}");
    }
    let (changes, update) = planner.set_suspected(BTreeSet::new());
    assert!(changes.is_empty() && update.is_empty());
}

#[test]
fn a_blocked_tunnel_leaves_plain_networks_alone() {
    let mut planner = planner();
    let (_, update) = planner.set_suspected([(2, true)].into());

    assert!(update.is_empty());
    assert_eq!(backends(&planner, NamespaceId::Overlay(id(1)), set::BACKEND4), 3);
}

#[test]
fn only_the_last_task_of_a_service_without_routes_may_drain_briefly() {
    let mut planner = planner();
    let stopping = [endpoint(1, 10, 1, 2), endpoint(1, 12, 2, 2)];
    let endpoints = stopping.map(|part| EndpointPart { serving: false, ..part }).to_vec();
    planner.update(&NetworkMapUpdate { endpoints, ..NetworkMapUpdate::default() });
    assert!(!planner.allows_short_drain(id(10)));
    assert!(planner.allows_short_drain(id(12)));

    let mut routed = service(9, 2);
    routed.ports[0].published = 0;
    planner.update(&NetworkMapUpdate { services: vec![routed], ..NetworkMapUpdate::default() });
    assert!(!planner.allows_short_drain(id(12)));
}

#[test]
fn peers_are_listed_with_their_mtu() {
    let mut planner = planner();
    let all = planner.peers(&AllPeers::new(), |_| true);
    assert_eq!(all.len(), 2);
    let mtus: Vec<u32> = all[&NamespaceId::Mesh].peers.values().map(|peer| peer.mtu).collect();
    assert_eq!(mtus, [1_450, 1_450, 1_350]);
    let gone =
        NetworkMapUpdate { removed_peers: vec![(id(1), id(2))], ..NetworkMapUpdate::default() };
    planner.update(&gone);
    let now = planner.peers(&all, |network| network == id(1));
    assert_eq!(now[&NamespaceId::Overlay(id(1))].peers.len(), 2);
    assert!(Arc::ptr_eq(&now[&NamespaceId::Mesh], &all[&NamespaceId::Mesh]));
}

#[test]
fn a_task_is_lost_only_if_it_is_both_abandoned_and_silent_or_is_removed() {
    let scope = NamespaceId::Overlay(id(1));
    let lost = LostEndpoint { scope, address: [10, 0, 1, 12].into(), task: id(12) };
    let part = EndpointPart { serving: false, is_abandoned: true, ..endpoint(1, 12, 2, 2) };
    let abandon = NetworkMapUpdate { endpoints: vec![part], ..NetworkMapUpdate::default() };
    let mut planner = planner();

    planner.set_suspected([(2, false)].into());
    assert_eq!(planner.take_lost_endpoints(), []);
    planner.update(&abandon);
    assert_eq!(planner.take_lost_endpoints(), [lost]);

    planner.set_suspected([].into());
    planner.update(&abandon);
    assert_eq!(planner.take_lost_endpoints(), []);
    assert_eq!(planner.locate_lost(scope, &[lost].into()), LostAddresses::default());
    planner.set_suspected([(2, false)].into());
    assert_eq!(planner.take_lost_endpoints(), [lost]);

    planner.set_suspected([].into());
    let removed_endpoints = vec![(id(1), id(12))];
    planner.update(&NetworkMapUpdate { removed_endpoints, ..NetworkMapUpdate::default() });
    assert_eq!(planner.take_lost_endpoints(), [lost]);
}

#[test]
fn a_task_stays_lost_if_a_successor_takes_its_address() {
    let scope = NamespaceId::Overlay(id(1));
    let lost = LostEndpoint { scope, address: [10, 0, 1, 12].into(), task: id(12) };
    let reused = LostAddresses { reused: [lost.address].into(), ..LostAddresses::default() };
    let successor = |serving| NetworkMapUpdate {
        endpoints: vec![EndpointPart { task: id(99), serving, ..endpoint(1, 12, 2, 2) }],
        ..NetworkMapUpdate::default()
    };
    let mut planner = planner();

    let removed_endpoints = vec![(id(1), id(12))];
    planner.update(&NetworkMapUpdate { removed_endpoints, ..successor(false) });
    assert_eq!(planner.take_lost_endpoints(), [lost]);
    assert_eq!(planner.locate_lost(scope, &[lost].into()), reused);

    // Until now, the successor may have had no interface to reject the old connections with.
    planner.update(&successor(true));
    assert_eq!(planner.take_lost_endpoints(), [lost]);
    assert_eq!(planner.locate_lost(scope, &[lost].into()), reused);

    planner.update(&successor(true));
    assert_eq!(planner.take_lost_endpoints(), []);
}
