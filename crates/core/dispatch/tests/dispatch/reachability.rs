//! Tests the reasons that a service gets from port conflicts and broken paths.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Id;
use dispatch::ReachabilityProblems;
use state::{Change, ChangeAuthor, Snapshot};
use testkit::{apply, fixture, node_id, service_id};
use types::{
    Attachment, BadPath, ConditionCode, EndpointSpec, NetworkAttachment, NetworkId, NetworkSpec,
    NodeCondition, NodeId, NodeState, PathProblem, PortBinding, PortProtocol, PortSpec,
    PublishMode, Subnet, TaskId, TaskNetwork,
};

/// The messages for these pairs, each of which both ends report.
fn broken_paths(
    view: &Snapshot,
    pairs: &[(&str, &str, NetworkId)],
    problem: PathProblem,
) -> Vec<String> {
    let mut all: BTreeMap<NodeId, Vec<BadPath>> = BTreeMap::new();
    for &(one, other, network) in pairs {
        for [node, peer] in [[one, other], [other, one]] {
            let bad = BadPath { network, node: node_id(peer), problem };
            all.entry(node_id(node)).or_default().push(bad);
        }
    }

    let paths = ReachabilityProblems::new(view, all).broken_paths();
    let mut messages = Vec::from_iter(paths.into_iter().map(|path| path.message));
    messages.sort();
    messages
}

#[test]
fn paths_with_one_cause_are_one_problem_with_its_port_and_services() {
    let view = view();
    let silent = |pairs: &[_]| broken_paths(&view, pairs, PathProblem::Silent);
    assert_eq!(
        silent(&[("a", "b", INGRESS), ("b", "c", INGRESS), ("b", "d", INGRESS)]),
        ["no response between node b and a, c, d over UDP port 4789; this affects service web"]
    );
    assert_eq!(
        silent(&[("a", "b", SECRET), ("b", "c", SECRET), ("a", "c", SECRET)]),
        ["no response between nodes a - b, a - c, b - c over UDP ports 4793 and 4794; no service \
          is affected"]
    );
    assert_eq!(silent(&[("a", "b", INGRESS), ("c", "d", INGRESS)]).len(), 2, "they share no node");
    assert_eq!(silent(&[("a", "b", INGRESS), ("a", "b", SECRET)]).len(), 2, "the ports differ");

    let on_back = |problem| broken_paths(&view, &[("a", "b", BACK)], problem).concat();
    let rest = "between node a and b over UDP port 4789; this affects service web";
    assert_eq!(on_back(PathProblem::NetworkSilent), format!("no response on network back {rest}"));
    let dropped = on_back(PathProblem::TooLarge(1_450));
    assert_eq!(dropped, format!("packets of 1450 bytes are dropped {rest}"));
}

#[test]
fn plain_and_encrypted_networks_share_the_tunnel_between_sites() {
    let mut view = view();
    for name in ["a", "b"] {
        let id = node_id(name);
        let mut description = Box::new(view.node(id).unwrap().description.clone());
        description.data_path.address = Some([192, 0, 2, name.as_bytes()[0]].into());
        description.data_path.far_port = 2_377;
        description.data_path.site = types::site::SiteOrigin::Remote;
        apply(&mut view, ChangeAuthor::Dispatch, Change::DescribeNode { id, description });
    }

    assert_eq!(
        broken_paths(&view, &[("a", "b", SECRET)], PathProblem::Silent),
        ["no response between node a and b over UDP port 2377 of the tunnel between sites; this \
          affects service web"]
    );
}

const BACK: NetworkId = NetworkId(Id::from_u128(77).unwrap());
const INGRESS: NetworkId = NetworkId(Id::from_u128(78).unwrap());
const SECRET: NetworkId = NetworkId(Id::from_u128(79).unwrap());

/// Two tasks of web on the network back, on the nodes a and b; c has none, and db is elsewhere.
fn view() -> Snapshot {
    let mut view = fixture(
        "now 12:00:00
         node a ready
         node b ready
         node c ready
         node d ready
         service db replicas=1
         service web replicas=2
         task db.1 @c running
         task web.1 @a new
         task web.2 @b new",
    )
    .view;
    for (id, name) in [(BACK, "back"), (INGRESS, "ingress"), (SECRET, "secret")] {
        let mut spec = NetworkSpec { name: name.into(), ipv4: true, ..NetworkSpec::default() };
        spec.ingress = id == INGRESS;
        spec.options.extend((id == SECRET).then(|| (NetworkSpec::ENCRYPTED.into(), String::new())));
        apply(&mut view, ChangeAuthor::Api, Change::CreateNetwork { id, spec: Arc::new(spec) });
    }
    let subnets = vec![Subnet::new("10.0.0.0/16".parse().unwrap(), None, None)];
    let change = Change::AllocateNetwork { id: BACK, vni: 4_096, mtu: 1_450, subnets };
    apply(&mut view, ChangeAuthor::Allocator, change);
    let old = Arc::clone(view.service(service_id("web")).unwrap());
    let mut spec = (*old.spec).clone();
    let target = BACK.to_string();
    spec.task.networks.push(NetworkAttachment { target, ..NetworkAttachment::default() });
    let change =
        Change::UpdateService { id: old.id, expect: old.meta.spec_version, spec: Arc::new(spec) };
    apply(&mut view, ChangeAuthor::Api, change);
    let tasks: Vec<TaskId> = view.tasks_of_service(old.id).map(|task| task.id).collect();
    for (number, task) in (10..).zip(tasks) {
        let v4 = Some([10, 0, 0, number].into());
        let attachments = vec![Attachment { network: BACK, v4, v6: None }];
        let network = TaskNetwork { attachments, ..TaskNetwork::default() };
        apply(&mut view, ChangeAuthor::Allocator, Change::AttachTasks(vec![(task, network)]));
    }
    view
}

fn hold(view: &mut Snapshot, node: &str, address: Option<&str>, state: NodeState) {
    let node = Arc::clone(view.node(node_id(node)).unwrap());
    let address = address.map(|address| address.parse().unwrap());
    let ports = vec![PortBinding { protocol: PortProtocol::Tcp, port: 8_080, address }];
    let condition =
        NodeCondition { ports, ..NodeCondition::new(ConditionCode::PortTaken, "words") };
    let status = types::NodeStatus { state, conditions: vec![condition], ..node.status.clone() };
    apply(view, ChangeAuthor::Dispatch, Change::SetNodeStatus { id: node.id, status });
}

fn port(mode: PublishMode, host: &str) -> PortSpec {
    let host = host.to_owned();
    PortSpec { target: 80, published: 8_080, mode, host, ..PortSpec::default() }
}

/// The codes, counts and messages for a service that publishes these ports.
fn reasons_for(
    view: &Snapshot,
    service: &str,
    ports: &[PortSpec],
    bad: &[(&str, BadPath)],
) -> Vec<String> {
    let mut service = (**view.service(service_id(service)).unwrap()).clone();
    let endpoint = EndpointSpec { ports: ports.to_vec(), ..EndpointSpec::default() };
    Arc::make_mut(&mut service.spec).endpoint = Some(endpoint);
    let mut all: BTreeMap<NodeId, Vec<BadPath>> = BTreeMap::new();
    bad.iter().for_each(|(node, bad)| all.entry(node_id(node)).or_default().push(*bad));
    let reasons = ReachabilityProblems::new(view, all).reasons(&service);
    reasons.iter().map(|item| format!("{} {}: {}", item.code, item.count, item.message)).collect()
}

const HELD: &str = "not published on nodes where a host process is using the port: 8080/tcp on";

#[test]
fn port_conflicts_name_the_nodes_that_publish_the_port() {
    let mut view = self::view();
    let mesh = [port(PublishMode::Ingress, "")];
    assert!(reasons_for(&view, "web", &mesh, &[]).is_empty());
    for node in ["a", "c"] {
        hold(&mut view, node, None, NodeState::Ready);
    }
    hold(&mut view, "b", None, NodeState::Down);
    assert_eq!(reasons_for(&view, "web", &mesh, &[]), [format!("port-taken 2: {HELD} a, c")]);
    assert!(reasons_for(&view, "db", &[], &[]).is_empty(), "it publishes nothing");
    let host = [port(PublishMode::Host, "")];
    assert_eq!(reasons_for(&view, "web", &host, &[]), [format!("port-taken 1: {HELD} a")]);
}

#[test]
fn a_port_on_one_address_differs_from_the_wildcard() {
    for (host, held, concerns) in [
        ("192.0.2.1", Some("192.0.2.1"), true),
        ("192.0.2.1", Some("192.0.2.2"), false),
        ("192.0.2.1", None, false),
        ("[fd00::1]", Some("fd00::1"), true),
        ("eth1", Some("192.0.2.1"), true),
        ("eth1", None, false),
        ("", Some("192.0.2.1"), false),
        ("0.0.0.0", None, true),
    ] {
        let mut view = self::view();
        hold(&mut view, "a", held, NodeState::Ready);
        let reported = reasons_for(&view, "web", &[port(PublishMode::Ingress, host)], &[]);
        assert_eq!(!reported.is_empty(), concerns, "{host} {held:?}");
    }
}

#[test]
fn bad_paths_affect_services_with_tasks_at_either_end() {
    let view = self::view();
    let bad = |node, network, problem| BadPath { network, node: node_id(node), problem };
    let silent = |node| bad(node, BACK, PathProblem::Silent);
    assert_eq!(
        reasons_for(&view, "web", &[], &[("a", silent("b")), ("b", silent("a"))]),
        ["bad-path 2: not reachable from every node: a - b (back): no response over the data path"]
    );
    let large = bad("b", BACK, PathProblem::TooLarge(1_450));
    let reported = reasons_for(&view, "web", &[], &[("a", large)]);
    assert!(
        reported[0].ends_with("a - b (back): packets of 1450 bytes are dropped"),
        "{reported:?}"
    );
    // Silence where a transport is watched applies to all of its networks, and nothing else does.
    let affects_web = |bad| !reasons_for(&view, "web", &[], &[("a", bad)]).is_empty();
    assert!(affects_web(bad("b", INGRESS, PathProblem::Silent)));
    assert!(!affects_web(bad("b", SECRET, PathProblem::Silent)), "it has other ports");
    assert!(!affects_web(bad("b", INGRESS, PathProblem::NetworkSilent)));
    assert!(!affects_web(bad("b", INGRESS, PathProblem::TooLarge(1_450))));
    assert!(!affects_web(bad("c", INGRESS, PathProblem::Silent)), "c is not on it");
    assert!(
        reasons_for(&view, "db", &[], &[("a", silent("c"))]).is_empty(),
        "it is not on that network"
    );
}
