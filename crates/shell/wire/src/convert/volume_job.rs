//! Conversions of a volume's jobs and of the state of its backups.

use base::Timestamp;
use types::{BackupState, Fault, JobOutcome, VolumeAction, VolumeJob};

use super::{id, required, unknown};
use crate::{bytes_of, v1};

/// `None` for the default, so that records below level 4 keep their bytes.
pub(super) fn backups_to_wire(state: &BackupState) -> Option<v1::BackupState> {
    (*state != BackupState::default()).then_some(v1::BackupState {})
}

pub(super) fn backups(_: v1::BackupState) -> Result<BackupState, Fault> {
    Ok(BackupState {})
}

pub(super) fn job_to_wire(job: VolumeJob) -> v1::VolumeJob {
    let (action, at, name) = match job.action {
        VolumeAction::Backup => (1, None, None),
        VolumeAction::Restore { at, name } => (2, at.map(|at| at.0), name),
        VolumeAction::Use { kept } => (3, None, Some(kept)),
    };
    v1::VolumeJob { number: job.number, node: bytes_of(job.node.0), action, at, name }
}

pub(super) fn job(form: v1::VolumeJob) -> Result<VolumeJob, Fault> {
    let action = match form.action {
        1 => VolumeAction::Backup,
        2 => VolumeAction::Restore { at: form.at.map(Timestamp), name: form.name },
        3 => VolumeAction::Use { kept: required(form.name, "job.name")? },
        other => return Err(unknown("job.action", other)),
    };
    Ok(VolumeJob { number: form.number, node: id(&form.node, "job.node")?, action })
}

pub(super) fn outcome_to_wire(JobOutcome { number, result }: JobOutcome) -> v1::JobOutcome {
    v1::JobOutcome { number, failed: result.is_err(), text: result.unwrap_or_else(|why| why) }
}

pub(super) fn outcome(v1::JobOutcome { number, failed, text }: v1::JobOutcome) -> JobOutcome {
    JobOutcome { number, result: if failed { Err(text) } else { Ok(text) } }
}
