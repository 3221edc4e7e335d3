//! Backups and restores: when they begin, and the stop of tasks around those that replace data.
//!
//! Owns: the schedule, and the phases of a job. Does not know: how a node does it.
//! Invariant: data is replaced only while no task has it.

use types::{JobOutcome, Volume, VolumeAction, VolumeJob, VolumePhase};

use crate::Input;
use crate::group::{Group, is_in_use};

pub(crate) fn decide(input: Input<'_>, group: &mut Group) {
    group.volumes.iter_mut().for_each(|volume| decide_job(input, volume));
}

/// Called just before a volume gets another primary, and when its data goes missing.
pub(crate) fn on_failover(input: Input<'_>, volume: &mut Volume, why: &str) {
    end(input, volume, Err(why.to_owned()));
}

/// Lines about jobs and backups for the status column. Empty if all is well.
pub(crate) fn status(_: Input<'_>, volume: &Volume) -> Vec<String> {
    let running = volume.job.as_ref().map(|job| match job.action {
        VolumeAction::Backup => "is being backed up".to_owned(),
        _ => "is being restored".to_owned(),
    });
    running.into_iter().collect()
}

/// Further lines about backups for `explain`.
pub(crate) fn explain(_: Input<'_>, volume: &Volume) -> Vec<String> {
    volume.backup_done.map(|at| format!("last backed up at {at}")).into_iter().collect()
}

fn decide_job(input: Input<'_>, volume: &mut Volume) {
    let Some(job) = volume.job.clone() else { return begin_backup(input, volume) };
    let reported =
        input.replica(volume, Some(job.node)).and_then(|replica| replica.outcome.clone());
    if let Some(outcome) = reported.filter(|outcome| outcome.number == job.number) {
        return end(input, volume, outcome.result);
    }
    match volume.phase {
        // Half of it may be done: the node finishes it when it returns.
        VolumePhase::Replacing => {}
        _ if input.is_lost(job.node) => {
            end(input, volume, Err(format!("{} is down", input.view.node_name(job.node))))
        }
        VolumePhase::Open if job.action.replaces_data() => volume.phase = VolumePhase::Stopping,
        VolumePhase::Stopping if !is_in_use(input.view, volume) => {
            volume.phase = VolumePhase::Replacing
        }
        _ => {}
    }
}

fn begin_backup(input: Input<'_>, volume: &mut Volume) {
    let next =
        volume.policy().backup.and_then(|backup| backup.schedule.next_after(volume.backup_tried));
    let is_idle =
        volume.phase == VolumePhase::Open && volume.target.is_none() && input.is_open(volume);
    if next.is_some_and(|next| next <= input.now)
        && is_idle
        && input.local(&volume.name, volume.home).is_some()
    {
        let number = input.view.index() + 1;
        volume.job =
            volume.home.map(|node| VolumeJob { number, node, action: VolumeAction::Backup });
    }
}

pub(crate) fn end(input: Input<'_>, volume: &mut Volume, result: Result<String, String>) {
    let Some(job) = volume.job.take() else { return };
    let is_backup = job.action == VolumeAction::Backup;
    if is_backup {
        volume.backup_tried = input.now;
        volume.backup_done = result.is_ok().then_some(input.now).or(volume.backup_done);
    }
    let result = result.map_err(|why| {
        format!("{}: {why}", if is_backup { "not backed up" } else { "not restored" })
    });
    (volume.phase, volume.outcome) =
        (VolumePhase::Open, Some(JobOutcome { number: job.number, result }));
}
