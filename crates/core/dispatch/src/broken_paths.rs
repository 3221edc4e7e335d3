//! Groups the bad paths that nodes report by their cause, so that each cause is one problem.
//!
//! Both ends report a path, and a port that is blocked on one node breaks the paths to all of its
//! peers. Paths therefore form a group if they fail in the same way, use the same transport, and
//! are connected through their nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::{BadPath, BrokenPath, NetworkId, NodeId, PathProblem, ServiceId};

use crate::network_check::{Transport, vxlan_port, wireguard_ports};
use crate::reachability::shortened;

/// Two nodes, the lower ID first.
type Pair = [NodeId; 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Symptom {
    Silent,
    NetworksSilent,
    TooLarge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Failure {
    transport: Transport,
    symptom: Symptom,
}

/// What is known about the failure of one pair, or of a whole group.
#[derive(Debug, Default)]
struct Findings {
    pairs: BTreeSet<Pair>,
    networks: BTreeSet<NetworkId>,
    /// The sizes of the packets that are dropped.
    sizes: BTreeSet<u32>,
    services: BTreeSet<ServiceId>,
}

pub(crate) struct PathGroups<'a> {
    view: &'a Snapshot,
    found: BTreeMap<Failure, BTreeMap<Pair, Findings>>,
}

impl<'a> PathGroups<'a> {
    pub(crate) fn new(view: &'a Snapshot, reports: &BTreeMap<NodeId, Vec<BadPath>>) -> Self {
        let mut groups = Self { view, found: BTreeMap::new() };
        let all = reports.iter().flat_map(|(node, all)| all.iter().map(|bad| (*node, bad)));
        let mut all = Vec::from_iter(all);
        all.sort_by_key(|(_, bad)| bad.problem != PathProblem::Silent);

        for (node, bad) in all {
            let Some(findings) = groups.findings(node, bad) else { continue };
            findings.networks.insert(bad.network);
            if let PathProblem::TooLarge(bytes) = bad.problem {
                findings.sizes.insert(bytes);
            }
        }
        groups
    }

    /// Records that a bad path of `node` affects the service.
    pub(crate) fn add_service(&mut self, node: NodeId, bad: &BadPath, service: ServiceId) {
        if let Some(findings) = self.findings(node, bad) {
            findings.services.insert(service);
        }
    }

    fn findings(&mut self, node: NodeId, bad: &BadPath) -> Option<&mut Findings> {
        self.view.node(node).and(self.view.node(bad.node))?;
        let network = self.view.network(bad.network)?;
        let transport = Transport::between(self.view, network, node, bad.node);
        let pair = [node.min(bad.node), node.max(bad.node)];

        // If one end finds the whole transport silent, that explains whatever the other reports.
        let silence = Failure { transport, symptom: Symptom::Silent };
        let is_silent = self.found.get(&silence).is_some_and(|pairs| pairs.contains_key(&pair));
        let symptom = match bad.problem {
            PathProblem::NetworkSilent if !is_silent => Symptom::NetworksSilent,
            PathProblem::TooLarge(_) if !is_silent => Symptom::TooLarge,
            _ => Symptom::Silent,
        };

        let pairs = self.found.entry(Failure { transport, symptom }).or_default();
        Some(
            pairs
                .entry(pair)
                .or_insert_with(|| Findings { pairs: [pair].into(), ..<_>::default() }),
        )
    }

    pub(crate) fn describe(self) -> Vec<BrokenPath> {
        let mut all = Vec::new();
        for (failure, pairs) in self.found {
            let groups = connected(pairs).into_iter();
            all.extend(groups.filter_map(|group| describe(self.view, failure, group)));
        }
        all
    }
}

/// Merges the findings of all pairs that are connected through their nodes.
fn connected(mut pairs: BTreeMap<Pair, Findings>) -> Vec<Findings> {
    let mut by_node: BTreeMap<NodeId, Vec<Pair>> = BTreeMap::new();
    for pair in pairs.keys() {
        for node in pair {
            by_node.entry(*node).or_default().push(*pair);
        }
    }

    let mut groups = Vec::new();
    while let Some((_, mut unvisited)) = by_node.pop_first() {
        let mut group = Findings::default();
        while let Some(pair) = unvisited.pop() {
            let Some(findings) = pairs.remove(&pair) else { continue };
            group.pairs.extend(findings.pairs);
            group.networks.extend(findings.networks);
            group.sizes.extend(findings.sizes);
            group.services.extend(findings.services);
            unvisited.extend(pair.iter().filter_map(|node| by_node.remove(node)).flatten());
        }
        groups.push(group);
    }
    groups
}

fn describe(view: &Snapshot, failure: Failure, group: Findings) -> Option<BrokenPath> {
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in group.pairs.iter().flatten() {
        *counts.entry(*node).or_default() += 1;
    }
    let node = *counts.keys().min_by_key(|id| (Reverse(counts[*id]), view.node_name(**id)))?;

    let between = describe_pairs(view, node, &group.pairs);
    let ports = describe_ports(view, failure.transport, node);
    let networks = group.networks.iter().filter_map(|id| view.network(*id));
    let networks = listed(networks.map(|network| network.spec.name.clone()));
    let what = match failure.symptom {
        Symptom::Silent => "no response".to_owned(),
        Symptom::NetworksSilent => format!("no response on network {networks}"),
        Symptom::TooLarge => format!("packets of {} bytes are dropped", group.sizes.first()?),
    };
    let services = group.services.iter().filter_map(|id| view.service(*id));
    let services = listed(services.map(|service| service.spec.name.clone()));
    let effect = match group.services.len() {
        0 => "no service is affected".to_owned(),
        1 => format!("this affects service {services}"),
        _ => format!("this affects services {services}"),
    };

    let hint = match failure.symptom {
        Symptom::Silent => format!("check that {ports} can be reached in both directions, and "),
        Symptom::NetworksSilent => String::new(),
        Symptom::TooLarge => "check the MTU of the links between them, and ".to_owned(),
    };
    Some(BrokenPath {
        node,
        ends: counts.into_keys().collect(),
        services: group.services,
        message: format!("{what} between {between} over {ports}; {effect}"),
        hint: format!("{hint}run `shoal network check`"),
    })
}

/// Names the pairs, or only the peers of `hub` if it is part of every pair.
fn describe_pairs(view: &Snapshot, hub: NodeId, pairs: &BTreeSet<Pair>) -> String {
    if pairs.iter().all(|pair| pair.contains(&hub)) {
        let peers = pairs.iter().flatten().filter(|node| **node != hub);
        let peers = listed(peers.map(|node| view.node_name(*node)));
        return format!("node {} and {peers}", view.node_name(hub));
    }

    let name = |pair: &Pair| {
        let mut names = pair.map(|node| view.node_name(node));
        names.sort();
        names.join(" - ")
    };
    format!("nodes {}", listed(pairs.iter().map(name)))
}

fn describe_ports(view: &Snapshot, transport: Transport, node: NodeId) -> String {
    match transport {
        Transport::Vxlan => format!("UDP port {}", vxlan_port(view)),
        Transport::WireGuard => {
            let [first, second] = wireguard_ports(view);
            format!("UDP ports {} and {}", first.min(second), first.max(second))
        }
        Transport::SiteTunnel => {
            let port = view.node(node).map_or(0, |node| node.description.data_path.far_port);
            format!("UDP port {port} of the tunnel between sites")
        }
    }
}

fn listed(names: impl Iterator<Item = String>) -> String {
    shortened(BTreeSet::from_iter(names).into_iter(), ", ")
}
