//! Brings a slot to the files that are already in a host directory when it first mounts that.
//!
//! For example, a Compose project has kept its database in `./pgdata` on the manager. The stack
//! that replaces it starts there, and is refused if its constraints exclude that node. If every
//! node that it may use has the same files at the path, it runs anywhere.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::path;
use state::Snapshot;
use types::labels::{FOLLOW_MOUNT_PREFIX, IMPORT, LEAVE_DATA};
use types::slot_data::{Binding, Data, FoundDirectory, SlotData, volume_in};
use types::writable_data::DataName;
use types::{ErrorCode, Fault, Feature, Mount, NodeId, Service, ServiceMode, ServiceSpec, Slot};

use crate::VolumeInput;
use crate::records::allowed_nodes;

/// Every node is asked about the paths of this many slots at most.
const SLOTS_MAX: u64 = 1_024;
/// Stands for a volume that was created with options, and has no files yet.
const PREPARED: FoundDirectory = FoundDirectory::Local { changed: 0, names: 0 };

/// For each node, the paths that have files, or that it couldn't be asked about.
pub type FoundDirectories = BTreeMap<NodeId, BTreeMap<String, FoundDirectory>>;

/// The paths in a new spec that the nodes have to be asked about, because no record or stored
/// service says whose they are. Each comes with the nodes that have created a volume of that name
/// with options.
#[must_use]
pub fn unclaimed_directories(
    input: VolumeInput<'_>,
    spec: &ServiceSpec,
) -> BTreeMap<String, Vec<NodeId>> {
    let view = input.view;
    // An import takes a service as it runs in Swarm, and can't follow advice.
    let is_imported = spec.labels.contains_key(IMPORT);
    let paths = slots_with_data(spec).flat_map(|slot| own_paths(spec, slot));
    let mut paths: BTreeMap<String, Vec<NodeId>> =
        paths.map(|(path, _)| (path.clone(), nodes_with_options(input, &path).collect())).collect();
    paths.retain(|path, nodes| volume_in(path).is_none() || !nodes.is_empty());
    if paths.is_empty()
        || is_imported
        || view.node_count() == 1
        || !view.supports(Feature::SlotData)
    {
        return BTreeMap::new();
    }

    let bound = view.slot_records().flat_map(SlotData::all);
    let mut claimed = BTreeSet::from_iter(bound.map(|it| it.data.name().to_owned()));
    if let Some(known) = view.service_by_name(&spec.name) {
        let started = started_slots(view, known);
        let is_settled = |slot: &u32| started.contains(slot) || is_dormant(spec);
        let own = slots_with_data(&known.spec).filter(is_settled);
        claimed.extend(own.flat_map(|slot| own_paths(&known.spec, slot)).map(|(path, _)| path));
    }
    // A service that shrinks keeps one of the tasks that it has.
    let has_writer = |path: &String| {
        let name = match volume_in(path) {
            Some((name, subpath)) => DataName::of_volume(name, subpath),
            None => DataName::Directory(path.clone()),
        };
        let mut users = view.services_mounting(&name).into_iter().filter_map(|id| view.service(id));
        users.any(|service| {
            let stays = match service.spec.name == spec.name {
                true => replicas_of(spec) < replicas_of(&service.spec),
                false => !is_dormant(&service.spec),
            };
            stays && service.spec.mount_writing_to(&name).is_some()
        })
    };
    paths.retain(|path, _| !spec.may_leave(path) && !claimed.contains(path) && !has_writer(path));
    // Any of several empty volumes may get the data before the service is scaled up.
    paths.values_mut().filter(|_| is_dormant(spec)).for_each(Vec::clear);
    paths
}

/// The spec's volumes that a node has last reported as empty, and that have no record there. Files
/// may have been copied into them since.
#[must_use]
pub fn unowned_empty_volumes(
    input: VolumeInput<'_>,
    spec: &ServiceSpec,
) -> BTreeMap<NodeId, Vec<String>> {
    let view = input.view;
    let paths = slots_with_data(spec).flat_map(|slot| own_paths(spec, slot));
    let names =
        BTreeSet::from_iter(paths.filter_map(|(path, _)| Some(volume_in(&path)?.0.to_owned())));
    let mut all = BTreeMap::<NodeId, Vec<String>>::new();
    for name in names.iter().filter(|_| view.node_count() > 1 && view.supports(Feature::SlotData)) {
        for node in view.nodes().filter(|node| node.is_peer()).map(|node| node.id) {
            let is_empty = input.local(name, Some(node)).is_some_and(|local| local.is_empty);
            if is_empty && view.volumes_named(name).all(|it| it.primary != Some(node)) {
                all.entry(node).or_default().push(name.clone());
            }
        }
    }
    all
}

pub(crate) fn is_dormant(spec: &ServiceSpec) -> bool {
    spec.mode == ServiceMode::Replicated(0) && spec.scale_policy().is_none()
}

/// Until a slot has started, its files may still be put in place, so each update looks again. For
/// example, a user deploys with no replicas, restores a database, and scales up.
fn started_slots(view: &Snapshot, service: &Service) -> BTreeSet<u32> {
    let tasks = view.tasks_of_service(service.id);
    let started =
        tasks.filter(|it| it.status.ran_since.0 > 0 || it.node.is_some() && it.is_active());
    // The replica that is left after scaling down may have any number.
    let is_single = replicas_of(&service.spec) == 1 && !service.spec.has_data_named_after_slots();
    started.map(|task| if is_single { 1 } else { task.slot.number() }).collect()
}

/// The nodes that have created the volume at the start of this path with options.
fn nodes_with_options(input: VolumeInput<'_>, path: &str) -> impl Iterator<Item = NodeId> {
    input.view.nodes().map(|node| node.id).filter(move |node| {
        let local = volume_in(path).and_then(|(name, _)| input.local(name, Some(*node)));
        local.is_some_and(|it| it.is_external)
    })
}

/// Counts a volume that was created with options as found, if no node has files in it yet. On any
/// other node, the task would get a plain volume instead of the disk that was prepared for it.
pub fn add_prepared_volumes(
    unclaimed: &BTreeMap<String, Vec<NodeId>>,
    found: &mut FoundDirectories,
) {
    for (path, nodes) in unclaimed {
        let files_at = |node: &NodeId| found.get(node)?.get(path).copied();
        if found.keys().filter_map(files_at).any(|files| files != FoundDirectory::Unknown) {
            continue;
        }

        // A silent node may have the data, so its volume only counts as empty if it has no rival.
        let is_empty = |node: &NodeId| nodes.len() == 1 || files_at(node).is_none();
        for node in Vec::from_iter(nodes.iter().copied().filter(is_empty)) {
            found.entry(node).or_default().insert(path.clone(), PREPARED);
        }
    }
}

/// Refuses a service that would get a prepared volume without files, while another node has unused
/// data in a plain volume of that name.
///
/// # Errors
/// Names both nodes.
pub fn check_prepared_volumes(
    input: VolumeInput<'_>,
    service: &str,
    found: &FoundDirectories,
) -> Result<(), Fault> {
    for (own, paths) in found {
        for (name, _) in paths.iter().filter(|(_, files)| **files == PREPARED) {
            let is_plain =
                |node: &NodeId| input.local(name, Some(*node)).is_some_and(|it| !it.is_external);
            if let Some(other) = nodes_with_unused_data(input, name).find(is_plain) {
                return Err(spare_volume(input.view, service, name, [*own, other]));
            }
        }
    }
    Ok(())
}

/// A volume with options counts as data, because its node doesn't report whether it has files.
pub(crate) fn nodes_with_unused_data(
    input: VolumeInput<'_>,
    name: &str,
) -> impl Iterator<Item = NodeId> {
    let view = input.view;
    view.nodes().map(|node| node.id).filter(move |node| {
        input.local(name, Some(*node)).is_some_and(|local| !local.is_empty)
            && view.volumes_named(name).all(|it| it.primary != Some(*node) || it.owners.is_empty())
    })
}

/// Leaves out the paths that hold no data. An unknown one only matters if it may be a local
/// directory, and the new spec may start a slot on it. For example, `./pgdata` matters on a node
/// that is down, but `/var/run/docker.sock` and a share don't.
pub fn drop_irrelevant_paths(view: &Snapshot, spec: &ServiceSpec, found: &mut FoundDirectories) {
    let starts_nothing_new = |old: &ServiceSpec| {
        old.mode == spec.mode
            && old.task.placement == spec.task.placement
            && old.task.container.mounts == spec.task.container.mounts
    };
    let is_unrelated = is_dormant(spec)
        || view.service_by_name(&spec.name).is_some_and(|known| starts_nothing_new(&known.spec));
    let is_unbound =
        |files: &FoundDirectory| matches!(files, FoundDirectory::NoData | FoundDirectory::Share);
    let known = found.values().flatten().filter(|(_, files)| is_unbound(files));
    let known = BTreeSet::from_iter(known.map(|(path, _)| path.clone()));

    for own in found.values_mut() {
        own.retain(|path, files| match files {
            FoundDirectory::Unknown => !is_unrelated && !known.contains(path),
            FoundDirectory::NoData => false,
            FoundDirectory::Share | FoundDirectory::Local { .. } => true,
        });
    }
}

fn replicas_of(spec: &ServiceSpec) -> u64 {
    let ServiceMode::Replicated(replicas) = spec.mode else { return 0 };
    replicas.max(1)
}

/// The slots that may have data of their own, including those that autoscaling can add.
fn slots_with_data(spec: &ServiceSpec) -> impl Iterator<Item = u32> {
    let count = match replicas_of(spec) {
        replicas @ 1.. if spec.has_data_named_after_slots() => {
            spec.scale_policy().map_or(replicas, |policy| policy.max.max(replicas))
        }
        replicas => replicas.min(1),
    };
    (1..).take(count.min(SLOTS_MAX) as usize)
}

/// The host directories and plain volumes that no other slot of the service mounts.
fn own_paths(spec: &ServiceSpec, slot: u32) -> impl Iterator<Item = (String, &Mount)> {
    let container = &spec.task.container;
    let replicas = replicas_of(spec).max(slot.into());
    let volumes = spec.own_plain_volumes(container, slot, replicas);
    spec.own_directories(container, slot, replicas).chain(volumes)
}

/// Returns the records that keep the service's tasks with the files. `view` has the service.
///
/// # Errors
/// When a task can't get the files of all of its directories.
pub fn bind_found_directories(
    view: &Snapshot,
    service: &Service,
    found: &FoundDirectories,
) -> Result<Vec<SlotData>, Fault> {
    let is_up = |id: &NodeId| view.node(*id).is_some_and(|node| node.is_peer());
    let allowed = allowed_nodes(view, service).filter(is_up).map(|node| (node, 0)).collect();
    let mut search = Search { view, service, found, allowed };
    let records = slots_with_data(&service.spec).filter_map(|slot| {
        // A slot that only autoscaling would add must not block the update of the others.
        let is_wanted = u64::from(slot) <= replicas_of(&service.spec);
        search.bind(slot).transpose().filter(|record| is_wanted || record.is_ok())
    });
    records.collect()
}

struct Search<'a> {
    view: &'a Snapshot,
    service: &'a Service,
    found: &'a FoundDirectories,
    /// The nodes that the service may use, each with the number of slots that are bound to it here.
    allowed: BTreeMap<NodeId, usize>,
}

impl Search<'_> {
    fn files_at(&self, node: NodeId, path: &str) -> Option<FoundDirectory> {
        self.found.get(&node)?.get(path).copied().filter(|it| *it != FoundDirectory::Unknown)
    }

    /// The node with the data that the slot already has.
    fn anchor(&self, slot: u32) -> Option<NodeId> {
        let Self { view, service, .. } = *self;
        let mut volumes = service.spec.followed_volumes(Slot::Replica(slot));
        let primary =
            || volumes.find_map(|(name, _)| view.followed_volume(service.id, &name)?.primary);
        view.anchor_of_slot(service, slot).map(|anchor| anchor.node).or_else(primary)
    }

    /// Prefers the most directories, then the latest change, and then spreads the slots.
    fn best_node(&self, slot: u32) -> Option<NodeId> {
        let rank = |(node, slots): &(&NodeId, &usize)| {
            let paths = own_paths(&self.service.spec, slot);
            let files = Vec::from_iter(paths.filter_map(|(path, _)| self.files_at(**node, &path)));
            (files.len(), files.into_iter().max(), Reverse(**slots))
        };
        self.allowed.iter().max_by_key(rank).map(|(node, _)| *node)
    }

    fn bind(&mut self, slot: u32) -> Result<Option<SlotData>, Fault> {
        let view = self.view;
        let spec = &self.service.spec;
        let anchor = self.anchor(slot);
        let chosen = anchor.or_else(|| self.best_node(slot));

        let new = || SlotData { service: spec.name.clone(), slot, ..SlotData::default() };
        let mut record = view.slot_data(&spec.name, slot).cloned().unwrap_or_else(new);
        let bound_before = record.bindings.len();
        for (path, mount) in own_paths(spec, slot) {
            let target = path::clean(&mount.target);
            let files_at = |node: &NodeId| self.files_at(*node, &path);
            let is_silent = |node: &NodeId| {
                self.found.get(node).and_then(|own| own.get(&path))
                    == Some(&FoundDirectory::Unknown)
            };
            // If no node matches the constraints yet, any of them may later.
            let mut usable = Vec::from_iter(allowed_nodes(view, self.service));
            if usable.is_empty() {
                usable.extend(self.found.keys());
            }
            if let Some(node) = usable.into_iter().find(is_silent).filter(|_| anchor.is_none()) {
                return Err(unchecked_directory(view, &spec.name, &path, node));
            }
            let Some(owner) = self.found.keys().find(|node| files_at(node).is_some()) else {
                continue;
            };
            // A file server has on its own disk what the other nodes mount.
            let is_share = self.found.keys().any(|it| files_at(it) == Some(FoundDirectory::Share));
            if is_share || record.bindings.iter().any(|it| it.target == target) {
                continue;
            }

            let Some(node) = chosen.filter(|node| files_at(node).is_some()) else {
                return Err(missed_directory(view, &spec.name, &path, *owner));
            };
            let names_at = |node: &NodeId| match files_at(node)? {
                FoundDirectory::Local { names, .. } => Some(names),
                FoundDirectory::Share | FoundDirectory::NoData | FoundDirectory::Unknown => None,
            };
            let differs =
                |other: &&NodeId| names_at(other).is_some_and(|it| Some(it) != names_at(&node));
            if let Some(other) = self.allowed.keys().find(differs).filter(|_| anchor.is_none()) {
                let nodes = [node, *other].map(|it| view.node_name(it));
                return Err(unclear_directory(&spec.name, &path, &target, &nodes));
            }

            if self.allowed.keys().any(|node| files_at(node).is_none()) {
                let data = Data::Directory { node, path, identity: None };
                record.bindings.push(Binding { target, data });
            }
        }

        let is_bound = record.bindings.len() > bound_before;
        if let Some(slots) = chosen.and_then(|node| self.allowed.get_mut(&node)) {
            *slots += usize::from(is_bound);
        }
        Ok(is_bound.then_some(record))
    }
}

fn missed_directory(view: &Snapshot, service: &str, path: &str, owner: NodeId) -> Fault {
    let node = view.node_name(owner);
    let is_volume = volume_in(path).is_some();
    let (state, way) = match view.node(owner).is_some_and(|it| it.is_peer()) {
        false => (", which is down,", format!("try again when {node} is back")),
        true if is_volume => ("", format!("let it run on {node}")),
        true => ("", format!("let it run on {node} or copy the directory first")),
    };

    let what = if is_volume { "the volume" } else { "files in" };
    let message = format!(
        "service {service} would start on an empty directory, although {node}{state} has {what} \
         {path}"
    );
    let hint = format!(
        "to keep the data, {way}; to go on without it, add the service label {LEAVE_DATA}={path} \
         (under deploy.labels in a stack file)"
    );
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}

/// The first node has the empty volume that the service would get, and the second has data.
pub(crate) fn spare_volume(
    view: &Snapshot,
    service: &str,
    name: &str,
    nodes: [NodeId; 2],
) -> Fault {
    let [own, other] = nodes.map(|node| view.unambiguous_node_name(node));
    let message = format!(
        "service {service} would start on the empty volume {name} of {own}, although {other} has \
         an unused volume with that name"
    );
    let hint = format!(
        "to use that one, remove the service if it exists, run `shoal volume rm --node {own} \
         {name}`, and deploy again; to go on without it, add the service label {LEAVE_DATA}={name} \
         (under deploy.labels in a stack file)"
    );
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}

fn unchecked_directory(view: &Snapshot, service: &str, path: &str, id: NodeId) -> Fault {
    let node = view.node_name(id);
    let is_older = view.node(id).is_some_and(|it| !it.supports(Feature::SlotData));
    let state = if is_older { "upgraded" } else { "back and can read that path" };
    let message = format!(
        "service {service} may start without its data, because {node} can't be asked whether it \
         has files in {path}"
    );
    let hint = format!(
        "try again when {node} is {state}; if it has no such data, constrain the service to other \
         nodes, or add the service label {LEAVE_DATA}={path} (under deploy.labels in a stack file)"
    );
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}

fn unclear_directory(service: &str, path: &str, target: &str, nodes: &[String; 2]) -> Fault {
    let [first, second] = nodes;
    let message = format!(
        "service {service} may start without its data, because {first} and {second} have different \
         files in {path}"
    );
    let hint = format!(
        "constrain it to the node with its data; if any node's files will do, add the service \
         label {FOLLOW_MOUNT_PREFIX}{target}=off (under deploy.labels in a stack file)"
    );
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prepared_volume_of_a_silent_node_stays_unknown_if_another_node_has_one() {
        let ids = [1, 2].map(|number| NodeId(base::Id::from_u128(number).unwrap()));
        let after = |prepared: &[NodeId], silent: &[NodeId]| {
            let unknown = |id: &NodeId| (*id, [("pg".to_owned(), FoundDirectory::Unknown)].into());
            let mut found: FoundDirectories = silent.iter().map(unknown).collect();
            add_prepared_volumes(&[("pg".to_owned(), prepared.to_vec())].into(), &mut found);
            Vec::from_iter(found.values().map(|own| own["pg"] == FoundDirectory::Unknown))
        };
        assert_eq!(after(&ids[..1], &ids[..1]), [false]);
        assert_eq!(after(&ids, &ids[..1]), [true, false]);
        assert_eq!(after(&ids, &ids), [true, true]);
    }
}
