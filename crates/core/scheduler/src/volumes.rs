//! Places tasks on the nodes that have their data.
//!
//! A task is only placed once each of its volumes has a record that lists its service.

use std::collections::BTreeSet;
use std::sync::Arc;

use state::{ServiceClass, Snapshot};
use types::{Mount, NodeId, Service, Slot, Task, TaskId, Volume, VolumePhase};

use crate::filter::{AllowedNodes, FilterCache, FilterMisses};
use crate::nodes::NodeTable;
use crate::{ScarceResources, TaskGroup, fit, place, ports};

enum VolumePlacement {
    /// On any node but these, where one of the task's volumes can't be created.
    AnywhereExcept(Vec<NodeId>),
    /// On the node with this data, such as `volume data`.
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
    let spec = &group.service.spec;
    let mut volumes = spec.followed_volumes(Slot::Replica(1));
    if spec.mode.is_job() && volumes.any(|(name, mount)| is_record_coming(view, &name, mount)) {
        return None;
    }

    // An anchored task goes first, before the others take its node's resources.
    let mut tasks = Vec::from_iter(group.tasks.iter().filter_map(|id| view.task(*id)));
    tasks.sort_by_cached_key(|task| view.anchor_of(task).is_none());

    let free = without_reserved(view, group, nodes, allowed);
    let free = free.as_ref().unwrap_or(allowed);

    let mut unplaced = Vec::new();
    for task in tasks {
        let narrowed = match place_of(view, group, task, pairs) {
            VolumePlacement::AnywhereExcept(taken) => without(nodes, free, &taken),
            VolumePlacement::Primary(primary, data) => {
                Some(only(view, nodes, allowed, primary, &data))
            }
            VolumePlacement::Later => continue,
            VolumePlacement::Nowhere(reason) => {
                unplaced.push(FilterMisses { volume: Some(reason), ..FilterMisses::default() });
                continue;
            }
        };
        let item = TaskGroup { tasks: &[task.id], ..*group };
        let allowed = narrowed.as_ref().unwrap_or(free);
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

pub(crate) fn has_anchored_task(view: &Snapshot, group: &TaskGroup<'_>) -> bool {
    let mut tasks = group.tasks.iter().filter_map(|id| view.task(*id));
    !group.revision.spec.container.mounts.is_empty()
        && tasks.any(|task| view.anchor_of(task).is_some())
}

/// If a node fits only one replica, it is reserved for the one whose data it has. For example,
/// `db.2` doesn't take the host port that `db.1` frees for an update. Returns `None` if that
/// excludes no allowed node.
pub(crate) fn without_reserved(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &NodeTable<'_>,
    allowed: &AllowedNodes,
) -> Option<AllowedNodes> {
    let spec = &group.revision.spec;
    let has_port = ports::fixed(&group.revision.host_ports).next().is_some();
    let fits_one = has_port || fit::is_full(group.revision, 1);
    if !fits_one || spec.container.mounts.is_empty() || spec.is_pre_deploy() {
        return None;
    }

    let reserved = view.anchors_of(group.service).filter_map(|it| nodes.index_of(it.node));
    let mut free = allowed.without(&Vec::from_iter(BTreeSet::from_iter(reserved)))?;
    let misses = if has_port { &mut free.misses.host_ports } else { &mut free.misses.max_replicas };
    *misses += allowed.count - free.count;
    Some(free)
}

/// Keeps the further replicas of a service that has its own data off the nodes where that name is
/// another service's data. Returns `None` if that excludes no allowed node.
pub(crate) fn without_namesakes(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &NodeTable<'_>,
    allowed: &AllowedNodes,
) -> Option<AllowedNodes> {
    let others = view.kept_volumes(group.service).flat_map(|(it, _)| view.namesakes_of(it));
    let taken = others.filter(|other| !other.owners.is_empty()).filter_map(|other| other.primary);
    without(nodes, allowed, &Vec::from_iter(taken))
}

fn place_of(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    task: &Task,
    pairs: &[(TaskId, NodeId)],
) -> VolumePlacement {
    let mut place = match view.anchor_of(task) {
        Some(anchor) => VolumePlacement::Primary(anchor.node, anchor.data.to_string()),
        None => VolumePlacement::AnywhereExcept(Vec::new()),
    };
    for (name, _) in group.service.spec.followed_volumes(task.slot) {
        let is_job = group.service.spec.mode.is_job();
        let record = match is_job {
            true => view.volume_for_job(group.service, &name),
            false => view.volume_for(&group.service.spec, &name),
        };
        let Some(volume) = record else {
            if is_job {
                continue;
            }
            return VolumePlacement::Later;
        };

        // A node prepares the task while the volume opens.
        let is_usable = volume.phase.admits_tasks() || volume.phase == VolumePhase::Opening;
        let node = if !is_job && volume.unrelated_services.contains(&task.service) {
            let Some(node) = node_with_own_data(view, group, volume) else { continue };
            Some(node)
        } else if !volume.services.contains(&task.service) {
            return VolumePlacement::Later;
        } else if volume.phase == VolumePhase::Missing {
            return VolumePlacement::Nowhere(format!("the data of its volume {name} is missing"));
        } else if !is_usable || is_leaving_drained_node(view, volume) {
            return VolumePlacement::Later;
        } else {
            volume.primary.or_else(|| first_node(view, volume, pairs))
        };

        match (node, &mut place) {
            (Some(primary), VolumePlacement::Primary(other, first)) if primary != *other => {
                return VolumePlacement::Nowhere(format!(
                    "its {first} and volume {name} are on different nodes"
                ));
            }
            (Some(primary), _) => {
                place = VolumePlacement::Primary(primary, format!("volume {name}"))
            }
            (None, VolumePlacement::AnywhereExcept(taken)) => {
                taken.extend(view.namesakes_of(volume).filter_map(|other| other.primary));
                // A job that runs first decides where its service's data will be.
                let nodes = view.nodes().take_while(|_| is_job);
                taken.extend(nodes.filter(|it| !view.volume_allows(volume, it)).map(|it| it.id));
            }
            (None, _) => {}
        }
    }
    place
}

fn is_leaving_drained_node(view: &Snapshot, volume: &Volume) -> bool {
    let primary = volume.primary.and_then(|id| view.node(id));
    volume.target.is_some() && primary.is_some_and(|node| node.is_drained())
}

/// `true` if a job's volume is about to get its first record, because a service has just been
/// created with it, or because its labels ask for one.
fn is_record_coming(view: &Snapshot, name: &str, mount: &Mount) -> bool {
    let is_follower = |service: &Arc<Service>| {
        let mut names = service.spec.followed_volumes(Slot::Replica(1));
        !service.spec.mode.is_job() && names.any(|(other, _)| other == name)
    };
    view.volumes_named(name).next().is_none()
        && (mount.asks_for_protection()
            || view.services_in(ServiceClass::HasMounts).any(is_follower))
}

/// Keeps a service with its own data until that can have a record, which needs all managers to be
/// upgraded. A constraint that excludes the node still moves it.
fn node_with_own_data(view: &Snapshot, group: &TaskGroup<'_>, volume: &Volume) -> Option<NodeId> {
    // Without followers, the volume is a share, or following is turned off.
    volume.services.first()?;
    let node = view.last_node_with(group.service.id, &volume.name)?;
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

/// `None` if no allowed node is among those that are taken.
fn without(
    nodes: &NodeTable<'_>,
    allowed: &AllowedNodes,
    taken: &[NodeId],
) -> Option<AllowedNodes> {
    let indexes = taken.iter().filter_map(|node| nodes.index_of(*node));
    let excluded: BTreeSet<usize> = indexes.filter(|at| allowed.nodes[*at]).collect();
    if excluded.is_empty() {
        return None;
    }

    let is_left = |at: usize| allowed.nodes[at] && !excluded.contains(&at);
    let count = allowed.count - excluded.len();
    let reason = "its nodes have another service's volume with the same name";
    Some(AllowedNodes {
        nodes: (0..nodes.list.len()).map(is_left).collect(),
        soft_misses: allowed.soft_misses.clone(),
        count,
        misses: FilterMisses {
            volume: (count == 0).then(|| reason.to_owned()),
            ..allowed.misses.clone()
        },
    })
}

fn only(
    view: &Snapshot,
    nodes: &NodeTable<'_>,
    allowed: &AllowedNodes,
    primary: NodeId,
    data: &str,
) -> AllowedNodes {
    let at = nodes.index_of(primary).filter(|at| allowed.nodes[*at]);
    let reason = match view.node(primary) {
        _ if at.is_some() => "",
        None => ", which was removed",
        Some(node) if node.is_lost() => ", which is down",
        Some(node) if !node.is_schedulable() => ", which does not accept tasks",
        Some(_) => ", which does not meet the service's requirements",
    };
    let volume = Some(format!("its {data} is on {}{reason}", view.node_name(primary)));
    AllowedNodes {
        nodes: (0..nodes.list.len()).map(|number| Some(number) == at).collect(),
        soft_misses: allowed.soft_misses.clone(),
        count: usize::from(at.is_some()),
        misses: FilterMisses { volume, ..FilterMisses::default() },
    }
}
