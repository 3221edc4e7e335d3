//! Begins the backups, verifications and prunes that are due, including retries.

use base::{Millis, Timestamp};
use types::volume_policy::{EMPTY_START_PERIOD, RETRY_FIRST, RETRY_LONGEST};
use types::{
    AttemptHistory, EmptyStart, HandoverKind, RepositoryId, Schedule, Volume, VolumeAction,
    VolumeJob, VolumePhase,
};

use super::runs_group_jobs;
use crate::VolumeInput;
use crate::group::VolumeGroup;

/// A verification downloads the whole backup, so it is retried less eagerly.
const VERIFY_RETRY_FIRST: Millis = Millis::from_secs(300);
const VERIFY_RETRY_LONGEST: Millis = Millis::from_secs(24 * 3_600);
const FIRST_BACKUP_DELAY: Millis = Millis::from_secs(10);
/// A recorded time that is further ahead than this comes from a clock that was wrong.
const CLOCK_MARGIN: Millis = Millis::from_secs(600);

/// Brings the state up to date with what has happened to the volume.
pub(super) fn update_state(input: VolumeInput<'_>, volume: &mut Volume) {
    let Some(policy) = volume.policy().backup else { return };
    let state = &mut volume.backups;
    // Otherwise nothing would be due until the clock had caught up.
    for time in [&mut volume.backup_tried, &mut state.verify.last, &mut state.prune.last] {
        if *time > input.now + CLOCK_MARGIN {
            *time = input.now;
        }
    }
    if state.repository.is_none() && volume.backup_done.is_some() {
        state.repository = Some(RepositoryId::new(&policy.target, ""));
    }
    let arrival = volume.handover.filter(|_| volume.phase == VolumePhase::Opening);
    if let Some(arrival) = arrival.filter(|arrival| arrival.kind == HandoverKind::Empty) {
        state.empty_start = Some(EmptyStart { at: arrival.at, resumed: None });
    }
    state.empty_start.take_if(|start| {
        start.resumed.is_some_and(|resumed| resumed + EMPTY_START_PERIOD <= input.now)
    });
}

/// The time of the empty start after which no backups are scheduled.
pub(super) fn paused_since(volume: &Volume) -> Option<Timestamp> {
    volume.policy().backup?;
    volume.backups.empty_start.filter(|start| start.resumed.is_none()).map(|start| start.at)
}

pub(super) fn next_backup(volume: &Volume) -> Option<Timestamp> {
    // It has missed backups, and none has been tried since it got its record.
    if volume.unprotected_until == Some(volume.backup_tried) {
        return Some(volume.backup_tried);
    }
    let attempts = AttemptHistory { last: volume.backup_tried, ..volume.backups.backup.clone() };
    next(&volume.policy().backup?.schedule, &attempts, RETRY_FIRST, RETRY_LONGEST)
}

/// A new schedule doesn't wait for its first turn, but only until the volume's tasks have had a
/// moment to create their data. For example, a database isn't backed up while it initializes.
fn awaits_first_backup(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let is_new = volume.backup_done.is_none() && volume.backups.backup.error.is_none();
    let has_settled = |task: &types::Task| {
        task.status.state == types::TaskState::Running
            && input.now.since(task.status.ran_since) >= FIRST_BACKUP_DELAY
    };
    is_new
        && input.view.supports(types::Feature::BackupRecords)
        && crate::group::tasks(input.view, volume).any(has_settled)
}

fn next_verify(volume: &Volume) -> Option<Timestamp> {
    let schedule = volume.backup_done.and(volume.policy().backup)?.verify_schedule?;
    // A wrong check command should show now, and not in a week.
    if volume.backups.verify.last == Timestamp::ZERO {
        return Some(Timestamp::ZERO);
    }
    next(&schedule, &volume.backups.verify, VERIFY_RETRY_FIRST, VERIFY_RETRY_LONGEST)
}

fn next_prune(volume: &Volume) -> Option<Timestamp> {
    volume.backups.prune_due.and(volume.backups.prune.retry_at(RETRY_FIRST, RETRY_LONGEST))
}

fn next(
    schedule: &Schedule,
    past: &AttemptHistory,
    first: Millis,
    longest: Millis,
) -> Option<Timestamp> {
    schedule.next_after(past.last).into_iter().chain(past.retry_at(first, longest)).min()
}

/// `true` if the volume is open on its primary, and nothing else is under way.
pub(super) fn is_idle(input: VolumeInput<'_>, volume: &Volume) -> bool {
    volume.job.is_none()
        && volume.target.is_none()
        && volume.phase == VolumePhase::Open
        && input.is_open(volume)
}

pub(super) fn begin(input: VolumeInput<'_>, group: &mut VolumeGroup) {
    if input.view.is_rehearsal() || group.volumes.iter().any(|volume| volume.job.is_some()) {
        return;
    }
    for action in [VolumeAction::Backup, VolumeAction::Verify, VolumeAction::Prune] {
        let takes_part = |volume: &Volume| {
            volume.policy().backup.is_some()
                && is_idle(input, volume)
                && match action {
                    VolumeAction::Backup => {
                        paused_since(volume).is_none()
                            && !input.view.awaits_backup_key()
                            && input.local(&volume.name, volume.primary).is_some()
                    }
                    _ => {
                        volume.backup_done.is_some()
                            && volume.primary.is_some_and(|node| runs_group_jobs(input, node))
                    }
                }
        };
        let next = match action {
            VolumeAction::Backup => next_backup,
            VolumeAction::Verify => next_verify,
            _ => next_prune,
        };
        let is_due = |volume: &&Volume| {
            let is_first = action == VolumeAction::Backup && awaits_first_backup(input, volume);
            (is_first || next(volume).is_some_and(|next| next <= input.now)) && takes_part(volume)
        };
        let Some(due) = group.volumes.iter().find(is_due) else { continue };
        let (Some(node), first) = (due.primary, due.id) else { continue };
        let mut job = VolumeJob::new(input.view.index() + 1, node, action.clone());
        if runs_group_jobs(input, node) {
            let joins = |other: &&Volume| {
                action != VolumeAction::Prune
                    && other.id != first
                    && other.primary == Some(node)
                    && takes_part(other)
            };
            job.group = vec![first];
            job.group.extend(group.volumes.iter().filter(joins).map(|other| other.id));
        }
        job.is_scheduled = true;
        let is_member = |volume: &&mut Volume| volume.id == first || job.group.contains(&volume.id);
        return group
            .volumes
            .iter_mut()
            .filter(is_member)
            .for_each(|item| item.job = Some(job.clone()));
    }
}
