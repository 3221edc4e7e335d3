//! Tests that any series of incremental updates equals a full update, and that suspicion never
//! leaves a service without endpoints.

#![allow(clippy::unwrap_used)] // helpers of tests, outside a test function

mod access;
mod costs;
mod large;
mod urgency;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use base::{Id, IdGenerator};
use network_map::{NetworkMap, SentNetworkMap};
use slices::{SliceReader, SliceUpdate};
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot, StateEvent};
use testkit::{fixture, node_id, service_id};
use types::{
    Attachment, DataPath, EndpointPart, LocalNodePart, NetworkAttachment, NetworkConnection,
    NetworkId, NetworkKey, NetworkMapUpdate, NetworkPart, NetworkSpec, NodeEncryption, NodeId,
    PeerEncryption, PeerPart, ServiceEndpoint, ServiceId, ServicePart, Subnet, TaskId, TaskNetwork,
    TaskState, TaskStatus, VirtualAddress,
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// A state, the network map that follows it, and each node's session.
struct World {
    view: Snapshot,
    network_map: NetworkMap,
    sessions: BTreeMap<NodeId, Session>,
    /// The nodes that the map has reported as dirty since the last `send_updates`.
    dirty: BTreeSet<NodeId>,
    next_address: u32,
}

/// Both ends of a session.
#[derive(Default)]
struct Session {
    sent: SentNetworkMap,
    reader: SliceReader,
    copy: NodeCopy,
    /// The last update, as it was sent.
    message: wire::v1::SliceUpdate,
}

impl Session {
    /// Starts a new session, in which the node keeps its slices.
    fn reconnect(&mut self, declines_web: bool) {
        let inventory = wire::v1::SliceInventory::from(&self.reader.inventory());
        self.sent = SentNetworkMap::new(Some(inventory.try_into().unwrap()), declines_web);
    }
}

/// One node's copy of the network map.
#[derive(Debug, Default, PartialEq)]
struct NodeCopy {
    own: Option<LocalNodePart>,
    networks: BTreeMap<NetworkId, NetworkPart>,
    peers: BTreeMap<(NetworkId, NodeId), PeerPart>,
    services: BTreeMap<(NetworkId, ServiceId), ServicePart>,
    endpoints: BTreeMap<(NetworkId, TaskId), EndpointPart>,
    web: types::web::WebChanges,
    far: types::site::FarMap,
}

impl NodeCopy {
    fn apply(&mut self, update: NetworkMapUpdate) {
        if update.full {
            *self = Self::default();
        }
        self.own = update.own.or(self.own.take());
        self.far = update.far.unwrap_or_else(|| self.far.clone());
        self.web.extend(update.web);
        self.web.retain(|_, part| part.is_some());
        for id in update.removed_networks {
            self.networks.remove(&id);
            self.peers.retain(|(network, _), _| *network != id);
            self.services.retain(|(network, _), _| *network != id);
            self.endpoints.retain(|(network, _), _| *network != id);
        }
        update.removed_peers.iter().for_each(|key| drop(self.peers.remove(key)));
        update.removed_services.iter().for_each(|key| drop(self.services.remove(key)));
        update.removed_endpoints.iter().for_each(|key| drop(self.endpoints.remove(key)));
        self.networks.extend(update.networks.into_iter().map(|part| (part.id, part)));
        self.peers.extend(update.peers.into_iter().map(|part| ((part.network, part.node), part)));
        let services = update.services.into_iter();
        self.services.extend(services.map(|part| ((part.network, part.service), part)));
        let endpoints = update.endpoints.into_iter();
        self.endpoints.extend(endpoints.map(|part| ((part.network, part.task), part)));
    }
}

fn id<T: From<Id>>(number: u128) -> T {
    T::from(Id::from_u128(number).unwrap())
}

impl World {
    fn new() -> Self {
        let view = fixture(
            "now 12:00:00
             node a ready
             node b ready
             node c ready
             node d ready
             service web replicas=1
             service db replicas=1",
        )
        .view;
        let mut world = Self {
            view,
            network_map: NetworkMap::default(),
            sessions: BTreeMap::new(),
            dirty: BTreeSet::new(),
            next_address: 10,
        };
        world.network_map.rebuild(&world.view);
        // The fixture gives every node the number 1.
        for (name, number) in NODES.into_iter().zip(2..) {
            world.apply(
                ChangeAuthor::Allocator,
                Change::SetNodeNumber { id: node_id(name), number },
            );
            let mut node = (**world.view.node(node_id(name)).unwrap()).clone();
            node.status.address = format!("192.0.2.{number}");
            let id = node.id;
            let status = node.status;
            world.apply(ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
            world.sessions.insert(node_id(name), Default::default());
        }
        world
    }

    fn apply(&mut self, author: ChangeAuthor, change: Change) {
        let stamp = EntryStamp { index: self.view.index() + 1, time: self.view.time() };
        let mut events: Vec<StateEvent> = Vec::new();
        let atom = ChangeSet { author, changes: vec![change] };
        self.view.apply(stamp, &atom, &mut events).unwrap();
        events.iter().for_each(|event| self.network_map.apply_event(&self.view, event));
    }

    fn make_network(&mut self, number: u8, ingress: bool) -> NetworkId {
        self.make_network_with(number, ingress, &[])
    }

    fn make_network_with(&mut self, number: u8, ingress: bool, options: &[&str]) -> NetworkId {
        let network: NetworkId = id(1_000 + u128::from(number));
        let name = format!("net{number}");
        let attachable = !ingress;
        let options = options.iter().map(|key| ((*key).to_owned(), String::new())).collect();
        let spec = NetworkSpec {
            name,
            ingress,
            attachable,
            ipv4: true,
            options,
            ..NetworkSpec::default()
        };
        let spec = Arc::new(spec);
        self.apply(ChangeAuthor::Api, Change::CreateNetwork { id: network, spec });
        let net = format!("10.{number}.0.0/16").parse().unwrap();
        let gateway = format!("10.{number}.0.1").parse().unwrap();
        let subnets = vec![Subnet { net, range: None, gateway, cursor: 0 }];
        let vni = 4_096 + u32::from(number);
        let change = Change::AllocateNetwork { id: network, vni, mtu: 1_450, subnets };
        self.apply(ChangeAuthor::Allocator, change);
        network
    }

    /// Attaches a service and gives it a virtual address.
    fn attach(&mut self, service: &str, network: NetworkId) {
        let old = self.view.service(service_id(service)).unwrap();
        let mut spec = (*old.spec).clone();
        let target = network.to_string();
        spec.task.networks.push(NetworkAttachment { target, ..NetworkAttachment::default() });
        let id = old.id;
        let expect = old.meta.spec_version;
        self.apply(ChangeAuthor::Api, Change::UpdateService { id, expect, spec: Arc::new(spec) });
        let mut endpoint = self.view.service(id).unwrap().endpoint.as_deref().cloned();
        let v4 = Some(self.address(network));
        let vip = VirtualAddress { network, v4, v6: None };
        endpoint.get_or_insert_with(ServiceEndpoint::default).vips.push(vip);
        let endpoint = endpoint.map(Arc::new);
        self.apply(ChangeAuthor::Allocator, Change::SetEndpoint { service: id, endpoint });
    }

    fn address(&mut self, network: NetworkId) -> Ipv4Addr {
        self.next_address += 1;
        let std::net::IpAddr::V4(first) = self.view.network(network).unwrap().subnets[0].gateway
        else {
            panic!("an IPv4 network")
        };
        Ipv4Addr::from(u32::from(first) + self.next_address)
    }

    /// A task of a service on a node, attached to all networks of the service.
    fn start(&mut self, service: &str, node: &str, seed: u128) -> TaskId {
        let service = Arc::clone(self.view.service(service_id(service)).unwrap());
        let before: Vec<TaskId> = self.view.tasks().map(|task| task.id).collect();
        let slot = u32::try_from(before.len()).unwrap() + 1;
        self.apply(
            ChangeAuthor::Orchestrator,
            Change::CreateTasks {
                service: service.id,
                revision: service.revision,
                seed,
                desired: TaskState::Running,
                slots: vec![(slot, slot)],
                nodes: Vec::new(),
            },
        );
        let task = self.view.tasks().find(|task| !before.contains(&task.id)).unwrap().id;
        let networks: Vec<NetworkId> =
            service.spec.task.networks.iter().map(|item| item.target.parse().unwrap()).collect();
        let attachments = networks
            .into_iter()
            .map(|network| Attachment { network, v4: Some(self.address(network)), v6: None })
            .collect();
        let network = TaskNetwork { attachments, ..TaskNetwork::default() };
        self.apply(ChangeAuthor::Allocator, Change::AttachTasks(vec![(task, network)]));
        let pair = vec![(task, node_id(node))];
        self.apply(ChangeAuthor::Scheduler, Change::AssignTasks(pair));
        task
    }

    fn describe(&mut self, name: &str, change: impl FnOnce(&mut DataPath)) {
        let id = node_id(name);
        let mut description = self.view.node(id).unwrap().description.clone();
        change(&mut description.data_path);
        let description = Box::new(description);
        self.apply(ChangeAuthor::Dispatch, Change::DescribeNode { id, description });
    }

    fn report_keys(&mut self, name: &str, keys: &[(u32, u8)], sends_with: u32) {
        let keys = keys.iter().map(|(of, byte)| (*of, NetworkKey([*byte; 32]))).collect();
        let output = NodeEncryption { keys, sends_with, ..NodeEncryption::default() };
        self.describe(name, |path| path.encryption = Some(output));
    }

    fn report(&mut self, task: TaskId, state: TaskState) {
        let status = TaskStatus { state, ..TaskStatus::default() };
        self.apply(ChangeAuthor::Dispatch, Change::ReportTasks(vec![(task, status)]));
    }

    /// Sends a session its next update, and returns the parts that this changes on the node.
    fn update(&mut self, node: NodeId, session: &mut Session) -> Option<NetworkMapUpdate> {
        self.dirty.extend(self.network_map.take_dirty(&self.view).into_keys());
        let update = self.network_map.update(&self.view, node, &mut session.sent);
        session.message = update.as_ref().map(Into::into).unwrap_or_default();
        update?;

        let received = SliceUpdate::try_from(session.message.clone()).unwrap();
        let update = session.reader.apply(received).unwrap();
        session.copy.apply(update.clone());
        Some(update)
    }

    /// Updates every dirty session, and compares each node's copy with a full update.
    fn send_updates(&mut self) {
        self.dirty.extend(self.network_map.take_dirty(&self.view).into_keys());
        let dirty = std::mem::take(&mut self.dirty);
        let mut sessions = std::mem::take(&mut self.sessions);
        for (node, session) in &mut sessions {
            if dirty.contains(node) || session.copy.own.is_none() {
                self.update(*node, session);
            }
            let mut fresh = Session::default();
            assert!(self.update(*node, &mut fresh).unwrap().full);
            assert_eq!(session.copy, fresh.copy, "node {node}");
        }
        self.sessions = sessions;
    }

    /// Sends a node one network ahead of the others, after which it has all of that network.
    fn check_partial_update(&mut self, node: NodeId, network: NetworkId) {
        let mut fresh = Session::default();
        self.update(node, &mut fresh);
        let Some(session) = self.sessions.get_mut(&node).filter(|it| it.sent.has_started()) else {
            return;
        };

        let map = &self.network_map;
        if let Some(update) =
            map.partial_update(&self.view, node, &mut session.sent, &[network].into())
        {
            session.copy.apply(session.reader.apply(update).unwrap());
        }
        let tasks = |copy: &NodeCopy| {
            Vec::from_iter(copy.endpoints.keys().copied().filter(|(id, _)| *id == network))
        };
        assert_eq!(tasks(&session.copy), tasks(&fresh.copy));
        let peers = |copy: &NodeCopy| {
            Vec::from_iter(copy.peers.keys().copied().filter(|(id, _)| *id == network))
        };
        assert_eq!(peers(&session.copy), peers(&fresh.copy));
        assert_eq!(session.copy.networks.get(&network), fresh.copy.networks.get(&network));
    }

    /// Replaces the leader. The new one has yet to send anything.
    fn fail_over(&mut self) {
        let suspected = self.network_map.suspected();
        self.network_map = NetworkMap::default();
        self.network_map.rebuild(&self.view);
        suspected.iter().for_each(|node| self.network_map.set_suspected(&self.view, *node, true));
        self.sessions.values_mut().for_each(|session| session.reconnect(false));
    }

    /// A removed node gets no more updates.
    fn remove_node(&mut self, name: &str) {
        self.apply(ChangeAuthor::Api, Change::RemoveNode(node_id(name)));
        self.sessions.remove(&node_id(name));
    }

    fn map_of(&self, node: &str) -> &NodeCopy {
        &self.sessions[&node_id(node)].copy
    }

    fn serving(&self, node: &str) -> usize {
        self.map_of(node).endpoints.values().filter(|endpoint| endpoint.serving).count()
    }
}

#[test]
fn a_node_receives_only_the_networks_of_its_tasks() {
    let mut world = World::new();
    let item = world.make_network(1, false);
    let two = world.make_network(2, false);
    world.attach("web", item);
    world.attach("db", two);
    let first = world.start("web", "a", 1);
    world.start("web", "b", 2);
    world.start("db", "c", 3);
    world.report(first, TaskState::Running);
    world.send_updates();
    let networks = |node: &str| world.map_of(node).networks.keys().copied().collect::<Vec<_>>();
    assert_eq!((networks("a"), networks("c"), networks("d")), (vec![item], vec![two], vec![]));
    let a = world.map_of("a");
    assert_eq!(a.peers.keys().map(|(_, node)| *node).collect::<Vec<_>>(), [node_id("b")]);
    assert_eq!(a.endpoints.len(), 2, "its own and the other's");
    assert_eq!(world.serving("b"), 1, "only the one that runs");
    let names = &a.endpoints[&(item, first)].names;
    assert_eq!(names[0], format!("web.1.{first}"));
    assert_eq!(a.services[&(item, service_id("web"))].name, "web");

    world.report(first, TaskState::Failed);
    world.send_updates();
    assert!(world.map_of("a").networks.is_empty(), "its last task there is over");
    assert!(world.map_of("b").peers.is_empty());
}

#[test]
fn only_a_task_that_has_closed_its_connections_is_marked_as_closed() {
    let mut world = World::new();
    let network = world.make_network(1, false);
    world.attach("web", network);
    let [closed, rebooted, _] =
        [("a", 1), ("a", 2), ("b", 3)].map(|(on, seed)| world.start("web", on, seed));
    let mut session = Session::default();
    world.update(node_id("b"), &mut session);

    let state = TaskState::Shutdown;
    let status = TaskStatus { state, has_closed_connections: true, ..TaskStatus::default() };
    world.apply(ChangeAuthor::Dispatch, Change::ReportTasks(vec![(closed, status)]));
    world.report(rebooted, state);

    let update = world.update(node_id("b"), &mut session).unwrap();
    let removed = BTreeSet::from_iter(update.removed_endpoints);
    assert_eq!(removed, [(network, closed), (network, rebooted)].into());
    assert_eq!(update.closed_endpoints, [(network, closed)].into());
}

#[test]
fn every_node_takes_part_in_the_ingress_network() {
    let mut world = World::new();
    let ingress = world.make_network(1, true);
    world.send_updates();
    for node in NODES {
        assert_eq!(world.map_of(node).peers.len(), NODES.len() - 1, "{node}");
        assert!(world.map_of(node).networks[&ingress].ingress);
    }
}

#[test]
fn keys_are_sent_only_on_encrypted_networks() {
    let mut world = World::new();
    let plain = world.make_network(1, false);
    let secret = world.make_network_with(2, false, &["encrypted"]);
    world.attach("web", plain);
    world.attach("db", secret);
    for (seed, (service, node)) in
        [("web", "a"), ("web", "b"), ("db", "a"), ("db", "b"), ("web", "c")].into_iter().enumerate()
    {
        world.start(service, node, seed as u128 + 1);
    }
    world.send_updates();
    assert!(world.map_of("a").networks[&secret].encrypted);
    assert!(!world.map_of("a").networks[&plain].encrypted);
    let key_of = |world: &World, node: &str, network, peer: &str| {
        world.map_of(node).peers.get(&(network, node_id(peer))).map(|part| part.encryption.clone())
    };
    assert_eq!(key_of(&world, "a", secret, "b"), Some(None), "not said yet");
    world.report_keys("b", &[(1, 7)], 1);
    world.report_keys("c", &[(1, 8)], 1);
    world.send_updates();
    let output = |keys: &[(u32, u8)], sends_with| PeerEncryption {
        keys: keys.iter().map(|(of, byte)| (*of, NetworkKey([*byte; 32]))).collect(),
        sends_with,
        is_down: false,
    };
    assert_eq!(key_of(&world, "a", secret, "b"), Some(Some(output(&[(1, 7)], 1))));
    assert_eq!(key_of(&world, "a", plain, "b"), Some(None), "of no use there");
    assert_eq!(key_of(&world, "a", plain, "c"), Some(None));
    assert_eq!(key_of(&world, "a", secret, "c"), None, "it is not on that network");
    assert_eq!(key_of(&world, "c", plain, "b"), Some(None));

    // Every node learns that new keys are wanted, and gets each key as soon as it is reported.
    world.apply(ChangeAuthor::Api, Change::RotateNetworkKey { expect: 1 });
    world.send_updates();
    for node in NODES {
        assert_eq!(world.map_of(node).own.as_ref().unwrap().encryption.generation, 2, "{node}");
    }
    world.report_keys("b", &[(1, 7), (2, 9)], 1);
    world.send_updates();
    assert_eq!(key_of(&world, "a", secret, "b"), Some(Some(output(&[(1, 7), (2, 9)], 1))));

    // A rotation doesn't wait for a node that is down, so its peers have to know.
    for state in [types::NodeState::Down, types::NodeState::Ready] {
        let id = node_id("b");
        let status = types::NodeStatus { state, ..world.view.node(id).unwrap().status.clone() };
        world.apply(ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
        world.send_updates();
        let keys = key_of(&world, "a", secret, "b").flatten().unwrap();
        assert_eq!(keys.is_down, state == types::NodeState::Down);
    }

    // The next update takes a removed node's keys away, though its task is still known.
    world.remove_node("b");
    world.send_updates();
    assert_eq!(key_of(&world, "a", secret, "b"), None);
}

#[test]
fn endpoints_of_a_removed_node_are_resent_as_not_serving() {
    for suspected in [false, true] {
        let mut world = World::new();
        let networks = [world.make_network(1, true), world.make_network(2, false)];
        world.attach("web", networks[1]);
        let tasks = [("a", 1), ("b", 2)].map(|(node, seed)| {
            let task = world.start("web", node, seed);
            world.report(task, TaskState::Running);
            task
        });
        let view = world.view.clone();
        world.network_map.set_suspected(&view, node_id("b"), suspected);
        world.send_updates();
        let number = view.node(node_id("b")).unwrap().number;
        assert_eq!(world.map_of("a").endpoints[&(networks[1], tasks[1])].number, number);
        world.remove_node("b");
        world.send_updates();
        let known = world.map_of("a");
        let part = &known.endpoints[&(networks[1], tasks[1])];
        assert_eq!((part.number, part.serving), (0, false), "suspected: {suspected}");
        assert!(known.endpoints[&(networks[1], tasks[0])].serving);
        assert!(!known.peers.keys().any(|(_, node)| *node == node_id("b")));
    }
}

#[test]
fn an_encrypted_network_leaves_room_for_the_tunnel_at_each_peer() {
    let mut world = World::new();
    let secret = world.make_network_with(1, false, &["encrypted"]);
    world.attach("web", secret);
    world.start("web", "a", 1);
    world.start("web", "b", 2);
    for (address, mtu, want) in
        [("192.0.2.1", 1_580, 0), ("192.0.2.1", 1_500, 1_370), ("fd00::1", 1_500, 1_370)]
    {
        world.describe("b", |path| {
            path.address = address.parse().ok();
            path.mtu = mtu;
        });
        world.send_updates();
        assert_eq!(world.map_of("a").peers[&(secret, node_id("b"))].mtu, want, "{address} {mtu}");
    }
}

#[test]
fn a_node_behind_nat_sends_keepalives() {
    let mut world = World::new();
    world.make_network(1, true);
    let mut keepalive = |output: &str, seen: &str, routes: &[&str]| {
        world.describe("a", |path| {
            path.address = output.parse().ok();
            path.routes = routes.iter().map(|net| net.parse().unwrap()).collect();
        });
        let id = node_id("a");
        let mut status = world.view.node(id).unwrap().status.clone();
        status.address = seen.to_owned();
        world.apply(ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
        world.send_updates();
        world.map_of("a").own.as_ref().unwrap().encryption.keepalive
    };
    assert!(!keepalive("192.0.2.1", "192.0.2.1", &["192.0.2.0/24"]));
    assert!(!keepalive("192.0.2.1", "::ffff:192.0.2.1", &[]));
    assert!(keepalive("10.0.0.5", "203.0.113.7", &["10.0.0.0/24"]));
    let both = ["10.0.0.0/24", "192.0.2.0/24"];
    assert!(!keepalive("10.0.0.5", "192.0.2.1", &both), "it has a network for its data path");
    assert!(!keepalive("10.0.0.5", "127.0.0.1", &[]), "a manager to itself");
    assert!(!keepalive("10.0.0.5", "2001:db8::1", &[]), "it has addresses of both families");
    assert!(!keepalive("", "192.0.2.1", &[]), "it has not said one");
}

#[test]
fn a_suspected_node_stops_serving_unless_it_is_the_last() {
    let mut world = World::new();
    let network = world.make_network(1, false);
    world.attach("web", network);
    for (seed, node) in ["a", "b"].into_iter().enumerate() {
        let task = world.start("web", node, seed as u128 + 1);
        world.report(task, TaskState::Running);
    }
    world.send_updates();
    assert_eq!(world.serving("a"), 2);
    let view = world.view.clone();
    world.network_map.set_suspected(&view, node_id("b"), true);
    world.send_updates();
    assert_eq!(world.serving("a"), 1);
    assert_eq!(world.serving("b"), 2, "a silent node may still hear, and reaches its own task");
    world.network_map.set_suspected(&view, node_id("a"), true);
    world.send_updates();
    assert_eq!(world.serving("a"), 2, "silence empties no service");
    world.network_map.set_suspected(&view, node_id("a"), false);
    world.send_updates();
    assert_eq!(world.serving("a"), 1);
}

#[test]
fn suspicion_applies_to_all_slices_of_a_service_together() {
    let mut world = World::new();
    let network = world.make_network(1, false);
    world.attach("web", network);
    let nodes = std::iter::repeat_n("b", 70).chain(["c", "a"]);
    let tasks = Vec::from_iter(nodes.zip(1..).map(|(node, seed)| world.start("web", node, seed)));
    tasks[..71].iter().for_each(|task| world.report(*task, TaskState::Running));

    world.network_map.set_suspected(&world.view, node_id("b"), true);
    world.send_updates();
    assert_eq!(world.serving("a"), 1);

    world.report(tasks[70], TaskState::Failed);
    world.send_updates();
    assert_eq!(world.serving("a"), 70);

    world.report(tasks[71], TaskState::Running);
    world.send_updates();
    assert_eq!(world.serving("a"), 1);
}

#[test]
fn a_connected_task_has_its_own_names_but_no_service() {
    let mut world = World::new();
    let back = world.make_network(1, false);
    let front = world.make_network(2, false);
    world.attach("web", back);
    let task = world.start("web", "a", 1);
    world.report(task, TaskState::Running);
    world.send_updates();
    assert!(!world.map_of("a").networks.contains_key(&front));
    let v4 = Some(world.address(front));
    let attachment = Attachment { network: front, v4, v6: None };
    let connection = Box::new(NetworkConnection { attachment, aliases: vec!["db".into()] });
    world.apply(ChangeAuthor::Allocator, Change::ConnectTask { task, connection });
    world.send_updates();
    let known = world.map_of("a");
    let part = &known.endpoints[&(front, task)];
    assert_eq!((part.service, part.v4, part.serving), (None, v4, true));
    assert_eq!(part.names.last().unwrap(), "db");
    assert!(known.endpoints[&(back, task)].service.is_some());
    assert!(!world.map_of("b").networks.contains_key(&front));
    world.apply(ChangeAuthor::Allocator, Change::DisconnectTask { task, network: front });
    world.send_updates();
    assert!(!world.map_of("a").networks.contains_key(&front), "its node takes no part any more");
    assert!(world.map_of("a").endpoints.contains_key(&(back, task)));
}

fn external_endpoint(number: u128, node: &str, name: &str, network: NetworkId, host: u8) -> Change {
    let attachment = Attachment { network, v4: Some([10, 1, 9, host].into()), v6: None };
    let connections = vec![NetworkConnection { attachment, aliases: vec!["store".into()] }];
    let node = node_id(node);
    let names = vec![name.into()];
    Change::SetExternalEndpoint(Box::new(types::ExternalEndpoint {
        id: id(number),
        node,
        version: 0,
        names,
        connections,
    }))
}

#[test]
fn an_external_endpoint_is_sent_renamed_and_removed_with_its_node() {
    let mut world = World::new();
    let network = world.make_network(1, false);
    world.apply(ChangeAuthor::Allocator, external_endpoint(1, "a", "app", network, 1));
    for name in ["db", "renamed"] {
        world.apply(ChangeAuthor::Allocator, external_endpoint(2, "b", name, network, 2));
        world.send_updates();
        assert_eq!(world.map_of("a").endpoints[&(network, id(2))].names, [name, "store"]);
        state::verify(&world.view).unwrap();
    }
    assert!(world.map_of("c").networks.is_empty());

    // The node waits for an update with the record's version, even if that changes nothing else.
    world.apply(ChangeAuthor::Allocator, external_endpoint(2, "b", "renamed", network, 2));
    world.send_updates();
    assert_eq!(world.sessions[&node_id("b")].message.index, world.view.index());

    world.apply(ChangeAuthor::Api, Change::RemoveNode(node_id("b")));
    world.sessions.remove(&node_id("b"));
    world.send_updates();
    assert_eq!((world.map_of("a").endpoints.len(), world.map_of("a").peers.len()), (1, 0));
    assert_eq!(world.view.address_owner(network, [10, 1, 9, 2].into()), None);
    state::verify(&world.view).unwrap();
}

#[test]
fn an_external_endpoint_keeps_its_resources_until_its_node_is_lost() {
    let mut world = World::new();
    let network = world.make_network(1, false);
    let ingress = world.make_network(2, true);
    world.apply(ChangeAuthor::Allocator, external_endpoint(1, "a", "app", network, 1));
    for (author, change, reason) in [
        (
            ChangeAuthor::Allocator,
            external_endpoint(1, "b", "app", network, 2),
            "not a standalone container on node",
        ),
        (ChangeAuthor::Allocator, external_endpoint(2, "b", "db", network, 1), "address 10.1.9.1"),
        (
            ChangeAuthor::Allocator,
            external_endpoint(2, "b", "db", ingress, 2),
            "not manually attachable",
        ),
        (ChangeAuthor::Api, Change::RemoveNetwork(network), "in use by container app on node a"),
    ] {
        let stamp = EntryStamp { index: world.view.index() + 1, time: world.view.time() };
        let rejection = world.view.apply(stamp, &ChangeSet::one(author, change), &mut Vec::new());
        let fault = rejection.unwrap_err().to_fault();
        assert!(fault.message.contains(reason), "{fault}");
    }
    let status = types::NodeStatus { state: types::NodeState::Down, ..Default::default() };
    world.apply(ChangeAuthor::Dispatch, Change::SetNodeStatus { id: node_id("a"), status });
    world.apply(ChangeAuthor::Api, Change::RemoveNetwork(network));
    assert_eq!(world.view.external_endpoints().count(), 0);
    state::verify(&world.view).unwrap();
}

#[test]
fn incremental_updates_equal_a_full_update() {
    for seed in 1..=40 {
        let mut world = World::new();
        let mut random = IdGenerator::new(seed);
        let of = |number: u8| if number == 3 { vec!["encrypted"] } else { Vec::new() };
        let networks: Vec<NetworkId> = (1..=3)
            .map(|number| world.make_network_with(number, number == 1, &of(number)))
            .collect();
        let mut tasks: Vec<TaskId> = Vec::new();
        world.attach("web", networks[1]);
        for step in 0..60_u128 {
            let there: Vec<&str> = NODES
                .into_iter()
                .filter(|name| world.sessions.contains_key(&node_id(name)))
                .collect();
            let pick = random.random_below(there.len() as u64);
            let node = there[usize::try_from(pick).unwrap()];
            let task = (!tasks.is_empty())
                .then(|| tasks[usize::try_from(random.random_below(tasks.len() as u64)).unwrap()]);
            let generation = world.view.cluster().unwrap().network_key_generation;
            match (random.random_below(11), task) {
                (10, _) if there.len() > 2 && random.random_below(8) == 0 => {
                    world.remove_node(node)
                }
                (8, _) => {
                    let byte =
                        1 + u8::try_from(pick).unwrap() + 8 * u8::try_from(step / 4).unwrap();
                    world.report_keys(node, &[(generation, byte)], generation);
                }
                (9, _) if random.random_below(3) == 0 => {
                    world.apply(ChangeAuthor::Api, Change::RotateNetworkKey { expect: generation });
                }
                (0, _) if step == 20 => world.attach("db", networks[2]),
                (0..=2, _) | (_, None) => {
                    let service = if random.random_below(2) == 0 { "web" } else { "db" };
                    if world.view.service(service_id(service)).unwrap().endpoint.is_some() {
                        tasks.push(world.start(service, node, step + 1));
                    }
                }
                (3 | 4, Some(task)) => world.report(task, TaskState::Running),
                (5, Some(task)) => {
                    let desired = TaskState::Shutdown;
                    let tasks = vec![task];
                    world.apply(
                        ChangeAuthor::Orchestrator,
                        Change::SetDesiredState { desired, tasks },
                    );
                }
                (6, Some(task)) => world.report(task, TaskState::Shutdown),
                (_, Some(_)) => {
                    let view = world.view.clone();
                    let suspected = random.random_below(2) == 0;
                    world.network_map.set_suspected(&view, node_id(node), suspected);
                }
            }
            match random.random_below(12) {
                0..=3 => world.send_updates(),
                4 => world.fail_over(),
                5 => world.network_map.rebuild(&world.view),
                6..=8 => world.check_partial_update(node_id(node), networks[step as usize % 3]),
                _ => {}
            }
        }
        world.send_updates();

        world.fail_over();
        world.send_updates();
        for (node, Session { message, .. }) in &world.sessions {
            let is_empty = message.slices.is_empty() && message.cleared.is_empty();
            assert!(is_empty, "seed {seed}, node {node}: a new leader derives other slices");
        }
    }
}

#[test]
fn only_a_cluster_with_several_sites_is_sent_far_peers() {
    let mut world = World::new();
    let far_map = |world: &mut World, name: &str| {
        let update = world.update(node_id(name), &mut Session::default());
        let peers = update.unwrap().far.unwrap_or_default().peers;
        peers.into_iter().map(|peer| peer.name).collect::<Vec<_>>().join(" ")
    };
    let place = |site| {
        move |path: &mut DataPath| {
            path.address = Some([10, 0, 0, 1].into());
            (path.far_port, path.site) = (2377, site);
        }
    };
    world.describe("a", place(types::site::SiteOrigin::Kept));
    world.describe("b", place(types::site::SiteOrigin::Local));
    assert_eq!(far_map(&mut world, "a"), "");
    world.describe("c", place(types::site::SiteOrigin::Remote));
    assert_eq!(["a", "b", "c"].map(|name| far_map(&mut world, name)), ["c", "c", "a b"]);
    world.send_updates();
    // A release without the tunnel keeps using VXLAN.
    world.describe("c", |path| path.far_port = 0);
    assert_eq!(far_map(&mut world, "a"), "");

    world.fail_over();
    world.send_updates();
    assert!(world.map_of("a").far.peers.is_empty(), "a resumed session drops its old tunnel");
}

#[test]
fn a_node_that_gets_a_task_before_its_number_is_sent_its_networks_again() {
    let mut world = World::new();
    let network = world.make_network(1, false);
    world.attach("web", network);
    let id = node_id("new");
    let node = types::Node { id, number: 0, ..(**world.view.node(node_id("a")).unwrap()).clone() };
    world.apply(ChangeAuthor::Api, Change::CreateNode(Box::new(node)));
    world.start("web", "new", 1);
    let mut session = Session::default();
    assert_eq!(world.update(id, &mut session).unwrap().own, None);

    world.apply(ChangeAuthor::Allocator, Change::SetNodeNumber { id, number: 9 });
    let update = world.update(id, &mut session).unwrap();
    assert!(update.own.is_some() && update.networks.iter().any(|part| part.id == network));
}
