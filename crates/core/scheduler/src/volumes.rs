//! Places tasks on the nodes that have their volumes.
//!
//! A task is only placed once each of its volumes has a record that lists its service.

use state::Snapshot;
use types::{NodeId, Slot, Task, TaskId, Volume, VolumePhase};

use crate::filter::{AllowedNodes, FilterCache, FilterMisses};
use crate::nodes::NodeTable;
use crate::{ScarceResources, TaskGroup, place};

enum VolumePlacement {
    Anywhere,
    /// On the primary of the named volume.
    Primary(NodeId, String),
    /// Not yet: the volume is being recorded or moved.
    Later,
    Nowhere(String),
}

pub(crate) fn place(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    filters: &mut FilterCache,
    allowed: &AllowedNodes,
    (ports, amounts): ScarceResources<'_>,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> Option<(usize, FilterMisses)> {
    let mut unplaced = Vec::new();
    for task in group.tasks.iter().filter_map(|id| view.task(*id)) {
        let narrowed = match place_of(view, group, task, pairs) {
            VolumePlacement::Anywhere => None,
            VolumePlacement::Primary(primary, name) => {
                Some(only(view, nodes, allowed, primary, &name))
            }
            VolumePlacement::Later => continue,
            VolumePlacement::Nowhere(reason) => {
                unplaced.push(FilterMisses { volume: Some(reason), ..FilterMisses::default() });
                continue;
            }
        };
        let item = TaskGroup { tasks: &[task.id], ..*group };
        let allowed = narrowed.as_ref().unwrap_or(allowed);
        let missed = place::spread(
            view,
            &item,
            nodes,
            filters,
            allowed,
            (&mut *ports, &mut *amounts),
            pairs,
        );
        unplaced.extend(missed.map(|(_, misses)| misses));
    }
    Some((unplaced.len(), unplaced.into_iter().next()?))
}

/// Places replica 1 on `anchor` if it fits there, and returns the tasks that are left.
pub(crate) fn place_first(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    filters: &mut FilterCache,
    (allowed, anchor): (&AllowedNodes, NodeId),
    taken: ScarceResources<'_>,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> Vec<TaskId> {
    let mut rest = group.tasks.to_vec();
    let is_first = |id: &TaskId| view.task(*id).is_some_and(|task| task.slot == Slot::Replica(1));
    if let Some(at) = rest.iter().position(is_first) {
        let first = TaskGroup { tasks: &[rest[at]], ..*group };
        let narrowed = only(view, nodes, allowed, anchor, "");
        if place::spread(view, &first, nodes, filters, &narrowed, taken, pairs).is_none() {
            rest.remove(at);
        }
    }
    rest
}

fn place_of(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    task: &Task,
    pairs: &[(TaskId, NodeId)],
) -> VolumePlacement {
    let mut place = VolumePlacement::Anywhere;
    for (name, _) in group.service.spec.followed_volumes(task.slot) {
        let Some(volume) = view.volume(&name) else { return VolumePlacement::Later };
        // A node prepares the task while the volume opens.
        let is_usable = volume.phase.admits_tasks() || volume.phase == VolumePhase::Opening;
        let node = if volume.unrelated_services.contains(&task.service) {
            node_with_own_data(view, group, volume)
        } else if volume.phase == VolumePhase::Missing {
            return VolumePlacement::Nowhere(format!("the data of its volume {name} is missing"));
        } else if !is_usable || !volume.services.contains(&task.service) {
            return VolumePlacement::Later;
        } else {
            volume.primary.or_else(|| first_node(view, volume, pairs))
        };

        match (node, &place) {
            (Some(primary), VolumePlacement::Primary(other, first)) if primary != *other => {
                return VolumePlacement::Nowhere(format!(
                    "its volumes {first} and {name} are on different nodes"
                ));
            }
            (Some(primary), _) => place = VolumePlacement::Primary(primary, name),
            (None, _) => {}
        }
    }
    place
}

/// The node where a service last ran with its own volume of this name. Anywhere else, it would get
/// an empty volume or the other service's. A constraint that excludes the node still moves it.
fn node_with_own_data(view: &Snapshot, group: &TaskGroup<'_>, volume: &Volume) -> Option<NodeId> {
    let service = view.namesakes_of(volume).find(|it| it.id == group.service.id)?;
    let tasks = view.tasks_of_service(service.id).filter(|task| task.status.ran_since.0 > 0);
    let tasks = tasks.filter(|task| view.mounts_volume(task, &volume.name));
    let node = tasks.max_by_key(|task| task.status.ran_since)?.node?;
    group.revision.allows(view.node(node)?).then_some(node)
}

/// The node that is about to become the primary, because another task of the volume was placed
/// there.
fn first_node(view: &Snapshot, volume: &Volume, pairs: &[(TaskId, NodeId)]) -> Option<NodeId> {
    let tasks = volume.services.iter().flat_map(|service| view.tasks_of_service(*service));
    let planned = |id: TaskId| pairs.iter().find(|(task, _)| *task == id).map(|(_, node)| *node);
    tasks
        .filter(|task| task.is_active() && view.mounts_volume(task, &volume.name))
        .find_map(|task| task.node.or_else(|| planned(task.id)))
}

fn only(
    view: &Snapshot,
    nodes: &NodeTable<'_>,
    allowed: &AllowedNodes,
    primary: NodeId,
    name: &str,
) -> AllowedNodes {
    let at = nodes.index_of(primary).filter(|at| allowed.nodes[*at]);
    let reason = match view.node(primary) {
        _ if at.is_some() => "",
        None => ", which was removed",
        Some(node) if node.is_lost() => ", which is down",
        Some(node) if !node.is_schedulable() => ", which does not accept tasks",
        Some(_) => ", which does not meet the service's requirements",
    };
    let volume = Some(format!("its volume {name} is on {}{reason}", view.node_name(primary)));
    AllowedNodes {
        nodes: (0..nodes.list.len()).map(|number| Some(number) == at).collect(),
        soft_misses: allowed.soft_misses.clone(),
        count: usize::from(at.is_some()),
        misses: FilterMisses { volume, ..FilterMisses::default() },
    }
}
