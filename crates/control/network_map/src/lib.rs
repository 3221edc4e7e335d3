//! Derives the network map on the leader, and tracks what each node has been sent.
//!
//! The map is derived from the snapshot and kept current through events. It is stored as encoded
//! slices (see the `slices` crate), so an event costs one encoding for each slice that it changes,
//! however many nodes need that slice. This crate does no I/O.

mod endpoints;
mod hostnames;
mod journal;
mod members;
mod parts;
mod shared_plan;
mod site_table;
mod slice_table;
mod suspects;
mod updates;
mod urgency;
mod versions;
mod web_table;

use std::collections::{BTreeMap, BTreeSet};

use slices::{EncodedPart, Item};
use state::{Snapshot, StateEvent, StoredObject};
use types::{NetworkId, NodeId, ServiceId, ServicePart, TaskId};

use self::endpoints::PublishedTask;
use self::hostnames::Hostnames;
pub use self::hostnames::TemplateExpander;
use self::members::Network;
pub use self::shared_plan::SharedWebPlan;
use self::site_table::SiteTable;
use self::slice_table::{Feed, Place, SliceTable};
pub use self::updates::SentNetworkMap;
pub use self::urgency::Urgency;
use self::versions::VersionCounts;
use self::web_table::WebTable;

/// An object for which this step fails keeps the parts that it has.
const STEP: &str = "network-map";

/// The parts of all networks, and the nodes on each.
#[derive(Debug, Default)]
pub struct NetworkMap {
    /// Raft index of the state that it was derived from.
    index: u64,
    table: SliceTable,
    networks: BTreeMap<NetworkId, Network>,
    /// The network of the mesh, which every node takes part in.
    ingress: Option<NetworkId>,
    services: BTreeMap<ServiceId, BTreeSet<NetworkId>>,
    tasks: BTreeMap<TaskId, PublishedTask>,
    versions: VersionCounts,
    hostnames: Hostnames,
    memberships: BTreeMap<NodeId, BTreeSet<NetworkId>>,
    /// The node numbers, which are sent with the endpoints of their tasks.
    numbers: BTreeMap<NodeId, u32>,
    /// Nodes whose silence counts: their tasks get no new connections while others can.
    suspected: BTreeSet<NodeId>,
    /// The networks of the nodes whose suspicion has begun or ended since `take_dirty`.
    suspects_networks: BTreeSet<NetworkId>,
    /// Nodes that are down, whose unwanted tasks are abandoned.
    lost: BTreeSet<NodeId>,
    /// Services whose ports in the routing mesh may have changed since `take_changed_ports`.
    changed_ports: BTreeSet<ServiceId>,
    /// The spec version of each service in the routing mesh when its tasks were last refreshed.
    mesh_specs: BTreeMap<ServiceId, u64>,
    /// Nodes whose own part or feeds may have changed.
    dirty_nodes: BTreeMap<NodeId, Urgency>,
    /// The table's position when each node was last among `dirty_nodes`.
    dirtied_at: BTreeMap<NodeId, u64>,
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

    /// Uses the plan that the manager's other loops use, instead of one of its own.
    pub fn share_web_plan(&mut self, plans: SharedWebPlan) {
        self.web.plans = plans;
    }

    /// Derives the whole map again. Sessions are only sent the slices that this changes.
    pub fn rebuild(&mut self, view: &Snapshot) {
        let suspected = std::mem::take(&mut self.suspected);
        let expander = self.hostnames.expander;
        let mut table = std::mem::take(&mut self.table);
        table.clear_all();
        let sites = self.sites.emptied();
        let plans = self.web.plans.clone();
        let suspects_networks = std::mem::take(&mut self.suspects_networks);
        let index = view.index();
        *self = Self { index, table, suspected, suspects_networks, sites, ..Self::default() };
        self.hostnames.expander = expander;
        self.web.plans = plans;
        self.dialect = view.label_dialect();
        self.web.refresh(view, &mut self.table);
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

    /// `true` if the network map has changes that nodes may have to be sent.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.table.is_stale()
            || self.web.is_stale
            || self.sites.is_stale()
            || !self.dirty_nodes.is_empty()
    }

    /// Encodes the changes since the last call, and returns the nodes that may need an update.
    pub fn take_dirty(&mut self, view: &Snapshot) -> BTreeMap<NodeId, Urgency> {
        // No node is sent anything while the routes are missing.
        let were_routes_missing = self.web.is_missing;
        if self.web.is_stale {
            self.web.refresh(view, &mut self.table);
        }
        if self.sites.refresh() || were_routes_missing && !self.web.is_missing {
            self.mark_nodes(view.nodes().map(|node| node.id), Urgency::Urgent);
        }

        let mut dirty = std::mem::take(&mut self.dirty_nodes);
        let position = self.table.advance();
        for &node in dirty.keys() {
            match view.node(node) {
                Some(_) => self.dirtied_at.insert(node, position),
                None => self.dirtied_at.remove(&node),
            };
        }

        let of_suspects = std::mem::take(&mut self.suspects_networks).into_iter();
        let of_suspects = of_suspects.map(|network| (Feed::Network(network), Urgency::Urgent));
        for (feed, urgency) in of_suspects.chain(self.table.encode()) {
            let followers = self.followers(view, feed);
            let urgency = urgency.for_audience(followers.len());
            raise(&mut dirty, followers, urgency);
        }
        dirty
    }

    /// Returns the services whose slices have been encoded with changes since the last call.
    pub fn take_changed_services(&mut self) -> BTreeSet<ServiceId> {
        self.table.take_changed_services()
    }

    /// Returns how many slices have been encoded so far.
    #[must_use]
    pub fn encodings(&self) -> u64 {
        self.table.encodings()
    }

    /// Returns how often an update has read a journal so far.
    #[must_use]
    pub fn journal_reads(&self) -> u64 {
        self.table.journal_reads()
    }

    /// Returns the services whose tasks may have to listen on other ports since the last call.
    pub fn take_changed_ports(&mut self) -> BTreeSet<ServiceId> {
        std::mem::take(&mut self.changed_ports)
    }

    /// `true` if any of the node's networks has an endpoint, so that the node may handle traffic.
    #[must_use]
    pub fn has_endpoints_for(&self, node: NodeId) -> bool {
        let networks = self.memberships.get(&node).into_iter().flatten();
        networks.filter_map(|id| self.networks.get(id)).any(|it| !it.endpoints_on.is_empty())
    }

    /// Nodes that take part in a network.
    pub fn members(&self, network: NetworkId) -> impl Iterator<Item = NodeId> {
        self.networks.get(&network).into_iter().flat_map(|it| it.members.keys().copied())
    }

    /// Networks on which others may send to a task.
    #[must_use]
    pub fn networks_of(&self, task: TaskId) -> &[NetworkId] {
        self.tasks.get(&task).map_or(&[], |task| &task.networks)
    }

    /// Raft index of the state that it was derived from.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    fn mark_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>, urgency: Urgency) {
        raise(&mut self.dirty_nodes, nodes, urgency);
    }

    fn refresh_network(&mut self, view: &Snapshot, id: NetworkId) {
        view.isolate(STEP, StoredObject::Network(id), || self.derive_network(view, id));
    }

    fn derive_network(&mut self, view: &Snapshot, id: NetworkId) {
        let part = view.network(id).and_then(|network| parts::network(network));
        let Some(part) = part else { return self.remove_network(id) };

        let is_new = !self.networks.contains_key(&id);
        let network = self.networks.entry(id).or_default();
        network.mtu = part.mtu;
        network.is_per_node = part.driver.is_per_node();
        let place = Place { feed: Feed::Network(id), item: Item::Network };
        self.table.put(place, id.0, Some(EncodedPart::network(&part)));

        if part.ingress && self.ingress != Some(id) {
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
        // Each node's own part has some of the cluster's settings.
        self.mark_nodes(view.nodes().map(|node| node.id), Urgency::Urgent);
    }

    fn remove_network(&mut self, id: NetworkId) {
        let Some(network) = self.networks.remove(&id) else { return };
        self.table.clear(Feed::Network(id));
        self.table.clear(Feed::IdlePeers(id));
        for node in network.members.into_keys() {
            self.table.clear(Feed::Local(id, node));
            self.forget_membership(id, node);
            self.mark_nodes([node], Urgency::Urgent);
        }
        self.ingress.take_if(|ingress| *ingress == id);
    }

    fn refresh_node(&mut self, view: &Snapshot, id: NodeId) {
        view.isolate(STEP, id, || self.derive_node(view, id));
    }

    fn derive_node(&mut self, view: &Snapshot, id: NodeId) {
        self.mark_nodes([id], Urgency::Urgent);
        self.sites.refresh_node(view, id);
        let is_there = view.node(id).is_some_and(|node| node.number != 0);
        if let Some(ingress) = self.ingress {
            match is_there {
                true => self.join(view, ingress, id),
                false => self.leave(ingress, id),
            }
        }
        for network in self.memberships.get(&id).cloned().unwrap_or_default() {
            self.refresh_peer(view, network, id);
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

        self.publish_suspect(id, before.unwrap_or_default(), false);
        self.publish_suspect(id, number, self.is_suspected(id));
        self.refresh_endpoints_on(view, id);
    }

    fn refresh_service(&mut self, view: &Snapshot, id: ServiceId) {
        view.isolate(STEP, id, || {
            self.derive_service(view, id);
            self.refresh_target_ports(view, id);
        });
    }

    fn derive_service(&mut self, view: &Snapshot, id: ServiceId) {
        let parts = view.service(id).map(|service| {
            parts::services(view, service, &self.versions, self.ingress, self.dialect)
        });
        let parts = parts.unwrap_or_default();
        let wanted: BTreeSet<NetworkId> = parts
            .iter()
            .map(|part| part.network)
            .filter(|network| self.networks.get(network).is_some_and(|it| !it.is_per_node))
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
        let place = Place { feed: Feed::Network(network), item: Item::Service(id) };
        let has_changed = self.table.put(place, id.0, part.as_ref().map(EncodedPart::service));
        if has_changed && self.ingress == Some(network) {
            self.changed_ports.insert(id);
            self.mesh_specs.remove(&id);
        }
    }
}

/// A node's update is as urgent as the most urgent of its changes.
fn raise(
    known: &mut BTreeMap<NodeId, Urgency>,
    nodes: impl IntoIterator<Item = NodeId>,
    urgency: Urgency,
) {
    for node in nodes {
        known.entry(node).and_modify(|known| *known = urgency.max(*known)).or_insert(urgency);
    }
}
