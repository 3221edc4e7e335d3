//! Indexes the managers' network map by network: its peers, services and endpoints.
//!
//! After a full update, the tables contain exactly what that update listed.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use types::{
    EndpointPart, NetworkId, NetworkMapUpdate, NetworkPart, NodeId, PeerPart, ServiceId,
    ServicePart, TaskId,
};

use crate::lost_endpoints::LostEndpoint;
use crate::probes::PeerTransport;

/// What the managers have reported about one network.
#[derive(Clone, Debug)]
pub(crate) struct NetworkTable {
    pub(crate) part: NetworkPart,
    /// The MTU of this node's own link, or zero if it is unknown.
    pub(crate) underlay_mtu: u32,
    pub(crate) peers: BTreeMap<NodeId, PeerPart>,
    pub(crate) services: BTreeMap<ServiceId, ServicePart>,
    pub(crate) endpoints: BTreeMap<TaskId, EndpointPart>,
    by_service: BTreeMap<ServiceId, BTreeSet<TaskId>>,
    /// How many endpoints each node has, by its number. Nodes with none are left out.
    pub(crate) hosts: BTreeMap<u32, usize>,
    /// A node has been added to `hosts` or removed from it since this was last reset.
    pub(crate) hosts_changed: bool,
    /// Peers that get no new connections while other backends are available.
    pub(crate) suspected: BTreeSet<PeerTransport>,
    /// The numbers of all nodes in other sites.
    pub(crate) far: BTreeSet<u32>,
    /// The lost endpoints whose addresses these tasks have taken, until the tasks serve.
    pub(crate) predecessors: BTreeMap<TaskId, BTreeSet<LostEndpoint>>,
}

impl NetworkTable {
    pub(crate) fn new(part: NetworkPart) -> Self {
        Self {
            part,
            underlay_mtu: 0,
            peers: BTreeMap::new(),
            services: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            by_service: BTreeMap::new(),
            hosts: BTreeMap::new(),
            hosts_changed: false,
            suspected: BTreeSet::new(),
            far: BTreeSet::new(),
            predecessors: BTreeMap::new(),
        }
    }

    pub(crate) fn endpoints_of(
        &self,
        service: ServiceId,
    ) -> impl Iterator<Item = &EndpointPart> + '_ {
        let tasks = self.by_service.get(&service);
        tasks.into_iter().flatten().filter_map(|task| self.endpoints.get(task))
    }

    pub(crate) fn is_suspected(&self, part: &EndpointPart) -> bool {
        self.suspected.contains(&self.transport_to(part))
    }

    pub(crate) fn transport_to(&self, part: &EndpointPart) -> PeerTransport {
        (part.number, self.part.encrypted)
    }

    /// Suspicion is ignored for a service that would otherwise have no task left.
    pub(crate) fn ignores_suspicion(&self, service: ServiceId) -> bool {
        let mut serving = self.endpoints_of(service).filter(|part| part.serving);
        self.suspected.is_empty() || serving.all(|part| self.is_suspected(part))
    }

    /// Returns a service's tasks, with suspicion applied to whether they take new connections.
    pub(crate) fn effective_endpoints(&self, service: ServiceId) -> Vec<EndpointPart> {
        let all = self.ignores_suspicion(service);
        let judged = |part: &EndpointPart| EndpointPart {
            serving: part.serving && (all || !self.is_suspected(part)),
            ..part.clone()
        };
        self.endpoints_of(service).map(judged).collect()
    }

    pub(crate) fn remove_endpoint(&mut self, task: TaskId) -> Option<EndpointPart> {
        let gone = self.endpoints.remove(&task)?;
        if let Entry::Occupied(mut count) = self.hosts.entry(gone.number) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
                self.hosts_changed = true;
            }
        }
        if let Some(service) = gone.service
            && let Some(tasks) = self.by_service.get_mut(&service)
        {
            tasks.remove(&task);
            if tasks.is_empty() {
                self.by_service.remove(&service);
            }
        }
        Some(gone)
    }

    /// Returns the previous entry.
    pub(crate) fn put_endpoint(&mut self, part: EndpointPart) -> Option<EndpointPart> {
        // Count it first, so that replacing a node's only endpoint is not a change of hosts.
        let count = self.hosts.entry(part.number).or_default();
        self.hosts_changed |= *count == 0;
        *count += 1;
        let before = self.remove_endpoint(part.task);
        if let Some(service) = part.service {
            self.by_service.entry(service).or_default().insert(part.task);
        }
        self.endpoints.insert(part.task, part);
        before
    }
}

/// Turns a full update into an incremental one that removes everything it does not list.
pub(crate) fn as_increment<'a>(
    tables: &BTreeMap<NetworkId, &NetworkTable>,
    update: &'a NetworkMapUpdate,
) -> Cow<'a, NetworkMapUpdate> {
    if !update.full || tables.is_empty() {
        return Cow::Borrowed(update);
    }
    let mut all = NetworkMapUpdate::default();
    let networks: BTreeSet<NetworkId> = update.networks.iter().map(|part| part.id).collect();
    let peers: BTreeSet<(NetworkId, NodeId)> =
        update.peers.iter().map(|part| (part.network, part.node)).collect();
    let services: BTreeSet<(NetworkId, ServiceId)> =
        update.services.iter().map(|part| (part.network, part.service)).collect();
    let endpoints: BTreeSet<(NetworkId, TaskId)> =
        update.endpoints.iter().map(|part| (part.network, part.task)).collect();
    for (id, table) in tables {
        if !networks.contains(id) {
            all.removed_networks.push(*id);
            continue;
        }
        let gone = table.peers.keys().map(|node| (*id, *node));
        all.removed_peers.extend(gone.filter(|key| !peers.contains(key)));
        let gone = table.services.keys().map(|service| (*id, *service));
        all.removed_services.extend(gone.filter(|key| !services.contains(key)));
        let gone = table.endpoints.keys().map(|task| (*id, *task));
        all.removed_endpoints.extend(gone.filter(|key| !endpoints.contains(key)));
    }
    if all.is_empty() {
        return Cow::Borrowed(update);
    }
    let mut whole = update.clone();
    whole.removed_networks.extend(all.removed_networks);
    whole.removed_peers.extend(all.removed_peers);
    whole.removed_services.extend(all.removed_services);
    whole.removed_endpoints.extend(all.removed_endpoints);
    Cow::Owned(whole)
}
