//! Warns when an edit parts a service from its data, and says where that data stays.

use state::Snapshot;
use types::{Mount, MountKind, Task};

use super::data::{MountedVolume, ServiceData, has_same_target, runs_repository_of, volume_names};
use crate::{VolumeInput, records};

/// `before` is the state without the edit.
pub(super) fn of_update(
    before: VolumeInput<'_>,
    old: &ServiceData<'_>,
    new: &ServiceData<'_>,
) -> Vec<String> {
    let view = before.view;
    let mut changes = Vec::new();
    for had in old.volumes.iter().filter(|it| !it.nodes.is_empty()) {
        changes.extend(lost_volume(view, had, new).or_else(|| {
            let kept = new.at_target_of(had.mount)?;
            changed_following(view, had, kept, new)
        }));
    }

    let mounts = old.service.spec.task.container.mounts.iter();
    for bind in mounts.filter(|it| it.kind == MountKind::Bind && !it.read_only) {
        let empty = new.at_target_of(bind).filter(|it| it.nodes.is_empty());
        changes.extend(empty.map(|empty| {
            let Mount { target, source, .. } = bind;
            format!("gets {} at {target}; its data stays in {source}", empty.describe(view))
        }));
    }

    let name = &new.service.spec.name;
    changes.into_iter().map(|change| format!("service {name} {change}")).collect()
}

/// A new service may be one of the orphans under another name.
pub(super) fn of_new_service(
    before: VolumeInput<'_>,
    orphans: &[ServiceData<'_>],
    new: &ServiceData<'_>,
) -> Vec<String> {
    let is_alike = |old: &&ServiceData<'_>| {
        let has_target = |had: &MountedVolume<'_>| {
            let mut mounts = new.service.spec.task.container.mounts.iter();
            mounts.any(|mount| has_same_target(mount, had.mount))
                || new.volumes.iter().any(|it| it.name == had.name)
        };
        !old.service.spec.mode.is_job()
            && runs_repository_of(new.service, &old.service.spec.task.container.image)
            && old.volumes.iter().any(has_target)
    };
    let warnings = orphans.iter().filter(is_alike).map(|old| {
        let new_name = &new.service.spec.name;
        let old_name = &old.service.spec.name;
        let had = old.volumes.iter().filter(|it| !it.nodes.is_empty());
        let changes = had.filter_map(|had| {
            lost_volume(before.view, had, new).or_else(|| {
                let gets = new.at_target_of(had.mount)?;
                stops_following(before.view, had, gets, new)
                    .or_else(|| may_miss_data(before.view, had).filter(|_| gets.record.is_none()))
            })
        });
        Vec::from_iter(
            changes.map(|it| format!("if service {new_name} replaces {old_name}, it {it}")),
        )
    });
    // If several are renamed at once, each one replaces the orphan whose data it keeps.
    warnings.min_by_key(Vec::len).unwrap_or_default()
}

/// A job can only go to data that is on one node.
pub(super) fn of_new_job(before: VolumeInput<'_>, job: &ServiceData<'_>) -> Vec<String> {
    let view = before.view;
    let is_new = view.service(job.service.id).is_none();
    let has_no_record = |it: &&MountedVolume<'_>| view.volumes_named(&it.name).next().is_none();
    let is_in_use = |volume: &&MountedVolume<'_>| {
        let mut tasks = volume.nodes.iter().flat_map(|node| view.tasks_on_node(*node));
        tasks.any(|task| {
            let spec = view.service(task.service).map(|it| &it.spec).filter(|it| !it.mode.is_job());
            spec.is_some_and(|spec| volume_names(spec).any(|name| name == volume.name))
        })
    };

    let spread = job.volumes.iter().filter(|it| is_new && it.may_follow && it.record.is_none());
    let changes = spread.filter(has_no_record).filter(is_in_use);
    let changes = changes.filter_map(|volume| may_miss_data(view, volume));
    changes.map(|change| format!("job {} {change}", job.service.spec.name)).collect()
}

/// For a volume that no task follows: says so unless every node has one.
fn may_miss_data(view: &Snapshot, had: &MountedVolume<'_>) -> Option<String> {
    let is_on_some_nodes = had.record.is_none() && had.nodes.len() < had.allowed_nodes;
    (is_on_some_nodes && !had.mount.is_external()).then(|| {
        format!(
            "may run on a node where the volume is empty, because each node has its own; the data \
             stays in {}",
            had.describe(view)
        )
    })
}

/// Says how the service loses sight of the data that it had at a path.
fn lost_volume(view: &Snapshot, had: &MountedVolume<'_>, new: &ServiceData<'_>) -> Option<String> {
    let target = &had.mount.target;
    let place = had.describe(view);
    let elsewhere = new.volumes.iter().find(|it| it.has_data_of(had));
    match (new.at_target_of(had.mount), elsewhere) {
        (Some(gets), _) if !gets.has_data_of(had) => {
            Some(format!("gets {} at {target}; its data stays in {place}", gets.describe(view)))
        }
        (Some(gets), _) if gets.subpath() != had.subpath() => Some(format!(
            "gets another directory of its volume at {target}, which may be empty; its data stays \
             in {place}"
        )),
        (Some(_), _) => None,
        (None, _) if had.mount.read_only => None,
        (None, Some(moved)) => Some(format!(
            "gets {place} at {}, and no longer finds its data at {target}",
            moved.mount.target
        )),
        (None, None) => {
            Some(format!("no longer has a volume at {target}; its data stays in {place}"))
        }
    }
}

fn changed_following(
    view: &Snapshot,
    had: &MountedVolume<'_>,
    gets: &MountedVolume<'_>,
    new: &ServiceData<'_>,
) -> Option<String> {
    if had.record.is_some() {
        return stops_following(view, had, gets, new);
    }

    // The service has run without following the volume, and now follows it.
    let volume = gets.record?;
    let primary = volume.primary?;
    let old = view.service(new.service.id)?;
    let is_there = |task: &Task| task.is_active() && task.node == Some(primary);
    let mut others = had.nodes.iter().filter(|node| **node != primary);
    let node = view.node_name(primary);
    if let Some(left) = view.volumes_named(&had.name).find(|it| it.owners.contains(&old.spec.name))
        && left.id != volume.id
    {
        let place = view.node_name(left.primary?);
        return Some(format!(
            "continues with volume {} on {node}, which may be empty; the data from when it last \
             had one replica stays on {place}",
            had.name
        ));
    }

    let other = others.next().filter(|_| !records::tasks(view, old, &had.name).any(is_there))?;
    let is_down = view.node(primary).is_some_and(|node| node.is_lost());
    Some(format!(
        "returns to its data in volume {} on {node}{}; what it has written on {} stays there",
        had.name,
        if is_down { ", and stops until that node is back" } else { "" },
        view.node_name(*other)
    ))
}

fn stops_following(
    view: &Snapshot,
    had: &MountedVolume<'_>,
    gets: &MountedVolume<'_>,
    new: &ServiceData<'_>,
) -> Option<String> {
    if had.record.is_none() || gets.may_follow {
        return None;
    }
    let place = had.describe(view);
    Some(match new.service.spec.follows(gets.mount) {
        true if new.service.spec.mode.is_global() => {
            format!("finds {place} only on that node; its tasks on other nodes get an empty one")
        }
        true => format!(
            "keeps {place} for one replica, and that volume can't move until it has one replica \
             again; other replicas on that node write to the same files, and replicas on other \
             nodes get an empty one"
        ),
        false => format!(
            "no longer follows its volume, so a task on another node gets an empty one; its data \
             stays in {place}"
        ),
    })
}
