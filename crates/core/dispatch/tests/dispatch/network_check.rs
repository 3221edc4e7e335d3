//! Tests the diagnosis of paths between nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use base::{Id, Millis};
use dispatch::{NodeCheckResult, diagnose_paths, path_condition, paths_on};
use state::{Change, ChangeAuthor, Snapshot};
use testkit::{apply, fixture, node_id};
use types::limits::ENCRYPTION_PORTS_DEFAULT;
use types::{
    BadPath, ConditionCode, NetworkCheck, NetworkId, NetworkKey, NetworkSpec, NodeEncryption,
    NodeId, PathCheck, PathProblem, Subnet, TunnelCheck, encryption_port,
};

const NETWORK: NetworkId = NetworkId(Id::from_u128(77).unwrap());

/// Three nodes at 192.0.2.1, .2 and .3, all of them on the ingress network.
fn view() -> Snapshot {
    let mut view = fixture(
        "now 12:00:00
         node a ready
         node b ready
         node c ready",
    )
    .view;
    for (number, name) in (1..).zip(["a", "b", "c"]) {
        let node = view.node(node_id(name)).unwrap();
        let id = node.id;
        let mut status = node.status.clone();
        status.address = format!("192.0.2.{number}");
        apply(&mut view, ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
    }
    let spec =
        NetworkSpec { name: "ingress".into(), ingress: true, ipv4: true, ..NetworkSpec::default() };
    let change = Change::CreateNetwork { id: NETWORK, spec: Arc::new(spec) };
    apply(&mut view, ChangeAuthor::Api, change);
    let subnets = vec![Subnet::new("10.0.0.0/16".parse().unwrap(), None, None)];
    let change = Change::AllocateNetwork { id: NETWORK, vni: 4_096, mtu: 1_450, subnets };
    apply(&mut view, ChangeAuthor::Allocator, change);
    view
}

fn good(peer: &str) -> PathCheck {
    PathCheck {
        node: node_id(peer),
        sent: 50,
        answered: 50,
        round_trip_us: 90,
        wanted_mtu: 1_450,
        measured_mtu: 1_450,
        tunnel: None,
    }
}

fn check(paths: Vec<PathCheck>) -> NetworkCheck {
    NetworkCheck { network: NETWORK, problems: Vec::new(), paths, unknown_senders: Vec::new() }
}

/// Reports in which every node reaches every other.
fn answers() -> BTreeMap<NodeId, NodeCheckResult> {
    let of = |own: &str, peers: [&str; 2]| (node_id(own), Ok(check(peers.map(good).to_vec())));
    [of("a", ["b", "c"]), of("b", ["a", "c"]), of("c", ["a", "b"])].into()
}

fn path_to<'a>(
    answers: &'a mut BTreeMap<NodeId, NodeCheckResult>,
    node: &str,
    peer: &str,
) -> &'a mut PathCheck {
    let check = answers.get_mut(&node_id(node)).unwrap().as_mut().unwrap();
    check.paths.iter_mut().find(|path| path.node == node_id(peer)).unwrap()
}

/// Lists the problems as `node[>peer]: message`.
fn list_problems(view: &Snapshot, answers: &BTreeMap<NodeId, NodeCheckResult>) -> Vec<String> {
    let name = |id: NodeId| view.node(id).unwrap().hostname().to_owned();
    let network = view.network(NETWORK).unwrap();
    let all = diagnose_paths(view, network, answers);
    assert_eq!(all.iter().filter(|verdict| verdict.peer.is_some()).count() % 2, 0);
    all.into_iter()
        .filter(|verdict| !verdict.problem.is_empty())
        .map(|verdict| match verdict.peer {
            Some(peer) => format!("{}>{}: {}", name(verdict.node), name(peer), verdict.problem),
            None => format!("{}: {}", name(verdict.node), verdict.problem),
        })
        .collect()
}

#[test]
fn healthy_paths_have_no_problems() {
    let view = view();
    assert!(list_problems(&view, &answers()).is_empty());
    let mut few = answers();
    path_to(&mut few, "a", "b").answered = 49;
    assert!(list_problems(&view, &few).is_empty(), "one lost of fifty is chance");
}

#[test]
fn each_problem_has_its_message() {
    let view = view();
    let mut all = answers();
    path_to(&mut all, "a", "b").answered = 40;
    path_to(&mut all, "a", "c").measured_mtu = 1_400;
    for (node, peer) in [("b", "c"), ("c", "b")] {
        *path_to(&mut all, node, peer) = PathCheck { answered: 0, measured_mtu: 0, ..good(peer) };
    }
    let check = all.get_mut(&node_id("b")).unwrap().as_mut().unwrap();
    check.problems.push("3 routes are missing".into());
    assert_eq!(
        list_problems(&view, &all),
        [
            "a>b: 20 % of packets are lost",
            "a>c: wrong MTU: packets over 1400 bytes are dropped, but containers send up to 1450; \
             raise the MTU of the links between the nodes, or create the network with --opt \
             com.docker.network.driver.mtu=1400",
            "b: 3 routes are missing",
            "b>c: no response: UDP port 4789 is blocked between 192.0.2.2 and 192.0.2.3, in one or \
             both directions",
            "c>b: no response: UDP port 4789 is blocked between 192.0.2.3 and 192.0.2.2, in one or \
             both directions",
        ]
    );
}

#[test]
fn an_unresponsive_tunnel_is_reported_with_its_state() {
    let mut view = view();
    for name in ["a", "b"] {
        report_keys(&mut view, name);
    }
    let silent = |peer: &str, tunnel: TunnelCheck| PathCheck {
        answered: 0,
        measured_mtu: 0,
        tunnel: Some(tunnel),
        ..good(peer)
    };
    let none = TunnelCheck { generation: 1, ..TunnelCheck::default() };
    let mut all = answers();
    *path_to(&mut all, "a", "b") = silent("b", none.clone());
    *path_to(&mut all, "b", "a") = silent("a", none.clone());
    *path_to(&mut all, "a", "c") = silent("c", none.clone());
    let port = encryption_port(ENCRYPTION_PORTS_DEFAULT, 1);
    assert_eq!(
        list_problems(&view, &all),
        [
            format!(
                "a>b: no handshake: UDP port {port} is blocked between 192.0.2.1 and 192.0.2.2, in \
                 one or both directions"
            ),
            "a>c: no handshake: c has not published a key yet".to_owned(),
            format!(
                "b>a: no handshake: UDP port {port} is blocked between 192.0.2.2 and 192.0.2.1, in \
                 one or both directions"
            ),
        ]
    );
    // The other side reports what happened to the packets.
    let drops = BTreeMap::from([("wrong-key".to_owned(), 3)]);
    *path_to(&mut all, "b", "a") = silent("a", TunnelCheck { drops, ..none.clone() });
    let reported = list_problems(&view, &all);
    assert!(reported[0].starts_with("a>b: wrong key: b drops traffic from a"), "{reported:?}");
    assert!(reported[2].starts_with("b>a: wrong key: b drops traffic from a"), "{reported:?}");
    let old = TunnelCheck { handshake_age: Some(Millis(61_500)), ..none.clone() };
    *path_to(&mut all, "a", "b") = silent("b", old);
    let reported = list_problems(&view, &all);
    assert!(reported[0].contains("although the last handshake was 61 s ago"), "{reported:?}");
    // The node's own diagnosis comes first, even if packets get through.
    let problem = TunnelCheck { problem: "the device is down".into(), ..none };
    *path_to(&mut all, "a", "b") = PathCheck { tunnel: Some(problem), ..good("b") };
    assert_eq!(list_problems(&view, &all)[0], "a>b: the device is down");
    path_to(&mut all, "a", "b").measured_mtu = 1_300;
    assert!(list_problems(&view, &all)[0].starts_with("a>b: wrong MTU: packets over 1300 bytes"));
}

fn report_keys(view: &mut Snapshot, name: &str) {
    let node = view.node(node_id(name)).unwrap();
    let id = node.id;
    let mut description = node.description.clone();
    let keys = [(1, NetworkKey([name.as_bytes()[0]; 32]))].into();
    description.data_path.encryption = Some(NodeEncryption { keys, ..NodeEncryption::default() });
    let description = Box::new(description);
    apply(view, ChangeAuthor::Dispatch, Change::DescribeNode { id, description });
}

#[test]
fn nat_is_reported_on_both_sides() {
    let view = view();
    let mut all = answers();
    for (node, peer) in [("a", "b"), ("b", "a")] {
        *path_to(&mut all, node, peer) = PathCheck { answered: 0, measured_mtu: 0, ..good(peer) };
    }
    let elsewhere: IpAddr = [198, 51, 100, 7].into();
    all.get_mut(&node_id("b")).unwrap().as_mut().unwrap().unknown_senders = vec![elsewhere];
    let reported = list_problems(&view, &all);
    assert_eq!(reported.len(), 2, "{reported:?}");
    for text in reported {
        assert!(
            text.contains("NAT between the nodes: b receives packets from 198.51.100.7"),
            "{text}"
        );
        assert!(text.contains("none from 192.0.2.1 (a)"), "{text}");
    }
    // If every peer responds, the sender must be another host.
    let mut all = answers();
    all.get_mut(&node_id("b")).unwrap().as_mut().unwrap().unknown_senders = vec![elsewhere];
    let reported = list_problems(&view, &all);
    assert_eq!(reported.len(), 1);
    assert!(
        reported[0].starts_with("b: dropping packets for this network from 198.51.100.7"),
        "{reported:?}"
    );
}

#[test]
fn unresponsive_nodes_and_missing_peers_are_reported() {
    let view = view();
    let mut all = answers();
    all.remove(&node_id("c"));
    all.insert(node_id("b"), Err("it did not respond within 15 s".into()));
    let check = all.get_mut(&node_id("a")).unwrap().as_mut().unwrap();
    check.paths.retain(|path| path.node != node_id("b"));
    assert_eq!(
        list_problems(&view, &all),
        [
            "a>b: it is missing from the peer list; this should be fixed within seconds",
            "a>c: node c is down",
            "b: it did not respond within 15 s",
            "c: it is down",
        ]
    );
}

#[test]
fn a_condition_names_the_peer_and_is_stable() {
    let view = view();
    let bad = |name: &str, problem| BadPath { network: NETWORK, node: node_id(name), problem };
    let all = [bad("b", PathProblem::Silent), bad("c", PathProblem::TooLarge(1_450))];
    let network = view.network(NETWORK).unwrap();
    let condition = path_condition(&view, &all).unwrap();
    assert_eq!(condition.code, ConditionCode::PeerPath);
    assert_eq!(
        condition.message,
        "b (ingress): no response over the data path; c (ingress): packets of 1450 bytes are \
         dropped"
    );
    assert_eq!(path_condition(&view, &[]), None);
    assert_eq!(
        paths_on(&view, network, node_id("a"), &all[1..]),
        ["c: packets of 1450 bytes are dropped"]
    );
}
