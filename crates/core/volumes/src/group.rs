//! Volumes that tasks tie to each other, and the nodes that could have them.
//!
//! Owns: finding such groups, and the order of their candidates. Does not know: phases.
//! Invariant: a candidate could run every task of the group.

use std::collections::BTreeMap;

use state::Snapshot;
use types::{Node, NodeId, NodeRole, Revision, Task, Volume, VolumeId};

use crate::{Input, Memory};

pub(crate) struct Group {
    pub volumes: Vec<Volume>,
}

pub(crate) fn groups(view: &Snapshot, volumes: Vec<Volume>) -> Vec<Group> {
    let mut left: BTreeMap<String, Volume> =
        volumes.into_iter().map(|volume| (volume.name.clone(), volume)).collect();
    let mut groups = Vec::new();
    while let Some((_, first)) = left.pop_first() {
        groups.push(gather(view, first, |name| left.remove(name)));
    }
    groups
}

/// The consistency group of a volume, in ascending order. Empty if it shares no task with another.
#[must_use]
pub fn group_of(view: &Snapshot, volume: &Volume) -> Vec<VolumeId> {
    let mut ids: Vec<VolumeId> = Group::of(view, volume).volumes.iter().map(|one| one.id).collect();
    ids.sort();
    if ids.len() > 1 { ids } else { Vec::new() }
}

fn gather(view: &Snapshot, first: Volume, mut take: impl FnMut(&str) -> Option<Volume>) -> Group {
    let (mut volumes, mut next) = (vec![first], 0);
    while let Some(volume) = volumes.get(next) {
        let mut tied = Vec::new();
        for service in volume.services.iter().filter_map(|id| view.service(*id)) {
            for slot in crate::bind::slots(view, service) {
                let names: Vec<String> =
                    service.spec.followed_volumes(slot).map(|(name, _)| name).collect();
                let is_followed = |name: &String| {
                    view.volume(name).is_some_and(|one| one.services.contains(&service.id))
                };
                if names.contains(&volume.name) {
                    tied.extend(names.into_iter().filter(is_followed));
                }
            }
        }
        for name in tied {
            if volumes.iter().all(|known| known.name != name) {
                volumes.extend(take(&name));
            }
        }
        next += 1;
    }
    Group { volumes }
}

/// Tasks that have the volume or are to have it, and have not ended.
pub(crate) fn tasks<'a>(view: &'a Snapshot, volume: &'a Volume) -> impl Iterator<Item = &'a Task> {
    let all = volume.services.iter().flat_map(|id| view.tasks_of_service(*id)).map(|task| &**task);
    all.filter(|task| !task.status.state.is_terminal() && view.mounts_volume(task, &volume.name))
}

pub(crate) fn is_in_use(view: &Snapshot, volume: &Volume) -> bool {
    tasks(view, volume).any(|task| task.node == volume.home)
}

impl Group {
    pub(crate) fn of(view: &Snapshot, volume: &Volume) -> Self {
        gather(view, volume.clone(), |name| view.volume(name).map(|one| Volume::clone(one)))
    }

    pub(crate) fn revisions<'a>(&self, view: &'a Snapshot) -> Vec<&'a Revision> {
        let mut ids: Vec<_> = self.volumes.iter().flat_map(|volume| &volume.services).collect();
        ids.sort();
        ids.dedup();
        ids.into_iter()
            .filter_map(|id| Some(&**view.revision(*id, view.service(*id)?.revision)?))
            .collect()
    }

    pub(crate) fn allows(&self, view: &Snapshot, node: &Node) -> bool {
        self.revisions(view).iter().all(|revision| revision.allows(node))
    }

    /// # Errors
    /// In words: why the node cannot take the group.
    pub(crate) fn check_node(&self, input: Input<'_>, node: &Node) -> Result<(), &'static str> {
        if !node.takes_tasks() {
            return Err("it takes no tasks");
        }
        let report = input
            .report(node.id)
            .ok_or("it does not report volumes: it is away, or of an older release")?;
        if !self.allows(input.view, node) {
            return Err("the constraints of a service exclude it");
        }
        if self.volumes.iter().all(|volume| volume.home == Some(node.id)) {
            return Ok(());
        }
        let (mut usage, has) = (input.view.usage(node.id), &node.description.resources);
        for wanted in
            self.revisions(input.view).iter().map(|revision| &revision.spec.resources.reservations)
        {
            usage.cpu_nanos = usage.cpu_nanos.saturating_add(wanted.cpu_nanos);
            usage.memory_bytes = usage.memory_bytes.saturating_add(wanted.memory_bytes);
        }
        if usage.cpu_nanos > has.cpu_nanos || usage.memory_bytes > has.memory_bytes {
            return Err("it has no room for the reservations of the tasks");
        }
        let new = || self.volumes.iter().filter(|volume| volume.home != Some(node.id));
        let is_used = |volume: &Volume| {
            input.view.tasks_on_node(node.id).any(|task| {
                let revision = input.view.revision(task.service, task.revision);
                let mounts = revision.is_some_and(|one| {
                    one.spec.container.mounts.iter().any(|mount| mount.source == volume.name)
                });
                mounts && task.is_active() && !volume.services.contains(&task.service)
            })
        };
        if new().any(is_used) {
            return Err("another service has a volume of that name there");
        }
        let sizes = new()
            .filter(|volume| volume.holder != Some(node.id))
            .filter_map(|volume| input.local(&volume.name, volume.home)?.size_bytes);
        if sizes.fold(0, u64::saturating_add) > report.volumes.free_bytes {
            return Err("its disk has no room");
        }
        Ok(())
    }

    /// Nodes that could take the group, apart from `home`.
    pub(crate) fn candidates<'a>(
        &self,
        input: Input<'a>,
        memory: &Memory,
        home: NodeId,
    ) -> Vec<&'a Node> {
        let is_shunned = |node: &Node| {
            self.volumes.iter().any(|volume| memory.shunned.contains_key(&(volume.id, node.id)))
        };
        let others = input
            .view
            .nodes()
            .map(|node| &**node)
            .filter(|node| node.id != home && input.answers(node.id));
        others.filter(|node| !is_shunned(node) && self.check_node(input, node).is_ok()).collect()
    }

    /// The best node for copies. Managers come first, as they are reached without a leader.
    pub(crate) fn choose_holder(
        &self,
        input: Input<'_>,
        memory: &Memory,
        home: NodeId,
    ) -> Option<NodeId> {
        let zone = input.view.node(home).and_then(|home| home.spec.labels.get("zone"));
        let rank = |node: &&Node| {
            let holds = self.volumes.iter().any(|volume| volume.holder == Some(node.id));
            let copies =
                input.view.volumes().filter(|volume| volume.holder == Some(node.id)).count();
            (!holds, node.spec.labels.get("zone") == zone, node.role != NodeRole::Manager, copies)
        };
        self.candidates(input, memory, home).into_iter().min_by_key(rank).map(|node| node.id)
    }
}
