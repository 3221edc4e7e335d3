//! Brings a service to the files that are already in a host directory when it first mounts that.
//!
//! For example, a Compose project has kept its database in `./pgdata` on the manager. The stack
//! that replaces it starts there, and is refused if its constraints exclude that node. If every
//! node that it may use has the same files at the path, it runs anywhere.

use std::collections::BTreeMap;

use base::path;
use state::Snapshot;
use types::labels::{FOLLOW_MOUNT_PREFIX, IMPORT, LEAVE_DATA};
use types::slot_data::{Binding, Data, FoundDirectory, SlotData, WRITTEN_BINDINGS_MAX, volume_in};
use types::writable_data::DataName;
use types::{ErrorCode, Fault, Feature, Mount, NodeId, Service, ServiceMode, ServiceSpec};

use crate::VolumeInput;
use crate::records::allowed_nodes;

/// For each node that has responded, the paths that have files.
pub type FoundDirectories = BTreeMap<NodeId, BTreeMap<String, FoundDirectory>>;

/// The paths in a new spec that the nodes have to be asked about, because no record or stored
/// service says whose they are. A volume that some node has created with options may be a bind.
#[must_use]
pub fn unclaimed_directories(input: VolumeInput<'_>, spec: &ServiceSpec) -> Vec<String> {
    let view = input.view;
    let is_single = matches!(spec.mode, ServiceMode::Replicated(0 | 1));
    // An import takes a service as it runs in Swarm, and can't follow advice.
    let is_imported = spec.labels.contains_key(IMPORT);
    if !is_single || is_imported || view.node_count() == 1 || !view.supports(Feature::SlotData) {
        return Vec::new();
    }

    let known = view.service_by_name(&spec.name);
    let is_claimed = |path: &String| {
        let mut own = known.iter().flat_map(|it| possible_directories(&it.spec));
        if own.any(|(own, _)| own == *path) {
            return true;
        }
        let name = match volume_in(path) {
            Some((name, subpath)) => DataName::of_volume(name, subpath),
            None => DataName::Directory(path.clone()),
        };
        let mut users = view.services_mounting(&name).into_iter().filter_map(|id| view.service(id));
        users.any(|service| service.spec.mount_writing_to(&name).is_some())
            || view.slot_records().flat_map(SlotData::all).any(|it| it.data.name() == path)
    };
    let paths = possible_directories(spec).map(|(path, _)| path);
    let paths = paths.filter(|path| {
        volume_in(path).is_none() || nodes_with_options(input, path).next().is_some()
    });
    paths.filter(|it| !spec.may_leave(it) && !is_claimed(it)).take(WRITTEN_BINDINGS_MAX).collect()
}

/// The nodes that have created the volume at the start of this path with options.
fn nodes_with_options(input: VolumeInput<'_>, path: &str) -> impl Iterator<Item = NodeId> {
    input.facts.reports.keys().copied().filter(move |node| {
        let local = volume_in(path).and_then(|(name, _)| input.local(name, Some(*node)));
        local.is_some_and(|it| it.is_external)
    })
}

/// Counts a volume that was created with options as found, if no node has files in it yet. On any
/// other node, the task would get a plain volume instead of the disk that was prepared for it.
pub fn add_prepared_volumes(
    input: VolumeInput<'_>,
    paths: &[String],
    found: &mut FoundDirectories,
) {
    for path in paths {
        if found.values().all(|own| !own.contains_key(path)) {
            for node in nodes_with_options(input, path) {
                let empty = FoundDirectory::Local { changed: 0, names: 0 };
                found.entry(node).or_default().insert(path.clone(), empty);
            }
        }
    }
}

fn possible_directories(spec: &ServiceSpec) -> impl Iterator<Item = (String, &Mount)> {
    let container = &spec.task.container;
    spec.followed_directories(container, 1).chain(spec.own_plain_volumes(container, 1, 1))
}

/// Returns the record that keeps the service's first task with the files. `view` has the service.
///
/// # Errors
/// When that task can't get the files of all of its directories.
pub fn bind_found_directories(
    view: &Snapshot,
    service: &Service,
    found: &FoundDirectories,
) -> Result<Option<SlotData>, Fault> {
    let spec = &service.spec;
    let is_up = |id: &NodeId| view.node(*id).is_some_and(|node| node.is_peer());
    let allowed = Vec::from_iter(allowed_nodes(view, service).filter(is_up));
    let files_at = |node: &NodeId, path: &str| found.get(node)?.get(path);
    let rank = |node: &NodeId| found.get(node).map(|it| (it.len(), it.values().max()));
    // Data that the service already has takes precedence.
    let mut volumes = spec.unslotted_volumes();
    let primary = || volumes.find_map(|name| view.followed_volume(service.id, &name)?.primary);
    let anchor = view.first_anchor(service).map(|anchor| anchor.node).or_else(primary);
    let chosen = anchor.or_else(|| allowed.iter().copied().max_by_key(rank));

    let name = spec.name.clone();
    let stored = view.slot_data(&name, 1).cloned();
    let mut record = stored.unwrap_or(SlotData { service: name, slot: 1, ..SlotData::default() });
    let bound_before = record.bindings.len();
    for (path, mount) in possible_directories(spec) {
        let target = path::clean(&mount.target);
        let Some(owner) = found.keys().find(|node| files_at(node, &path).is_some()) else {
            continue;
        };
        // A file server has on its own disk what the other nodes mount.
        let is_share = found.keys().any(|it| files_at(it, &path) == Some(&FoundDirectory::Share));
        if is_share || record.bindings.iter().any(|it| it.target == target) {
            continue;
        }

        let Some(node) = chosen.filter(|node| files_at(node, &path).is_some()) else {
            return Err(missed_directory(&spec.name, &path, &view.node_name(*owner)));
        };
        let names_at = |node: &NodeId| match files_at(node, &path)? {
            FoundDirectory::Local { names, .. } => Some(names),
            FoundDirectory::Share => None,
        };
        let differs =
            |other: &&NodeId| names_at(other).is_some_and(|it| Some(it) != names_at(&node));
        if let Some(other) = allowed.iter().find(differs).filter(|_| anchor.is_none()) {
            let nodes = [node, *other].map(|it| view.node_name(it));
            return Err(unclear_directory(&spec.name, &path, &target, &nodes));
        }

        if allowed.iter().any(|node| files_at(node, &path).is_none()) {
            let data = Data::Directory { node, path, identity: None };
            record.bindings.push(Binding { target, data });
        }
    }
    Ok((record.bindings.len() > bound_before).then_some(record))
}

fn missed_directory(service: &str, path: &str, node: &str) -> Fault {
    let what = if volume_in(path).is_some() { "the volume" } else { "files in" };
    let message = format!(
        "service {service} would start on an empty directory, although {node} has {what} {path}"
    );
    let hint = format!(
        "to keep the data, let it run on {node} or copy the directory first; to go on without it, \
         add the service label {LEAVE_DATA}={path} (under deploy.labels in a stack file)"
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
