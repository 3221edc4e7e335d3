//! The parts of one network, ordered by their last change.
//!
//! Every part appears in the log exactly once, as does every removal that a session may not have
//! seen yet.
//!
//! Every node is a member of the ingress network, but two nodes without tasks on it never exchange
//! traffic. In a large cluster, such a node therefore gets a sparse view: only the peers that have
//! tasks.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::{
    NetworkMapUpdate, NetworkPart, NodeId, PeerPart, ServiceId, ServicePart, TaskId, limits,
};

use super::parts;

/// Removals that are kept for lagging sessions. A session that missed an older one gets a full
/// update.
const REMOVALS_MAX: usize = 50_000;

/// Identifies the part that changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PartKey {
    Network,
    Peer(NodeId),
    Service(ServiceId),
    Endpoint(TaskId),
}

/// A part with the number of its last change.
#[derive(Debug)]
struct Versioned<T> {
    at: u64,
    part: T,
}

/// The state of a task that decides whether it gets new connections. Its addresses and names are
/// read when it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndpointEntry {
    pub(crate) node: NodeId,
    /// The node's number. Zero if it has none or is gone, so that nothing routes there.
    pub(crate) number: u32,
    pub(crate) service: Option<ServiceId>,
    /// Changes with an external endpoint's names and addresses, and with a task's own ports.
    pub(crate) version: u64,
    /// The task is running and should keep running.
    pub(crate) running: bool,
    /// Its node is down, and the task is no longer wanted.
    pub(crate) is_abandoned: bool,
    /// Its node is suspected.
    pub(crate) suspected: bool,
}

/// How many of a service's tasks could serve, and how many of those are on suspected nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ServingCounts {
    running: u32,
    suspected: u32,
}

impl ServingCounts {
    /// If every candidate is on a suspected node, suspicion is ignored so that the service keeps
    /// some endpoints.
    fn all_suspected(self) -> bool {
        self.running == self.suspected
    }
}

/// The node that changes are listed for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receiver {
    /// `None` stands for any node that isn't suspected.
    pub(crate) node: Option<NodeId>,
    pub(crate) is_sparse: bool,
}

/// The journal of one network.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    network: Option<Versioned<NetworkPart>>,
    peers: BTreeMap<NodeId, Versioned<Option<PeerPart>>>,
    services: BTreeMap<ServiceId, Versioned<ServicePart>>,
    endpoints: BTreeMap<TaskId, Versioned<EndpointEntry>>,
    counts: BTreeMap<Option<ServiceId>, ServingCounts>,
    tasks_on: BTreeMap<NodeId, u32>,
    /// When each member without tasks lost its last one, if it ever had any.
    vacated: BTreeMap<NodeId, u64>,
    removed: BTreeMap<PartKey, u64>,
    /// The removed endpoints that had closed their connections.
    closed: BTreeSet<PartKey>,
    log: BTreeMap<u64, PartKey>,
    floor: u64,
    last: u64,
}

impl Journal {
    pub(crate) fn members(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    /// The members that have tasks on the network.
    pub(crate) fn members_with_tasks(&self) -> impl Iterator<Item = NodeId> {
        self.tasks_on.keys().copied()
    }

    pub(crate) fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// `true` if some members have a sparse view.
    fn is_large(&self) -> bool {
        self.is_ingress() && self.peers.len() > limits::FULL_MESH_NODES_MAX
    }

    fn is_ingress(&self) -> bool {
        self.network.as_ref().is_some_and(|kept| kept.part.ingress)
    }

    pub(crate) fn is_per_node(&self) -> bool {
        self.network.as_ref().is_some_and(|kept| kept.part.driver.is_per_node())
    }

    /// `true` if the node knows only the peers with tasks, and only they know it.
    pub(crate) fn is_sparse_for(&self, node: NodeId) -> bool {
        self.is_large() && self.tasks_on(node) == 0
    }

    /// Sessions that are behind this point have missed removals.
    pub(crate) fn floor(&self) -> u64 {
        self.floor
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    pub(crate) fn mtu(&self) -> u32 {
        self.network.as_ref().map_or(0, |kept| kept.part.mtu)
    }

    pub(crate) fn tasks_on(&self, node: NodeId) -> u32 {
        self.tasks_on.get(&node).copied().unwrap_or(0)
    }

    pub(crate) fn set_network(&mut self, part: NetworkPart, at: u64) -> bool {
        let old = self.network.as_ref();
        if old.is_some_and(|kept| kept.part == part) {
            return false;
        }
        self.log(PartKey::Network, old.map(|kept| kept.at), at);
        self.network = Some(Versioned { at, part });
        true
    }

    /// A member isn't announced to others until its address is known.
    pub(crate) fn set_peer(&mut self, node: NodeId, part: Option<PeerPart>, at: u64) -> bool {
        let old = self.peers.get(&node);
        if old.is_some_and(|kept| kept.part == part) {
            return false;
        }
        self.log(PartKey::Peer(node), old.map(|kept| kept.at), at);
        self.peers.insert(node, Versioned { at, part });
        true
    }

    pub(crate) fn remove_peer(&mut self, node: NodeId, at: u64) -> bool {
        let Some(old) = self.peers.remove(&node) else { return false };
        self.vacated.remove(&node);
        self.log_removal(PartKey::Peer(node), old.at, at);
        true
    }

    pub(crate) fn set_service(
        &mut self,
        id: ServiceId,
        part: Option<ServicePart>,
        at: u64,
    ) -> bool {
        let old = self.services.get(&id);
        if old.map(|kept| &kept.part) == part.as_ref() {
            return false;
        }
        let before = old.map(|kept| kept.at);
        match (part, before) {
            (Some(part), _) => {
                self.log(PartKey::Service(id), before, at);
                self.services.insert(id, Versioned { at, part });
            }
            (None, Some(before)) => {
                self.services.remove(&id);
                self.log_removal(PartKey::Service(id), before, at);
            }
            (None, None) => {}
        }
        true
    }

    pub(crate) fn set_endpoint(&mut self, id: TaskId, entry: EndpointEntry, at: u64) -> bool {
        let old = self.endpoints.get(&id).map(|kept| (kept.at, kept.part));
        if old.is_some_and(|(_, part)| part == entry) {
            return false;
        }
        self.log(PartKey::Endpoint(id), old.map(|(at, _)| at), at);
        self.endpoints.insert(id, Versioned { at, part: entry });
        let old = old.map(|(_, part)| part);
        if old.map(|part| part.node) != Some(entry.node) {
            old.inspect(|part| self.count_task(part.node, -1));
            self.count_task(entry.node, 1);
        }
        self.recount(old, Some(entry));
        true
    }

    /// The node that it was on, when it was there.
    pub(crate) fn remove_endpoint(
        &mut self,
        view: &Snapshot,
        id: TaskId,
        at: u64,
    ) -> Option<NodeId> {
        let old = self.endpoints.remove(&id)?;
        // The task may have been deleted by the time that a session is sent this removal.
        if view.task(id).is_some_and(|task| task.status.has_closed_connections) {
            self.closed.insert(PartKey::Endpoint(id));
        }
        self.log_removal(PartKey::Endpoint(id), old.at, at);
        self.count_task(old.part.node, -1);
        self.recount(Some(old.part), None);
        Some(old.part.node)
    }

    fn count_task(&mut self, node: NodeId, by: i32) {
        let count = self.tasks_on.entry(node).or_default();
        let had_tasks = *count > 0;
        *count = count.saturating_add_signed(by);
        let has_tasks = *count > 0;
        if !has_tasks {
            self.tasks_on.remove(&node);
        }
        if had_tasks == has_tasks || !self.is_ingress() {
            return;
        }
        // The node enters or leaves the sparse view.
        let at = self.last + 1;
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let before = std::mem::replace(&mut peer.at, at);
        self.log(PartKey::Peer(node), Some(before), at);
        match has_tasks {
            true => self.vacated.remove(&node),
            false => self.vacated.insert(node, at),
        };
    }

    /// Updates the counts for one task. If that changes whether suspicion applies, all of the
    /// service's tasks on suspected nodes are logged as changed.
    fn recount(&mut self, old: Option<EndpointEntry>, new: Option<EndpointEntry>) {
        let Some(service) = old.or(new).map(|entry| entry.service) else { return };
        let counts = self.counts.entry(service).or_default();
        let before = *counts;
        if let Some(entry) = old.filter(|entry| entry.running) {
            counts.running -= 1;
            counts.suspected -= u32::from(entry.suspected);
        }
        if let Some(entry) = new.filter(|entry| entry.running) {
            counts.running += 1;
            counts.suspected += u32::from(entry.suspected);
        }
        let now = *counts;
        if now == ServingCounts::default() {
            self.counts.remove(&service);
        }
        let concerned = before.suspected.max(now.suspected) > 0;
        if concerned && before.all_suspected() != now.all_suspected() {
            self.log_suspected(service);
        }
    }

    fn log_suspected(&mut self, service: Option<ServiceId>) {
        let concerned = |entry: &EndpointEntry| entry.service == service && entry.suspected;
        let tasks: Vec<(TaskId, u64)> = self
            .endpoints
            .iter()
            .filter(|(_, kept)| concerned(&kept.part))
            .map(|(id, kept)| (*id, kept.at))
            .collect();
        for (id, before) in tasks {
            let at = self.last + 1;
            self.log(PartKey::Endpoint(id), Some(before), at);
            if let Some(kept) = self.endpoints.get_mut(&id) {
                kept.at = at;
            }
        }
    }

    /// `true` if `node` may open connections to a task. It always may to its own tasks: if it is
    /// suspected, the problem lies between it and this manager.
    fn serves(&self, entry: &EndpointEntry, node: Option<NodeId>) -> bool {
        let counts = self.counts.get(&entry.service).copied().unwrap_or_default();
        entry.running && (!entry.suspected || Some(entry.node) == node || counts.all_suspected())
    }

    fn log(&mut self, key: PartKey, before: Option<u64>, at: u64) {
        if let Some(before) = before.or_else(|| self.removed.remove(&key)) {
            self.log.remove(&before);
        }
        self.log.insert(at, key);
        self.last = self.last.max(at);
    }

    fn log_removal(&mut self, key: PartKey, before: u64, at: u64) {
        self.log(key, Some(before), at);
        self.removed.insert(key, at);
        if self.removed.len() > REMOVALS_MAX {
            self.forget_oldest();
        }
    }

    /// Drops the older half of the removals, so that this doesn't run again at once.
    fn forget_oldest(&mut self) {
        let mut ages: Vec<(u64, PartKey)> =
            self.removed.iter().map(|(key, at)| (*at, *key)).collect();
        ages.sort_unstable();
        for (at, key) in ages.into_iter().take(REMOVALS_MAX / 2) {
            self.removed.remove(&key);
            self.closed.remove(&key);
            self.log.remove(&at);
            self.floor = at;
        }
    }

    /// All parts of the sparse view.
    fn sparse_keys(&self) -> impl Iterator<Item = PartKey> {
        std::iter::once(PartKey::Network)
            .chain(self.members_with_tasks().map(PartKey::Peer))
            .chain(self.services.keys().copied().map(PartKey::Service))
            .chain(self.endpoints.keys().copied().map(PartKey::Endpoint))
    }

    /// Appends the peers by which the receiver's view differs from the other view.
    pub(crate) fn append_view_change(&self, receiver: Receiver, update: &mut NetworkMapUpdate) {
        let Some(network) = &self.network else { return };
        for (peer, kept) in self.peers.iter().filter(|(peer, _)| Some(**peer) != receiver.node) {
            if !receiver.is_sparse {
                update.peers.extend(kept.part.clone());
            } else if self.tasks_on(*peer) == 0 {
                update.removed_peers.push((network.part.id, *peer));
            }
        }
    }

    /// Appends the changes after `reported` to the update, or everything if that is `None`.
    pub(crate) fn append_changes(
        &self,
        view: &Snapshot,
        Receiver { node, is_sparse }: Receiver,
        reported: Option<u64>,
        update: &mut NetworkMapUpdate,
    ) {
        let Some(network) = &self.network else { return };
        let id = network.part.id;
        let from = reported.map_or(0, |reported| reported + 1);
        // For a per-node network, a node only needs its own external endpoints.
        let concerns = |key: &PartKey| match key {
            _ if !network.part.driver.is_per_node() => true,
            PartKey::Network => true,
            PartKey::Peer(_) | PartKey::Service(_) => false,
            PartKey::Endpoint(task) => match self.endpoints.get(task) {
                Some(kept) => kept.part.service.is_none() && Some(kept.part.node) == node,
                None => view.network(id).is_some_and(|network| network.spec.attachable),
            },
        };
        let keys: &mut dyn Iterator<Item = PartKey> = match reported {
            // Most of the log is about peers that this node is not told about.
            None if is_sparse => &mut self.sparse_keys(),
            _ => &mut self.log.range(from..).map(|(_, key)| *key),
        };
        for key in keys.filter(concerns) {
            match key {
                PartKey::Network => {
                    update.networks.extend(self.network.as_ref().map(|kept| kept.part.clone()));
                }
                PartKey::Peer(peer) if Some(peer) == node => {}
                PartKey::Peer(peer)
                    if is_sparse && self.tasks_on(peer) == 0 && self.peers.contains_key(&peer) =>
                {
                    if self.vacated.get(&peer).is_some_and(|at| *at >= from) {
                        update.removed_peers.push((id, peer));
                    }
                }
                PartKey::Peer(peer) => match self.peers.get(&peer).map(|kept| &kept.part) {
                    Some(Some(part)) => update.peers.push(part.clone()),
                    // Its address is not known, or it is gone.
                    _ if reported.is_some() => update.removed_peers.push((id, peer)),
                    _ => {}
                },
                PartKey::Service(service) => match self.services.get(&service) {
                    Some(kept) => update.services.push(kept.part.clone()),
                    None if reported.is_some() => update.removed_services.push((id, service)),
                    None => {}
                },
                PartKey::Endpoint(task) => {
                    let entry = self.endpoints.get(&task).map(|kept| kept.part);
                    let part = entry.and_then(|entry| {
                        parts::endpoint(view, &network.part, task, self.serves(&entry, node))
                    });
                    match part {
                        Some(part) => update.endpoints.push(part),
                        None if reported.is_some() => {
                            update.removed_endpoints.push((id, task));
                            update
                                .closed_endpoints
                                .extend(self.closed.get(&key).map(|_| (id, task)));
                        }
                        None => {}
                    }
                }
            }
        }
    }
}
