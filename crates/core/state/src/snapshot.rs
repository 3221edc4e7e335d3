//! [`Snapshot`]: the cluster's tables and indexes, with their read accessors.
//!
//! The tables are persistent data structures, so cloning is cheap. The indexes are derived from the
//! tables, which `verify` checks.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use base::Timestamp;
use imbl::{OrdMap, OrdSet};
use types::{
    Cluster, NetworkKey, Node, NodeId, RestartHistory, Revision, SecretOrConfig, SecretOrConfigId,
    SecretOrConfigKind, Service, ServiceId, SlotKey, Task, TaskId,
};

use crate::index::NodeUsage;
use crate::networks::NetworkTables;
use crate::visits::counted;

/// The whole state at one Raft index. Cloning it costs the same whatever its size.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Snapshot {
    tables: Arc<Tables>,
    pub(crate) guard: crate::isolation::AttachedGuard,
}

/// The contents of a [`Snapshot`]. The first change to a shared one copies this struct, which bumps
/// about seventy reference counts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tables {
    pub(crate) index: u64,
    pub(crate) time: Timestamp,
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) nodes: OrdMap<NodeId, Arc<Node>>,
    pub(crate) services: crate::service_table::ServiceTable,
    pub(crate) revisions: OrdMap<(ServiceId, u64), Arc<Revision>>,
    pub(crate) data_index: crate::data_index::DataIndex,
    pub(crate) tasks: crate::task_table::TaskTable,
    pub(crate) tallies: OrdMap<(ServiceId, SlotKey), Arc<RestartHistory>>,
    /// Nodes that were removed: their certificates are refused until then.
    pub(crate) removed: OrdMap<NodeId, Timestamp>,
    pub(crate) names: OrdMap<Arc<str>, ServiceId>,
    pub(crate) node_indexes: crate::nodes::NodeIndexes,
    pub(crate) by_node: OrdSet<(NodeId, TaskId)>,
    pub(crate) fresh: OrdSet<(ServiceId, TaskId)>,
    pub(crate) pending: OrdSet<(ServiceId, u64, TaskId)>,
    pub(crate) usage: OrdMap<NodeId, NodeUsage>,
    pub(crate) placed: OrdMap<(ServiceId, NodeId), u32>,
    pub(crate) active_on: OrdMap<NodeId, u32>,
    pub(crate) census: OrdMap<(ServiceId, crate::TaskClass), u32>,
    pub(crate) revision_users: OrdMap<(ServiceId, u64), u32>,
    /// Owner of each key of encrypted networks.
    pub(crate) network_keys: OrdMap<NetworkKey, NodeId>,
    pub(crate) net: NetworkTables,
    pub(crate) data: OrdMap<SecretOrConfigId, Arc<SecretOrConfig>>,
    pub(crate) data_names: OrdMap<(SecretOrConfigKind, Arc<str>), SecretOrConfigId>,
    /// The configs that record an import from Swarm.
    pub(crate) imports: OrdSet<SecretOrConfigId>,
    pub(crate) images: crate::ImageTable,
    pub(crate) volumes: OrdMap<String, Arc<types::Volume>>,
    pub(crate) history: crate::history::HistoryTables,
    pub(crate) alerts: OrdMap<String, Arc<types::Alert>>,
    pub(crate) records: OrdMap<types::RecordKey, Arc<types::Record>>,
}

impl Deref for Snapshot {
    type Target = Tables;

    fn deref(&self) -> &Tables {
        &self.tables
    }
}

impl DerefMut for Snapshot {
    fn deref_mut(&mut self) -> &mut Tables {
        Arc::make_mut(&mut self.tables)
    }
}

impl Snapshot {
    /// Raft index of the last change.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Store time of the last change; never goes back.
    #[must_use]
    pub fn time(&self) -> Timestamp {
        self.time
    }

    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// The highest format level that every manager supports.
    #[must_use]
    pub fn format_level(&self) -> u32 {
        self.cluster.as_ref().map_or(types::limits::FORMAT_LEVEL, |cluster| cluster.format_level)
    }

    /// `true` if every manager has the feature.
    #[must_use]
    pub fn supports(&self, feature: types::Feature) -> bool {
        feature.is_in(self.format_level())
    }

    /// `true` if the state is older than the previous release. It may then only be read, or raised
    /// to that release's level.
    #[must_use]
    pub fn awaits_upgrade(&self) -> bool {
        self.format_level() < types::limits::OLDEST_PEER_LEVEL
    }

    /// A secret or a config.
    #[must_use]
    pub fn data(&self, id: SecretOrConfigId) -> Option<&Arc<SecretOrConfig>> {
        self.data.get(&id)
    }

    pub fn secrets_and_configs(&self) -> impl Iterator<Item = &Arc<SecretOrConfig>> {
        counted(self.data.values())
    }

    /// The configs that record an import from Swarm.
    pub fn import_records(&self) -> impl Iterator<Item = &Arc<SecretOrConfig>> {
        counted(self.imports.iter().filter_map(|id| self.data.get(id)))
    }

    #[must_use]
    pub fn secret_or_config_by_name(
        &self,
        kind: SecretOrConfigKind,
        name: &str,
    ) -> Option<&Arc<SecretOrConfig>> {
        self.data.get(self.data_names.get(&(kind, Arc::from(name)))?)
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id)
    }

    /// The node that a task is on, while that is known.
    #[must_use]
    pub fn node_of(&self, task: &Task) -> Option<&Arc<Node>> {
        self.node(task.node?)
    }

    /// The hostname of a node, or its id when there is no such node any more.
    #[must_use]
    pub fn node_name(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| id.to_string(), |node| node.hostname().to_owned())
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        counted(self.nodes.values())
    }

    #[must_use]
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// `true` if the node was removed, so that its certificate is no longer valid.
    #[must_use]
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains_key(&id)
    }

    pub fn removed_nodes(&self) -> impl Iterator<Item = (NodeId, Timestamp)> {
        self.removed.iter().map(|(id, until)| (*id, *until))
    }

    #[must_use]
    pub fn service(&self, id: ServiceId) -> Option<&Arc<Service>> {
        self.services.get(&id)
    }

    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    #[must_use]
    pub fn service_count(&self) -> usize {
        self.services.len()
    }

    /// Names are unique without regard to case.
    #[must_use]
    pub fn service_by_name(&self, name: &str) -> Option<&Arc<Service>> {
        let id = self.names.get(name.to_lowercase().as_str())?;
        self.services.get(id)
    }

    #[must_use]
    pub fn revision(&self, service: ServiceId, number: u64) -> Option<&Arc<Revision>> {
        self.revisions.get(&(service, number))
    }

    pub fn revisions(&self) -> impl Iterator<Item = &Arc<Revision>> {
        counted(self.revisions.values())
    }

    #[must_use]
    pub fn task(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.tasks.get(&id)
    }

    /// All tasks, ordered by ID.
    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        counted(self.tasks.in_id_order())
    }

    /// All tasks, ordered by service and slot, which is several times faster.
    pub fn tasks_by_service(&self) -> impl Iterator<Item = &Arc<Task>> {
        counted(self.tasks.in_service_order())
    }

    #[must_use]
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// Tasks of a service, also of one that is gone, by slot.
    pub fn tasks_of_service(&self, service: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        counted(self.tasks.of_service(service))
    }

    /// Services that have tasks, also those that are gone.
    #[must_use]
    pub fn next_service_with_tasks(&self, after: Option<ServiceId>) -> Option<ServiceId> {
        self.tasks.next_service(after)
    }

    pub fn tasks_on_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<Task>> {
        self.task_ids_on_node(node).filter_map(|id| self.tasks.get(&id))
    }

    pub fn task_ids_on_node(&self, node: NodeId) -> impl Iterator<Item = TaskId> {
        counted(self.by_node.range((node, TaskId::MIN)..=(node, TaskId::MAX))).map(|(_, id)| *id)
    }

    /// Nodes that tasks refer to, also those that are gone.
    #[must_use]
    pub fn next_node_with_tasks(&self, after: Option<NodeId>) -> Option<NodeId> {
        use std::ops::Bound::{Excluded, Unbounded};
        let key = match after {
            None => self.by_node.get_min(),
            Some(id) => self.by_node.range((Excluded((id, TaskId::MAX)), Unbounded)).next(),
        };
        key.map(|(node, _)| *node)
    }

    /// A service's tasks in state New.
    pub fn new_tasks(&self, service: ServiceId) -> impl Iterator<Item = TaskId> {
        self.fresh.range((service, TaskId::MIN)..=(service, TaskId::MAX)).map(|(_, id)| *id)
    }

    #[must_use]
    pub fn has_new_tasks(&self) -> bool {
        !self.fresh.is_empty()
    }

    /// Services that have tasks in state New.
    pub fn services_with_new_tasks(&self) -> impl Iterator<Item = ServiceId> {
        use std::ops::Bound::{Excluded, Unbounded};
        let first = self.fresh.get_min().map(|(service, _)| *service);
        std::iter::successors(first, |service| {
            let later = (Excluded((*service, TaskId::MAX)), Unbounded);
            self.fresh.range(later).next().map(|(service, _)| *service)
        })
    }

    /// Tasks that wait for a node, grouped: all of one (service, revision) in a row.
    pub fn pending_tasks(&self) -> impl Iterator<Item = (ServiceId, u64, TaskId)> {
        self.pending.iter().copied()
    }

    #[must_use]
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Returns the resources of a node that its tasks hold.
    #[must_use]
    pub fn usage(&self, node: NodeId) -> NodeUsage {
        self.usage.get(&node).copied().unwrap_or_default()
    }

    /// Returns the resources that tasks hold on each node, in the order of the nodes' ids.
    pub fn usages(&self) -> impl Iterator<Item = (NodeId, NodeUsage)> {
        self.usage.iter().map(|(node, usage)| (*node, *usage))
    }

    /// Active tasks of a service by node, in the order of the nodes' ids.
    pub fn placed(&self, service: ServiceId) -> impl Iterator<Item = (NodeId, u32)> {
        self.placed
            .range((service, NodeId::MIN)..=(service, NodeId::MAX))
            .map(|((_, node), count)| (*node, *count))
    }

    #[must_use]
    pub fn restart_history(
        &self,
        service: ServiceId,
        slot: SlotKey,
    ) -> Option<&Arc<RestartHistory>> {
        self.tallies.get(&(service, slot))
    }

    pub fn tallies(&self) -> impl Iterator<Item = (ServiceId, SlotKey, &Arc<RestartHistory>)> {
        self.tallies.iter().map(|((service, slot), tally)| (*service, *slot, tally))
    }

    pub fn restart_histories_of(
        &self,
        service: ServiceId,
    ) -> impl Iterator<Item = (SlotKey, &Arc<RestartHistory>)> {
        let first = (service, SlotKey::Replica(0));
        let last = (service, SlotKey::Node(NodeId::MAX));
        self.tallies.range(first..=last).map(|((_, slot), tally)| (*slot, tally))
    }
}
