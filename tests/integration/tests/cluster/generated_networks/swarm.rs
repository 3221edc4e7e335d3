//! Checks the model against a recording of Docker Swarm, from `tests/compat/networks/record`.
//!
//! Wherever they disagree, Shoal must differ on purpose, and the manual must say so.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use super::model::{Caller, CallerKind, Destination, Expectation, World, is_in};
use super::scenario::{
    Families, Firewall, List, NODES, Overlay, Ports, Scenario, Service, Underlay,
};

const RECORDING: &str = include_str!("../../../../compat/networks/swarm.txt");
const MANUAL: &str = include_str!("../../../../../docs/reference/swarm-compatibility.md");
const STANDALONE_NODE: usize = 3;

/// The intended differences, as the manual names them.
const SOURCE: &str = "Tasks see the caller's address";
const SUBNETS: &str = "Outside hosts may use addresses in the cluster's subnets";
const INTERNAL: &str = "A published port doesn't open an internal network";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mismatch {
    NoResponse,
    WrongServer,
    WrongSource,
}

#[test]
fn the_model_differs_from_swarm_only_as_the_manual_says() {
    let mut found = BTreeSet::new();
    let mut unexplained = Vec::new();
    let mut agreed = 0;

    for recorded in RECORDING.split("\nphase ").skip(1) {
        let phase = recorded.lines().next().unwrap();
        let world = world_of(recorded);
        let calls = world
            .callers
            .iter()
            .flat_map(|it| world.destinations().into_iter().map(|to| (&it.kind, to)));
        for (caller, to) in calls {
            let Some(expected) = world.expect(caller, to) else { continue };
            let has_udp = expected.servers.is_empty() || expected.datagram_bytes_max > 0;

            for protocol in ["tcp"].into_iter().chain(has_udp.then_some("udp")) {
                let call = format!("call {} {} {protocol} ", name_of(caller), address_of(to));
                let responses = recorded.lines().filter_map(|line| line.strip_prefix(&call));
                let Some(mismatch) = compare(caller, &expected, responses) else {
                    agreed += 1;
                    continue;
                };
                match explain(&world, caller, to, mismatch) {
                    Some(difference) => _ = found.insert(difference),
                    None => unexplained.push(format!("{phase}: {call}{mismatch:?}")),
                }
            }
        }
    }

    println!("{agreed} calls agree");
    assert!(unexplained.is_empty(), "{}", unexplained.join("\n"));
    assert_eq!(found, [SOURCE, SUBNETS, INTERNAL].into());
    assert!(found.iter().all(|difference| MANUAL.contains(difference)));
}

/// Each response is a server, and whether it saw the caller's address.
fn compare<'a>(
    caller: &CallerKind,
    expected: &Expectation,
    responses: impl Iterator<Item = &'a str>,
) -> Option<Mismatch> {
    let responses: Vec<(&str, &str)> = responses.map(|it| it.split_once(' ').unwrap()).collect();
    let is_translated =
        |(server, source): &(&str, &str)| *source != "kept" && *server != name_of(caller);

    if responses.iter().any(|(server, _)| !expected.servers.iter().any(|it| it == server)) {
        Some(Mismatch::WrongServer)
    } else if responses.is_empty() && !expected.servers.is_empty() {
        Some(Mismatch::NoResponse)
    } else {
        (expected.keeps_source && responses.iter().any(is_translated))
            .then_some(Mismatch::WrongSource)
    }
}

fn explain(
    world: &World,
    caller: &CallerKind,
    to: Destination,
    mismatch: Mismatch,
) -> Option<&'static str> {
    let service = world.service_at(to).map(|index| world.scenario.services[index]);
    let is_mesh = matches!(to, Destination::Port { .. }) && service?.ports == Ports::Mesh;
    let in_ingress = |address: IpAddr| address.to_string().starts_with("10.0.0.");
    let (own_service, own_node) = match *caller {
        CallerKind::Task { service, node, .. } => {
            (Some(world.scenario.services[service]), Some(node))
        }
        CallerKind::Standalone => (None, Some(STANDALONE_NODE)),
        CallerKind::Host(node) => (None, Some(node)),
        CallerKind::Client(_) => (None, None),
    };
    let is_own_node = matches!(to, Destination::Port { node, .. } if Some(node) == own_node);

    match (mismatch, caller, to) {
        (Mismatch::WrongSource, ..) if is_mesh || is_own_node => Some(SOURCE),
        (Mismatch::WrongSource, _, Destination::Name { .. }) if !service?.is_dnsrr => Some(SOURCE),
        (Mismatch::WrongServer, _, Destination::Port { .. } | Destination::Outside(_)) => {
            (world.scenario.overlays[own_service?.overlay] == Overlay::Internal).then_some(INTERNAL)
        }
        (Mismatch::NoResponse, CallerKind::Client(client), _) => {
            let overlaps =
                if is_mesh { in_ingress(*client) } else { is_in(service?.overlay, *client) };
            overlaps.then_some(SUBNETS)
        }
        (Mismatch::NoResponse, _, Destination::Outside(address)) if in_ingress(address.ip()) => {
            (own_service?.ports == Ports::Mesh).then_some(SUBNETS)
        }
        _ => None,
    }
}

/// `guest-init` builds this scenario.
fn world_of(recorded: &str) -> World {
    let underlay = Underlay {
        families: Families::V4,
        mtus: [1500; 3],
        is_routed: false,
        advertises_second_address: false,
        second_uplink: None,
        has_clients_in_pools: true,
    };
    let services = vec![
        Service {
            overlay: 0,
            ports: Ports::Mesh,
            is_dnsrr: false,
            published: 8000,
            target: 80,
            list: List::None,
        },
        Service {
            overlay: 0,
            ports: Ports::Host,
            is_dnsrr: true,
            published: 8100,
            target: 8100,
            list: List::None,
        },
        Service {
            overlay: 1,
            ports: Ports::Mesh,
            is_dnsrr: false,
            published: 8200,
            target: 80,
            list: List::None,
        },
    ];

    let tasks = recorded.lines().filter_map(|line| line.strip_prefix("task ")?.split_once(' '));
    let tasks = tasks.map(|(id, node)| CallerKind::Task {
        id: id.to_owned(),
        service: id[1..2].parse().unwrap(),
        node: node.parse().unwrap(),
    });
    let clients = underlay.clients().into_iter().map(CallerKind::Client);
    let kinds =
        clients.chain(NODES.map(CallerKind::Host)).chain(tasks).chain([CallerKind::Standalone]);

    let overlays = [Overlay::Plain, Overlay::Internal];
    World {
        scenario: Scenario {
            underlay,
            overlays,
            services,
            firewalls: [Firewall::None; 2],
            events: Vec::new(),
        },
        callers: kinds.map(|kind| Caller { kind, netns: PathBuf::new() }).collect(),
        closed_ports: Vec::new(),
    }
}

fn name_of(caller: &CallerKind) -> String {
    match caller {
        CallerKind::Client(address) => format!("client:{address}"),
        CallerKind::Host(node) => format!("host:{node}"),
        CallerKind::Task { id, .. } => id.clone(),
        CallerKind::Standalone => "alone".to_owned(),
    }
}

fn address_of(to: Destination) -> String {
    match to {
        Destination::Port { address, .. } | Destination::Outside(address) => address.to_string(),
        Destination::Name { service, port } => format!("s{service}:{port}"),
    }
}
