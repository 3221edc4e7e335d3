//! A dense table of the nodes for one plan, which includes the plan's own placements.
//!
//! After `refresh_order`, `by_load` lists every schedulable node once, under its current task
//! count.

use std::collections::BTreeSet;
use std::iter::Peekable;

use state::{NodeUsage, Snapshot};
use types::{ConditionCode, Node, NodeId, Resources};

/// One node.
pub(crate) struct Candidate<'a> {
    pub node: &'a Node,
    pub ready: bool,
    pub tasks: u32,
    cpu_free: u64,
    memory_free: u64,
    /// The task count under which the node is listed in `by_load`.
    sorted_under: u32,
}

impl<'a> Candidate<'a> {
    fn new(node: &'a Node, usage: NodeUsage) -> Self {
        let has = &node.description.resources;
        Self {
            node,
            ready: node.is_schedulable(),
            tasks: usage.tasks,
            cpu_free: has.cpu_nanos.saturating_sub(usage.cpu_nanos),
            memory_free: has.memory_bytes.saturating_sub(usage.memory_bytes),
            sorted_under: usage.tasks,
        }
    }

    pub(crate) fn has_room(&self, wanted: &Resources) -> bool {
        self.cpu_free >= wanted.cpu_nanos && self.memory_free >= wanted.memory_bytes
    }
}

/// All nodes, ordered by ID and addressed by index.
pub(crate) struct NodeTable<'a> {
    pub list: Vec<Candidate<'a>>,
    /// The indexes of the nodes that only get tasks which fit nowhere else.
    pub last_resorts: Vec<usize>,
    /// Nodes that take tasks, the least loaded first; made when it is first asked for.
    by_load: Option<BTreeSet<(u32, usize)>>,
    /// Nodes that got tasks since they were filed.
    moved: Vec<usize>,
}

impl<'a> NodeTable<'a> {
    pub(crate) fn new(view: &'a Snapshot) -> Self {
        let mut usages = view.usages().peekable();
        let candidate = |node: &'a std::sync::Arc<Node>| {
            Candidate::new(node, value_at(&mut usages, node.id).unwrap_or_default())
        };
        let list: Vec<Candidate<'a>> = view.nodes().map(candidate).collect();
        let is_full = |at: &usize| list[*at].node.status.has(ConditionCode::DiskFull);
        let last_resorts = (0..list.len()).filter(is_full).collect();
        Self { list, last_resorts, by_load: None, moved: Vec::new() }
    }

    /// Treats these nodes like those whose disk is full.
    pub(crate) fn avoid(&mut self, nodes: &BTreeSet<NodeId>) {
        let avoided = Vec::from_iter(nodes.iter().filter_map(|id| self.index_of(*id)));
        self.last_resorts.extend(avoided);
        self.last_resorts.sort_unstable();
        self.last_resorts.dedup();
    }

    /// A list of just this node, as number 0.
    pub(crate) fn only(view: &Snapshot, node: &'a Node) -> Self {
        let list = vec![Candidate::new(node, view.usage(node.id))];
        Self { list, last_resorts: Vec::new(), by_load: None, moved: Vec::new() }
    }

    pub(crate) fn index_of(&self, id: NodeId) -> Option<usize> {
        self.list.binary_search_by_key(&id, |candidate| candidate.node.id).ok()
    }

    /// At most `count` nodes that are allowed and have room, the least loaded first.
    pub(crate) fn least_loaded(
        &mut self,
        count: usize,
        held: &Resources,
        allowed: &[bool],
    ) -> Vec<usize> {
        self.refresh_order();
        let order = self.by_load.iter().flatten().map(|(_, at)| *at);
        order.filter(|at| allowed[*at] && self.list[*at].has_room(held)).take(count).collect()
    }

    /// Updates the order by load. Groups that keep their own order never pay for this.
    fn refresh_order(&mut self) {
        let Some(by_load) = &mut self.by_load else {
            self.list.iter_mut().for_each(|candidate| candidate.sorted_under = candidate.tasks);
            let ready = self.list.iter().enumerate().filter(|(_, c)| c.ready);
            self.by_load = Some(ready.map(|(at, c)| (c.sorted_under, at)).collect());
            return;
        };
        for at in self.moved.drain(..) {
            let candidate = &mut self.list[at];
            if by_load.remove(&(candidate.sorted_under, at)) {
                by_load.insert((candidate.tasks, at));
            }
            candidate.sorted_under = candidate.tasks;
        }
    }

    /// Counts one more task on the node.
    pub(crate) fn place(&mut self, at: usize, held: &Resources) {
        let candidate = &mut self.list[at];
        if self.by_load.is_some() && candidate.sorted_under == candidate.tasks {
            self.moved.push(at);
        }
        candidate.tasks += 1;
        candidate.cpu_free = candidate.cpu_free.saturating_sub(held.cpu_nanos);
        candidate.memory_free = candidate.memory_free.saturating_sub(held.memory_bytes);
    }
}

/// Returns the value that `sorted` holds for `id`. Ids must be asked for in their order.
pub(crate) fn value_at<T: Copy>(
    sorted: &mut Peekable<impl Iterator<Item = (NodeId, T)>>,
    id: NodeId,
) -> Option<T> {
    while sorted.next_if(|(other, _)| *other < id).is_some() {}
    sorted.next_if(|(other, _)| *other == id).map(|(_, value)| value)
}
