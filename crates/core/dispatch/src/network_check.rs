//! Diagnoses the paths between nodes by combining the reports from both ends.
//!
//! Every path between two members of a network gets a verdict, even if one of them did not respond.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use state::Snapshot;
use types::{
    BadPath, ConditionCode, Network, NetworkCheck, NodeCondition, NodeId, PathCheck, PathProblem,
    TunnelCheck, encryption_port, limits,
};

/// The result of asking one node to check a network, or why there is none.
pub type NodeCheckResult = Result<NetworkCheck, String>;

/// The verdict on the path from a node to a peer. Without a peer, it is about the node's own setup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathVerdict {
    pub node: NodeId,
    pub peer: Option<NodeId>,
    pub found: Option<PathCheck>,
    /// Empty if the path is healthy.
    pub problem: String,
    pub is_peer_down: bool,
}

/// The nodes on a network. Every node is on the ingress network.
#[must_use]
pub fn members(view: &Snapshot, network: &Network) -> BTreeSet<NodeId> {
    match network.spec.ingress {
        true => view.nodes().filter(|node| node.number != 0).map(|node| node.id).collect(),
        false => view.nodes_on_network(network.id).map(|(node, _)| node).collect(),
    }
}

/// `true` if [`members`] has the node.
pub(crate) fn is_member(view: &Snapshot, network: &Network, node: NodeId) -> bool {
    match network.spec.ingress {
        true => view.node(node).is_some_and(|node| node.number != 0),
        false => view.is_on_network(network.id, node),
    }
}

/// Where a node's packets should come from.
#[must_use]
pub fn data_path_address(view: &Snapshot, node: NodeId) -> Option<IpAddr> {
    let node = view.node(node)?;
    node.description.data_path.address.or_else(|| node.status.address.parse().ok())
}

/// Diagnoses all paths of a network. `answers` has an entry for every member that was asked; nodes
/// that are down are not asked.
#[must_use]
pub fn diagnose_paths(
    view: &Snapshot,
    network: &Network,
    answers: &BTreeMap<NodeId, NodeCheckResult>,
) -> Vec<PathVerdict> {
    let members = members(view, network);
    let judge = Diagnoser { view, answers };
    let mut all = Vec::new();
    for node in &members {
        let node = *node;
        let mut own = Vec::new();
        match answers.get(&node) {
            None => own.push("it is down".to_owned()),
            Some(Err(problem)) => own.push(problem.clone()),
            Some(Ok(check)) => {
                own.extend(check.problems.iter().cloned());
                own.extend(judge.unknown_senders(check));
            }
        }
        let verdict = |problem: String| PathVerdict {
            node,
            peer: None,
            found: None,
            problem,
            is_peer_down: false,
        };
        all.extend(own.into_iter().map(verdict));
        let Some(Ok(check)) = answers.get(&node) else { continue };
        let found: BTreeMap<NodeId, &PathCheck> =
            check.paths.iter().map(|path| (path.node, path)).collect();
        for peer in members.iter().copied().filter(|peer| *peer != node) {
            let found = found.get(&peer).copied();
            let problem = judge.path(node, peer, found);
            all.push(PathVerdict {
                node,
                peer: Some(peer),
                found: found.cloned(),
                problem,
                is_peer_down: !answers.contains_key(&peer),
            });
        }
    }
    all
}

struct Diagnoser<'a> {
    view: &'a Snapshot,
    answers: &'a BTreeMap<NodeId, NodeCheckResult>,
}

impl Diagnoser<'_> {
    fn path(&self, node: NodeId, peer: NodeId, found: Option<&PathCheck>) -> String {
        if !self.answers.contains_key(&peer) {
            return format!("node {} is down", self.view.node_name(peer));
        }
        let Some(found) = found else {
            return match data_path_address(self.view, peer) {
                None => "its data path address is not known yet".to_owned(),
                Some(_) => "it is missing from the peer list; this should be fixed within seconds"
                    .to_owned(),
            };
        };
        if let Some(tunnel) = &found.tunnel
            && let Some(problem) = self.tunnel(node, peer, found, tunnel)
        {
            return problem;
        }
        if found.answered == 0 {
            return self.no_reply(node, peer);
        }
        if found.measured_mtu < found.wanted_mtu {
            let passes = found.measured_mtu;
            let wanted = found.wanted_mtu;
            return format!(
                "wrong MTU: packets over {passes} bytes are dropped, but containers send up to \
                 {wanted}; raise the MTU of the links between the nodes, or create the network \
                 with --opt com.docker.network.driver.mtu={passes}"
            );
        }
        match found.loss_percent() {
            percent if percent >= LOSS_PERCENT_MIN => format!("{percent} % of packets are lost"),
            _ => String::new(),
        }
    }

    /// Returns the fault that the tunnel shows on an encrypted path; `None` if nothing is wrong
    /// with it.
    fn tunnel(
        &self,
        node: NodeId,
        peer: NodeId,
        found: &PathCheck,
        tunnel: &TunnelCheck,
    ) -> Option<String> {
        // The message for a packet size problem includes the fix.
        if found.answered > 0 && found.measured_mtu < found.wanted_mtu {
            return None;
        }
        if !tunnel.problem.is_empty() {
            return Some(tunnel.problem.clone());
        }
        if found.answered > 0 {
            return None;
        }
        if !tunnel.path.is_empty() {
            return Some(format!("no response on the path between the sites ({})", tunnel.path));
        }
        let own = self.view.node_name(node);
        let other = self.view.node_name(peer);
        let keys = |of: NodeId| self.view.node(of)?.description.data_path.encryption.as_ref();
        for (of, name) in [(node, &own), (peer, &other)] {
            if keys(of).is_none_or(|output| output.keys.is_empty()) {
                return Some(format!("no handshake: {name} has not published a key yet"));
            }
        }
        let Some(age) = tunnel.handshake_age else {
            for (at, name, from) in [(peer, &other, &own), (node, &own, &other)] {
                if self.drops_between(at, node, peer, &WRONG_KEY_DROPS) {
                    return Some(format!(
                        "wrong key: {name} drops traffic from {from} because it is not encrypted \
                         with the key that the managers have on record; restart the daemon on \
                         {from}"
                    ));
                }
            }
            let port = encryption_port(wireguard_ports(self.view), tunnel.generation);
            let own = self.address(node);
            let other = self.address(peer);
            return Some(format!(
                "no handshake: UDP port {port} is blocked between {own} and {other}, in one or \
                 both directions"
            ));
        };
        Some(format!(
            "no response through the tunnel, although the last handshake was {} s ago: check the \
             problems reported for {other}",
            age.0 / 1_000
        ))
    }

    /// `true` if `at`, which is `node` or `peer`, has dropped packets of the other for one of these
    /// causes.
    fn drops_between(&self, at: NodeId, node: NodeId, peer: NodeId, causes: &[&str]) -> bool {
        let other = if at == node { peer } else { node };
        let Some(Ok(check)) = self.answers.get(&at) else { return false };
        let of = |path: &&PathCheck| path.node == other;
        let tunnel = check.paths.iter().find(of).and_then(|path| path.tunnel.as_ref());
        tunnel.is_some_and(|tunnel| {
            causes.iter().any(|cause| tunnel.drops.get(*cause).is_some_and(|count| *count > 0))
        })
    }

    /// Explains a path with no replies, using what the other end saw.
    fn no_reply(&self, node: NodeId, peer: NodeId) -> String {
        for (sender, receiver) in [(node, peer), (peer, node)] {
            let seen = self.unknown_senders_at(receiver);
            if !seen.is_empty() {
                let from = self.view.node_name(sender);
                let at = self.view.node_name(receiver);
                let own = self.address(sender);
                return format!(
                    "NAT between the nodes: {at} receives packets from {seen}, which is not a \
                     node's address, and none from {own} ({from}); give {from} a --data-path-addr \
                     that is not behind NAT, or the label shoal.site=none"
                );
            }
        }
        let port = vxlan_port(self.view);
        let own = self.address(node);
        let other = self.address(peer);
        format!(
            "no response: UDP port {port} is blocked between {own} and {other}, in one or both \
             directions"
        )
    }

    fn unknown_senders_at(&self, node: NodeId) -> String {
        match self.answers.get(&node) {
            Some(Ok(check)) => joined(&check.unknown_senders),
            _ => String::new(),
        }
    }

    /// Reports packets from hosts outside the cluster, unless an unreachable peer explains them.
    fn unknown_senders(&self, check: &NetworkCheck) -> Option<String> {
        // A node that has just moved sends from its new address before the others know it.
        let is_node = |address: &IpAddr| {
            self.view.nodes().any(|node| data_path_address(self.view, node.id) == Some(*address))
        };
        let mut unknown = check.unknown_senders.clone();
        unknown.retain(|address| !is_node(address));
        let seen = joined(&unknown);
        let explained = check.paths.iter().any(|path| path.answered == 0);
        (!seen.is_empty() && !explained).then(|| {
            format!("dropping packets for this network from {seen}, which is not a node's address")
        })
    }

    fn address(&self, node: NodeId) -> String {
        let address = data_path_address(self.view, node);
        address.map_or_else(|| self.view.node_name(node), |address| address.to_string())
    }
}

fn joined(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Describes a node's bad paths, or returns `None` if there are none. The caller should leave out
/// peers that are down, since they say nothing about paths.
#[must_use]
pub fn path_condition(view: &Snapshot, bad: &[BadPath]) -> Option<NodeCondition> {
    let texts: BTreeSet<String> = bad.iter().filter_map(|bad| describe_path(view, bad)).collect();
    let count = texts.len();
    let shown = texts.iter().take(SHOWN_MAX).cloned();
    let mut shown: Vec<String> = shown.collect();
    if count > SHOWN_MAX {
        shown.push(format!("and {} more", count - SHOWN_MAX));
    }
    let message = shown.join("; ");
    (count > 0).then_some(NodeCondition::new(ConditionCode::PeerPath, message))
}

/// The text stays the same as long as the problem does.
fn describe_path(view: &Snapshot, bad: &BadPath) -> Option<String> {
    let peer = view.node(bad.node)?.hostname().to_owned();
    let network = view.network(bad.network)?.spec.name.clone();
    Some(format!("{peer} ({network}): {}", describe_problem(bad.problem)))
}

/// Lists the faults of a node's paths on one network, each with the name of the peer.
#[must_use]
pub fn paths_on(view: &Snapshot, network: &Network, node: NodeId, bad: &[BadPath]) -> Vec<String> {
    let on = bad.iter().filter(|bad| affects(view, node, bad, network));
    let words = |bad: &BadPath| {
        let peer = view.node(bad.node)?.hostname().to_owned();
        Some(format!("{peer}: {}", describe_problem(bad.problem)))
    };
    let mut texts: Vec<String> = on.filter_map(words).collect();
    // Between sites, plain and encrypted networks report the same tunnel.
    texts.sort();
    texts.dedup();
    texts
}

/// `true` if a bad path of `node` also affects `network`, which has these members. A node watches
/// each transport on one network, and reports nothing about the others while that path is silent.
pub(crate) fn affects(view: &Snapshot, node: NodeId, bad: &BadPath, network: &Network) -> bool {
    let transport = |network| Transport::between(view, network, node, bad.node);
    bad.network == network.id
        || bad.problem == PathProblem::Silent
            && is_member(view, network, bad.node)
            && view.network(bad.network).is_some_and(|it| transport(it) == transport(network))
}

/// How a network's packets travel between two nodes. Each has its own ports, and can fail alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Transport {
    Vxlan,
    WireGuard,
    SiteTunnel,
}

impl Transport {
    pub(crate) fn between(view: &Snapshot, network: &Network, node: NodeId, peer: NodeId) -> Self {
        match view.node(node).zip(view.node(peer)) {
            Some((node, peer)) if node.is_far_from(peer) => Self::SiteTunnel,
            _ if network.spec.is_encrypted() => Self::WireGuard,
            _ => Self::Vxlan,
        }
    }
}

pub(crate) fn vxlan_port(view: &Snapshot) -> u32 {
    let port = view.cluster().map(|cluster| cluster.data_path_port).filter(|port| *port != 0);
    port.unwrap_or(u32::from(limits::DATA_PATH_PORT_DEFAULT))
}

pub(crate) fn wireguard_ports(view: &Snapshot) -> [u16; 2] {
    view.cluster().map_or(limits::ENCRYPTION_PORTS_DEFAULT, |cluster| cluster.encryption_ports)
}

pub(crate) fn describe_problem(problem: PathProblem) -> String {
    match problem {
        PathProblem::Silent | PathProblem::NetworkSilent => {
            "no response over the data path".to_owned()
        }
        PathProblem::TooLarge(bytes) => format!("packets of {bytes} bytes are dropped"),
    }
}

/// `true` if the managers know that a node is down, or do not know the node at all.
#[must_use]
pub fn is_down(view: &Snapshot, node: NodeId) -> bool {
    view.node(node).is_none_or(|node| node.is_lost())
}

/// Drop causes which show that the peer uses a different key than it reported.
const WRONG_KEY_DROPS: [&str; 2] = ["wrong-key", "unknown-peer"];

/// Lower loss is put down to chance or a busy node.
const LOSS_PERCENT_MIN: u32 = 3;

/// Paths that a condition names.
const SHOWN_MAX: usize = 4;
