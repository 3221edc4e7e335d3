//! Ends a job, and notes its result in the volume's record.

use types::{
    BackupState, EmptyStart, JobFindings, JobOutcome, PruneResult, RepositoryId, Volume,
    VolumeAction, VolumeJob, VolumePhase,
};

use crate::VolumeInput;

pub(super) fn fail(input: VolumeInput<'_>, volume: &mut Volume, reason: &str) {
    end(input, volume, &JobOutcome::new(0, Err(reason.to_owned())));
}

pub(super) fn end(input: VolumeInput<'_>, volume: &mut Volume, reported: &JobOutcome) {
    let Some(job) = volume.job.take() else { return };
    let failure = match job.action {
        VolumeAction::Backup => "not backed up",
        VolumeAction::Verify => "not verified",
        VolumeAction::Prune => "old backups were not pruned",
        VolumeAction::Restore { .. } | VolumeAction::Use { .. } => "not restored",
    };
    let result = reported.result.clone().map_err(|reason| format!("{failure}: {reason}"));
    if job.action == VolumeAction::Backup {
        volume.backup_tried = input.now;
        volume.backup_done = result.is_ok().then_some(input.now).or(volume.backup_done);
    }
    update_state(input, volume, &job, result.as_ref().err(), &reported.findings);
    volume.phase = match volume.phase {
        VolumePhase::Replacing if job.is_rescue && result.is_err() => VolumePhase::Missing,
        VolumePhase::Stopping | VolumePhase::Replacing => VolumePhase::Open,
        phase => phase,
    };
    // The state shows how these went, and a user may be waiting for the previous outcome.
    let is_quiet =
        job.action == VolumeAction::Prune || job.is_scheduled && is_declined(&job, reported);
    if !is_quiet {
        volume.outcome = Some(JobOutcome::new(job.number, result));
    }
}

/// `true` if the node made no backup because the volume is not the one that was backed up before.
fn is_declined(job: &VolumeJob, reported: &JobOutcome) -> bool {
    job.action == VolumeAction::Backup
        && reported.result.is_err()
        && reported.findings.data_created.is_some()
}

fn update_state(
    input: VolumeInput<'_>,
    volume: &mut Volume,
    job: &VolumeJob,
    error: Option<&String>,
    findings: &JobFindings,
) {
    let target = volume.policy().backup.map(|backup| backup.target).unwrap_or_default();
    let state = &mut volume.backups;
    // A node of an earlier release reports no repository.
    let is_unreported = job.action == VolumeAction::Backup
        && error.is_none()
        && state.repository_at(&target).is_none();
    let unknown = is_unreported.then(|| RepositoryId::new(&target, ""));
    let found = findings.repository.as_ref().or(unknown.as_ref());
    if let Some(found) = found.filter(|found| found.target == target.trim_end_matches('/')) {
        state.set_repository(found);
    }
    match job.action {
        VolumeAction::Backup => record_backup(input, state, job, error, findings),
        VolumeAction::Verify => {
            state.verify.record(input.now, error.cloned(), job.is_scheduled);
            match error {
                None => state.verified = Some(input.now),
                // The next backup looks for damage everywhere, and uploads that data again.
                Some(_) => state.read_back = None,
            }
        }
        VolumeAction::Prune => {
            let result = error.map_or(PruneResult::Done, |_| PruneResult::Busy);
            record_prune(input, state, findings.prune.as_ref().unwrap_or(&result));
        }
        _ if job.action.replaces_data() && error.is_none() => {
            state.empty_start = None;
            state.data_created = findings.data_created;
        }
        VolumeAction::Restore { .. } | VolumeAction::Use { .. } => {}
    }
}

fn record_backup(
    input: VolumeInput<'_>,
    state: &mut BackupState,
    job: &VolumeJob,
    error: Option<&String>,
    findings: &JobFindings,
) {
    let is_recreated = findings.data_created.is_some_and(|created| state.is_other_data(created));
    if is_recreated || findings.is_unrestored {
        let paused = state.empty_start.filter(|start| start.resumed.is_none());
        state.empty_start = paused.or(Some(EmptyStart { at: input.now, resumed: None }));
        state.data_created = findings.data_created;
        if error.is_some() {
            return state.backup.record(input.now, None, false);
        }
    }
    state.backup.record(input.now, error.cloned(), job.is_scheduled);
    if error.is_some() {
        return;
    }
    if let Some(start) = state.empty_start.as_mut().filter(|_| !job.is_scheduled) {
        start.resumed.get_or_insert(input.now);
    }
    state.data_created = findings.data_created;
    state.latest = findings.backup_time;
    state.read_back = findings.is_read_back.then_some(input.now).or(state.read_back);
    state.warning.clone_from(&findings.warning);
    findings.prune.iter().for_each(|result| record_prune(input, state, result));
}

fn record_prune(input: VolumeInput<'_>, state: &mut BackupState, result: &PruneResult) {
    if *result == PruneResult::Done {
        state.prune_due = None;
        return state.prune.record(input.now, None, true);
    }
    state.prune_due.get_or_insert(input.now);
    state.prune.last = input.now;
    state.prune.failures = state.prune.failures.saturating_add(1);
    state.prune.error = match result {
        PruneResult::Failed(reason) => Some(reason.clone()),
        PruneResult::Done | PruneResult::Busy => None,
    };
}
