//! Places tasks that mount cluster volumes, one at a time, on the nodes that can get those volumes.
//!
//! Each placement is applied to a copy of the state, so the next task sees its claims.

use std::collections::BTreeMap;

use state::{Change, ChangeAuthor, ChangeSet, CsiPlacement, EntryStamp, Snapshot};
use types::{NodeId, Task, TaskId};

use crate::filter::{AllowedNodes, FilterCache, FilterMisses};
use crate::nodes::NodeTable;
use crate::{ScarceResources, TaskGroup, place_group};

/// More reasons than this would bury the other filters' messages.
const REASONS_SHOWN_MAX: usize = 3;

pub(crate) fn place(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    filters: &mut FilterCache,
    allowed: &AllowedNodes,
    (ports, amounts): ScarceResources<'_>,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> Option<(usize, FilterMisses)> {
    let mut claimed = view.clone();
    let mut applied = 0;
    let mut unplaced = 0;
    let mut first_misses = None;

    let mut mounts = group.revision.spec.container.csi_mounts();
    let are_alike = !mounts.any(|(_, mount)| mount.source.contains("{{"));
    for (done, task) in group.tasks.iter().filter_map(|id| view.task(*id)).enumerate() {
        apply_claims(&mut claimed, &pairs[applied..]);
        applied = pairs.len();

        let narrowed = narrow(&claimed, task, nodes, allowed);
        let single = TaskGroup { tasks: &[task.id], ..*group };
        let taken = (&mut *ports, &mut *amounts);
        let missed = match narrowed.count == 0 && narrowed.misses.volume.is_some() {
            true => Some((1, narrowed.misses)),
            false => place_group(view, &single, nodes, filters, &narrowed, taken, pairs),
        };

        let Some((_, misses)) = missed else { continue };
        first_misses = first_misses.or(Some(misses));
        if are_alike && task.node.is_none() {
            // The remaining replicas need the same volumes.
            unplaced += group.tasks.len() - done;
            break;
        }
        unplaced += 1;
    }
    Some((unplaced, first_misses?))
}

fn apply_claims(claimed: &mut Snapshot, pairs: &[(TaskId, NodeId)]) {
    let has_volumes = |(task, _): &&(TaskId, NodeId)| {
        let revision = claimed.task(*task).and_then(|it| claimed.revision(it.service, it.revision));
        revision.is_some_and(|revision| revision.spec.container.has_csi_mounts())
    };
    let assign = Change::AssignTasks(pairs.iter().filter(has_volumes).copied().collect());

    // If this is rejected, so is the whole plan, and the loop that applies it reports that.
    let stamp = EntryStamp { index: claimed.index(), time: claimed.time() };
    let _ = claimed.apply(stamp, &ChangeSet::one(ChangeAuthor::Scheduler, assign), &mut Vec::new());
}

/// Removes the nodes on which the task can't get its volumes.
fn narrow(
    view: &Snapshot,
    task: &Task,
    nodes: &NodeTable<'_>,
    allowed: &AllowedNodes,
) -> AllowedNodes {
    let placement = CsiPlacement::new(view, task);
    let mut usable = vec![false; nodes.list.len()];
    let mut obstacles = Vec::new();
    for (at, candidate) in nodes.list.iter().enumerate() {
        // A global task already has its node.
        if allowed.nodes[at] && task.node.is_none_or(|node| node == candidate.node.id) {
            match placement.choose(candidate.node) {
                Ok(_) => usable[at] = true,
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
    }

    // Most nodes have the same obstacle, which is then described only once.
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for same in obstacles.chunk_by(|first, second| first == second) {
        *counts.entry(same[0].describe(view)).or_default() += same.len();
    }
    let is_only = counts.len() == 1 && !usable.contains(&true);
    let reasons = counts.into_iter().take(REASONS_SHOWN_MAX).map(|(text, count)| match count {
        _ if is_only => text,
        1 => format!("1 node: {text}"),
        _ => format!("{count} nodes: {text}"),
    });
    let volume = Some(reasons.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty());

    AllowedNodes {
        count: usable.iter().filter(|is_usable| **is_usable).count(),
        nodes: usable,
        soft_misses: allowed.soft_misses.clone(),
        misses: FilterMisses { volume, ..allowed.misses.clone() },
    }
}
