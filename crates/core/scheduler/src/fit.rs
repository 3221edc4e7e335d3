//! Runs the scheduler's filters without placing anything.
//!
//! Standbys and the targets of moves are chosen with this, so that a volume does not end up on a
//! node where its task cannot run.

use state::Snapshot;
use types::{Node, NodeId, Revision, TaskId};

use crate::filter::FilterCache;
use crate::generic_resources::GenericResourceUsage;
use crate::nodes::NodeTable;
use crate::ports::HostPorts;

/// The first filter that a node fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedFilter {
    NotReady,
    Constraints,
    Platform,
    Devices,
    Plugins,
    Resources,
    MaxReplicas,
    HostPorts,
}

/// Checks that `node` could take one more task of each of `revisions`, all at once.
///
/// `arriving` are the tasks that would come to the node together, for constraints that ask for
/// one of them as a neighbour.
///
/// # Errors
/// The filter that would keep one of the tasks pending.
pub fn check_fit(
    view: &Snapshot,
    node: &Node,
    revisions: &[&Revision],
    arriving: &[TaskId],
) -> Result<(), FailedFilter> {
    let mut nodes = NodeTable::only(view, node);
    let mut ports = HostPorts::default();
    let mut amounts = GenericResourceUsage::default();
    for revision in revisions {
        let is_neighbour =
            |id: &&TaskId| view.task(**id).is_some_and(|task| task.service != revision.service);
        let pairs: Vec<(TaskId, NodeId)> =
            arriving.iter().filter(is_neighbour).map(|task| (*task, node.id)).collect();
        let allowed = FilterCache::default().allowed_nodes(view, &nodes, revision, &pairs);
        let reservations = &revision.spec.resources.reservations;
        let own = view.placed(revision.service).find(|(id, _)| *id == node.id);
        let failed = [
            (allowed.misses.not_ready > 0, FailedFilter::NotReady),
            (allowed.misses.constraints > 0, FailedFilter::Constraints),
            (allowed.misses.platform > 0, FailedFilter::Platform),
            (allowed.misses.plugins > 0, FailedFilter::Plugins),
            (allowed.count == 0, FailedFilter::Devices),
            (!nodes.list[0].has_room(reservations), FailedFilter::Resources),
            (!amounts.has_room(view, &nodes, revision, 0), FailedFilter::Resources),
            (is_full(revision, own.map_or(0, |(_, count)| count)), FailedFilter::MaxReplicas),
            (!ports.are_free(view, &nodes, revision, 0), FailedFilter::HostPorts),
        ];
        if let Some((_, misfit)) = failed.into_iter().find(|(has_failed, _)| *has_failed) {
            return Err(misfit);
        }
        nodes.place(0, reservations);
        ports.take(revision, 0);
        amounts.take(revision, 0);
    }
    Ok(())
}

/// Says why no node can run this revision, however few tasks it has. Returns `None` if one can.
#[must_use]
pub fn why_no_node_fits(view: &Snapshot, revision: &Revision) -> Option<String> {
    let allowed = FilterCache::default().allowed_nodes(view, &NodeTable::new(view), revision, &[]);
    (allowed.count == 0).then(|| allowed.misses.text())
}

/// `true` if a node with `own` tasks of the service may not get another.
pub(crate) fn is_full(revision: &Revision, own: u32) -> bool {
    let max = revision.spec.placement.max_replicas;
    max > 0 && u64::from(own) >= max
}
