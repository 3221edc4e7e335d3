//! Decides where each volume and its standby are, and when to move, fail over or back up.
//!
//! The leader calls [`decide`] whenever a node's report or the cluster's state changes, and twice a
//! second while there are volumes. It returns changes to the volumes' records, which the nodes then
//! act on. Volumes that share a task change their primary together, in one atomic change.

mod backup_key;
mod binding;
mod condition;
pub mod csi;
mod discovery;
mod edits;
mod failover;
mod former_standby;
mod found_directories;
mod group;
mod jobs;
mod listed;
mod loss_guard;
mod losses;
mod moves;
mod namesakes;
mod records;
mod reports;
mod risks;
mod standby;
mod status;
mod successor;
mod timers;
mod unused;

use std::collections::BTreeMap;

use base::{Millis, Timestamp};
use state::{Change, ChangeAuthor, ChangeSet, Snapshot, StoredObject};
use types::{NodeId, ScrubStatus, ServiceId, Volume, VolumeId, VolumePhase};

pub use backup_key::check_new_backup;
pub use condition::condition;
pub use edits::{ServiceEdit, check_edit};
pub use found_directories::{
    FoundDirectories, add_prepared_volumes, bind_found_directories, check_prepared_volumes,
    drop_irrelevant_paths, unclaimed_directories, unowned_empty_volumes,
};
pub use group::{can_have_standby, group_of};
pub use jobs::{JobRefusal, JobRequest, cancel_job, request_job};
pub use listed::{ListedVolume, check_removal, listed, new_record};
pub use reports::{CONFIRMATION_MAX, NodeVolumeReport, VolumeReports};
pub use risks::failover_risks;
pub use status::{check_start, check_target, explain, start_warnings, status};
pub use unused::remember_unused_volumes;

/// Everything that a decision reads.
#[derive(Clone, Copy)]
pub struct VolumeInput<'a> {
    pub view: &'a Snapshot,
    pub facts: &'a VolumeReports,
    pub now: Timestamp,
    /// The current time by the same clock as the times in `facts`.
    pub monotonic: Millis,
}

/// Timers that only the current leader has. The next leader starts them again.
#[derive(Debug, Default)]
pub struct VolumeTimers {
    /// Nodes that have failed to take a volume, and the time until which they are not chosen again.
    avoided_nodes: BTreeMap<(VolumeId, NodeId), Millis>,
    timers: timers::Timers,
}

/// Decides the next step of every volume.
#[must_use]
pub fn decide(input: VolumeInput<'_>, memory: &mut VolumeTimers) -> Vec<ChangeSet> {
    memory.avoided_nodes.retain(|_, until| *until > input.monotonic);
    memory.timers.begin_turn();
    let mut atoms = Vec::new();
    let mut balancing = Vec::new();
    for group in group::groups(input.view, records::updated_records(input)) {
        let Some(first) = group.volumes.first() else { continue };
        let object = StoredObject::Volume(first.key());
        let decide = || decide_group(input, memory, group, &mut balancing);
        let changes = input.view.isolate("volumes", object, decide).unwrap_or_default();
        if !changes.is_empty() {
            atoms.push(ChangeSet { author: ChangeAuthor::Dispatch, changes });
        }
    }
    atoms
}

fn decide_group(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    mut group: group::VolumeGroup,
    balancing: &mut Vec<ServiceId>,
) -> Vec<Change> {
    // Steps are decided only on stored records, because nodes report by record version.
    if group.volumes.iter().all(|volume| is_stored(input.view, volume))
        && !input.view.is_settling(input.now)
    {
        jobs::decide(input, memory, &mut group);
        failover::decide_missing(input, &mut group);
        moves::decide(input, memory, &mut group, balancing);
        failover::decide(input, memory, &mut group);
        // Again, so that a restore can take over a volume before it admits tasks.
        jobs::decide(input, memory, &mut group);
        former_standby::decide(input, &mut group);
        standby::decide(input, memory, &mut group);
        group.volumes.iter_mut().for_each(|volume| loss_guard::decide(input, volume));
        group.volumes.iter_mut().for_each(|volume| losses::decide(input, volume));
    } else if input.view.is_settling(input.now) {
        // This has to be stored before the first task is created.
        let outdated = group.volumes.iter_mut().filter(|item| input.newer_copy(item).is_some());
        outdated.for_each(|volume| volume.phase = VolumePhase::Missing);
    }

    let displaced = |volume: &Volume| namesakes::displaced_record(input.view, volume);
    let mut changes: Vec<Change> = group.volumes.iter().filter_map(displaced).collect();
    changes.extend(group.volumes.into_iter().filter_map(|volume| change(input, volume)));
    changes
}

fn is_stored(view: &Snapshot, volume: &Volume) -> bool {
    view.volume(&volume.key()).is_some_and(|stored| **stored == *volume)
}

fn change(input: VolumeInput<'_>, volume: Volume) -> Option<Change> {
    if !is_stored(input.view, &volume) {
        return Some(Change::SetVolume(Box::new(volume)));
    }
    let is_over = input.is_abandoned(&volume)
        && volume.standby.is_none()
        && !input.replicas(&volume).any(|(_, replica)| replica.state.is_copy());
    is_over.then(|| Change::RemoveVolume { key: volume.key(), version: volume.version })
}

/// `true` if the node should be sent the volume's record, and so act on it.
#[must_use]
pub fn should_send_record(input: VolumeInput<'_>, volume: &Volume, node: NodeId) -> bool {
    let has_job = volume.job.as_ref().is_some_and(|job| job.node == node);
    let has_role =
        [volume.primary, volume.standby, volume.successor].contains(&Some(node)) || has_job;
    match input.replica(volume, Some(node)) {
        // A record from a cluster backup may name a primary that the data has since left.
        None => {
            has_role
                && (input.view.awaited_workers().is_empty()
                    || volume.backup_done.is_none()
                        && input
                            .view
                            .restore_info()
                            .is_some_and(|restored| volume.backup_tried > restored.at))
        }
        // The record is about to follow this node's data.
        Some(replica) if !replica.state.is_copy() && replica.generation >= volume.generation => {
            volume.primary == Some(node)
        }
        Some(replica) if has_role || !replica.state.is_copy() => true,
        // The node would delete its copy, which may be the last of the data.
        Some(_) => {
            input.is_open(volume)
                && is_standby_verified(input, volume)
                && has_current_lineage(input, volume)
        }
    }
}

/// `true` if the primary has reported since it stopped syncing to any former standby.
///
/// That node compares its copy with the lineage in the report. If the report is older than the last
/// sync, a sound copy looks like data that the primary no longer has.
fn has_current_lineage(input: VolumeInput<'_>, volume: &Volume) -> bool {
    input.is_known_to_primary(volume) && volume.primary.is_some_and(|it| input.is_responsive(it))
}

/// `true` if the volume needs no standby, or has one that has read its copy back.
fn is_standby_verified(input: VolumeInput<'_>, volume: &Volume) -> bool {
    if volume.standby.is_none() {
        return !volume.policy().is_replicated || input.is_abandoned(volume);
    }
    // A standby of an earlier release doesn't scrub, and never will.
    let is_sound = |scrub: ScrubStatus| scrub.verified_age.is_some() && scrub.damaged_blocks == 0;
    volume.standby_is_complete
        && input.replica(volume, volume.standby).is_some_and(|copy| copy.scrub.is_none_or(is_sound))
}
