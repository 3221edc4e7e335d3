//! Decides what leaves a node before its reboot, and what is unavailable until it is back.
//!
//! Unlike `node drain`, a reboot doesn't wait for copies of images or of volumes without a standby,
//! because making them can take longer than the reboot.

use std::collections::BTreeSet;

use cluster::floating_ip::{has_spare, is_candidate};
use state::Snapshot;
use types::floating_ip::FloatingIp;
use types::{Node, ReasonCode, ServiceId, Task, Volume, VolumePhase};

use crate::ClusterFacts;

/// Returns what has yet to leave the node.
pub(crate) fn obstacle(view: &Snapshot, node: &Node) -> Option<String> {
    for volume in view.volumes() {
        let name = &volume.name;
        let is_primary = volume.primary == Some(node.id);
        let was_primary = volume.handover.is_some_and(|handover| handover.from == node.id);
        if is_primary && volume.job.is_some() {
            return Some(format!("volume {name} has a backup or restore in progress"));
        }
        if is_primary && (volume.target.is_some() || can_move(view, volume))
            || was_primary && volume.phase == VolumePhase::Opening
            || volume.target == Some(node.id)
        {
            return Some(format!("volume {name} has yet to move"));
        }
    }

    if let Some(ip) = floating_ips(view, node).into_iter().find(|ip| has_spare(view, ip)) {
        return Some(format!("floating IP {} has yet to move", ip.address));
    }

    let left = view.tasks_on_node(node.id).filter(|it| it.holds_resources() && !stays(view, it));
    let count = left.count();
    (count > 0).then(|| format!("draining, tasks left: {count}"))
}

/// Describes the volumes that have to leave the node, but whose standby may never catch up.
pub(crate) fn stalled_moves(facts: &ClusterFacts, node: &Node) -> Vec<String> {
    let host = node.hostname();
    let describe = |volume: &Volume| {
        let name = &volume.name;
        format!(
            "{host} can't reboot while the standby of volume {name} is out of date, even after an \
             abort: repair the standby, or run `shoal volume move {} NODE`",
            facts.view.volume_argument(volume)
        )
    };

    let mut found = Vec::new();
    for volume in facts.view.volumes().filter(|it| it.primary == Some(node.id)) {
        if facts.is_overdue(volume) && can_move(&facts.view, volume) {
            found.push(describe(volume));
        }
    }
    found
}

pub(crate) fn outages(view: &Snapshot, node: &Node) -> Vec<String> {
    let name = node.hostname();
    let volumes = view
        .volumes()
        .filter(|it| it.primary == Some(node.id) && !it.services.is_empty() && !can_move(view, it))
        .map(|it| format!("volume {} and its tasks are unavailable while {name} reboots", it.name));
    let services = stranded(view, &[node])
        .into_iter()
        .filter_map(|id| view.service(id))
        .map(|it| format!("service {} is unavailable while {name} reboots", it.spec.name));
    let addresses = floating_ips(view, node)
        .into_iter()
        .filter(|ip| !has_spare(view, ip))
        .map(|ip| format!("floating IP {} is unavailable while {name} reboots", ip.address));
    volumes.chain(services).chain(addresses).collect()
}

fn floating_ips<'a>(view: &'a Snapshot, node: &Node) -> Vec<&'a FloatingIp> {
    let Some(cluster) = view.cluster().filter(|_| !view.is_rehearsal()) else { return Vec::new() };
    cluster.floating_ips.iter().filter(|ip| ip.is_owned_by(node.id)).collect()
}

/// `true` if a floating IP on one of these nodes could only move to another one of them.
pub(crate) fn strands_floating_ip(view: &Snapshot, off: &[&Node]) -> bool {
    off.iter().flat_map(|node| floating_ips(view, node)).any(|ip| {
        let mut others = view.nodes().filter(|node| off.iter().all(|it| it.id != node.id));
        has_spare(view, ip) && !others.any(|node| is_candidate(node, ip))
    })
}

/// Returns the services on these nodes that no other node can run.
pub(crate) fn stranded(view: &Snapshot, off: &[&Node]) -> BTreeSet<ServiceId> {
    let tasks = off.iter().flat_map(|node| view.tasks_on_node(node.id));
    let tasks = Vec::from_iter(tasks.filter(|task| task.is_active()));
    let mut services: BTreeSet<ServiceId> = tasks.iter().map(|task| task.service).collect();
    services.retain(|service| {
        let mut others = view.nodes().filter(|node| off.iter().all(|it| it.id != node.id));
        !others.any(|node| accepts(view, node, *service))
    });

    let is_single = |task: &Task| {
        view.service(task.service).is_some_and(|service| service.wanted_replicas() == Some(1))
    };
    let anchored = tasks.iter().filter(|task| is_single(task) && view.is_anchored(task));
    services.extend(anchored.map(|task| task.service));
    services
}

/// `true` if the task keeps running until its host shuts down.
fn stays(view: &Snapshot, task: &Task) -> bool {
    let fits_nowhere = view.service(task.service).is_some_and(|service| {
        service.reasons.iter().any(|reason| reason.code == ReasonCode::NoSuitableNode)
    });
    let has_data =
        view.is_anchored(task) || view.volumes_of(task).any(|it| it.primary == task.node);
    task.is_active() && (fits_nowhere || has_data)
}

/// A task's volumes only move together, so each of them needs a standby.
fn can_move(view: &Snapshot, volume: &Volume) -> bool {
    let Some(standby) = volume.standby.and_then(|id| view.node(id)) else { return false };
    let is_own = |id| view.placing_services(volume).any(|service| service.id == id);
    let mut group = view.volumes().filter(|other| {
        other.primary == volume.primary && view.placing_services(other).any(|it| is_own(it.id))
    });
    !volume.services.is_empty()
        && standby.is_schedulable()
        && view.volume_allows(volume, standby)
        && view.anchor_of_volume(volume).is_none()
        && group.all(|other| other.is_leased())
}

fn accepts(view: &Snapshot, node: &Node, service: ServiceId) -> bool {
    let revision = view.service(service).and_then(|it| view.revision(it.id, it.revision));
    node.is_schedulable() && revision.is_some_and(|revision| revision.allows(node))
}
