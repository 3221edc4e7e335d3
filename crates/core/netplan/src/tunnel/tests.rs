//! Tests encrypted networks next to plain ones, and that incremental updates give the same state as
//! a full one.

use base::Id;
use proptest::prelude::*;
use types::{
    EndpointPart, LocalEncryption, LocalNodePart, NetworkDriver, NetworkMapUpdate, PeerEncryption,
};

use super::*;
use crate::mesh::MeshSubnets;
use crate::node_addresses::node_mac;
use crate::state::SurplusPolicy;

fn id<T: From<Id>>(number: u128) -> T {
    T::from(Id::from_u128(number).unwrap())
}

fn network(number: u8, encrypted: bool) -> NetworkPart {
    NetworkPart {
        id: id(u128::from(number)),
        name: format!("net{number}"),
        driver: NetworkDriver::Overlay,
        vni: 4096 + u32::from(number),
        mtu: 1370,
        ingress: number == 9,
        internal: false,
        encrypted,
        subnets: vec![(format!("10.0.{number}.0/24").parse().unwrap(), [10, 0, number, 1].into())],
        options: Default::default(),
        config_from: String::new(),
        plugin: String::new(),
    }
}

fn peer(network: u8, number: u32, address: u8) -> PeerPart {
    PeerPart {
        network: id(u128::from(network)),
        node: id(100 + u128::from(number)),
        name: format!("n{number}"),
        number,
        address: [192, 0, 2, address].into(),
        mtu: 0,
        encryption: Some(PeerEncryption {
            keys: [(1, NetworkKey([number as u8; 32]))].into(),
            sends_with: 1,
            is_down: false,
        }),
    }
}

fn endpoint(network: u8, number: u32) -> EndpointPart {
    EndpointPart {
        network: id(u128::from(network)),
        task: id(1000 + u128::from(network) * 100 + u128::from(number)),
        service: None,
        node: id(100 + u128::from(number)),
        number,
        v4: Some([10, 0, network, number as u8].into()),
        v6: None,
        names: Vec::new(),
        serving: true,
        is_abandoned: false,
        own_ports: Vec::new(),
    }
}

fn own(number: u32) -> LocalNodePart {
    LocalNodePart {
        address: None,
        node: id(100),
        number,
        data_path_port: 4789,
        encryption: LocalEncryption::default(),
    }
}

fn far_map(numbers: &BTreeSet<u32>) -> types::site::FarMap {
    let peer = |number: &u32| types::site::FarPeer {
        address: None,
        node: id(100 + u128::from(*number)),
        name: format!("n{number}"),
        number: *number,
        key: None,
        endpoint: None,
        is_far: true,
        is_relay: false,
        is_manager: false,
    };
    types::site::FarMap { port: 2377, is_relay: false, peers: numbers.iter().map(peer).collect() }
}

fn planner() -> NetworkPlanner {
    let links = MeshSubnets {
        v4: "100.64.0.0/20".parse().unwrap(),
        v6: "fd00:5368::/112".parse().unwrap(),
    };
    NetworkPlanner::new(links, "gw")
}

fn elements(planner: &NetworkPlanner, scope: NamespaceId, set: &str) -> Vec<Vec<u8>> {
    let all = planner.desired(scope).and_then(|wanted| wanted.elements.get(set));
    all.into_iter().flat_map(BTreeMap::keys).map(|key| key.to_vec()).collect()
}

#[test]
fn a_node_with_a_smaller_link_than_the_network_limits_its_own_encrypted_packets() {
    let mut planner = planner();
    planner.set_underlay_mtu(1280);
    planner.update(&NetworkMapUpdate {
        full: true,
        own: Some(own(1)),
        networks: vec![network(2, true)],
        peers: vec![peer(2, 2, 12)],
        endpoints: vec![endpoint(2, 2)],
        ..NetworkMapUpdate::default()
    });
    let routes = &planner.desired(NamespaceId::Overlay(id(2))).unwrap().routes;
    let route = routes.iter().find(|(key, _)| key.net == "10.0.2.2/32".parse().unwrap());
    assert_eq!(route.unwrap().1.mtu, 1150);
}

#[test]
fn an_encrypted_network_uses_the_tunnel_and_the_host_drops_its_plaintext() {
    let mut planner = planner();
    let update = NetworkMapUpdate {
        full: true,
        own: Some(own(1)),
        networks: vec![network(1, false), network(2, true)],
        peers: vec![peer(1, 2, 12), peer(2, 2, 12), peer(2, 3, 13)],
        ..NetworkMapUpdate::default()
    };
    planner.update(&update);
    let at = |planner: &NetworkPlanner, network: u8, number| {
        let wanted = planner.desired(NamespaceId::Overlay(id(u128::from(network)))).unwrap();
        wanted.forwarding.get(&node_mac(number)).copied()
    };
    assert_eq!(at(&planner, 1, 2), Some([192, 0, 2, 12].into()));
    assert_eq!(at(&planner, 2, 2), Some([10, 0, 0, 2].into()));
    assert_eq!(elements(&planner, NamespaceId::Host, set::SEALED), [[0, 0x10, 2, 0]]);
    assert_eq!(elements(&planner, NamespaceId::Host, set::VNIS).len(), 2);
    let members = elements(&planner, NamespaceId::Host, set::MEMBERS4);
    assert_eq!(members, [[192, 0, 2, 12, 0, 0x10, 1, 0]]);
    let tunnel = planner.desired(NamespaceId::Tunnel).unwrap();
    assert!(tunnel.addresses.contains(&("lo".into(), "10.0.0.1/32".parse().unwrap())));
    assert_eq!(elements(&planner, NamespaceId::Tunnel, set::MEMBERS4).len(), 2);
    assert!(tunnel.routes.is_empty(), "no generation is chosen yet");
    let changes = planner.set_generations([(2, 1), (3, 2), (7, 1)].into());
    assert_eq!(changes[&NamespaceId::Tunnel].routes.len(), 2);
    let links: Vec<String> = planner
        .desired(NamespaceId::Tunnel)
        .unwrap()
        .routes
        .values()
        .filter_map(|to| to.link.map(|link| link.to_string()))
        .collect();
    assert_eq!(links, ["wg1", "wg0"]);
    // The route to a node that leaves is removed at once.
    let gone =
        NetworkMapUpdate { removed_peers: vec![(id(2), id(103))], ..NetworkMapUpdate::default() };
    let changes = planner.update(&gone);
    assert_eq!(changes[&NamespaceId::Tunnel].routes_gone.len(), 1);
    assert_eq!(planner.tunnel_nodes().into_keys().collect::<Vec<_>>(), [2]);
    let last = NetworkMapUpdate { removed_networks: vec![id(2)], ..NetworkMapUpdate::default() };
    planner.update(&last);
    assert!(planner.desired(NamespaceId::Tunnel).is_none() && !planner.is_tunnelled());
    assert!(elements(&planner, NamespaceId::Host, set::SEALED).is_empty());
}

#[test]
fn the_first_of_two_peers_with_the_same_key_wins() {
    let mut planner = planner();
    let mut twin = peer(2, 3, 13);
    twin.encryption = peer(2, 2, 12).encryption;
    let update = NetworkMapUpdate {
        full: true,
        own: Some(own(1)),
        networks: vec![network(2, true)],
        peers: vec![peer(2, 2, 12), twin],
        ..NetworkMapUpdate::default()
    };
    planner.update(&update);
    let nodes = planner.tunnel_nodes();
    assert_eq!(nodes[&2].encryption.keys.len(), 1);
    assert!(nodes[&3].encryption.keys.is_empty() && nodes[&3].doubles.contains(&1));
}

#[test]
fn containers_cannot_reach_the_tunnels_ports() {
    let mut planner = planner();
    planner.update(&NetworkMapUpdate { own: Some(own(1)), ..NetworkMapUpdate::default() });
    let guarded = elements(&planner, NamespaceId::Mesh, set::GUARDED);
    assert_eq!(guarded, [[17, 0, 0, 0, 0x12, 0xb9, 0, 0], [17, 0, 0, 0, 0x12, 0xba, 0, 0]]);
    planner.set_managers(&["192.0.2.1:2377".parse().unwrap()].into());
    assert_eq!(elements(&planner, NamespaceId::Mesh, set::GUARDED).len(), 3);
}

/// A change to one of three networks, one of them the ingress network, or to one of three peers.
#[derive(Clone, Debug)]
enum Step {
    /// A network exists, encrypted or not, or is removed.
    Network(u8, Option<bool>),
    /// A peer joins the network at an address, or leaves it.
    Peer(u8, u32, Option<u8>),
    Endpoint(u8, u32, bool),
    Own(u32),
    /// These peers are in other sites.
    Far(BTreeSet<u32>),
    Uses(BTreeMap<u32, u32>),
}

fn step() -> impl Strategy<Value = Step> {
    let number = || prop_oneof![Just(1u8), Just(2), Just(9)];
    prop_oneof![
        (number(), prop::option::of(any::<bool>())).prop_map(|(n, e)| Step::Network(n, e)),
        (number(), 2u32..5, prop::option::of(1u8..4)).prop_map(|(n, p, a)| Step::Peer(n, p, a)),
        (number(), 2u32..5, any::<bool>()).prop_map(|(n, p, there)| Step::Endpoint(n, p, there)),
        (10u32..12).prop_map(Step::Own),
        prop::collection::btree_set(2u32..5, 0..3).prop_map(Step::Far),
        prop::collection::btree_map(2u32..5, 1u32..3, 0..4).prop_map(Step::Uses),
    ]
}

/// The full state that the steps add up to.
#[derive(Default)]
struct Model {
    own: u32,
    far: BTreeSet<u32>,
    networks: BTreeMap<u8, bool>,
    peers: BTreeMap<(u8, u32), u8>,
    endpoints: BTreeSet<(u8, u32)>,
    uses: BTreeMap<u32, u32>,
}

impl Model {
    fn as_update(&self) -> NetworkMapUpdate {
        NetworkMapUpdate {
            full: true,
            own: Some(own(self.own)),
            far: Some(far_map(&self.far)),
            networks: self.networks.iter().map(|(n, e)| network(*n, *e)).collect(),
            peers: self.peers.iter().map(|((n, p), a)| peer(*n, *p, *a)).collect(),
            endpoints: self.endpoints.iter().map(|(n, p)| endpoint(*n, *p)).collect(),
            ..NetworkMapUpdate::default()
        }
    }

    /// Applies a step, and returns it as an incremental update.
    fn apply(&mut self, step: &Step) -> NetworkMapUpdate {
        let mut update = NetworkMapUpdate::default();
        match step {
            Step::Network(number, Some(encrypted)) => {
                self.networks.insert(*number, *encrypted);
                update.networks.push(network(*number, *encrypted));
            }
            Step::Network(number, None) => {
                self.networks.remove(number);
                self.peers.retain(|(network, _), _| network != number);
                self.endpoints.retain(|(network, _)| network != number);
                update.removed_networks.push(id(u128::from(*number)));
            }
            Step::Peer(number, peer, address) if self.networks.contains_key(number) => {
                match address {
                    Some(address) => {
                        self.peers.insert((*number, *peer), *address);
                        update.peers.push(self::peer(*number, *peer, *address));
                    }
                    None => {
                        self.peers.remove(&(*number, *peer));
                        let key = (id(u128::from(*number)), id(100 + u128::from(*peer)));
                        update.removed_peers.push(key);
                    }
                }
            }
            Step::Endpoint(number, peer, there) if self.networks.contains_key(number) => {
                let part = endpoint(*number, *peer);
                if *there {
                    self.endpoints.insert((*number, *peer));
                    update.endpoints.push(part);
                } else {
                    self.endpoints.remove(&(*number, *peer));
                    update.removed_endpoints.push((part.network, part.task));
                }
            }
            Step::Own(number) => {
                self.own = *number;
                update.own = Some(own(*number));
            }
            Step::Far(far) => {
                self.far.clone_from(far);
                update.far = Some(far_map(far));
            }
            Step::Uses(uses) => self.uses.clone_from(uses),
            Step::Peer(..) | Step::Endpoint(..) => {}
        }
        update
    }
}

fn scopes(planner: &NetworkPlanner) -> Vec<NamespaceId> {
    let overlays = planner.networks().map(|part| NamespaceId::Overlay(part.id));
    let all = overlays.chain([NamespaceId::Mesh, NamespaceId::Host]);
    all.chain(planner.is_tunnelled().then_some(NamespaceId::Tunnel)).collect()
}

/// Leaves out empty sets.
fn whole(planner: &NetworkPlanner, scope: NamespaceId) -> Option<DesiredState> {
    let mut wanted = planner.desired(scope)?.clone();
    wanted.elements.retain(|_, elements| !elements.is_empty());
    Some(wanted)
}

/// Updates `held`, the state of each namespace, and checks that `changes` covers every difference.
fn follow(
    held: &mut BTreeMap<NamespaceId, DesiredState>,
    changes: &NamespaceChanges,
    planner: &NetworkPlanner,
) {
    held.retain(|scope, _| planner.desired(*scope).is_some());
    for scope in scopes(planner) {
        let wanted = planner.desired(scope).unwrap();
        let Some(before) = held.get_mut(&scope) else {
            held.insert(scope, wanted.clone());
            continue;
        };
        let differing = wanted.changes_from(before, SurplusPolicy::Remove);
        let output = changes.get(&scope).cloned().unwrap_or_default();
        for (key, _) in &differing.routes {
            assert!(output.routes.iter().any(|(output, _)| output == key), "{scope:?} {key:?}");
        }
        for key in &differing.routes_gone {
            assert!(output.routes_gone.contains(key), "{scope:?} {key:?}");
        }
        for (key, _) in &differing.forwarding {
            assert!(output.forwarding.iter().any(|(output, _)| output == key), "{scope:?} {key:?}");
        }
        for key in &differing.addresses_gone {
            assert!(output.addresses_gone.contains(key), "{scope:?} {key:?}");
        }
        let edits = differing.edits.len() + differing.later.len();
        assert!(output.edits.len() + output.later.len() >= edits, "{scope:?}");
        *before = wanted.clone();
    }
}

proptest! {
    #[test]
    fn incremental_updates_equal_a_full_update(steps in prop::collection::vec(step(), 1..40)) {
        let mut known = Model { own: 10, ..Model::default() };
        let mut stepwise = planner();
let mut held = BTreeMap::new();
        let changes = stepwise.update(&known.as_update());
        follow(&mut held, &changes, &stepwise);
        for step in steps {
            let update = known.apply(&step);
            let changes = match &step {
                Step::Uses(uses) => stepwise.set_generations(uses.clone()),
                _ => stepwise.update(&update),
            };
            follow(&mut held, &changes, &stepwise);
            let mut fresh = planner();
            fresh.update(&known.as_update());
            fresh.set_generations(known.uses.clone());
            prop_assert_eq!(scopes(&stepwise), scopes(&fresh));
            for scope in scopes(&fresh) {
                prop_assert_eq!(whole(&stepwise, scope), whole(&fresh, scope), "{:?}", step);
            }
            for scope in scopes(&stepwise) {
                let forwarding = &stepwise.desired(scope).unwrap().forwarding;
                let far = forwarding.iter().filter(|it| known.far.contains(&it.0[5].into()));
                for (mac, to) in far {
                    prop_assert_eq!(*to, tunnel_v4(mac[5].into()), "a far peer is sent cleartext");
                }
            }
            let sealed = elements(&fresh, NamespaceId::Host, set::SEALED);
            prop_assert_eq!(sealed.len(), known.networks.values().filter(|e| **e).count());
        }
    }
}
