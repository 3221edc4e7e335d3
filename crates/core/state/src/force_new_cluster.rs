//! Rewrites the state so that a cluster can continue with a single manager, after
//! `--force-new-cluster` or a restore.
//!
//! The epoch is raised, so that nodes follow the manager even if its Raft index is lower than the
//! last they saw.

use std::sync::Arc;

use base::Timestamp;
use types::{
    Feature, ForcedInfo, ManagerStatus, Node, NodeId, NodeRole, NodeState, RaftGroupId,
    RestoreInfo, limits,
};

use crate::Snapshot;

/// A restore or a forced cluster: a point at which the managers may have lost changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    pub at: Timestamp,
    /// Every revision and version from before the fork is lower, including the lost ones.
    pub index: u64,
}

impl Fork {
    /// `true` while the managers adopt tasks that they don't know.
    #[must_use]
    pub fn is_recent(&self, now: Timestamp) -> bool {
        now < self.at + limits::RESTORE_WINDOW
    }
}

impl Snapshot {
    /// The state that `manager` forces a new cluster from. `index` is the end of its log.
    #[must_use]
    pub fn forced(&self, manager: NodeId, index: u64, now: Timestamp) -> Self {
        let mut state = self.clone();
        state.index = index_after_fork(index, now);
        if !self.supports(Feature::Removals) {
            return state;
        }

        // The other managers are presumed lost, and a node of release 0.5 sends no report.
        let will_report = |node: &&Arc<Node>| {
            (node.role == NodeRole::Worker || node.id == manager)
                && node.status.state == NodeState::Ready
                && Feature::Removals.is_in(node.description.format_level)
        };
        let awaited = self.nodes().filter(will_report).map(|node| node.id).collect();
        let forced = ForcedInfo { at: now, index: state.index, awaited };
        if let Some(cluster) = state.cluster.as_mut().map(Arc::make_mut) {
            cluster.forced = Some(forced);
        }
        state
    }

    #[must_use]
    pub fn last_fork(&self) -> Option<Fork> {
        let forced = self.forced_info().map(|it| Fork { at: it.at, index: it.index });
        forced.or_else(|| self.restore_info().map(|it| Fork { at: it.at, index: it.index }))
    }

    fn forced_info(&self) -> Option<&ForcedInfo> {
        self.cluster.as_ref()?.forced.as_ref()
    }

    /// The nodes that have not yet reported which tasks they ran at a fork.
    pub fn unsettled_nodes(&self) -> impl Iterator<Item = NodeId> {
        let forced = self.forced_info().into_iter().flat_map(|forced| &forced.awaited);
        self.awaited_workers().iter().chain(forced).copied()
    }

    /// The state that a restore starts from, before its only manager is chosen.
    #[must_use]
    pub fn restored(&self, incarnation: u64, now: Timestamp) -> Self {
        let mut state = self.clone();
        state.index = index_after_fork(self.index, now);
        state.time = self.time.max(now);

        let workers = self.nodes().filter(|node| {
            node.role == NodeRole::Worker && node.is_peer()
                || self.awaited_workers().contains(&node.id)
        });
        let awaited = workers.map(|node| node.id).collect();
        let mut lineage = [self.lineage(), &[incarnation]].concat();
        lineage.drain(..lineage.len().saturating_sub(limits::LINEAGE_MAX));
        let index = state.index;
        if let Some(cluster) = state.cluster.as_mut().map(Arc::make_mut) {
            cluster.format_level = limits::FORMAT_LEVEL;
            cluster.forced = None;
            cluster.restored = Some(RestoreInfo {
                incarnation,
                at: now,
                index,
                awaited,
                lineage,
                is_rehearsal: false,
            });
        }
        // Now, while the file's managers still have their role.
        state.enforce_image_trust(&mut Vec::new());
        state
    }

    /// Marks the nodes of a restored state as unknown, because the file only says how they were.
    pub fn forget_node_states(&mut self) {
        self.set_node_states(NodeState::Unknown, "not reconnected since the restore");
    }

    /// Turns a restored state into a rehearsal, to which none of its nodes will connect.
    pub fn begin_rehearsal(&mut self) {
        self.set_node_states(NodeState::Down, "not part of this rehearsal");
        let cluster = self.cluster.as_mut().map(Arc::make_mut);
        if let Some(restored) = cluster.and_then(|cluster| cluster.restored.as_mut()) {
            restored.is_rehearsal = true;
            restored.awaited.clear();
        }

        // The test data stays on its hosts. Under a real volume's ID, it would pass for the newest
        // generation once such a host joins or restores the real cluster.
        let incarnation = self.restore_info().map_or(0, |restored| restored.incarnation);
        let mut ids = base::IdGenerator::new(incarnation.into());
        for mut volume in self.volumes().map(|it| types::Volume::clone(it)).collect::<Vec<_>>() {
            volume.id = types::VolumeId(ids.generate());
            volume.job = None;
            self.volumes.insert(volume.key(), Arc::new(volume));
        }
    }

    fn set_node_states(&mut self, state: NodeState, message: &str) {
        for known in self.nodes.clone().values().filter(|node| !node.is_lost()) {
            let mut node = (**known).clone();
            node.status.state = state;
            node.status.message = message.to_owned();
            node.status.since = self.time;
            self.store_node(node);
        }
    }

    #[must_use]
    pub fn is_rehearsal(&self) -> bool {
        self.restore_info().is_some_and(|restored| restored.is_rehearsal)
    }

    /// See [`RestoreInfo::lineage`].
    #[must_use]
    pub fn lineage(&self) -> &[u64] {
        self.restore_info().map_or(&[], |restored| &restored.lineage)
    }

    /// `true` for a node from a restored file that has neither reconnected nor been marked as down.
    #[must_use]
    pub fn is_unheard(&self, id: NodeId) -> bool {
        // A node that is just joining is unknown too, but has no address yet.
        self.restore_info().is_some()
            && self.node(id).is_some_and(|node| {
                node.status.state == NodeState::Unknown && !node.status.address.is_empty()
            })
    }

    /// The node's name for a command line. A replacement host often has the same host name.
    #[must_use]
    pub fn unambiguous_node_name(&self, id: NodeId) -> String {
        let name = self.node_name(id);
        let is_shared = self.nodes().any(|other| other.id != id && other.hostname() == name);
        if is_shared { id.to_string() } else { name }
    }

    #[must_use]
    pub fn restore_info(&self) -> Option<&RestoreInfo> {
        self.cluster.as_ref()?.restored.as_ref()
    }

    #[must_use]
    pub fn raft_group(&self) -> RaftGroupId {
        RaftGroupId {
            epoch: self.cluster().map_or(0, |cluster| cluster.epoch),
            incarnation: self.restore_info().map_or(0, |restored| restored.incarnation),
        }
    }

    /// Workers that a restore still waits for.
    #[must_use]
    pub fn awaited_workers(&self) -> &[NodeId] {
        self.restore_info().map_or(&[], |restored| &restored.awaited)
    }

    /// `true` while no task may be made or ended, because workers may run newer ones.
    #[must_use]
    pub fn is_settling(&self, now: Timestamp) -> bool {
        let waits = |at: Timestamp, awaited: &[NodeId]| {
            !awaited.is_empty() && now < at + limits::RESTORE_SETTLE_TIME
        };
        self.restore_info().is_some_and(|it| waits(it.at, &it.awaited))
            || self.forced_info().is_some_and(|it| waits(it.at, &it.awaited))
    }

    /// Skips ahead to an epoch that this node has followed, so that the next one is later still.
    /// The node would otherwise ignore its own manager.
    #[must_use]
    pub fn skipping_to_epoch(mut self, followed: u64) -> Self {
        if let Some(cluster) = self.cluster.as_mut().filter(|cluster| cluster.epoch < followed) {
            Arc::make_mut(cluster).epoch = followed;
        }
        self
    }

    /// Adds this node if it is missing. A new manager's log, or the intact part of a damaged one,
    /// may end before the node has joined.
    #[must_use]
    pub fn including(mut self, node: Node) -> Self {
        if self.node(node.id).is_none() {
            self.store_node(node);
        }
        self
    }

    /// The state at `index` with `node` as the only manager. Another manager that comes back is a
    /// worker, and can be promoted again.
    #[must_use]
    pub fn with_one_manager(&self, index: u64, node: NodeId, manager: &ManagerStatus) -> Self {
        let mut state = self.clone();
        state.index = index;
        if let Some(cluster) = &mut state.cluster {
            let cluster = Arc::make_mut(cluster);
            cluster.epoch += 1;
            cluster.meta.version = index;
        }
        for known in self.nodes.values() {
            let (role, manager) = match known.id == node {
                true => (NodeRole::Manager, Some(manager.clone())),
                false => (NodeRole::Worker, None),
            };
            if (known.spec.role, known.role, &known.manager) == (role, role, &manager) {
                continue;
            }
            let mut changed = (**known).clone();
            changed.spec.role = role;
            changed.role = role;
            changed.manager = manager;
            changed.meta.version = index;
            changed.meta.spec_version = index;
            state.store_node(changed);
        }
        state
    }
}

/// Revisions and versions are indexes, and nodes have some that this state doesn't know: those of
/// the lost managers, and those of an earlier fork of the same state.
fn index_after_fork(index: u64, now: Timestamp) -> u64 {
    (index + (1 << 32)).max(now.0.saturating_mul(10))
}
