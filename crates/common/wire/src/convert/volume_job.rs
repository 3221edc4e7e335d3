//! Conversions of a volume's jobs, of the state of its backups, and of the cluster backup.

use base::Timestamp;
use types::{
    AttemptHistory, BackupState, ClusterBackup, EmptyStart, Fault, JobFindings, JobOutcome,
    PruneResult, RedactedString, RepositoryId, VerifyContainer, VerifyMount, VolumeAction,
    VolumeJob,
};

use super::{id, ids, required, unknown};
use crate::{id_bytes, v1};

fn millis(time: Option<Timestamp>) -> Option<u64> {
    time.map(|time| time.0)
}

/// `None` for the default, so that records below level 4 keep their bytes.
pub(super) fn backups_to_wire(state: &BackupState) -> Option<v1::BackupState> {
    (*state != BackupState::default()).then(|| v1::BackupState {
        repository: state.repository.clone().map(repository_to_wire),
        earlier_repositories: state
            .earlier_repositories
            .iter()
            .cloned()
            .map(repository_to_wire)
            .collect(),
        data_created: millis(state.data_created),
        empty_start: millis(state.empty_start.map(|start| start.at)),
        resumed: millis(state.empty_start.and_then(|start| start.resumed)),
        latest: millis(state.latest),
        read_back: millis(state.read_back),
        verified: millis(state.verified),
        prune_due: millis(state.prune_due),
        backup: attempts_to_wire(&state.backup),
        verify: attempts_to_wire(&state.verify),
        prune: attempts_to_wire(&state.prune),
        warning: state.warning.clone(),
    })
}

pub(super) fn backups(form: v1::BackupState) -> BackupState {
    let resumed = form.resumed.map(Timestamp);
    BackupState {
        repository: form.repository.map(repository),
        earlier_repositories: form.earlier_repositories.into_iter().map(repository).collect(),
        data_created: form.data_created.map(Timestamp),
        empty_start: form.empty_start.map(|at| EmptyStart { at: Timestamp(at), resumed }),
        latest: form.latest.map(Timestamp),
        read_back: form.read_back.map(Timestamp),
        verified: form.verified.map(Timestamp),
        prune_due: form.prune_due.map(Timestamp),
        backup: attempts(form.backup),
        verify: attempts(form.verify),
        prune: attempts(form.prune),
        warning: form.warning,
    }
}

fn repository_to_wire(RepositoryId { target, id }: RepositoryId) -> v1::RepositoryId {
    v1::RepositoryId { target, id }
}

fn repository(v1::RepositoryId { target, id }: v1::RepositoryId) -> RepositoryId {
    RepositoryId { target, id }
}

fn attempts_to_wire(attempts: &AttemptHistory) -> Option<v1::Attempts> {
    let AttemptHistory { last, failures, error } = attempts.clone();
    (*attempts != AttemptHistory::default()).then_some(v1::Attempts {
        last: last.0,
        failures,
        error,
    })
}

fn attempts(form: Option<v1::Attempts>) -> AttemptHistory {
    let v1::Attempts { last, failures, error } = form.unwrap_or_default();
    AttemptHistory { last: Timestamp(last), failures, error }
}

pub(super) fn job_to_wire(job: VolumeJob) -> v1::VolumeJob {
    let (action, at, name) = match job.action {
        VolumeAction::Backup => (1, None, None),
        // A release that doesn't know `source` must not restore the volume's own backup instead.
        VolumeAction::Restore { at, name } if job.source.is_some() => (6, millis(at), name),
        VolumeAction::Restore { at, name } => (2, millis(at), name),
        VolumeAction::Use { kept } => (3, None, Some(kept)),
        VolumeAction::Verify => (4, None, None),
        VolumeAction::Prune => (5, None, None),
    };
    v1::VolumeJob {
        number: job.number,
        node: id_bytes(job.node.0),
        action,
        at,
        name,
        group: job.group.iter().map(|id| id_bytes(id.0)).collect(),
        scheduled: job.is_scheduled,
        accepts_repository: job.accepts_repository,
        rescue: job.is_rescue,
        source: job.source,
    }
}

pub(super) fn job(form: v1::VolumeJob) -> Result<VolumeJob, Fault> {
    let action = match form.action {
        1 => VolumeAction::Backup,
        2 | 6 => VolumeAction::Restore { at: form.at.map(Timestamp), name: form.name },
        3 => VolumeAction::Use { kept: required(form.name, "job.name")? },
        4 => VolumeAction::Verify,
        5 => VolumeAction::Prune,
        other => return Err(unknown("job.action", other)),
    };
    Ok(VolumeJob {
        number: form.number,
        node: id(&form.node, "job.node")?,
        action,
        group: ids(&form.group, "job.group")?,
        is_scheduled: form.scheduled,
        accepts_repository: form.accepts_repository,
        is_rescue: form.rescue,
        source: form.source,
    })
}

pub(super) fn outcome_to_wire(outcome: JobOutcome) -> v1::JobOutcome {
    let JobOutcome { number, result, is_fetched, findings } = outcome;
    v1::JobOutcome {
        number,
        failed: result.is_err(),
        text: result.unwrap_or_else(|reason| reason),
        fetched: is_fetched,
        findings: (findings != JobFindings::default()).then(|| findings_to_wire(findings)),
    }
}

pub(super) fn outcome(form: v1::JobOutcome) -> JobOutcome {
    JobOutcome {
        number: form.number,
        result: if form.failed { Err(form.text) } else { Ok(form.text) },
        is_fetched: form.fetched,
        findings: form.findings.map(findings).unwrap_or_default(),
    }
}

fn findings_to_wire(findings: JobFindings) -> v1::JobFindings {
    let (prune, prune_error) = match findings.prune {
        None => (0, String::new()),
        Some(PruneResult::Done) => (1, String::new()),
        Some(PruneResult::Busy) => (2, String::new()),
        Some(PruneResult::Failed(error)) => (3, error),
    };
    v1::JobFindings {
        repository: findings.repository.map(repository_to_wire),
        data_created: millis(findings.data_created),
        backup_time: millis(findings.backup_time),
        read_back: findings.is_read_back,
        unrestored: findings.is_unrestored,
        prune,
        prune_error,
        warning: findings.warning,
    }
}

fn findings(form: v1::JobFindings) -> JobFindings {
    JobFindings {
        repository: form.repository.map(repository),
        data_created: form.data_created.map(Timestamp),
        backup_time: form.backup_time.map(Timestamp),
        is_read_back: form.read_back,
        is_unrestored: form.unrestored,
        prune: match form.prune {
            0 => None,
            1 => Some(PruneResult::Done),
            2 => Some(PruneResult::Busy),
            _ => Some(PruneResult::Failed(form.prune_error)),
        },
        warning: form.warning,
    }
}

impl From<VerifyContainer> for v1::VerifyContainer {
    fn from(container: VerifyContainer) -> Self {
        let mount =
            |VerifyMount { volume, subpath, target }| v1::VerifyMount { volume, subpath, target };
        Self {
            image: container.image,
            user: container.user,
            workdir: container.workdir,
            env: container.env,
            mounts: container.mounts.into_iter().map(mount).collect(),
            memory: container.memory_bytes,
            cpu: container.cpu_nanos,
            sandbox: container.sandbox,
        }
    }
}

impl From<v1::VerifyContainer> for VerifyContainer {
    fn from(form: v1::VerifyContainer) -> Self {
        let mount =
            |v1::VerifyMount { volume, subpath, target }| VerifyMount { volume, subpath, target };
        Self {
            image: form.image,
            user: form.user,
            workdir: form.workdir,
            env: form.env,
            mounts: form.mounts.into_iter().map(mount).collect(),
            memory_bytes: form.memory,
            cpu_nanos: form.cpu,
            sandbox: form.sandbox,
        }
    }
}

impl From<&ClusterBackup> for v1::ClusterBackup {
    fn from(backup: &ClusterBackup) -> Self {
        Self {
            configured: backup.configured.0,
            target: backup.target.clone(),
            secret: backup.secret.clone(),
            schedule: backup.schedule.clone(),
            time_zone: backup.time_zone.clone(),
            keep: backup.keep.clone(),
            key: backup.key.0.clone(),
            attempts: attempts_to_wire(&backup.attempts),
            done: millis(backup.done),
            file: backup.file.clone(),
            trust: backup.trust.clone(),
            skips_images: backup.skips_images,
        }
    }
}

impl From<v1::ClusterBackup> for ClusterBackup {
    fn from(form: v1::ClusterBackup) -> Self {
        Self {
            configured: Timestamp(form.configured),
            target: form.target,
            secret: form.secret,
            schedule: form.schedule,
            time_zone: form.time_zone,
            keep: form.keep,
            key: RedactedString(form.key),
            attempts: attempts(form.attempts),
            done: form.done.map(Timestamp),
            file: form.file,
            trust: form.trust,
            skips_images: form.skips_images,
        }
    }
}
