//! Backups, restores and verifications: when they begin, and their steps in a volume's record.
//!
//! The volumes of a task share one job, and take each step in the same atomic change. Data is
//! replaced only while no task uses it. A restore changes nothing, not even a lost volume's
//! primary, until the node has fetched the backup.

mod outcome;
mod request;
mod schedule;
mod status;

use base::Millis;
use types::{HandoverKind, JobOutcome, NodeId, Volume, VolumeAction, VolumeJob, VolumePhase};

use self::outcome::{end, fail};
pub use self::request::{JobRefusal, JobRequest, cancel_job, request_job};
pub(crate) use self::status::{explain, status};
use crate::group::{VolumeGroup, is_in_use};
use crate::namesakes::is_occupied;
use crate::timers::Wait;
use crate::{VolumeInput, VolumeTimers, failover, moves};

/// A move or a drain waits this long for a job that only reads, and then interrupts it.
const MOVE_PATIENCE: Millis = Millis::from_secs(60);

pub(crate) fn decide(input: VolumeInput<'_>, memory: &mut VolumeTimers, group: &mut VolumeGroup) {
    group.volumes.iter_mut().for_each(|volume| schedule::update_state(input, volume));
    let mut busy: Vec<&mut Volume> =
        group.volumes.iter_mut().filter(|volume| volume.job.is_some()).collect();
    while let Some(first) = busy.pop() {
        let Some(job) = first.job.clone() else { continue };
        let is_shared =
            |other: &mut &mut Volume| job.group.contains(&other.id) && is_in_job(other, &job);
        let mut members: Vec<&mut Volume> = busy.extract_if(.., is_shared).collect();
        members.push(first);
        step(input, memory, &job, &mut members);
    }
    schedule::begin(input, group);
}

/// Called just before a volume gets another primary, and when its data goes missing.
pub(crate) fn on_failover(input: VolumeInput<'_>, volume: &mut Volume, reason: &str) {
    let needs_no_data = volume.job.as_ref().is_some_and(|job| {
        !job.group.is_empty()
            && matches!(job.action, VolumeAction::Restore { .. } | VolumeAction::Verify)
    });
    if !needs_no_data || volume.phase == VolumePhase::Replacing {
        fail(input, volume, reason);
    }
}

/// `true` if jobs for the node may have a [`VolumeJob::group`].
fn runs_group_jobs(input: VolumeInput<'_>, node: NodeId) -> bool {
    input.report(node).is_some_and(|report| report.volumes.runs_group_jobs)
}

fn is_in_job(volume: &Volume, job: &VolumeJob) -> bool {
    volume.job.as_ref().is_some_and(|own| own.number == job.number && own.node == job.node)
}

/// `true` for routine work that gives way to moves and to users' commands.
pub(crate) fn can_wait(job: &VolumeJob) -> bool {
    job.is_scheduled && matches!(job.action, VolumeAction::Verify | VolumeAction::Prune)
}

fn is_rescued(volume: &Volume) -> bool {
    volume.job.as_ref().is_some_and(|job| job.is_rescue)
}

fn reported<'a>(
    input: VolumeInput<'a>,
    volume: &Volume,
    job: &VolumeJob,
) -> Option<&'a JobOutcome> {
    let outcome = input.replica(volume, Some(job.node))?.outcome.as_ref();
    outcome.filter(|outcome| outcome.number == job.number)
}

fn step(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    job: &VolumeJob,
    members: &mut [&mut Volume],
) {
    let outcomes: Option<Vec<&JobOutcome>> =
        members.iter().map(|volume| reported(input, volume, job)).collect();
    if let Some(outcomes) = outcomes.as_ref().filter(|all| all.iter().all(|item| !item.is_fetched))
    {
        return members
            .iter_mut()
            .zip(outcomes)
            .for_each(|(item, outcome)| end(input, item, outcome));
    }
    // Half of it may be done, so the node has to finish it, if need be when it returns.
    if members.iter().all(|volume| volume.phase == VolumePhase::Replacing) {
        return;
    }
    let obstacle = find_obstacle(input, job, members);
    let is_moving = members.iter().any(|volume| volume.target.is_some());
    if can_wait(job) && (is_moving || obstacle.is_some()) {
        // It is still due, and begins again when the volume is idle.
        return members.iter_mut().for_each(|volume| volume.job = None);
    }
    if let Some(reason) = obstacle {
        return members.iter_mut().for_each(|volume| fail(input, volume, &reason));
    }
    if !job.action.replaces_data() {
        if is_moving && memory.timers.elapsed(input, members[0].id, Wait::Job) >= MOVE_PATIENCE {
            members
                .iter_mut()
                .for_each(|volume| fail(input, volume, "it was interrupted by a move"));
        }
        return;
    }
    let is_ready = !job.fetches_first() || outcomes.is_some();
    // Continue only if the tasks were already stopped when this decision began, because none can
    // start after that.
    let mut can_replace = is_ready;
    for volume in members.iter_mut() {
        let is_stranded = failover::is_stranded(input, volume);
        volume.job.iter_mut().for_each(|job| job.is_rescue = job.fetches_first() && is_stranded);
        can_replace &= match volume.phase {
            _ if is_rescued(volume) => failover::can_take_over(input, volume),
            phase => phase == VolumePhase::Stopping && !is_in_use(input.view, volume),
        };
        match volume.phase {
            VolumePhase::Open if is_ready && !is_stranded => volume.phase = VolumePhase::Stopping,
            // The node has restarted, and is fetching the backup again.
            VolumePhase::Stopping if !is_ready && !is_stranded => volume.phase = VolumePhase::Open,
            _ => {}
        }
    }
    if can_replace {
        members.iter_mut().for_each(|volume| begin_replacing(input, job, volume));
    }
}

/// Returns the reason why the job cannot continue.
fn find_obstacle(
    input: VolumeInput<'_>,
    job: &VolumeJob,
    members: &[&mut Volume],
) -> Option<String> {
    if input.is_lost(job.node) {
        return Some(format!("{} is down", input.view.node_name(job.node)));
    }
    if let Some(key) = job.source.as_ref().filter(|key| input.view.volume(key).is_none()) {
        return Some(format!("volume {key} has been removed"));
    }
    let is_taken = |volume: &&&mut Volume| {
        volume.primary != Some(job.node) && is_occupied(input, volume, job.node)
    };
    if let Some(volume) = members.iter().find(is_taken).filter(|_| job.action.replaces_data()) {
        let node = input.view.node_name(job.node);
        return Some(format!("{node} has another volume named {}", volume.name));
    }
    let has_left = |volume: &&&mut Volume| {
        volume.primary != Some(job.node) && !failover::is_stranded(input, volume)
    };
    if let Some(volume) = members.iter().find(has_left) {
        let primary = volume.primary.map(|node| input.view.node_name(node)).unwrap_or_default();
        return Some(format!("{} is now available on {primary}", volume.name));
    }
    // The other members are in this group, unless a service has stopped tying them together.
    let is_elsewhere = |id: &&types::VolumeId| members.iter().all(|volume| volume.id != **id);
    let has_job = |id: &types::VolumeId| {
        input.view.volumes().any(|item| item.id == *id && is_in_job(item, job))
    };
    let is_broken = !job.group.iter().filter(is_elsewhere).all(has_job);
    is_broken.then(|| "the job for another volume of the same task has ended".to_owned())
}

fn begin_replacing(input: VolumeInput<'_>, job: &VolumeJob, volume: &mut Volume) {
    if is_rescued(volume) {
        let moment = reported(input, volume, job).and_then(|outcome| outcome.findings.backup_time);
        let moment = moment.unwrap_or(input.now).min(input.now);
        // Other nodes retain their data, as after an empty start. The Opening phase is skipped, so
        // no empty directory is ever created.
        moves::change_primary(input, volume, job.node, HandoverKind::Empty);
        volume.handover.iter_mut().for_each(|arrival| arrival.copy_of = Some(moment));
        // If the rename fails, this makes the volume count as missing instead of new.
        volume.backup_done.get_or_insert(moment);
    }
    volume.phase = VolumePhase::Replacing;
}
