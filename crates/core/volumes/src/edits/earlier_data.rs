//! Lists the data that a service is expected to find after an edit.
//!
//! That is its own data, and for a new service also the data of any service that it may be under
//! another name. For example, `docker stack deploy --prune` removes `db` before it creates
//! `postgres` from the same image.

use std::collections::BTreeSet;

use state::Snapshot;
use types::slot_data::{Binding, Data, SlotData, volume_in};
use types::{Mount, NodeId, Service, ServiceMode};

use super::ServiceEdit;
use super::data::{ServiceData, runs_repository_of, volume_names};
use crate::VolumeInput;

/// The data of one slot before the edit.
#[derive(Clone)]
pub(super) struct Had {
    /// The service that had it, which may have been removed or renamed.
    pub owner: String,
    pub slot: u32,
    pub binding: Binding,
}

/// Leaves out another service's data if some service takes it over.
pub(super) fn earlier_data(
    before: VolumeInput<'_>,
    after: &Snapshot,
    edit: ServiceEdit<'_>,
    service: &Service,
) -> Vec<Had> {
    let mut all = data_of(before, &service.spec.name);
    if before.view.service(service.id).is_some() {
        return all;
    }

    // A service that returns under its own name has been its predecessors' successor before.
    let removed = before.view.slot_records().take_while(|_| all.is_empty());
    let removed = removed.filter(|record| is_successor(before.view, service, record));
    let orphans = edit.orphans.iter();
    let owners = BTreeSet::from_iter(orphans.chain(removed.map(|record| &record.service)));
    let left = Vec::from_iter(owners.into_iter().flat_map(|name| data_of(before, name)));

    let is_taken_over = |had: &Had| {
        let mut services = edit.services.iter().filter_map(|name| after.service_by_name(name));
        let is_used = services.any(|it| {
            had.binding.is_used_by(&it.spec.task.container, &it.spec.name, had.slot)
                && !misses_data(after, it, &had.binding.data)
                && !(it.id == service.id && has_moved_target(before.view, service, had, &left))
        });
        // Docker's CLI may create a sibling with a scratch mount there before the data's owner.
        let mount = service.spec.task.container.mount_at(&had.binding.target);
        let needs_none =
            mount.is_some_and(|it| !it.may_be_writable_data() || !service.spec.follows(it));
        is_used
            || !edit.orphans.contains(&had.owner)
                && (needs_none || is_bound_to_service(before.view, had))
    };
    all.extend(left.iter().filter(|had| !is_taken_over(had)).cloned());
    all
}

/// `true` if the record's service has been removed, ran the same program, and was either in the
/// same stack or on data that the new service mounts.
fn is_successor(before: &Snapshot, new: &Service, record: &SlotData) -> bool {
    let Some(removed) = &record.removed else { return false };
    let spec = &new.spec;
    let is_mounted = |binding: &Binding| {
        let mut mounts = spec.task.container.mounts.iter();
        mounts.any(|mount| binding.data.is_source_of(mount, &spec.name, record.slot))
    };
    (spec.stack() == Some(&removed.stack) || record.bindings.iter().any(is_mounted))
        && runs_repository_of(new, &removed.image)
        && before.service_by_name(&record.service).is_none()
}

/// `true` if a service that exists has the data at the same target.
fn is_bound_to_service(before: &Snapshot, had: &Had) -> bool {
    let mut records = before.slot_records().filter(|record| record.removed.is_none());
    records.any(|record| record.bindings.contains(&had.binding))
}

/// `true` if the same program gets the data at a target where none of its owners had it. Another
/// program has paths of its own, and a reader can't start a new database.
fn has_moved_target(before: &Snapshot, new: &Service, had: &Had, left: &[Had]) -> bool {
    let spec = &new.spec;
    let container = &spec.task.container;
    let is_kept = |binding: &Binding| binding.is_kept_by(container, &spec.name, had.slot);
    let has_data = |mount: &Mount| {
        !mount.read_only
            && had.binding.data.is_source_of(mount, &spec.name, had.slot)
            && is_kept(&Binding { target: mount.target.clone(), ..had.binding.clone() })
    };
    let mut same_data = left.iter().filter(|it| it.binding.data == had.binding.data);

    container.mounts.iter().any(has_data)
        && !same_data.any(|it| is_kept(&it.binding))
        && runs_program_of(before, new, had)
}

/// `true` if the new service has the image repository of the data's owner.
pub(super) fn runs_program_of(before: &Snapshot, new: &Service, had: &Had) -> bool {
    let image = || match before.service_by_name(&had.owner) {
        Some(owner) => Some(&owner.spec.task.container.image),
        None => Some(&before.slot_data(&had.owner, had.slot)?.removed.as_ref()?.image),
    };
    image().is_some_and(|image| runs_repository_of(new, image))
}

/// `true` if a service with another name has the data's mount, but may not get that data there.
pub(super) fn misses_data(after: &Snapshot, service: &Service, data: &Data) -> bool {
    match data {
        _ if service.spec.mode.is_global() => {
            data.needs_slot_numbers(&service.spec)
                || after.node_with(data).is_some_and(|node| after.excludes(service, node))
        }
        Data::ImageVolume { node, .. } => {
            let is_taken = |record: &SlotData| {
                let mut own = record.bindings.iter().filter(|binding| binding.data == *data);
                record.service != service.spec.name
                    && own.any(|binding| after.takes_image_volume(&service.spec, record, binding))
            };
            may_run_elsewhere(after, service, *node) || !after.slot_records().any(is_taken)
        }
        Data::Template { node, .. } => {
            let mut own = after.slot_records_of(&service.spec.name).flat_map(|it| &it.bindings);
            own.all(|binding| binding.data != *data) && may_run_elsewhere(after, service, *node)
        }
        Data::Volume { .. } => gets_namesake(after, service, data),
        Data::Directory { node, path, .. } if volume_in(path).is_some() => {
            after.excludes(service, *node)
        }
        // The directories of a single replica, or of each slot, are checked for any new service.
        Data::Directory { node, path, .. } => {
            let spec = &service.spec;
            matches!(spec.mode, ServiceMode::Replicated(2..))
                && !data.is_for_a_slot_of(spec)
                && spec.followed_directories(&spec.task.container, 1).any(|it| it.0 == *path)
                && after.excludes(service, *node)
        }
    }
}

/// `true` if the service gets another node's volume with that name, such as one that a second
/// replica has left. A volume that was another slot's data makes it that slot's successor instead.
fn gets_namesake(after: &Snapshot, service: &Service, data: &Data) -> bool {
    let Some(volume) = after.volume_of(data) else { return false };
    let Some(own) = after.followed_volume(service.id, data.name()) else {
        return matches!(service.spec.mode, ServiceMode::Replicated(2..))
            && volume.primary.is_some_and(|node| after.excludes(service, node));
    };
    let is_own = |it: &Binding| matches!(it.data, Data::Volume { id, .. } if id == own.id);
    let mut others = after.slot_records().filter(|record| record.service != service.spec.name);
    own.id != volume.id && own.has_data && !others.any(|record| record.bindings.iter().any(is_own))
}

fn may_run_elsewhere(after: &Snapshot, service: &Service, node: NodeId) -> bool {
    let mut names = volume_names(&service.spec);
    let followed = names.find_map(|name| after.followed_volume(service.id, &name)?.primary);
    match after.first_anchor(service).map(|anchor| anchor.node).or(followed) {
        Some(own) => own != node,
        None => crate::records::allowed_nodes(after, service).any(|other| other != node),
    }
}

pub(super) fn data_of(before: VolumeInput<'_>, owner: &str) -> Vec<Had> {
    let had = |slot, binding| Had { owner: owner.to_owned(), slot, binding };
    let records = before.view.slot_records_of(owner);
    let mut all = Vec::from_iter(
        records.flat_map(|it| it.bindings.iter().map(|binding| had(it.slot, binding.clone()))),
    );

    // A volume is bound a moment after its first task has started.
    let service = before.view.service_by_name(owner).filter(|it| !it.spec.mode.is_job());
    for mounted in service.into_iter().flat_map(|it| ServiceData::of(before, it).volumes) {
        let Some(record) = mounted.record.filter(|_| !mounted.mount.read_only) else { continue };
        all.push(had(1, Binding::of_volume(mounted.mount, record.id, mounted.name)));
    }
    all
}
