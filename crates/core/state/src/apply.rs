//! Applies change sets to the state and enforces its invariants.
//!
//! A rejected change set leaves no trace, and every manager rejects the same ones. This file
//! handles the cluster, nodes and tasks; the submodules handle the rest.

mod bind_sources;
mod claims;
pub(crate) mod conflicts;
mod connection;
pub(crate) mod encryption;
mod hold_steps;
mod inherited_data;
pub(crate) mod network;
mod plugins;
mod port_conflicts;
mod recovery;
mod rollback;
mod scale;
mod secret_or_config;
mod service;
mod slot_data;
mod transition;

use std::sync::Arc;

use base::{IdGenerator, Timestamp};
use types::replay::Gate;
use types::{
    Cluster, ClusterSpec, Node, NodeId, NodeSpec, ObjectMeta, Service, ServiceId, Slot, Task,
    TaskId, TaskState, TaskStatus, limits,
};

pub use self::rollback::RollbackTarget;
use self::transition::{Decided, decided_services};
use crate::change::{Change, ChangeSet};
use crate::{ApplyError, Proposal, Snapshot, StateEvent};

/// The log position and time at which a change is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryStamp {
    /// Raft index of the entry.
    pub index: u64,
    /// Store time: never before the state's.
    pub time: Timestamp,
}

/// Who asked for a change, as the version history records it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChangeOrigin<'a> {
    pub caller: &'a str,
    pub deploy: &'a str,
    pub decided: Decided<'a>,
}

impl Snapshot {
    /// Applies each change set of a proposal. A rejected one doesn't affect the others.
    pub fn apply_proposal(
        &mut self,
        index: u64,
        proposal: &Proposal,
        events: &mut Vec<StateEvent>,
    ) -> Vec<Result<(), ApplyError>> {
        let stamp = EntryStamp { index, time: proposal.time.max(self.time) };
        let Proposal { caller, deploy, .. } = proposal;
        let origin = ChangeOrigin { caller, deploy, ..ChangeOrigin::default() };
        let results = proposal
            .change_sets
            .iter()
            .map(|change_set| self.apply_from(stamp, origin, change_set, events))
            .collect();
        self.index = self.index.max(index);
        self.time = stamp.time;
        results
    }

    /// Applies one change set. Events are only appended if it succeeds.
    pub fn apply(
        &mut self,
        stamp: EntryStamp,
        change_set: &ChangeSet,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        self.apply_from(stamp, ChangeOrigin::default(), change_set, events)
    }

    fn apply_from(
        &mut self,
        stamp: EntryStamp,
        origin: ChangeOrigin<'_>,
        change_set: &ChangeSet,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let decided = decided_services(&change_set.changes);
        let origin = ChangeOrigin { decided: Decided::Services(&decided), ..origin };
        let mut next = self.clone();
        let before = events.len();
        let applied = change_set.changes.iter().try_for_each(|change| {
            if !change_set.author.may_make(change) {
                return Err(ApplyError::NotTheWriter { author: change_set.author.name() });
            }
            next.apply_one(stamp, origin, change, events)
        });
        applied
            .and_then(|()| next.check_quota(self, origin.caller, &change_set.changes))
            .and_then(|()| next.track_stacks(self, (stamp, origin), change_set, events))
            .inspect_err(|_| events.truncate(before))?;
        next.unfollow_removed_stacks(self, origin.deploy, &change_set.changes, events);

        next.index = stamp.index.max(self.index);
        next.time = stamp.time.max(self.time);
        *self = next;
        Ok(())
    }

    fn apply_one(
        &mut self,
        stamp: EntryStamp,
        origin: ChangeOrigin<'_>,
        change: &Change,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        match change {
            Change::CreateCluster(cluster) => self.create_cluster(stamp, cluster, events),
            Change::UpdateCluster { expect, spec } => {
                self.update_cluster(stamp, *expect, spec, events)?;
                self.enforce_image_trust(events);
                Ok(())
            }
            Change::AddAddressPools(pools) => self.add_pools(stamp, pools, events),
            Change::RotateNetworkKey { expect } => self.rotate_network_key(stamp, *expect, events),
            Change::RaiseFormatLevel(level) => self.raise_format_level(stamp, *level, events),
            Change::SetJoinTokens { worker, manager } => self.with_cluster(stamp, events, |c| {
                c.worker_token.clone_from(worker);
                c.manager_token.clone_from(manager);
            }),
            Change::SetUnlockKey(key) => {
                self.with_cluster(stamp, events, |c| c.unlock_key.clone_from(key))
            }
            Change::BeginCaRotation(next) => self.with_cluster(stamp, events, |c| {
                c.trust = next.awaited_trust();
                c.ca_rotation = Some(next.clone());
            }),
            Change::FinishCaRotation { trust } => self.finish_ca_rotation(stamp, trust, events),
            Change::CreateNode(node) => self.create_node(stamp, node, events),
            Change::UpdateNode { id, expect, spec } => {
                self.update_node(stamp, *id, *expect, spec, events)
            }
            Change::DescribeNode { id, description } => {
                self.describe_node(stamp, *id, description, events)
            }
            Change::SetNodeStatus { id, status } => {
                self.with_node(stamp, *id, events, |n| n.set_status(status, stamp.time))
            }
            Change::SetNodeRole { id, role } => {
                self.with_node(stamp, *id, events, |n| n.role = *role)
            }
            Change::SetNodeManager { id, manager } => {
                self.with_node(stamp, *id, events, |n| n.manager.clone_from(manager))
            }
            Change::SetNodeNumber { id, number } => {
                self.set_node_number(stamp, *id, *number, events)
            }
            Change::SetNodeCertificate { id, expires } => {
                self.with_node(stamp, *id, events, |n| n.certificate_expires = *expires)
            }
            Change::RemoveNode(id) => self.remove_node(stamp, *id, events),
            Change::Alert(change) => self.apply_alert_change(change),
            Change::SetRecord(record) => self.set_record(stamp.index, record, events),
            Change::RemoveRecord(key) => {
                self.remove_record(key, events);
                Ok(())
            }
            Change::SetClusterPlugin { name, expect, plugin } => {
                self.set_cluster_plugin(stamp, name, expect, plugin.as_deref(), events)
            }
            other => self.apply_service_change(stamp, origin, other, events),
        }
    }

    fn apply_task_change(
        &mut self,
        stamp: EntryStamp,
        change: &Change,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        match change {
            Change::CreateTasks { service, revision, seed, desired, slots, nodes } => {
                let batch = TaskBatch { service: *service, revision: *revision, desired: *desired };
                self.create_tasks(stamp, batch, *seed, slots, nodes, events)
            }
            Change::AdmitTasks(ids) => ids.iter().try_for_each(|id| {
                self.advance_task(stamp, *id, (TaskState::New, TaskState::Pending), None, events)
            }),
            Change::AssignTasks(pairs) => pairs.iter().try_for_each(|(id, node)| {
                self.node(*node).ok_or_else(|| missing("node", node))?;
                let step = (TaskState::Pending, TaskState::Assigned);
                self.advance_task(stamp, *id, step, Some(*node), events)?;
                self.claim_csi_volumes(*id, *node, events)
            }),
            Change::SetDesiredState { desired, tasks } => tasks.iter().try_for_each(|id| {
                self.with_task(stamp, *id, events, |t| t.desired = t.desired.max(*desired))
            }),
            Change::ReportTasks(reports) => {
                let checked = self.first_bind_reports(reports);
                let writers = self.reports_with_mounts(reports);
                reports
                    .iter()
                    .for_each(|(id, status)| self.report_task_status(stamp, *id, status, events));
                self.bind_written_data(writers, events);
                // This comes last, because each result depends on the other reports.
                checked.into_iter().for_each(|id| self.record_bind_sources(stamp, id, events));
                Ok(())
            }
            Change::RemoveTasks(ids) => {
                ids.iter().try_for_each(|id| self.remove_task(stamp, *id, events))
            }
            Change::SetRestartHistory { service, slot, tally } => {
                self.set_restart_history(*service, *slot, tally.as_ref());
                Ok(())
            }
            other => self.apply_recovery_change(stamp, other, events),
        }
    }

    fn create_cluster(
        &mut self,
        stamp: EntryStamp,
        cluster: &Cluster,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if self.cluster.is_some() {
            return Err(ApplyError::Exists { what: "the cluster".into() });
        }
        self.cluster = Some(Arc::new(Cluster { meta: new_meta(stamp), ..cluster.clone() }));
        events.push(StateEvent::Cluster);
        Ok(())
    }

    fn update_cluster(
        &mut self,
        stamp: EntryStamp,
        expect: u64,
        spec: &ClusterSpec,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let found = self.cluster.as_ref().map(|c| c.meta.spec_version);
        check_version("the cluster", found, expect)?;
        self.with_cluster(stamp, events, |c| {
            c.spec.clone_from(spec);
            c.meta.spec_version = stamp.index;
        })
    }

    fn raise_format_level(
        &mut self,
        stamp: EntryStamp,
        level: u32,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let had_slot_data = self.follows(Gate::SlotData);
        let trusted_workers = !self.follows(Gate::WorkerImagesOff);
        let had_exemptions = self.follows(Gate::Exemptions);
        self.with_cluster(stamp, events, |c| c.format_level = c.format_level.max(level))?;
        if !had_exemptions && self.follows(Gate::Exemptions) {
            self.exempt_all_services(events);
        }
        if !had_slot_data && self.follows(Gate::SlotData) {
            self.mark_upgraded_slots(stamp, events);
            if self.has_volume_backups() {
                let state = types::BackupKeyState::InUse;
                self.with_cluster(stamp, events, |c| c.backup_key_state = state)?;
            }
        }
        self.enforce_image_trust(events);
        if trusted_workers && self.follows(Gate::WorkerImagesOff) {
            self.end_unused_worker_names(events);
        }
        Ok(())
    }

    /// Does nothing if that phase is over, or another rotation has replaced this one.
    fn finish_ca_rotation(
        &mut self,
        stamp: EntryStamp,
        trust: &str,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        self.with_cluster(stamp, events, |cluster| {
            if cluster.trust == trust {
                cluster.advance_ca_rotation();
            }
        })
    }

    fn add_pools(
        &mut self,
        stamp: EntryStamp,
        pools: &[String],
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let known = self.cluster.as_ref().map(|c| (c.address_pools.clone(), c.address_pool_mask));
        let (mut all, mask) = known.unwrap_or_default();
        all.extend_from_slice(pools);
        types::validate_address_pools(&all, mask).map_err(ApplyError::Invalid)?;
        self.with_cluster(stamp, events, |c| c.address_pools = all)
    }

    pub(crate) fn with_cluster(
        &mut self,
        stamp: EntryStamp,
        events: &mut Vec<StateEvent>,
        change: impl FnOnce(&mut Cluster),
    ) -> Result<(), ApplyError> {
        let what = || ApplyError::Missing { what: "the cluster".into() };
        let mut cluster = (**self.cluster.as_ref().ok_or_else(what)?).clone();
        change(&mut cluster);
        touch(&mut cluster.meta, stamp);
        self.cluster = Some(Arc::new(cluster));
        events.push(StateEvent::Cluster);
        Ok(())
    }

    fn create_node(
        &mut self,
        stamp: EntryStamp,
        node: &Node,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if self.nodes.contains_key(&node.id) || self.is_removed(node.id) {
            return Err(ApplyError::Exists { what: format!("node {}", node.id) });
        }
        if self.nodes.len() >= limits::NODES_MAX {
            return Err(ApplyError::Full { what: "nodes", max: limits::NODES_MAX });
        }
        let mut node = Node { meta: new_meta(stamp), ..node.clone() };
        let encryption = node.description.data_path.encryption.take();
        node.description.data_path.encryption =
            encryption.and_then(|e| self.accepted_encryption(node.id, e));
        self.reindex_keys(None, Some(&node));
        let id = node.id;
        self.store_node(node);
        events.push(StateEvent::Node(id));
        Ok(())
    }

    fn update_node(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        expect: u64,
        spec: &NodeSpec,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        types::validate_node_spec(spec).map_err(ApplyError::Invalid)?;
        let found = self.nodes.get(&id).map(|n| n.meta.spec_version);
        check_version(&format!("node {id}"), found, expect)?;
        let keeps_time = self.follows(Gate::ChangeTimes);
        self.with_node(stamp, id, events, |n| {
            if keeps_time && n.spec.availability != spec.availability {
                n.available_since = stamp.time;
            }
            n.spec.clone_from(spec);
            n.meta.spec_version = stamp.index;
        })
    }

    pub(crate) fn with_node(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        events: &mut Vec<StateEvent>,
        change: impl FnOnce(&mut Node),
    ) -> Result<(), ApplyError> {
        let old = Arc::clone(self.nodes.get(&id).ok_or_else(|| missing("node", &id))?);
        let mut node = (*old).clone();
        change(&mut node);
        touch(&mut node.meta, stamp);
        self.reindex_keys(Some(&old), Some(&node));
        self.store_node(node);
        events.push(StateEvent::Node(id));
        Ok(())
    }

    fn set_node_number(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        number: u32,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if self.node_with_number(number).is_some_and(|other| other != id) {
            return Err(ApplyError::Exists { what: format!("node number {number}") });
        }
        // Nothing watches the counter, and a cluster event would make every join rescan everything.
        self.with_cluster(stamp, &mut Vec::new(), |c| c.next_node_number = number.wrapping_add(1))?;
        self.with_node(stamp, id, events, |n| n.number = number)
    }

    fn remove_node(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let node = self.take_node(id).ok_or_else(|| missing("node", &id))?;
        self.remove_external_endpoints_of(stamp, id, events);
        self.reindex_keys(Some(&node), None);
        self.remember_removed_node(&node, stamp.time);
        self.remove_record(&(types::RecordKind::UnusedVolumes, id.to_string()), events);
        let past: Vec<NodeId> = self
            .removed
            .iter()
            .filter(|(_, until)| **until < stamp.time)
            .map(|(id, _)| *id)
            .collect();
        for id in past {
            self.removed.remove(&id);
        }
        self.removed.insert(id, stamp.time + limits::REMOVED_NODE_RETENTION);
        events.push(StateEvent::Node(id));
        Ok(())
    }

    fn create_tasks(
        &mut self,
        stamp: EntryStamp,
        batch: TaskBatch,
        seed: u128,
        slots: &[(u32, u32)],
        nodes: &[NodeId],
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let key = (batch.service, batch.revision);
        if !self.services.contains_key(&batch.service) || !self.revisions.contains_key(&key) {
            return Err(missing("service or revision", &batch.service));
        }
        let mut ids = IdGenerator::new(seed);
        for slot in slots.iter().flat_map(|(first, last)| *first..=*last) {
            self.create_task(stamp, batch, ids.generate(), (Slot::Replica(slot), None), events)?;
        }
        for node in nodes {
            self.node(*node).ok_or_else(|| missing("node", node))?;
            self.create_task(stamp, batch, ids.generate(), (Slot::Node, Some(*node)), events)?;
        }
        Ok(())
    }

    fn create_task(
        &mut self,
        stamp: EntryStamp,
        batch: TaskBatch,
        id: base::Id,
        (slot, node): (Slot, Option<NodeId>),
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if self.tasks.len() >= limits::TASKS_MAX {
            return Err(ApplyError::Full { what: "tasks", max: limits::TASKS_MAX });
        }
        let task = Task {
            id: TaskId(id),
            meta: new_meta(stamp),
            service: batch.service,
            revision: batch.revision,
            slot,
            node,
            desired: batch.desired,
            status: TaskStatus { at: stamp.time, ..TaskStatus::default() },
            network: None,
            claims: None,
        };
        if self.tasks.contains_key(&task.id) {
            return Err(ApplyError::Exists { what: format!("task {}", task.id) });
        }
        self.store_task(None, task, events);
        Ok(())
    }

    /// Advances a task that its node has not accepted yet.
    fn advance_task(
        &mut self,
        stamp: EntryStamp,
        id: TaskId,
        (from, to): (TaskState, TaskState),
        node: Option<NodeId>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = self.tasks.get(&id).ok_or_else(|| missing("task", &id))?;
        if old.status.state != from || (node.is_some() && old.node.is_some_and(|n| Some(n) != node))
        {
            let state = old.status.state.name();
            return Err(ApplyError::WrongState { task: id, state, wanted: from.name() });
        }
        let claims = node.map_or(Ok(None), |node| self.claim_resources(old, node))?;
        self.with_task(stamp, id, events, |task| {
            task.node = task.node.or(node);
            task.claims = claims;
            task.status = TaskStatus { state: to, at: stamp.time, ..TaskStatus::default() };
        })
    }

    pub(crate) fn with_task(
        &mut self,
        stamp: EntryStamp,
        id: TaskId,
        events: &mut Vec<StateEvent>,
        change: impl FnOnce(&mut Task),
    ) -> Result<(), ApplyError> {
        let old = Arc::clone(self.tasks.get(&id).ok_or_else(|| missing("task", &id))?);
        let mut task = (*old).clone();
        change(&mut task);
        touch(&mut task.meta, stamp);
        self.net.quarantine_freed_by_task(stamp.time, &old, Some(&task));
        self.store_task(Some(&old), task, events);
        Ok(())
    }

    pub(crate) fn store_task(
        &mut self,
        old: Option<&Task>,
        task: Task,
        events: &mut Vec<StateEvent>,
    ) {
        self.reindex(old, Some(&task));
        events.push(StateEvent::Task { task: task.id, service: task.service, node: task.node });
        self.tasks.insert(task);
    }

    /// Ignores reports that are older than the stored status, or repeat it.
    fn report_task_status(
        &mut self,
        stamp: EntryStamp,
        id: TaskId,
        status: &TaskStatus,
        events: &mut Vec<StateEvent>,
    ) {
        let Some(known) = self.tasks.get(&id).map(|task| &task.status) else { return };
        let runs = TaskState::Running;
        let begins = self.follows(Gate::ChangeTimes) && status.state == runs && known.state < runs;
        // Use the clock that will also report the exit, so that the difference is right.
        let ran_since = if begins { status.at } else { known.ran_since };
        let status = TaskStatus { ran_since, ..status.clone() };
        let news = status.state > known.state
            || (status.state == known.state && !known.state.is_terminal() && status != *known);
        if news {
            // Cannot fail: the task has just been looked up.
            let _ = self.with_task(stamp, id, events, |task| task.status = status);
            self.count_crash(stamp.time, id);
        }
    }

    fn remove_task(
        &mut self,
        stamp: EntryStamp,
        id: TaskId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let task = self.tasks.remove(&id).ok_or_else(|| missing("task", &id))?;
        self.net.quarantine_freed_by_task(stamp.time, &task, None);
        self.reindex(Some(&task), None);
        self.remember_removed_task(&task, stamp.time);
        self.release_revision((task.service, task.revision));
        events.push(StateEvent::Task { task: id, service: task.service, node: task.node });
        Ok(())
    }
}

/// Fields that all tasks of one `CreateTasks` share.
#[derive(Clone, Copy)]
struct TaskBatch {
    service: ServiceId,
    revision: u64,
    desired: TaskState,
}

pub(crate) fn new_meta(stamp: EntryStamp) -> ObjectMeta {
    let at = stamp.time;
    let index = stamp.index;
    ObjectMeta { created: at, updated: at, version: index, spec_version: index }
}

pub(crate) fn touch(meta: &mut ObjectMeta, stamp: EntryStamp) {
    meta.updated = stamp.time;
    meta.version = stamp.index;
}

pub(crate) fn missing(kind: &str, id: &impl std::fmt::Display) -> ApplyError {
    ApplyError::Missing { what: format!("{kind} {id}") }
}

pub(crate) fn out_of_date(service: &Service) -> ApplyError {
    ApplyError::OutOfDate { what: format!("the update of service {}", service.spec.name) }
}

pub(crate) fn check_version(what: &str, found: Option<u64>, expect: u64) -> Result<(), ApplyError> {
    match found {
        None => Err(ApplyError::Missing { what: what.to_owned() }),
        Some(version) if version != expect => Err(ApplyError::OutOfDate { what: what.to_owned() }),
        Some(_) => Ok(()),
    }
}
