//! Tests that an update gives the same result in two steps as in one.

use std::net::Ipv4Addr;

use base::Id;
use types::{
    EndpointMode, EndpointPart, LocalEncryption, LocalNodePart, PortPart, PortProtocol,
    PublishMode, ServicePart,
};

use super::*;
use crate::mesh::MeshSubnets;
use crate::overlay::tests::apply_edits;
use crate::overlay::{MAIN_TABLE, host_net};
use crate::planner::{HostPortPlan, LocalLink};
use crate::state::{DesiredState, SurplusPolicy};

fn id<T: From<Id>>(number: u32) -> T {
    T::from(Id::from_u128(u128::from(number) + 1).unwrap())
}

fn network(number: u32) -> NetworkPart {
    NetworkPart {
        id: id(number),
        name: format!("net{number}"),
        driver: NetworkDriver::Overlay,
        vni: 4096 + number,
        mtu: 1450,
        ingress: number == 9,
        internal: false,
        encrypted: false,
        subnets: vec![("10.0.0.0/8".parse().unwrap(), [10, 0, 0, 1].into())],
        options: Default::default(),
        config_from: String::new(),
        plugin: String::new(),
    }
}

fn peer(network: u32, number: u32) -> PeerPart {
    PeerPart {
        network: id(network),
        node: id(number),
        name: format!("n{number}"),
        number,
        address: [192, 0, 2, number as u8].into(),
        mtu: if number == 4 { 1_350 } else { 0 },
        encryption: None,
    }
}

fn service(network: u32, number: u32) -> ServicePart {
    ServicePart {
        network: id(network),
        service: id(1_000 + number),
        name: format!("s{number}"),
        stack: String::new(),
        aliases: Vec::new(),
        mode: EndpointMode::Vip,
        v4: Some(Ipv4Addr::from_bits(0x0a01_0000 + number)),
        v6: None,
        ports: Vec::new(),
        access: Default::default(),
    }
}

fn endpoint(network: u32, number: u32, node: u32) -> EndpointPart {
    EndpointPart {
        network: id(network),
        task: id(10_000 + number),
        service: Some(id(1_000 + number % 100)),
        node: id(node),
        number: node,
        v4: Some(Ipv4Addr::from_bits(0x0a10_0000 + number)),
        v6: Some(std::net::Ipv6Addr::from_bits((0xfd << 120) + u128::from(number))),
        names: Vec::new(),
        serving: true,
        is_abandoned: false,
        own_ports: Vec::new(),
    }
}

/// Returns an update with three peers on each network, and the endpoints spread over the nodes.
fn update(networks: &[u32], endpoints: u32) -> NetworkMapUpdate {
    let pairs = |number: u32| networks.iter().map(move |network| (*network, number));
    let own = LocalNodePart {
        address: None,
        node: id(1),
        number: 1,
        data_path_port: 4789,
        encryption: LocalEncryption::default(),
    };
    NetworkMapUpdate {
        full: true,
        own: Some(own),
        networks: networks.iter().map(|number| network(*number)).collect(),
        peers: (2..=4).flat_map(pairs).map(|(network, number)| peer(network, number)).collect(),
        services: (0..100).flat_map(pairs).map(|(n, number)| service(n, number)).collect(),
        endpoints: (0..endpoints)
            .flat_map(pairs)
            .map(|(network, number)| endpoint(network, number, 1 + number % 4))
            .collect(),
        ..NetworkMapUpdate::default()
    }
}

fn planner() -> NetworkPlanner {
    let links = MeshSubnets {
        v4: "100.64.0.0/20".parse().unwrap(),
        v6: "fd00:5368::/112".parse().unwrap(),
    };
    NetworkPlanner::new(links, "gw")
}

const NETWORKS: [u32; 3] = [1, 2, 9];

fn scopes() -> [NamespaceId; 3] {
    [NamespaceId::Overlay(id(1)), NamespaceId::Overlay(id(2)), NamespaceId::Mesh]
}

/// Applies an update in two steps. Returns the intermediate state, with all routes in their order.
fn in_two_steps(
    planner: &mut NetworkPlanner,
    update: &NetworkMapUpdate,
) -> BTreeMap<NamespaceId, (DesiredState, usize)> {
    let mut started = planner.begin_update(update);
    let mut held: BTreeMap<NamespaceId, (DesiredState, usize)> = BTreeMap::new();
    for scope in scopes() {
        started.mark_applied(scope);
        held.insert(scope, (planner.desired(scope).unwrap().clone(), 0));
    }
    let changes = planner.finish_update(started, |scope, routes| {
        let (held, parts) = held.get_mut(&scope).unwrap();
        held.routes.extend(std::mem::take(routes));
        *parts += 1;
    });
    for (scope, changes) in changes {
        let Some((held, _)) = held.get_mut(&scope) else { continue };
        held.routes.extend(changes.routes);
        for key in changes.routes_gone {
            held.routes.remove(&key);
        }
    }
    held
}

#[test]
fn early_routes_plus_the_rest_give_the_desired_state() {
    let update = update(&NETWORKS, 10_000);
    let mut item = planner();
    let mut two = planner();
    item.update(&update);
    let held = in_two_steps(&mut two, &update);
    for scope in scopes() {
        let wanted = item.desired(scope).unwrap();
        assert!(two.desired(scope) == Some(wanted), "{scope:?}");
        let (held, parts) = &held[&scope];
        assert!(held.routes == wanted.routes, "{scope:?}");
        assert_eq!(*parts, 10_000 * 2 * 3 / 4 / ROUTES_AT_ONCE, "{scope:?}");
        let differing = wanted.route_changes_from(held, SurplusPolicy::Remove);
        assert_eq!(differing.len(), 0, "{scope:?}");
    }
}

#[test]
fn addresses_can_move_and_disappear_in_one_update() {
    let mut planner = planner();
    planner.update(&update(&NETWORKS, 10_000));
    // Move all tasks to other nodes, shift each address by one task, and remove the last ones.
    let mut second = update(&NETWORKS, 9_000);
    for part in &mut second.endpoints {
        part.number = part.number % 4 + 1;
        part.node = id(part.number);
        part.v4 = part.v4.map(|address| Ipv4Addr::from_bits(address.to_bits() + 1));
    }
    let held = in_two_steps(&mut planner, &second);
    let mut fresh = self::planner();
    fresh.update(&second);
    for scope in scopes() {
        let (held, parts) = &held[&scope];
        assert!(*parts > 0);
        assert!(held.routes == planner.desired(scope).unwrap().routes, "{scope:?}");
        assert!(held.routes == fresh.desired(scope).unwrap().routes, "{scope:?}");
    }
    let first =
        RouteKey { table: MAIN_TABLE, net: host_net(Ipv4Addr::from_bits(0x0a10_0000).into()) };
    assert!(!held[&NamespaceId::Mesh].0.routes.contains_key(&first));
}

type Elements = BTreeMap<&'static str, crate::Elements>;

fn without_empty(all: &Elements) -> Elements {
    all.iter().filter(|(_, all)| !all.is_empty()).map(|(set, all)| (*set, all.clone())).collect()
}

fn published(service: &mut ServicePart, ports: &[u16]) {
    let port = |published: &u16| PortPart {
        name: String::new(),
        protocol: PortProtocol::Tcp,
        target: 80,
        published: *published,
        mode: PublishMode::Ingress,
        host: String::new(),
    };
    service.ports = ports.iter().map(port).collect();
}

#[test]
fn one_service_can_take_over_from_another_in_one_update() {
    let mut first = update(&NETWORKS, 400);
    let edge = |number: u32| usize::try_from(number).unwrap() * NETWORKS.len();
    for (number, ports) in [(0, [80, 81]), (99, [90, 91])] {
        first.services[edge(number)..][..3].iter_mut().for_each(|item| published(item, &ports));
    }
    // Swap them, which must work in either order.
    let mut second = first.clone();
    let item = edge(0);
    let other = edge(99);
    for at in 0..NETWORKS.len() {
        let v4 = first.services[item + at].v4;
        let ports = first.services[item + at].ports.clone();
        second.services[item + at].v4 = first.services[other + at].v4;
        second.services[item + at].ports = first.services[other + at].ports.clone();
        second.services[other + at].v4 = v4;
        second.services[other + at].ports = ports;
    }
    // Remove one, and let another take its place.
    let mut third = second.clone();
    third.services.drain(other..);
    for at in 0..NETWORKS.len() {
        third.services[item + at].v4 = second.services[other + at].v4;
        third.services[item + at].ports = second.services[other + at].ports.clone();
    }
    let mut planner = planner();
    let mut kernel = BTreeMap::<NamespaceId, Elements>::new();
    for scope in scopes() {
        kernel
            .insert(scope, planner.desired(scope).map(|w| w.elements.clone()).unwrap_or_default());
    }
    for update in [&first, &second, &third, &first] {
        for (scope, changes) in planner.update(update) {
            let Some(kernel) = kernel.get_mut(&scope) else { continue };
            apply_edits(kernel, &changes.edits);
            apply_edits(kernel, &changes.later);
            let wanted = &planner.desired(scope).unwrap().elements;
            assert!(without_empty(kernel) == without_empty(wanted), "{scope:?}");
        }
        let mut fresh = self::planner();
        fresh.update(update);
        for scope in scopes() {
            // Which slot a backend is in depends on those before it.
            let keys = |planner: &NetworkPlanner| {
                let elements = planner.desired(scope).unwrap().elements.clone().into_iter();
                let keys = elements.map(|(set, all)| (set, all.into_keys().collect::<Vec<_>>()));
                keys.filter(|(_, keys)| !keys.is_empty()).collect::<Vec<_>>()
            };
            assert!(keys(&planner) == keys(&fresh), "{scope:?}");
        }
    }
}

#[test]
fn a_service_gets_a_contested_port_once_the_container_has_left() {
    let mut planner = planner();
    let mut all = update(&NETWORKS, 400);
    planner.update(&all);
    let end = LocalLink {
        link: "t1".into(),
        v4: Some([100, 64, 0, 9].into()),
        hardware: [2, 0, 0, 0, 0, 9],
        ..LocalLink::default()
    };
    let port = HostPortPlan {
        protocol: PortProtocol::Tcp,
        published: 40_000,
        target: 8080,
        host: String::new(),
    };
    let container =
        LocalContainer { links: vec![end], host_ports: vec![port], ..LocalContainer::default() };
    planner.attach("one", container);
    let targets = |planner: &NetworkPlanner| {
        let elements =
            planner.desired(NamespaceId::Mesh).unwrap().elements.get(crate::set::TARGET4);
        elements.map_or(0, BTreeMap::len)
    };
    assert_eq!((targets(&planner), planner.contested().len()), (1, 0));
    // The node chose the port, so the managers didn't know when they gave it to a service.
    all.services[2].network = id(9);
    published(&mut all.services[2], &[40_000]);
    planner.update(&all);
    assert_eq!((targets(&planner), planner.contested().len()), (1, 1));
    planner.detach("one");
    assert_eq!((targets(&planner), planner.contested().len()), (4, 0));
    all.services[2].ports.clear();
    planner.update(&all);
    assert_eq!(targets(&planner), 0);
}
