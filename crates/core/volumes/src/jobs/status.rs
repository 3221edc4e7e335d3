//! The lines about jobs and backups in `volume ls` and `explain`.

use base::Millis;
use types::{Volume, VolumeAction, VolumeJob, VolumePhase};

use super::{reported, schedule};
use crate::VolumeInput;

/// Other volumes lock a shared repository while they are backed up, which can take hours.
const PRUNE_PATIENCE: Millis = Millis::from_secs(6 * 3_600);

/// Empty if all is well.
pub(crate) fn status(input: VolumeInput<'_>, volume: &Volume) -> Vec<String> {
    let mut lines = Vec::from_iter(volume.job.as_ref().map(|job| of_job(input, volume, job)));
    if volume.policy().backup.is_none() {
        return lines;
    }
    let name = input.view.volume_argument(volume);
    let state = &volume.backups;
    lines.extend(schedule::paused_since(volume).map(|at| {
        format!(
            "backups are paused because it has been without its earlier data since {at}: run \
             `shoal volume restore {name}`, or `shoal volume backup {name}` to continue with the \
             new data"
        )
    }));
    // The last outcome has a line of its own.
    let shown = volume.outcome.as_ref().and_then(|outcome| outcome.result.as_ref().err());
    let errors = state.backup.error.iter().chain(&state.verify.error);
    lines.extend(errors.filter(|error| Some(*error) != shown).cloned());
    lines.extend(state.warning.clone());
    lines.extend(state.prune_due.and_then(|since| match &state.prune.error {
        Some(reason) => Some(format!("old backups were not pruned: {reason}")),
        None => (since + PRUNE_PATIENCE <= input.now).then(|| {
            format!(
                "pruning is overdue: the repository has been locked on every attempt since {since}"
            )
        }),
    }));
    lines
}

fn of_job(input: VolumeInput<'_>, volume: &Volume, job: &VolumeJob) -> String {
    let node = input.view.node_name(job.node);
    let is_waiting =
        reported(input, volume, job).is_some() && volume.phase != VolumePhase::Replacing;
    match job.action {
        VolumeAction::Backup => "is being backed up".to_owned(),
        VolumeAction::Verify => "its backup is being verified".to_owned(),
        VolumeAction::Prune => "its backups are being pruned".to_owned(),
        _ if job.is_rescue && is_waiting => {
            format!("will be restored on {node} once its tasks are known to have stopped")
        }
        _ if job.is_rescue => format!("is being restored on {node}"),
        VolumeAction::Restore { .. } | VolumeAction::Use { .. } => "is being restored".to_owned(),
    }
}

pub(crate) fn explain(_: VolumeInput<'_>, volume: &Volume) -> Vec<String> {
    let state = &volume.backups;
    let retry = schedule::next_backup(volume).filter(|_| state.backup.failures > 0);
    let lines = [
        volume.backup_done.map(|at| format!("last backed up at {at}")),
        state.verified.map(|at| format!("its backup was last verified at {at}")),
        retry.map(|at| format!("the failed backup will be retried at {at}")),
    ];
    lines.into_iter().flatten().collect()
}
