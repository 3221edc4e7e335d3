//! Finds a task whose replacement would spread its service more evenly.
//!
//! It uses the same tree and filters as a placement. Every such move therefore narrows a gap of at
//! least two tasks, and a series of moves ends.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::{NodeId, Revision, Service, Task, TaskId};

use super::{Branch, Rank, SpreadTree, build_tree, failed_nodes, fits, has_scarce_resources};
use crate::TaskGroup;
use crate::filter::{FilterCache, FilterMisses};
use crate::generic_resources::GenericResourceUsage;
use crate::nodes::NodeTable;
use crate::ports::HostPorts;
use crate::replacements::Replacements;

/// Returns one of the `movable` tasks of a replicated service that has a less crowded place to go.
///
/// A node that an old task of the service is leaving is assumed to have room, so ask again once
/// those tasks have exited.
#[must_use]
pub fn crowded_task(
    view: &Snapshot,
    service: &Service,
    revision: &Revision,
    movable: &[&Task],
    disconnected: &BTreeSet<NodeId>,
) -> Option<TaskId> {
    let group = &TaskGroup { service, revision, tasks: &[] };
    // Volumes and failures matter more to a placement than an even spread.
    if service.spec.follows_volumes()
        || revision.spec.container.has_csi_mounts()
        || !failed_nodes(view, group).is_empty()
    {
        return None;
    }

    let mut nodes = NodeTable::new(view);
    nodes.avoid(disconnected);
    let mut filters = FilterCache::default();
    let allowed = filters.allowed_nodes(view, &nodes, revision, &[]);
    let roomy = allowed.without(&nodes.last_resorts);
    let allowed = roomy.as_ref().unwrap_or(&allowed);
    let images = filters.with_image(&nodes, &revision.spec.container.image);
    let replacements = Replacements::find(view, group, &[], |_| false);
    let tree = build_tree(view, group, &nodes, allowed, &images.has, &replacements, &[]);

    let tasks = view.tasks_of_service(service.id);
    let stopping = tasks.filter(|task| task.holds_resources() && !task.is_active());
    let clearing: BTreeSet<NodeId> = stopping.filter_map(|task| task.node).collect();
    let mut ports = HostPorts::default();
    let mut amounts = GenericResourceUsage::default();
    let misses = &mut FilterMisses::default();
    let has_room = |rank: &Rank| {
        let at = rank.node_index();
        let id = nodes.list[at].node.id;
        clearing.contains(&id)
            || replacements.superseded_on(id) > 0
            || fits(group, &nodes, &replacements, *rank, misses)
                && has_scarce_resources(view, group, &nodes, (&mut ports, &mut amounts), at, misses)
    };
    let open = tree.branches.iter().flat_map(ranks).filter(has_room).collect();

    // Its replacement would return to the same node.
    let movable = movable.iter().filter(|task| !view.is_anchored(task));
    let movable = movable.filter_map(|task| Some((nodes.index_of(task.node?)?, task.id))).collect();
    Search { tree: &tree, open, movable }.below(&tree.branches[0], false)
}

struct Search<'a> {
    tree: &'a SpreadTree,
    /// The nodes that have room for another task.
    open: BTreeSet<Rank>,
    /// A task that may move, by the index of its node.
    movable: BTreeMap<usize, TaskId>,
}

impl Search<'_> {
    /// If the branch as a whole `is_crowded`, it helps to move any of its tasks.
    fn below(&self, branch: &Branch, is_crowded: bool) -> Option<TaskId> {
        if branch.children.is_empty() {
            let target = ranks(branch).filter(|rank| self.open.contains(rank)).min();
            let gains = |from: &Rank| {
                target.is_some_and(|to| to < *from && to.service_tasks() + 1 < from.service_tasks())
            };
            let mut sources: Vec<Rank> =
                ranks(branch).filter(|it| is_crowded || gains(it)).collect();
            sources.sort_by_key(|rank| Reverse(*rank));
            return sources.iter().find_map(|rank| self.movable.get(&rank.node_index()).copied());
        }

        let mut children: Vec<&Branch> = self.children(branch).collect();
        children.sort_by_key(|child| Reverse(child.tasks));
        let target = children.iter().rfind(|child| self.has_room(child));
        children.iter().find_map(|child| {
            self.below(child, is_crowded || target.is_some_and(|to| to.tasks + 1 < child.tasks))
        })
    }

    fn has_room(&self, branch: &Branch) -> bool {
        ranks(branch).any(|rank| self.open.contains(&rank))
            || self.children(branch).any(|child| self.has_room(child))
    }

    fn children(&self, branch: &Branch) -> impl Iterator<Item = &Branch> {
        branch.children.values().map(|at| &self.tree.branches[*at])
    }
}

fn ranks(branch: &Branch) -> impl Iterator<Item = Rank> {
    branch.nodes.iter().map(|rank| rank.0)
}
