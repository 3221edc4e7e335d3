//! Finds consistency groups, which are volumes that share a task, and ranks the nodes that could
//! take a group.
//!
//! A candidate must be able to run every task of the group, which the scheduler's own filters
//! decide.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Millis;
use scheduler::FailedFilter;
use state::Snapshot;
use types::{
    LocalVolume, Node, NodeId, NodeRole, Revision, Task, TaskId, Volume, VolumeId, VolumePhase,
    retained,
};

use crate::namesakes::is_occupied;
use crate::{VolumeInput, VolumeTimers};

const CHOICE_TIME_MAX: Millis = Millis::from_secs(10);

pub(crate) struct VolumeGroup {
    pub volumes: Vec<Volume>,
}

pub(crate) fn groups(view: &Snapshot, volumes: Vec<Volume>) -> Vec<VolumeGroup> {
    let mut left: BTreeMap<String, Volume> =
        volumes.into_iter().map(|volume| (volume.key(), volume)).collect();
    let mut groups = Vec::new();
    while let Some((_, first)) = left.pop_first() {
        groups.push(gather(view, first, |key| left.remove(key)));
    }
    groups
}

/// The consistency group of a volume, in ascending order. Empty if it shares no task with another.
#[must_use]
pub fn group_of(view: &Snapshot, volume: &Volume) -> Vec<VolumeId> {
    let mut ids: Vec<VolumeId> =
        VolumeGroup::of(view, volume).volumes.iter().map(|item| item.id).collect();
    ids.sort();
    if ids.len() > 1 { ids } else { Vec::new() }
}

/// `true` if some node is fit to keep a copy of a replicated volume, or may yet report that it is.
#[must_use]
pub fn can_have_standby(input: VolumeInput<'_>, volume: &Volume) -> bool {
    // The leader chooses at once, so it has found that every node that looks fit has failed.
    let standby = volume.standby.and_then(|id| input.view.node(id));
    let is_overdue = standby.is_some_and(|node| {
        node.is_drained() && input.now.since(node.available_since) >= CHOICE_TIME_MAX
    });
    let could_choose = volume.phase == VolumePhase::Open
        && volume.target.is_none()
        && volume.primary.is_some_and(|primary| input.is_responsive(primary));
    let has_given_up = is_overdue && could_choose && volume.successor.is_none();

    let is_fit = || {
        let group = VolumeGroup::of(input.view, volume);
        let mut others = input.view.nodes().filter(|node| Some(node.id) != volume.primary);
        others.any(|node| group.check_storage(input, node).is_ok())
    };
    volume.policy().is_replicated && (!input.has_all_reports() || !has_given_up && is_fit())
}

fn gather(
    view: &Snapshot,
    first: Volume,
    mut take: impl FnMut(&str) -> Option<Volume>,
) -> VolumeGroup {
    let mut volumes = vec![first];
    let mut next = 0;
    while let Some(volume) = volumes.get(next) {
        let mut tied = Vec::new();
        for service in view.placing_services(volume) {
            // A job that reads the volumes of two services must not tie those together.
            let is_placed =
                |it: &&Arc<Volume>| view.placing_services(it).any(|it| it.id == service.id);
            for slot in crate::records::slots(view, service) {
                let names: Vec<String> =
                    service.spec.followed_volumes(slot).map(|(name, _)| name).collect();
                if names.contains(&volume.name) {
                    let followed = |name: &String| view.followed_volume(service.id, name);
                    tied.extend(
                        names.iter().filter_map(followed).filter(is_placed).map(|item| item.key()),
                    );
                }
            }
        }
        for key in tied {
            if volumes.iter().all(|known| known.key() != key) {
                volumes.extend(take(&key));
            }
        }
        next += 1;
    }
    VolumeGroup { volumes }
}

/// The unfinished tasks that mount the volume or are going to.
pub(crate) fn tasks<'a>(view: &'a Snapshot, volume: &'a Volume) -> impl Iterator<Item = &'a Task> {
    let all = volume.services.iter().flat_map(|id| view.tasks_of_service(*id)).map(|task| &**task);
    all.filter(|task| !task.status.state.is_terminal() && view.mounts_volume(task, &volume.name))
}

pub(crate) fn is_in_use(view: &Snapshot, volume: &Volume) -> bool {
    tasks(view, volume).any(|task| task.node == volume.primary)
}

impl VolumeGroup {
    pub(crate) fn of(view: &Snapshot, volume: &Volume) -> Self {
        gather(view, volume.clone(), |key| view.volume(key).map(|item| Volume::clone(item)))
    }

    pub(crate) fn revisions<'a>(&self, view: &'a Snapshot) -> Vec<&'a Revision> {
        let services = self.volumes.iter().flat_map(|volume| view.placing_services(volume));
        let by_id: BTreeMap<_, _> = services.map(|it| (it.id, it.revision)).collect();
        by_id.into_iter().filter_map(|(id, number)| Some(&**view.revision(id, number)?)).collect()
    }

    pub(crate) fn allows(&self, view: &Snapshot, node: &Node) -> bool {
        self.volumes.iter().all(|volume| view.volume_allows(volume, node))
    }

    /// `true` if one of the group's tasks also needs data that can't move to the node.
    pub(crate) fn is_anchored_elsewhere(&self, view: &Snapshot, node: NodeId) -> bool {
        let mut anchors = self.volumes.iter().filter_map(|volume| view.anchor_of_volume(volume));
        anchors.any(|anchor| anchor.node != node)
    }

    /// The tasks that wait for a node, of the services that decide where the group may be.
    pub(crate) fn unplaced_tasks<'a>(
        &'a self,
        view: &'a Snapshot,
    ) -> impl Iterator<Item = &'a Task> {
        self.volumes.iter().flat_map(move |volume| {
            let is_placing =
                |task: &Task| view.placing_services(volume).any(|it| it.id == task.service);
            tasks(view, volume).filter(move |task| task.node.is_none() && is_placing(task))
        })
    }

    /// # Errors
    /// The reason why the node cannot take the group.
    pub(crate) fn check_node(
        &self,
        input: VolumeInput<'_>,
        node: &Node,
    ) -> Result<(), &'static str> {
        self.check_storage(input, node)?;
        match self.volumes.iter().all(|volume| volume.primary == Some(node.id)) {
            true => Ok(()),
            false => self.check_fit(input.view, node),
        }
    }

    /// Asks the scheduler whether the group's tasks could start on the node now.
    pub(crate) fn check_fit(&self, view: &Snapshot, node: &Node) -> Result<(), &'static str> {
        if self.is_anchored_elsewhere(view, node.id) {
            return Err(
                "a task also has data that can't move, in a host directory or its image's VOLUME",
            );
        }
        let own = || self.volumes.iter().flat_map(|volume| tasks(view, volume));
        let arriving: Vec<TaskId> = own().map(|task| task.id).collect();
        let mut revisions = self.revisions(view);
        // A task that is there already is counted in the node's usage.
        revisions.retain(|revision| {
            !own().any(|task| task.service == revision.service && task.node == Some(node.id))
        });
        scheduler::check_fit(view, node, &revisions, &arriving).map_err(|misfit| match misfit {
            FailedFilter::NotReady => "it does not accept tasks",
            FailedFilter::Constraints | FailedFilter::Platform => {
                "a service's constraints exclude it"
            }
            FailedFilter::Devices => "it lacks a device that a task needs",
            FailedFilter::Plugins => "it lacks a plugin that a task needs",
            FailedFilter::Resources => "it lacks the resources that the tasks reserve",
            FailedFilter::MaxReplicas => "it already runs the maximum number of replicas per node",
            FailedFilter::HostPorts => "a host port that a task publishes is in use there",
        })
    }

    /// Checks that the node can keep the group's data, even if its tasks don't fit there for now.
    fn check_storage(&self, input: VolumeInput<'_>, node: &Node) -> Result<(), &'static str> {
        if !node.is_available() || node.status.has(types::ConditionCode::OtherMachine) {
            return Err("it does not accept tasks");
        }
        let report = input
            .report(node.id)
            .ok_or("it does not report volumes: it is unreachable or runs an older release")?;
        if !self.allows(input.view, node) {
            return Err("a service's constraints exclude it");
        }
        if self.volumes.iter().all(|volume| volume.primary == Some(node.id)) {
            return Ok(());
        }
        let new = || self.volumes.iter().filter(|volume| volume.primary != Some(node.id));
        let is_used = |volume: &Volume| {
            input.view.tasks_on_node(node.id).any(|task| {
                let revision = input.view.revision(task.service, task.revision);
                let mounts = revision.is_some_and(|item| {
                    item.spec.container.mounts.iter().any(|mount| mount.source == volume.name)
                });
                // That includes a replica that is exiting after a scale-down.
                mounts && task.holds_resources()
            })
        };
        if new().any(|volume| is_used(volume) || is_occupied(input, volume, node.id)) {
            return Err("another service has a volume with that name there");
        }
        let sizes = new()
            .filter(|volume| ![volume.standby, volume.successor].contains(&Some(node.id)))
            .filter_map(|volume| input.local(&volume.name, volume.primary)?.size_bytes);
        if sizes.fold(0, u64::saturating_add) > report.volumes.free_bytes {
            return Err("it does not have enough disk space");
        }
        Ok(())
    }

    /// The nodes other than the primary that could take the group and run its tasks.
    pub(crate) fn candidates<'a>(
        &self,
        input: VolumeInput<'a>,
        memory: &VolumeTimers,
        primary: NodeId,
    ) -> Vec<&'a Node> {
        let mut nodes = self.storage_candidates(input, memory, primary);
        nodes.retain(|node| self.check_node(input, node).is_ok());
        nodes
    }

    /// `true` if some node other than the primary could take the group and run its tasks.
    pub(crate) fn has_candidate(&self, input: VolumeInput<'_>) -> bool {
        let primary = self.volumes.iter().find_map(|volume| volume.primary);
        let others = input.view.nodes().filter(|node| Some(node.id) != primary);
        // A new group needs one of the nodes as its primary.
        let spare = usize::from(primary.is_none());
        others.filter(|node| self.check_node(input, node).is_ok()).nth(spare).is_some()
    }

    /// The nodes other than the primary that could store the group's data.
    pub(crate) fn storage_candidates<'a>(
        &self,
        input: VolumeInput<'a>,
        memory: &VolumeTimers,
        primary: NodeId,
    ) -> Vec<&'a Node> {
        let is_shunned = |node: &Node| {
            self.volumes
                .iter()
                .any(|volume| memory.avoided_nodes.contains_key(&(volume.id, node.id)))
        };
        let others = input
            .view
            .nodes()
            .map(|node| &**node)
            .filter(|node| node.id != primary && input.is_responsive(node.id));
        others.filter(|node| !is_shunned(node) && self.check_storage(input, node).is_ok()).collect()
    }

    /// What makes a node a poor standby, the worse problem first. Less is better.
    pub(crate) fn drawbacks(&self, view: &Snapshot, node: &Node) -> (bool, bool) {
        (self.check_fit(view, node).is_err(), is_indispensable(view, node))
    }

    /// The best standby. If the tasks fit nowhere else, a copy is still better than none.
    pub(crate) fn choose_standby(
        &self,
        input: VolumeInput<'_>,
        memory: &VolumeTimers,
        primary: NodeId,
    ) -> Option<NodeId> {
        let zone = input.view.node(primary).and_then(|primary| primary.spec.labels.get("zone"));
        let rank = |node: &&Node| {
            let holds = self.volumes.iter().any(|volume| volume.standby == Some(node.id));
            let copies =
                input.view.volumes().filter(|volume| volume.standby == Some(node.id)).count();
            // Only one volume with each name can fail over to a node.
            let has_namesake = self.volumes.iter().any(|volume| {
                let mut others = input.view.namesakes_of(volume);
                others.any(|other| [other.primary, other.standby].contains(&Some(node.id)))
            });
            (
                self.drawbacks(input.view, node),
                !holds,
                !self.volumes.iter().any(|volume| volume.successor == Some(node.id)),
                has_namesake,
                node.spec.labels.get("zone") == zone,
                !self.has_old_data(input, node.id),
                // A manager can be reached without a leader.
                node.role != NodeRole::Manager,
                copies,
            )
        };
        self.storage_candidates(input, memory, primary)
            .into_iter()
            .min_by_key(rank)
            .map(|node| node.id)
    }

    /// `true` if a sync to the node would only have to send differences.
    fn has_old_data(&self, input: VolumeInput<'_>, node: NodeId) -> bool {
        let Some(report) = input.report(node) else { return false };
        self.volumes.iter().any(|volume| {
            let is_retained =
                |local: &LocalVolume| retained::origin(&local.name) == Some(&volume.name);
            report.volumes.replica(volume.id).is_some()
                || report.volumes.local.iter().any(is_retained)
        })
    }
}

/// `true` if the cluster has no leader without this node. When such a standby goes down, nobody is
/// left to renew the primary's lease.
pub(crate) fn is_indispensable(view: &Snapshot, node: &Node) -> bool {
    let mut managers = view.nodes().filter(|item| item.role == NodeRole::Manager);
    node.role == NodeRole::Manager && managers.nth(2).is_none()
}
