//! Chooses nodes for the tasks of one group.
//!
//! Nodes are ranked by: no earlier failure of the service, soft constraints, fewest tasks of the
//! service, image present, fewest tasks overall. Placement preferences spread tasks over label
//! values first. The ranking is updated after every placement. A node that is disconnected or has a
//! full disk only gets the tasks that fit nowhere else. A task that an update is replacing doesn't
//! count as one of the service's.

pub(crate) mod crowding;
mod failures;

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap};

use state::Snapshot;
use types::{Labels, NodeId, TaskId};

use self::failures::{failed_nodes, has_history};
use crate::filter::{AllowedNodes, FilterCache, FilterMisses};
use crate::nodes::{NodeTable, value_at};
use crate::replacements::{Replacements, count_by_node};
use crate::{ScarceResources, TaskGroup};

/// A node's rank, packed so that one integer comparison orders nodes; the lowest wins. From the
/// highest bit: whether a task of this revision failed there, failed soft constraints, active tasks
/// of the service, whether the image is missing, all tasks, and the node's index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank(u128);

impl Rank {
    const OWN: u32 = 65;
    const TASKS: u32 = 32;

    fn new(
        has_failed: bool,
        disliked: u8,
        own: u32,
        lacks_image: bool,
        tasks: u32,
        at: u32,
    ) -> Self {
        let disliked = u128::from(disliked) << 97;
        let own = u128::from(own) << Self::OWN;
        let lacks_image = u128::from(lacks_image) << 64;
        let tasks = u128::from(tasks) << Self::TASKS;
        Self(u128::from(has_failed) << 101 | disliked | own | lacks_image | tasks | u128::from(at))
    }

    fn service_tasks(self) -> u32 {
        (self.0 >> Self::OWN) as u32
    }

    fn node_index(self) -> usize {
        self.0 as u32 as usize
    }

    /// The same node with one task more.
    fn placed(self) -> Self {
        Self(self.0 + (1 << Self::OWN) + (1 << Self::TASKS))
    }
}

/// Global tasks are created with their node, which only has to be checked.
pub(crate) fn confirm_global(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    allowed: &AllowedNodes,
    (ports, amounts): ScarceResources<'_>,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> Option<(usize, FilterMisses)> {
    let held = &group.revision.spec.resources.reservations;
    let mut count = 0;
    let mut misses = FilterMisses::default();
    for task in group.tasks {
        let Some(node) = view.task(*task).and_then(|task| task.node) else { continue };
        let at = nodes.index_of(node);
        match at.map(|at| (at, &nodes.list[at])) {
            Some((at, candidate)) if allowed.nodes[at] && candidate.has_room(held) => {
                let taken = (&mut *ports, &mut *amounts);
                if !has_scarce_resources(view, group, nodes, taken, at, &mut misses) {
                    count += 1;
                    continue;
                }
                nodes.place(at, held);
                ports.take(group.revision, at);
                amounts.take(group.revision, at);
                pairs.push((*task, node));
                continue;
            }
            Some((at, candidate)) if candidate.ready && allowed.nodes[at] => misses.resources += 1,
            Some((_, candidate)) if candidate.ready => misses.constraints += 1,
            _ => misses.not_ready += 1,
        }
        count += 1;
    }
    (count > 0).then_some((count, misses))
}

/// Spreads the tasks of a replicated service.
pub(crate) fn spread(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    filters: &mut FilterCache,
    allowed: &AllowedNodes,
    (ports, amounts): ScarceResources<'_>,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> Option<(usize, FilterMisses)> {
    let mut left = group.tasks.len();
    if let Some(roomy) = allowed.without(&nodes.last_resorts) {
        left = spread_over(view, group, nodes, filters, &roomy, (ports, amounts), pairs)?.0;
    }
    let rest = TaskGroup { tasks: &group.tasks[group.tasks.len() - left..], ..*group };
    spread_over(view, &rest, nodes, filters, allowed, (ports, amounts), pairs)
}

/// Places the tasks in order. Returns how many are left, and why.
fn spread_over(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    filters: &mut FilterCache,
    allowed: &AllowedNodes,
    (ports, amounts): ScarceResources<'_>,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> Option<(usize, FilterMisses)> {
    let spec = &group.revision.spec;
    let images = filters.with_image(nodes, &spec.container.image);
    let fresh = view.placed(group.service.id).next().is_none() && !has_history(view, group);
    if fresh
        && images.uniform
        && spec.placement.spread.is_empty()
        && group.revision.host_ports.is_empty()
        && spec.resources.reservations.generic.is_empty()
        && group.revision.soft_constraints().next().is_none()
        && group.tasks.len() * 2 <= allowed.count
        && place_on_least_loaded(group, nodes, allowed, pairs)
    {
        return None;
    }

    let planned = just_placed(view, group, pairs);
    let has_room = |node| {
        let at = nodes.index_of(node).filter(|at| allowed.nodes[*at]);
        at.is_some_and(|at| nodes.list[at].has_room(&spec.resources.reservations))
    };
    let replacements = Replacements::find(view, group, planned, has_room);
    let mut tree = build_tree(view, group, nodes, allowed, &images.has, &replacements, planned);
    let first = pairs.len();
    let mut misses = allowed.misses.clone();
    for task in group.tasks {
        let fits = |rank: Rank| {
            let taken = (&mut *ports, &mut *amounts);
            fits(group, nodes, &replacements, rank, &mut misses)
                && has_scarce_resources(view, group, nodes, taken, rank.node_index(), &mut misses)
        };
        let Some(at) = tree.place(fits) else { break };
        nodes.place(at, &spec.resources.reservations);
        ports.take(group.revision, at);
        amounts.take(group.revision, at);
        pairs.push((*task, nodes.list[at].node.id));
    }

    let placed = &mut pairs[first..];
    replacements.keep_slots_in_place(placed);
    let left = group.tasks.len() - placed.len();
    (left > 0).then_some((left, misses))
}

/// Builds the preference tree from the allowed nodes.
fn build_tree(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &NodeTable<'_>,
    allowed: &AllowedNodes,
    has_image: &[bool],
    replacements: &Replacements,
    planned: &[(TaskId, NodeId)],
) -> SpreadTree {
    let descriptors = spread_preferences(&group.revision.spec.placement);
    let mut placed = view.placed(group.service.id).peekable();
    let has_failed = failed_nodes(view, group);
    let just_placed = count_by_node(planned.iter().map(|(_, node)| *node));
    let vacated = count_by_node(replacements.vacated_nodes());
    let mut tree = SpreadTree::new(descriptors.len(), allowed.count);
    for (at, candidate) in nodes.list.iter().enumerate() {
        let own = value_at(&mut placed, candidate.node.id).unwrap_or(0)
            + just_placed.get(&candidate.node.id).copied().unwrap_or(0)
            - replacements.superseded_on(candidate.node.id);
        if !allowed.nodes[at] {
            continue;
        }
        let has_failed = has_failed.contains(&candidate.node.id);
        let number = u32::try_from(at).unwrap_or(u32::MAX);
        let disliked = allowed.soft_misses[at];
        let rank = Rank::new(has_failed, disliked, own, !has_image[at], candidate.tasks, number);
        let vacated = vacated.get(&candidate.node.id).copied().unwrap_or(0);
        tree.add(spread_path(candidate.node, descriptors), rank, vacated);
    }
    tree.order();
    tree
}

/// The tasks of the same service that this plan has placed: they follow one another in the queue.
fn just_placed<'a>(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    pairs: &'a [(TaskId, NodeId)],
) -> &'a [(TaskId, NodeId)] {
    let is_own = |(task, _): &&(TaskId, NodeId)| {
        view.task(*task).is_some_and(|task| task.service == group.service.id)
    };
    &pairs[pairs.len() - pairs.iter().rev().take_while(is_own).count()..]
}

/// A node that is full is counted under the filter it fails, and not considered again.
fn fits(
    group: &TaskGroup<'_>,
    nodes: &NodeTable<'_>,
    replacements: &Replacements,
    rank: Rank,
    misses: &mut FilterMisses,
) -> bool {
    let spec = &group.revision.spec;
    let candidate = &nodes.list[rank.node_index()];
    if !candidate.has_room(&spec.resources.reservations) {
        misses.resources += 1;
        return false;
    }

    let own = rank.service_tasks() + replacements.overlapping_on(candidate.node.id);
    if crate::fit::is_full(group.revision, own) {
        misses.max_replicas += 1;
        return false;
    }
    true
}

/// A node whose ports or generic resources are taken is counted, and not considered again.
fn has_scarce_resources(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &NodeTable<'_>,
    (ports, amounts): ScarceResources<'_>,
    at: usize,
    misses: &mut FilterMisses,
) -> bool {
    if !ports.are_free(view, nodes, group.revision, at) {
        misses.host_ports += 1;
        return false;
    }
    let has_room = amounts.has_room(view, nodes, group.revision, at);
    misses.resources += usize::from(!has_room);
    has_room
}

/// The fast path for a small, new service: one task on each of the least loaded nodes. Returns
/// `false`, having placed nothing, if too few nodes fit.
fn place_on_least_loaded(
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    allowed: &AllowedNodes,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> bool {
    let held = &group.revision.spec.resources.reservations;
    let chosen = nodes.least_loaded(group.tasks.len(), held, &allowed.nodes);
    if chosen.len() < group.tasks.len() {
        return false;
    }
    for (task, at) in group.tasks.iter().zip(chosen) {
        nodes.place(at, held);
        pairs.push((*task, nodes.list[at].node.id));
    }
    true
}

/// The searches recurse once for each placement preference, so their number is limited.
pub const PREFERENCES_MAX: usize = 64;

/// The preferences that count. A stored spec may have more.
#[must_use]
pub fn spread_preferences(placement: &types::Placement) -> &[String] {
    &placement.spread[..placement.spread.len().min(PREFERENCES_MAX)]
}

/// The values of the labels that are spread over, in order.
pub fn spread_path<'a>(
    node: &'a types::Node,
    descriptors: &'a [String],
) -> impl Iterator<Item = &'a str> + 'a {
    let value = |labels: &'a Labels, key: &str| labels.get(key).map_or("", String::as_str);
    // A descriptor that names no label is the same on all nodes.
    let item = move |descriptor: &'a String| {
        let after = |prefix: &str| {
            let head = descriptor.get(..prefix.len())?;
            head.eq_ignore_ascii_case(prefix).then(|| &descriptor[prefix.len()..])
        };
        match (after("node.labels."), after("engine.labels.")) {
            (Some(key), _) => value(&node.spec.labels, key),
            (None, Some(key)) => value(&node.description.engine_labels, key),
            (None, None) => "",
        }
    };
    descriptors.iter().map(item)
}

/// Nodes grouped by label values, one level per preference. Without preferences it is a single
/// leaf.
struct SpreadTree {
    depth: usize,
    branches: Vec<Branch>,
}

#[derive(Default)]
struct Branch {
    /// Tasks of the service below.
    tasks: u64,
    /// Slots that were below, and wait for their next node.
    vacated: u32,
    children: BTreeMap<String, usize>,
    /// The children that still have nodes, the one with the fewest tasks first.
    by_task_count: BinaryHeap<Reverse<BranchRank>>,
    /// A leaf's nodes.
    nodes: BinaryHeap<Reverse<Rank>>,
}

/// A branch's rank among its siblings; the lowest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BranchRank {
    tasks: u64,
    /// In a tie, a slot stays in its branch. Leaving could make the nodes in that branch uneven.
    tasks_before: Reverse<u64>,
    index: usize,
}

impl SpreadTree {
    fn new(depth: usize, nodes: usize) -> Self {
        let leaf = if depth == 0 { nodes } else { 0 };
        let root = Branch { nodes: BinaryHeap::with_capacity(leaf), ..Branch::default() };
        Self { depth, branches: vec![root] }
    }

    fn add<'a>(&mut self, path: impl Iterator<Item = &'a str>, rank: Rank, vacated: u32) {
        let mut at = 0;
        for value in path {
            self.branches[at].tasks += u64::from(rank.service_tasks());
            at = match self.branches[at].children.get(value) {
                Some(child) => *child,
                None => {
                    let child = self.branches.len();
                    self.branches.push(Branch::default());
                    self.branches[at].children.insert(value.to_owned(), child);
                    child
                }
            };
            self.branches[at].vacated += vacated;
        }
        self.branches[at].tasks += u64::from(rank.service_tasks());
        self.branches[at].nodes.push(Reverse(rank));
    }

    /// Puts the branches in order, when all nodes have been added.
    fn order(&mut self) {
        for at in 0..self.branches.len() {
            let children = self.branches[at].children.values();
            let counted = children.map(|&index| {
                let Branch { tasks, vacated, .. } = self.branches[index];
                let tasks_before = Reverse(tasks + u64::from(vacated));
                Reverse(BranchRank { tasks, tasks_before, index })
            });
            self.branches[at].by_task_count = counted.collect();
        }
    }

    /// Counts a task on the first node in order that `fits`, and gives the node's number. Those
    /// before it do not fit the group any more and are dropped.
    fn place(&mut self, mut fits: impl FnMut(Rank) -> bool) -> Option<usize> {
        self.place_below(0, 0, &mut fits)
    }

    fn place_below(
        &mut self,
        at: usize,
        level: usize,
        fits: &mut impl FnMut(Rank) -> bool,
    ) -> Option<usize> {
        if level == self.depth {
            return place_on_first(&mut self.branches[at].nodes, fits);
        }
        while let Some(Reverse(mut child)) = self.branches[at].by_task_count.pop() {
            if let Some(node) = self.place_below(child.index, level + 1, fits) {
                child.tasks += 1;
                self.branches[at].by_task_count.push(Reverse(child));
                return Some(node);
            }
        }
        None
    }
}

fn place_on_first(
    nodes: &mut BinaryHeap<Reverse<Rank>>,
    fits: &mut impl FnMut(Rank) -> bool,
) -> Option<usize> {
    while let Some(mut first) = nodes.peek_mut() {
        let rank = first.0;
        if fits(rank) {
            *first = Reverse(rank.placed());
            return Some(rank.node_index());
        }
        PeekMut::pop(first);
    }
    None
}
