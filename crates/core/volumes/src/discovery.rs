//! Finds the node that has a record's data. A record never takes a running task away from its data.

use base::Millis;
use state::Snapshot;
use types::{Node, NodeId, ReplicaReport, Volume, VolumePhase, VolumePolicy};

use crate::VolumeInput;
use crate::namesakes::is_occupied;
use crate::records::{MountingService, allows, is_spread, running_on, tasks};

/// Makes the node with the users' data the primary. `is_free` is `false` for a node whose volume of
/// that name belongs to a namesake.
pub(crate) fn find_primary(
    input: VolumeInput<'_>,
    volume: &mut Volume,
    users: &[MountingService<'_>],
    is_free: impl Fn(NodeId) -> bool,
) {
    let view = input.view;
    let name = volume.name.as_str();
    if users.iter().any(|(service, _)| is_spread(view, service, name)) {
        return;
    }
    let marked = |node: NodeId| -> Option<&ReplicaReport> {
        input
            .report(node)?
            .volumes
            .replicas
            .iter()
            .find(|item| item.name == name && !item.state.is_copy())
    };
    let last_run = |node: NodeId| {
        let all = users.iter().flat_map(|(service, _)| tasks(view, service, name));
        all.filter(|task| task.node == Some(node))
            .map(|task| task.status.ran_since)
            .max()
            .filter(|at| at.0 > 0)
    };
    // A node that does not report may have it if a task has run there.
    let has_it = |node: &NodeId| {
        input.local(name, Some(*node)).is_some()
            || input.report(*node).is_none() && last_run(*node).is_some()
    };
    let rank = |node: &NodeId| {
        let is_labelled = input.local(name, Some(*node)).is_some_and(|local| {
            local.labels.keys().any(|label| VolumePolicy::is_known_label(label))
        });
        let is_allowed = users.first().is_none_or(|(service, _)| allows(view, service, *node));
        let has_files = input.local(name, Some(*node)).is_none_or(|local| !local.is_empty);
        let generation = marked(*node).map(|item| item.generation);
        (is_allowed, last_run(*node), has_files, generation, is_labelled)
    };
    // Data on a node that the service excludes is unrelated, unless the cluster has marked it.
    let best = || {
        view.nodes()
            .map(|node| node.id)
            .filter(|node| has_it(node) && is_free(*node))
            .max_by_key(rank)
            .filter(|node| rank(node).0 || marked(*node).is_some())
    };
    let running = users.iter().find_map(|(service, _)| running_on(view, service, name));
    let primary = running.or_else(best).filter(|node| is_free(*node));
    if let Some(known) = primary.and_then(marked) {
        volume.id = known.id;
        volume.generation = known.generation;
    }
    volume.primary = primary;
}

/// Believes a node that has newer data than the record says: the record is from a restored file,
/// or the host has joined again. The primary gets the volume's tasks and their secrets, so except
/// after a recent restore, a node cannot claim a volume whose primary is serving it, or whose
/// services may not run there.
pub(crate) fn adopt_newer_data(
    input: VolumeInput<'_>,
    volume: &mut Volume,
    users: &[MountingService<'_>],
) {
    let view = input.view;
    let is_restored = view.restore_info().is_some_and(|restored| restored.is_recent(input.now));
    let is_vacant_for = |node: NodeId| match volume.primary.and_then(|primary| view.node(primary)) {
        None => true,
        Some(primary) if primary.is_lost() => {
            volume.standby == Some(node) || has_joined_since(view, node, primary)
        }
        Some(primary) => {
            input.report(primary.id).is_some()
                && input.local(&volume.name, Some(primary.id)).is_none()
        }
    };
    let may_claim = |node: NodeId| {
        let mut followers = users.iter().filter(|(item, _)| volume.services.contains(&item.id));
        // Placement rules in a restored file may be older than the move.
        volume.primary == Some(node)
            || is_restored
            || is_vacant_for(node) && followers.all(|(service, _)| allows(view, service, node))
    };
    let newest = input
        .replicas(volume)
        .filter(|(node, item)| !item.state.is_copy() && may_claim(*node))
        .filter(|(node, _)| volume.primary == Some(*node) || !is_occupied(input, volume, *node))
        .max_by_key(|(_, item)| item.generation);
    let Some((node, generation)) = newest.map(|(node, item)| (node, item.generation)) else {
        return;
    };
    let has_rejoined = generation == volume.generation
        && volume.primary.is_some_and(|primary| primary != node && input.is_lost(primary));
    if generation > volume.generation || has_rejoined {
        volume.primary = Some(node);
        volume.generation = generation;
        volume.phase = VolumePhase::Open;
        crate::standby::set_standby(volume, None);
        volume.target = None;
        volume.handover = None;
        volume.job = None;
    }
}

/// `true` if `node` is new enough to be the host of `lost` under another identity. A node is marked
/// as down some time after its last heartbeat, so the host may have joined again before that.
fn has_joined_since(view: &Snapshot, node: NodeId, lost: &Node) -> bool {
    let grace = view.cluster().map_or(Millis::ZERO, |cluster| cluster.spec.down_grace);
    view.node(node).is_some_and(|node| {
        node.meta.created > lost.meta.created
            && node.meta.created + grace + REJOIN_MARGIN >= lost.status.since
    })
}

/// Allows for slow heartbeats, and for a change of leader, which starts the down grace again.
const REJOIN_MARGIN: Millis = Millis::from_secs(120);
