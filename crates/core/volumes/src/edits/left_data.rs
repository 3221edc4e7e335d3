//! Refuses an edit that would start a slot without its data, unless a label names that data.
//!
//! Renaming the volume `data` to `pgdata` is refused. With `shoal.leave-data=data`, or if `pgdata`
//! has been restored from a backup, it goes ahead.

use std::collections::BTreeSet;
use std::path::Path;

use state::{Anchor, Snapshot};
use types::labels::{FOLLOW_MOUNT_PREFIX, IMPORT, LEAVE_DATA};
use types::slot_data::{Binding, Data, SlotData};
use types::{
    ErrorCode, Fault, Feature, LocalVolume, Mount, NodeId, Service, ServiceMode, Task, TaskState,
};

use super::ServiceEdit;
use super::data::{MountedVolume, ServiceData, volume_names};
use super::earlier_data::{Had, data_of, earlier_data, misses_data, runs_program_of};
use crate::VolumeInput;

/// The view of `after` has the edit, and the records that it leads to.
pub(super) fn check(
    after: VolumeInput<'_>,
    edit: ServiceEdit<'_>,
    new: &ServiceData<'_>,
) -> Result<(), Fault> {
    let service = new.service;
    let is_replicated = matches!(service.spec.mode, ServiceMode::Replicated(_));
    // A global service has no data of its own, but a new one may take the place of one that had.
    let is_new_global =
        service.spec.mode == ServiceMode::Global && edit.before.service(service.id).is_none();
    if !(is_replicated || is_new_global) || !after.view.supports(Feature::SlotData) {
        return Ok(());
    }

    let before = VolumeInput { view: edit.before, ..after };
    let old = edit.before.service(service.id).map(|old| &**old);
    let may_leave = |name: &str| {
        service.spec.may_leave(name) || old.is_some_and(|old| old.spec.may_leave(name))
    };

    for had in earlier_data(before, after.view, edit, service) {
        let is_left = !may_leave(had.binding.data.name())
            && exists(before, &had.binding.data)
            && !replaces_image_volume(edit.before, service, &had)
            && (is_left_for_nothing(after, edit.before, new, &had)
                || (had.owner != service.spec.name || is_new_global)
                    && had.binding.is_kept_by(&service.spec.task.container, "", had.slot)
                    && misses_data(after.view, service, &had.binding.data));
        if is_left {
            return Err(left_data(before.view, new, &had));
        }
    }
    if is_new_global {
        return Ok(());
    }
    check_stable_sources(old, service)?;
    old.map_or(Ok(()), |old| check_hidden_data(after, edit.before, old, service))?;
    check_anchor(after.view, old, service)?;
    if old.is_none_or(|old| old.spec.task.container.mounts != service.spec.task.container.mounts) {
        check_one_node(after.view, service)?;
    }

    let is_added = |name: &str| old.is_none_or(|old| volume_names(&old.spec).all(|it| it != name));
    let is_woken = super::spare_volumes::is_woken(old, service);
    let added = new.volumes.iter().filter(|it| it.may_follow && (is_woken || is_added(&it.name)));
    for volume in added.filter(|it| !may_leave(&it.name) && !has_files(after, it)) {
        if let Some(node) = node_with_unused_volume(after, edit, service, &volume.name) {
            return Err(missed_volume(after, edit.before, service, &volume.name, node));
        }
    }
    match old {
        None => check_unused_directories(after.view, edit, service),
        Some(_) => Ok(()),
    }
}

/// `false` if the data is known to have been deleted, or to be empty and unused.
fn exists(before: VolumeInput<'_>, data: &Data) -> bool {
    let Data::Volume { name, .. } = data else { return true };
    let Some(volume) = before.view.volume_of(data) else { return false };
    // A task may have written to it before its node has reported anything.
    let may_write = |task: &Task| task.node.is_some() && task.desired >= TaskState::Running;
    let has_files = |node: NodeId| {
        before.report(node).is_none_or(|it| {
            it.volumes.named(name).is_some_and(|local| !local.is_empty)
                || it.volumes.lacks_data(volume)
        })
    };
    crate::group::tasks(before.view, volume).any(may_write) || volume.primary.is_some_and(has_files)
}

/// `true` if the mount moves up to the image's `VOLUME` that had the data in its place. The label
/// then only has to name that anonymous volume, so that the mount itself stays protected.
fn replaces_image_volume(before: &Snapshot, service: &Service, had: &Had) -> bool {
    let spec = &service.spec;
    let mut all = before.slot_data(&had.owner, had.slot).into_iter().flat_map(SlotData::all);
    all.any(|outer| {
        let mount = spec.task.container.mount_at(&outer.target);
        matches!(outer.data, Data::ImageVolume { .. })
            && std::path::Path::new(&had.binding.target).starts_with(&outer.target)
            && mount.is_some_and(|it| had.binding.data.is_source_of(it, &spec.name, had.slot))
    })
}

/// `true` if the slot would find neither its data nor any other at that data's target.
fn is_left_for_nothing(
    after: VolumeInput<'_>,
    before: &Snapshot,
    new: &ServiceData<'_>,
    had: &Had,
) -> bool {
    let spec = &new.service.spec;
    let container = &spec.task.container;
    let binding = &had.binding;
    // The replica that is left after scaling down may have any number.
    let others = before.tasks_of_service(new.service.id).filter(|task| task.is_active());
    let lone = others.map(|task| task.slot.number()).filter(|_| had.slot == 1).take(1);
    if [had.slot].into_iter().chain(lone).any(|it| binding.is_kept_by(container, &spec.name, it)) {
        return false;
    }

    let Some(mount) = container.mount_at(&binding.target) else {
        // A removed service's sibling, such as a worker, has its image but never had its mount.
        let is_replaced = had.owner == spec.name || before.service_by_name(&had.owner).is_some();
        return before.service(new.service.id).is_some()
            || is_replaced && runs_program_of(before, new.service, had)
            || binding.is_used_by(container, &spec.name, had.slot);
    };
    if matches!(binding.data, Data::ImageVolume { .. }) {
        // The node refuses it too, because the files there may be an interrupted copy.
        return true;
    }
    let is_return = |former: &Binding| {
        former.target == binding.target && former.is_kept_by(container, &spec.name, had.slot)
    };
    let record = before.slot_data(&spec.name, had.slot);
    if record.is_some_and(|it| it.former.iter().any(is_return)) {
        return false;
    }

    let name = spec.volume_name(mount, had.slot).filter(|_| mount.is_named_volume());
    let other = name.filter(|name| name != binding.data.name() && mount.subpath().is_empty());
    // With `data-1` in place of `data-{{.Task.Slot}}`, further replicas would get the first one's.
    let is_replica = matches!(spec.mode, ServiceMode::Replicated(it) if it >= had.slot.into());
    let is_of_first = |name: &String| {
        had.slot > 1 && is_replica && spec.volume_name(mount, 1).as_ref() == Some(name)
    };
    let has_other_data = other.filter(|name| !is_of_first(name)).is_some_and(|name| {
        let record = after.view.followed_volume(new.service.id, &name);
        let nodes = after.facts.reports.keys().copied();
        let mut nodes = nodes.filter(|node| record.is_none_or(|it| it.primary == Some(*node)));
        nodes.any(|node| after.local(&name, Some(node)).is_some_and(is_own_data))
    });
    !has_other_data
}

fn is_own_data(local: &LocalVolume) -> bool {
    !local.is_empty && !local.is_external
}

fn has_files(after: VolumeInput<'_>, volume: &MountedVolume<'_>) -> bool {
    // A primary that is down keeps its data.
    let has_files =
        |node: &NodeId| after.local(&volume.name, Some(*node)).is_none_or(|it| !it.is_empty);
    volume.nodes.iter().any(has_files)
}

fn node_with_unused_volume(
    after: VolumeInput<'_>,
    edit: ServiceEdit<'_>,
    new: &Service,
    name: &str,
) -> Option<NodeId> {
    let view = after.view;
    let is_user = |service: &Service| {
        service.id != new.id
            && !edit.orphans.contains(&service.spec.name)
            && volume_names(&service.spec).any(|it| it == name)
    };
    let is_used = |node: NodeId| {
        let records = view.volumes_named(name).filter(|it| it.primary == Some(node));
        let owners = records.flat_map(|it| &it.owners).filter_map(|it| view.service_by_name(it));
        let tasks = view.tasks_on_node(node).filter_map(|task| view.service(task.service));
        owners.chain(tasks).any(|service| is_user(service))
    };
    let has_data = |node: &NodeId| {
        let local = after.local(name, Some(*node));
        local.is_some_and(|it| is_own_data(it) && it.retained_reason.is_none())
    };
    view.nodes().map(|node| node.id).filter(has_data).find(|node| !is_used(*node))
}

/// A single replica can't find its data again under a name that depends on its node or its
/// service's ID. For example, `data-{{.Node.Hostname}}` would start empty after a drain.
fn check_stable_sources(old: Option<&Service>, new: &Service) -> Result<(), Fault> {
    let spec = &new.spec;
    // An import keeps a service as Swarm ran it.
    if !matches!(spec.mode, ServiceMode::Replicated(0 | 1)) || spec.labels.contains_key(IMPORT) {
        return Ok(());
    }

    let is_added = |mount: &Mount| {
        let before = old.and_then(|old| old.spec.task.container.mount_at(&mount.target));
        before.is_none_or(|before| before.source != mount.source)
    };
    let mut unstable = spec.unstable_mounts(&spec.task.container);
    let Some(mount) = unstable.find(|mount| is_added(mount)) else { return Ok(()) };

    let message = format!(
        "service {} would start without its data whenever {} gives another name",
        spec.name, mount.source
    );
    let way = format!(
        "use only the placeholders .Service.Name and .Task.Slot; if it doesn't need the files, add \
         the service label {FOLLOW_MOUNT_PREFIX}{}=off",
        mount.target
    );
    Err(refusal(message, &way, None))
}

/// A new mount inside the slot's data hides what is at its target, which may be all that matters.
fn check_hidden_data(
    after: VolumeInput<'_>,
    before: &Snapshot,
    old: &Service,
    new: &Service,
) -> Result<(), Fault> {
    let spec = &new.spec;
    let is_added = |mount: &&Mount| {
        let has_files = mount.is_named_volume()
            && (after.facts.reports.keys())
                .any(|node| after.local(&mount.source, Some(*node)).is_some_and(is_own_data));
        !mount.read_only && !has_files && old.spec.task.container.mount_at(&mount.target).is_none()
    };
    let added = Vec::from_iter(spec.task.container.mounts.iter().filter(is_added));

    for Had { slot, binding, .. } in data_of(VolumeInput { view: before, ..after }, &spec.name) {
        let name = binding.data.name();
        let is_inside = |mount: &&&Mount| Path::new(&mount.target).starts_with(&binding.target);
        if let Some(mount) = added.iter().find(is_inside)
            && binding.is_kept_by(&spec.task.container, &spec.name, slot)
            && !spec.may_leave(name)
        {
            let message = format!(
                "the new mount at {} would hide the files that service {} has there in {}",
                mount.target, spec.name, binding.data
            );
            return Err(refusal(message, "leave that mount out", Some(name)));
        }
    }
    Ok(())
}

/// New constraints must not exclude the node of data that can't follow.
fn check_anchor(after: &Snapshot, old: Option<&Service>, new: &Service) -> Result<(), Fault> {
    let is_unchanged = old.is_some_and(|old| old.spec.task.placement == new.spec.task.placement);
    let anchor = after.anchors_of(new).find(|it| !is_unchanged && after.excludes(new, it.node));
    let Some(anchor) = anchor else { return Ok(()) };

    let message = format!(
        "service {} would start without its data, because its constraints exclude {}, which has {}",
        new.spec.name,
        after.node_name(anchor.node),
        anchor.data
    );
    // The ways to move the data need a service that exists.
    let way = match old {
        Some(_) => format!("allow that node, or {}", anchor.way_to_move(&new.spec)),
        None => "allow that node".to_owned(),
    };
    let can_be_left =
        old.is_none() || matches!(anchor.data, Data::Directory { .. } | Data::Template { .. });
    Err(refusal(message, &way, can_be_left.then(|| anchor.data.name())))
}

/// A task can't start on directories that are on different nodes.
fn check_one_node(after: &Snapshot, new: &Service) -> Result<(), Fault> {
    let bindings = after.slot_data(&new.spec.name, 1).into_iter().flat_map(|it| &it.bindings);
    let mut fixed = bindings.filter_map(|it| Some((it.data.fixed_node()?, &it.data)));
    let Some((node, first)) = fixed.next() else { return Ok(()) };
    let Some((other, second)) = fixed.find(|(other, _)| *other != node) else { return Ok(()) };

    let message = format!(
        "service {} mounts {first}, which is on {}, and {second}, which is on {}",
        new.spec.name,
        after.node_name(node),
        after.node_name(other)
    );
    Err(refusal(message, "use a service for each", Some(second.name())))
}

fn check_unused_directories(
    after: &Snapshot,
    edit: ServiceEdit<'_>,
    new: &Service,
) -> Result<(), Fault> {
    let spec = &new.spec;
    let ServiceMode::Replicated(replicas) = spec.mode else { return Ok(()) };
    let bound = || after.slot_records_of(&spec.name).flat_map(|record| &record.bindings);
    let known = after.slot_records().map(|record| record.slot);
    let slots = BTreeSet::from_iter(known.filter(|it| u64::from(*it) <= replicas).chain([1]));
    let own =
        slots.into_iter().flat_map(|it| spec.own_directories(&spec.task.container, it, replicas));

    for (path, _) in own.filter(|(path, _)| !spec.may_leave(path)) {
        let is_unused = |owner: &str| {
            after.service_by_name(owner).is_none() || edit.orphans.iter().any(|it| it == owner)
        };
        let mut unused = after.inheritable_data(new, &path).filter(|(owner, _)| is_unused(owner));
        if let Some((owner, data)) = unused.next()
            && let Some(node) = data.fixed_node()
            && bound().all(|binding| binding.data.name() != path)
        {
            let node = after.node_name(node);
            let message = format!(
                "service {} would start without the data that {owner} has left in {data} on {node}",
                spec.name
            );
            return Err(refusal(message, &format!("let it run on {node}"), Some(&path)));
        }
    }
    Ok(())
}

fn left_data(before: &Snapshot, new: &ServiceData<'_>, had: &Had) -> Fault {
    let Binding { target, data } = &had.binding;
    let name = &new.service.spec.name;
    let node = before.node_with(data).map(|node| before.node_name(node));
    let place = node.as_ref().map(|node| format!(" on {node}"));
    let is_mounted = had.binding.is_kept_by(&new.service.spec.task.container, name, had.slot);
    let whose = match had.owner == *name {
        true => "its data".to_owned(),
        false => format!("the data of {}", had.owner),
    };
    let message = format!(
        "service {name} would start without {whose} at {target}, which is in {data}{}",
        place.unwrap_or_default()
    );
    let mount = new.service.spec.task.container.mount_at(target);
    let way = match data {
        _ if is_mounted
            && new.service.spec.mode.is_global()
            && data.needs_slot_numbers(&new.service.spec) =>
        {
            "use the replicated mode, because a global service has no slot numbers".to_owned()
        }
        Data::ImageVolume { node, .. } if had.owner != *name => {
            format!(
                "give it the mounts of {}, and run it on {}",
                had.owner,
                before.node_name(*node)
            )
        }
        Data::ImageVolume { .. } => "leave its mounts as they are".to_owned(),
        _ if is_mounted => format!("let it run on {}", node.unwrap_or_default()),
        Data::Volume { .. } if mount.is_some_and(Mount::has_driver_settings) => {
            format!("mount {} at {target} without a driver or its options", source_of(before, had))
        }
        _ if had.owner != *name => {
            format!("mount {} at {target} if it replaces {}", source_of(before, had), had.owner)
        }
        _ => format!("mount {} at {target} again", source_of(before, had)),
    };
    refusal(message, &way, Some(data.name()))
}

/// The source that gives each of the owner's slots its data, such as `data-{{.Task.Slot}}`.
fn source_of(before: &Snapshot, had: &Had) -> String {
    let name = had.binding.data.name();
    let number = had.slot.to_string();
    let others = before.slot_records_of(&had.owner).filter(|record| record.slot != had.slot);
    let others = Vec::from_iter(others);

    let mut places =
        name.match_indices(&number).map(|(at, _)| (&name[..at], &name[at + number.len()..]));
    let place = places.find(|(start, end)| {
        others.iter().any(|record| {
            let expected = format!("{start}{}{end}", record.slot);
            record.bindings.iter().any(|binding| binding.data.name() == expected)
        })
    });
    place.map_or_else(|| name.to_owned(), |(start, end)| format!("{start}{{{{.Task.Slot}}}}{end}"))
}

fn missed_volume(
    input: VolumeInput<'_>,
    before: &Snapshot,
    new: &Service,
    name: &str,
    node: NodeId,
) -> Fault {
    let after = input.view;
    // The constraints of a service that has left the files still hold its volume.
    let records = before.volumes_named(name).filter(|volume| volume.primary == Some(node));
    let is_used = records.flat_map(|it| &it.services).any(|id| before.service(*id).is_some());
    let can_move =
        !is_used && input.local(name, Some(node)).is_none_or(|it| !it.has_data_elsewhere);
    let message = format!(
        "service {} would start on an empty volume, although {} has {} volume {name}",
        new.spec.name,
        after.node_name(node),
        if is_used { "a" } else { "an unused" }
    );
    let node = after.unambiguous_node_name(node);
    let way = match can_move {
        true => {
            format!("let it run on {node}, or run `shoal volume move {name} NODE --node {node}`")
        }
        false => format!("let it run on {node}"),
    };
    refusal(message, &way, Some(name))
}

/// `data` is the name for the label, unless `way_to_keep` covers that too.
fn refusal(message: String, way_to_keep: &str, data: Option<&str>) -> Fault {
    let hint = match data {
        Some(data) => format!(
            "to keep the data, {way_to_keep}; to go on without it, add the service label \
             {LEAVE_DATA}={data} (under deploy.labels in a stack file)"
        ),
        None => way_to_keep.to_owned(),
    };
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}

/// Says once that a host directory is going to cost a service its failover.
pub(super) fn directory_warnings(
    after: &Snapshot,
    old: Option<&Service>,
    new: &Service,
) -> Vec<String> {
    let paths = |service: &Service| {
        let spec = &service.spec;
        let ServiceMode::Replicated(replicas) = spec.mode else { return Vec::new() };
        let all = spec.own_directories(&spec.task.container, 1, replicas);
        Vec::from_iter(all.map(|(path, mount)| (path, mount.target.clone())))
    };
    let has_choice = crate::records::allowed_nodes(after, new).nth(1).is_some();
    let known = old.map(paths).unwrap_or_default();
    let mut added = paths(new).into_iter().filter(|it| !known.contains(it));

    let warning = added.next().map(|(path, target)| {
        format!(
            "once service {} writes to a local directory such as {path}, it stays on that node and \
             can't fail over; if it doesn't need the files, add the label {}{target}=off",
            new.spec.name, FOLLOW_MOUNT_PREFIX
        )
    });
    let warning = warning.filter(|_| has_choice && after.supports(Feature::SlotData));
    warning.into_iter().chain(old.and_then(|old| scale_up_warning(after, old, new))).collect()
}

/// Replicas on one node share a host directory, which corrupts most databases.
fn scale_up_warning(after: &Snapshot, old: &Service, new: &Service) -> Option<String> {
    let has_grown = matches!(old.spec.mode, ServiceMode::Replicated(0 | 1))
        && matches!(new.spec.mode, ServiceMode::Replicated(2..));
    let Anchor { node, data, .. } = after.first_anchor(new).filter(|_| has_grown)?;
    (matches!(data, Data::Directory { .. }) && !data.is_for_a_slot_of(&new.spec)).then(|| {
        format!(
            "service {} keeps {data} on {} for one replica; other replicas on that node write to \
             the same files, and those on other nodes don't have them",
            new.spec.name,
            after.node_name(node)
        )
    })
}
