//! Maintains the network map on the leader, and computes incremental updates for each node.
//!
//! The map is derived from the snapshot and kept current through events. Each network has a journal
//! of its changes, so the cost of an update depends on what changed, not on the size of the
//! cluster.
//!
//! After `update`, a session knows exactly the parts of its node's networks.

mod hostnames;
mod journal;
mod parts;
mod recent;
mod site_table;
mod updates;
mod web_table;

use std::collections::{BTreeMap, BTreeSet};

use state::{Snapshot, StateEvent, StoredObject};
use types::{NetworkId, NodeId, PeerPart, ServiceId, ServicePart, TaskId};

use self::hostnames::Hostnames;
pub use self::hostnames::TemplateExpander;
use self::journal::Journal;
use self::recent::RecentChanges;
use self::site_table::SiteTable;
pub use self::updates::{SentNetworkMap, SharedKey};
use self::web_table::WebTable;

/// An object for which this step fails keeps the parts that it has.
const STEP: &str = "network-map";

/// The parts of all networks, and the nodes on each.
#[derive(Debug, Default)]
pub struct NetworkMap {
    /// Raft index of the state that it was derived from.
    index: u64,
    /// Counts the changes of parts.
    sequence: u64,
    journals: BTreeMap<NetworkId, Journal>,
    /// The network of the mesh, which every node takes part in.
    ingress: Option<NetworkId>,
    services: BTreeMap<ServiceId, BTreeSet<NetworkId>>,
    tasks: BTreeMap<TaskId, Vec<NetworkId>>,
    hostnames: Hostnames,
    memberships: BTreeMap<NodeId, BTreeSet<NetworkId>>,
    /// The node numbers, which are sent with the endpoints of their tasks.
    numbers: BTreeMap<NodeId, u32>,
    /// Nodes whose silence counts: their tasks get no new connections while others can.
    suspected: BTreeSet<NodeId>,
    /// Nodes that are down, whose unwanted tasks are abandoned.
    lost: BTreeSet<NodeId>,
    /// Services whose ports in the routing mesh may have changed since `take_changed_ports`.
    changed_ports: BTreeSet<ServiceId>,
    /// The spec version of each service in the routing mesh when its tasks were last refreshed.
    mesh_specs: BTreeMap<ServiceId, u64>,
    /// The key generation that nodes should have, which is sent in each node's own part.
    generation: u32,
    /// Networks that have changed since the last `take_dirty`.
    dirty_networks: BTreeSet<NetworkId>,
    /// Those that changed before it.
    recent: RecentChanges,
    /// A peer has changed that only the nodes with tasks on the ingress network know.
    has_dirty_idle_peers: bool,
    /// Nodes whose own part or memberships have changed.
    dirty_nodes: BTreeSet<NodeId>,
    web: WebTable,
    sites: SiteTable,
    /// Which labels were read when the services' parts were built.
    dialect: types::web::LabelDialect,
}

impl NetworkMap {
    /// Sets how templates in host names are expanded. Call this before [`Self::rebuild`].
    pub fn set_template_expander(&mut self, expander: TemplateExpander) {
        self.hostnames.expander = Some(expander);
    }

    /// Rebuilds the map from scratch, which invalidates what sessions were sent.
    pub fn rebuild(&mut self, view: &Snapshot) {
        let suspected = std::mem::take(&mut self.suspected);
        let expander = self.hostnames.expander;
        *self = Self { index: view.index(), sequence: self.sequence, ..Self::default() };
        self.suspected = suspected;
        self.hostnames.expander = expander;
        self.generation = generation(view);
        self.dialect = view.label_dialect();
        self.web.refresh(view);
        for network in view.networks() {
            self.refresh_network(view, network.id);
        }
        for node in view.nodes() {
            self.refresh_node(view, node.id);
        }
        for service in view.services() {
            self.refresh_service(view, service.id);
        }
        for task in view.tasks_by_service().filter(|task| task.network.is_some()) {
            self.refresh_task(view, task.id);
        }
        for endpoint in view.external_endpoints() {
            self.refresh_task(view, endpoint.id);
        }
        self.sites.refresh();
    }

    /// Refreshes the parts that an event affects.
    pub fn apply_event(&mut self, view: &Snapshot, event: &StateEvent) {
        self.index = view.index();
        self.web.mark(view, event);
        match event {
            StateEvent::Network(id) => self.refresh_network(view, *id),
            StateEvent::Service(id) => self.refresh_service(view, *id),
            StateEvent::Node(id) => self.refresh_node(view, *id),
            // A task has no endpoint until it has a node, and it never loses its node.
            StateEvent::Task { node: None, .. } => {}
            StateEvent::Task { task, .. } | StateEvent::ExternalEndpoint(task) => {
                self.refresh_task(view, *task)
            }
            StateEvent::Cluster => self.refresh_cluster(view),
            StateEvent::SecretOrConfig(_)
            | StateEvent::Images
            | StateEvent::Records
            | StateEvent::Volume(_) => {}
        }
    }

    /// Brings the proxy's routes and the sites up to date. That is done once for a batch of events.
    pub fn refresh_routes(&mut self, view: &Snapshot) {
        let have_sites_changed = self.sites.refresh();
        if self.web.is_stale && self.web.refresh(view) || have_sites_changed {
            self.dirty_nodes.extend(view.nodes().map(|node| node.id));
        }
    }

    /// `true` if the network map has changes that nodes may have to be sent.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.has_dirty_idle_peers
            || self.web.is_stale
            || self.sites.is_stale()
            || !(self.dirty_networks.is_empty() && self.dirty_nodes.is_empty())
    }

    /// Returns the nodes that may need an update since the last call.
    pub fn take_dirty(&mut self) -> BTreeSet<NodeId> {
        let mut nodes = std::mem::take(&mut self.dirty_nodes);
        if std::mem::take(&mut self.has_dirty_idle_peers) {
            nodes.extend(self.ingress_journal().into_iter().flat_map(Journal::members_with_tasks));
        }
        for network in std::mem::take(&mut self.dirty_networks) {
            self.recent.add(self.sequence, network);
            if let Some(journal) = self.journals.get(&network) {
                nodes.extend(journal.members());
            }
        }
        nodes
    }

    /// Returns the services whose tasks may have to listen on other ports since the last call.
    pub fn take_changed_ports(&mut self) -> BTreeSet<ServiceId> {
        std::mem::take(&mut self.changed_ports)
    }

    fn ingress_journal(&self) -> Option<&Journal> {
        self.journals.get(&self.ingress?)
    }

    /// `true` if any of the node's networks has an endpoint, so that the node may handle traffic.
    #[must_use]
    pub fn has_endpoints_for(&self, node: NodeId) -> bool {
        let networks = self.memberships.get(&node).into_iter().flatten();
        networks.filter_map(|id| self.journals.get(id)).any(Journal::has_endpoints)
    }

    /// Nodes that take part in a network.
    pub fn members(&self, network: NetworkId) -> impl Iterator<Item = NodeId> {
        self.journals.get(&network).into_iter().flat_map(Journal::members)
    }

    /// Networks on which others may send to a task.
    #[must_use]
    pub fn networks_of(&self, task: TaskId) -> &[NetworkId] {
        self.tasks.get(&task).map_or(&[], Vec::as_slice)
    }

    /// Nodes whose silence counts.
    #[must_use]
    pub fn suspected(&self) -> BTreeSet<NodeId> {
        self.suspected.clone()
    }

    #[must_use]
    pub fn is_suspected(&self, node: NodeId) -> bool {
        self.suspected.contains(&node)
    }

    /// Raft index of the state that it was derived from.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Marks a node as unresponsive, or as responsive again.
    pub fn set_suspected(&mut self, view: &Snapshot, node: NodeId, suspected: bool) {
        let changed = match suspected {
            true => self.suspected.insert(node),
            false => self.suspected.remove(&node),
        };
        if !changed {
            return;
        }
        self.refresh_endpoints_on(view, node);
    }

    fn refresh_network(&mut self, view: &Snapshot, id: NetworkId) {
        view.isolate(STEP, StoredObject::Network(id), || self.derive_network(view, id));
    }

    fn derive_network(&mut self, view: &Snapshot, id: NetworkId) {
        let part = view.network(id).and_then(|network| parts::network(network));
        let Some(part) = part else {
            if self.journals.remove(&id).is_some() {
                let left = self.leave_all(id);
                self.dirty_nodes.extend(left);
                self.sequence += 1;
                self.dirty_networks.insert(id);
            }
            if self.ingress == Some(id) {
                self.ingress = None;
            }
            return;
        };
        let ingress = part.ingress;
        let is_new = !self.journals.contains_key(&id);
        self.sequence += 1;
        let journal = self.journals.entry(id).or_default();
        if journal.set_network(part, self.sequence) {
            self.dirty_networks.insert(id);
        }
        if ingress && self.ingress != Some(id) {
            self.ingress = Some(id);
            let nodes: Vec<NodeId> = view.nodes().map(|node| node.id).collect();
            nodes.into_iter().for_each(|node| self.refresh_node(view, node));
        }
        if is_new {
            // Objects that refer to the network may have been seen before it.
            let users = view.services_on_network(id);
            let services: Vec<ServiceId> = users.map(|service| service.id).collect();
            services.into_iter().for_each(|service| self.refresh_service(view, service));
        }
    }

    fn refresh_cluster(&mut self, view: &Snapshot) {
        if std::mem::replace(&mut self.dialect, view.label_dialect()) != self.dialect {
            view.services().for_each(|service| self.refresh_service(view, service.id));
        }
        let generation = generation(view);
        if std::mem::replace(&mut self.generation, generation) != generation {
            self.dirty_nodes.extend(view.nodes().map(|node| node.id));
        }
    }

    fn leave_all(&mut self, network: NetworkId) -> Vec<NodeId> {
        let mut left = Vec::new();
        for (node, networks) in &mut self.memberships {
            if networks.remove(&network) {
                left.push(*node);
            }
        }
        left
    }

    fn refresh_node(&mut self, view: &Snapshot, id: NodeId) {
        view.isolate(STEP, id, || self.derive_node(view, id));
    }

    fn derive_node(&mut self, view: &Snapshot, id: NodeId) {
        self.dirty_nodes.insert(id);
        self.sites.refresh_node(view, id);
        let is_there = view.node(id).is_some_and(|node| node.number != 0);
        if let Some(ingress) = self.ingress {
            match is_there {
                true => self.join(view, ingress, id),
                false => self.leave(ingress, id),
            }
        }
        for network in self.memberships.get(&id).cloned().unwrap_or_default() {
            let part = parts::peer(view, network, id, self.mtu_of(network));
            self.set_peer(network, id, part);
        }
        if !is_there {
            self.suspected.remove(&id);
        }
        self.renumber(view, id);

        let is_lost = view.node(id).is_some_and(|node| node.is_lost());
        let has_changed = if is_lost { self.lost.insert(id) } else { self.lost.remove(&id) };
        if has_changed {
            self.refresh_endpoints_on(view, id);
        }
    }

    /// Endpoints carry their node's number, so they are resent when it changes.
    fn renumber(&mut self, view: &Snapshot, id: NodeId) {
        let number = view.node(id).map_or(0, |node| node.number);
        let before = match number {
            0 => self.numbers.remove(&id),
            number => self.numbers.insert(id, number),
        };
        if before.unwrap_or_default() == number {
            return;
        }
        self.refresh_endpoints_on(view, id);
    }

    fn refresh_endpoints_on(&mut self, view: &Snapshot, node: NodeId) {
        let external = view.external_endpoints_on_node(node).map(|endpoint| endpoint.id);
        let all = view.task_ids_on_node(node).chain(external);
        let known: Vec<TaskId> = all.filter(|task| self.tasks.contains_key(task)).collect();
        known.into_iter().for_each(|task| self.refresh_task(view, task));
    }

    fn mtu_of(&self, network: NetworkId) -> u32 {
        self.journals.get(&network).map_or(0, Journal::mtu)
    }

    fn refresh_service(&mut self, view: &Snapshot, id: ServiceId) {
        view.isolate(STEP, id, || self.derive_service(view, id));
    }

    fn derive_service(&mut self, view: &Snapshot, id: ServiceId) {
        let parts = view
            .service(id)
            .map(|service| parts::services(view, service, self.ingress, self.dialect));
        let parts = parts.unwrap_or_default();
        let wanted: BTreeSet<NetworkId> = parts
            .iter()
            .map(|part| part.network)
            .filter(|network| self.journals.contains_key(network))
            .collect();
        let old = self.services.get(&id).cloned().unwrap_or_default();
        for network in old.difference(&wanted) {
            self.set_service(*network, id, None);
        }
        for part in parts.into_iter().filter(|part| wanted.contains(&part.network)) {
            self.set_service(part.network, id, Some(part));
        }
        match wanted.is_empty() {
            true => self.services.remove(&id),
            false => self.services.insert(id, wanted),
        };
        self.refresh_target_ports(view, id);
    }

    /// A task's target ports depend on its service's spec, and on the ports that are published.
    fn refresh_target_ports(&mut self, view: &Snapshot, id: ServiceId) {
        let Some(service) = view.service(id).filter(|it| it.spec.needs_ingress()) else {
            self.mesh_specs.remove(&id);
            return;
        };

        let version = service.meta.spec_version;
        if self.mesh_specs.insert(id, version) != Some(version) {
            for task in view.tasks_of_service(id) {
                if self.tasks.contains_key(&task.id) {
                    self.refresh_task(view, task.id);
                }
            }
        }
    }

    fn set_service(&mut self, network: NetworkId, id: ServiceId, part: Option<ServicePart>) {
        let has_changed = self.record(network, |journal, at| journal.set_service(id, part, at));
        if has_changed && self.ingress == Some(network) {
            self.changed_ports.insert(id);
            self.mesh_specs.remove(&id);
        }
    }

    fn refresh_task(&mut self, view: &Snapshot, id: TaskId) {
        view.isolate(STEP, StoredObject::Task(id), || self.derive_task(view, id));
    }

    fn derive_task(&mut self, view: &Snapshot, id: TaskId) {
        let seat = parts::locate(view, id);
        let wanted = seat.as_ref().map(|seat| seat.networks.clone()).unwrap_or_default();
        let old = self.tasks.get(&id).cloned().unwrap_or_default();
        for network in old.iter().filter(|network| !wanted.contains(network)) {
            let gone = self.record(*network, |journal, at| journal.remove_endpoint(view, id, at));
            if let Some(node) = gone {
                self.leave_if_idle(*network, node);
            }
        }
        if let Some(seat) = seat {
            for network in &wanted {
                self.join(view, *network, seat.node);
                let suspected = self.suspected.contains(&seat.node);
                self.record(*network, |journal, at| {
                    journal.set_endpoint(id, seat.entry(suspected), at)
                });
            }
        }

        if wanted.is_empty() {
            self.hostnames.remove(id);
        } else if old.is_empty() {
            self.hostnames.insert(view, id);
        }
        match wanted.is_empty() {
            true => self.tasks.remove(&id),
            false => self.tasks.insert(id, wanted),
        };
    }

    /// Makes a change in one journal, with the next number.
    fn record<T: ChangeResult>(
        &mut self,
        network: NetworkId,
        change: impl FnOnce(&mut Journal, u64) -> T,
    ) -> T {
        let Some(journal) = self.journals.get_mut(&network) else { return T::default() };
        self.sequence += 1;
        let changed = change(journal, self.sequence);
        // A change of one part may have made changes of others.
        self.sequence = self.sequence.max(journal.last());
        if changed.changed() {
            self.dirty_networks.insert(network);
        }
        changed
    }

    fn join(&mut self, view: &Snapshot, network: NetworkId, node: NodeId) {
        if !self.journals.contains_key(&network)
            || !self.memberships.entry(node).or_default().insert(network)
        {
            return;
        }
        self.dirty_nodes.insert(node);
        let part = parts::peer(view, network, node, self.mtu_of(network));
        self.set_peer(network, node, part);
    }

    fn set_peer(&mut self, network: NetworkId, node: NodeId, part: Option<PeerPart>) {
        match self.journals.get_mut(&network) {
            Some(journal) if journal.is_sparse_for(node) => {
                self.sequence += 1;
                self.has_dirty_idle_peers |= journal.set_peer(node, part, self.sequence);
            }
            _ => _ = self.record(network, |journal, at| journal.set_peer(node, part, at)),
        }
    }

    fn leave(&mut self, network: NetworkId, node: NodeId) {
        let was = self.memberships.get_mut(&node).is_some_and(|all| all.remove(&network));
        if was {
            self.dirty_nodes.insert(node);
            self.record(network, |journal, at| journal.remove_peer(node, at));
        }
        if self.memberships.get(&node).is_some_and(BTreeSet::is_empty) {
            self.memberships.remove(&node);
        }
    }

    /// A node leaves a network when its last task there is gone.
    fn leave_if_idle(&mut self, network: NetworkId, node: NodeId) {
        let idle = self.journals.get(&network).is_some_and(|journal| journal.tasks_on(node) == 0);
        if idle && self.ingress != Some(network) {
            self.leave(network, node);
        }
    }
}

fn generation(view: &Snapshot) -> u32 {
    view.cluster().map_or(0, |cluster| cluster.network_key_generation)
}

/// The result of a change in a journal: whether there was one.
trait ChangeResult: Default {
    fn changed(&self) -> bool;
}

impl ChangeResult for bool {
    fn changed(&self) -> bool {
        *self
    }
}

/// The node that an endpoint was on.
impl ChangeResult for Option<NodeId> {
    fn changed(&self) -> bool {
        self.is_some()
    }
}
