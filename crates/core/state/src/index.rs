//! Maintains the task indexes.
//!
//! After `reindex(old, new)`, the indexes equal what rebuilding them from the tables would give.

use imbl::{OrdMap, OrdSet};
use types::replay::Gate;
use types::{NodeId, Resources, Task, TaskState};

use crate::Snapshot;

/// The resources reserved on a node by its tasks that have not exited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeUsage {
    pub tasks: u32,
    pub cpu_nanos: u64,
    pub memory_bytes: u64,
}

impl Snapshot {
    /// Takes `old` out of every index and puts `new` in.
    pub(crate) fn reindex(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let same_place = |a: &Task, b: &Task| a.service == b.service && a.slot == b.slot;
        if !matches!((old, new), (Some(a), Some(b)) if same_place(a, b)) {
            if let Some(task) = old {
                self.count_revision(task, -1);
            }
            if let Some(task) = new {
                self.count_revision(task, 1);
            }
        }
        self.reindex_node(old, new);
        self.reindex_queues(old, new);
        self.reindex_counts(old, new);
        self.reindex_census(old, new);
        self.net.reindex_task(old, new);
    }

    fn reindex_node(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let was = old.and_then(|t| t.node);
        let is = new.and_then(|t| t.node);
        if was == is {
            return;
        }
        if let (Some(task), Some(node)) = (old, was) {
            self.by_node.remove(&(node, task.id));
        }
        if let (Some(task), Some(node)) = (new, is) {
            self.by_node.insert((node, task.id));
        }
    }

    fn reindex_queues(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let was = old.is_some_and(is_new);
        let is = new.is_some_and(is_new);
        if let (Some(task), true, false) = (old, was, is) {
            self.fresh.remove(&(task.service, task.id));
        }
        if let (Some(task), false, true) = (new, was, is) {
            self.fresh.insert((task.service, task.id));
        }
        let was = old.is_some_and(is_pending);
        let is = new.is_some_and(is_pending);
        if let (Some(task), true, false) = (old, was, is) {
            self.pending.remove(&(task.service, task.revision, task.id));
        }
        if let (Some(task), false, true) = (new, was, is) {
            self.pending.insert((task.service, task.revision, task.id));
        }
    }

    fn reindex_counts(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let was = old.and_then(held_node);
        let is = new.and_then(held_node);
        if was != is {
            if let (Some(task), Some(node)) = (old, was) {
                self.count_usage(task, node, false);
            }
            if let (Some(task), Some(node)) = (new, is) {
                self.count_usage(task, node, true);
            }
        }
        let was = old.and_then(active_node);
        let is = new.and_then(active_node);
        if was != is {
            if let (Some(task), Some(node)) = (old, was) {
                self.count_placed(task, node, -1);
            }
            if let (Some(task), Some(node)) = (new, is) {
                self.count_placed(task, node, 1);
            }
        }
    }

    fn count_usage(&mut self, task: &Task, node: NodeId, add: bool) {
        let none = Resources::default();
        let revision = self.revisions.get(&(task.service, task.revision)).cloned();
        let held = revision.as_ref().map_or(&none, |r| &r.spec.resources.reservations);
        let mut usage = self.usage.get(&node).copied().unwrap_or_default();
        if add {
            usage.tasks += 1;
            usage.cpu_nanos = usage.cpu_nanos.saturating_add(held.cpu_nanos);
            usage.memory_bytes = usage.memory_bytes.saturating_add(held.memory_bytes);
        } else {
            usage.tasks = usage.tasks.saturating_sub(1);
            usage.cpu_nanos = usage.cpu_nanos.saturating_sub(held.cpu_nanos);
            usage.memory_bytes = usage.memory_bytes.saturating_sub(held.memory_bytes);
        }
        if usage == NodeUsage::default() {
            self.usage.remove(&node);
        } else {
            self.usage.insert(node, usage);
        }
    }

    fn count_placed(&mut self, task: &Task, node: NodeId, by: i64) {
        add_to(&mut self.placed, (task.service, node), by);
        add_to(&mut self.active_on, node, by);
    }

    /// Drops a revision once no task refers to it, unless it is its service's current one.
    fn count_revision(&mut self, task: &Task, by: i64) {
        add_to(&mut self.revision_users, (task.service, task.revision), by);
    }

    /// Drops a revision that nothing refers to any more.
    pub(crate) fn release_revision(&mut self, key: (types::ServiceId, u64)) {
        let current = self.services.get(&key.0).is_some_and(|s| {
            // A paused update needs its baseline even after the service was scaled to zero.
            let is_baseline = s.baseline().is_some_and(|baseline| baseline.revision == key.1);
            s.revision == key.1
                || s.stable().is_some_and(|stable| stable.revision == key.1)
                || s.delivery.good_revision == Some(key.1)
                || is_baseline && self.follows(Gate::VersionOutcomes)
        });
        if !current && !self.revision_users.contains_key(&key) {
            self.drop_revision(key);
        }
    }
}

/// Changes a count. The map has no entries for zero.
pub(crate) fn add_to<K: Ord + Clone>(counts: &mut OrdMap<K, u32>, key: K, by: i64) {
    match u32::try_from(i64::from(counts.get(&key).copied().unwrap_or(0)) + by) {
        Ok(count) if count > 0 => drop(counts.insert(key, count)),
        _ => drop(counts.remove(&key)),
    }
}

/// Replaces an object's key. An unchanged index keeps sharing its memory with older snapshots.
pub(crate) fn rekey<K: Ord + Clone>(index: &mut OrdSet<K>, old: Option<K>, new: Option<K>) {
    if old == new {
        return;
    }
    if let Some(key) = old {
        index.remove(&key);
    }
    if let Some(key) = new {
        index.insert(key);
    }
}

pub(crate) fn is_new(task: &Task) -> bool {
    task.status.state == TaskState::New && task.desired <= TaskState::Running
}

pub(crate) fn is_pending(task: &Task) -> bool {
    task.status.state == TaskState::Pending && task.desired <= TaskState::Running
}

pub(crate) fn held_node(task: &Task) -> Option<NodeId> {
    task.node.filter(|_| task.holds_resources())
}

pub(crate) fn active_node(task: &Task) -> Option<NodeId> {
    task.node.filter(|_| task.is_active())
}
