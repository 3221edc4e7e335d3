//! Turns a user's command into a job: which volumes take part, and which node runs it.

use types::limits::SUSPICION_PERIOD;
use types::{NodeId, Volume, VolumeAction, VolumeJob, VolumePhase, retained};

use super::{can_wait, fail, is_in_job, runs_group_jobs};
use crate::group::VolumeGroup;
use crate::listed::check_transfers;
use crate::{VolumeInput, failover};

#[derive(Clone, Debug)]
pub struct JobRequest {
    pub action: VolumeAction,
    /// Leaves out the other volumes of the task.
    pub is_alone: bool,
    pub accepts_repository: bool,
    /// For a restore from another volume's backups: the key of that volume.
    pub source: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobRefusal {
    /// Another job has to end first, or the managers have to find out whether the node is down.
    Busy,
    /// The volume is moving or opening, or its node has not reported yet.
    NotReady,
    Impossible(String),
}

impl JobRequest {
    #[must_use]
    pub fn new(action: VolumeAction) -> Self {
        Self { action, is_alone: false, accepts_repository: false, source: None }
    }
}

/// Returns the records that get the job, beginning with that of `volume`.
///
/// # Errors
/// The job cannot begin now.
pub fn request_job(
    input: VolumeInput<'_>,
    volume: &Volume,
    request: &JobRequest,
) -> Result<Vec<Volume>, JobRefusal> {
    let action = &request.action;
    if let Some(reason) = obstacle(input, volume, request) {
        return Err(JobRefusal::Impossible(reason));
    }

    let group = VolumeGroup::of(input.view, volume);
    let node = choose_node(input, volume, &group, action)?;
    let mut job = VolumeJob::new(input.view.index() + 1, node, action.clone());
    if request.source.is_some() {
        check_transfers(input, node).map_err(JobRefusal::Impossible)?;
        job.source.clone_from(&request.source);
    }
    let mut members = vec![volume.clone()];
    if runs_group_jobs(input, node) {
        let is_alone = request.is_alone || request.source.is_some();
        let joins = |other: &Volume| !is_alone && joins(input, &job, volume, other);
        members.extend(group.volumes.into_iter().filter(joins));
        job.group = members.iter().map(|member| member.id).collect();
        job.accepts_repository = request.accepts_repository;
    } else if *action == VolumeAction::Verify || failover::is_stranded(input, volume) {
        let name = input.view.node_name(node);
        return Err(JobRefusal::Impossible(format!("{name} has not reported its volumes")));
    }
    // A job that is stuck on a lost node must not keep a restore from taking over.
    let gives_way =
        |own: &VolumeJob| job.fetches_first() && (input.is_lost(own.node) || can_wait(own));
    let is_busy = |member: &Volume| member.job.as_ref().is_some_and(|own| !gives_way(own));
    if members.iter().any(is_busy) {
        return Err(JobRefusal::Busy);
    }
    for member in &mut members {
        let is_stranded = failover::is_stranded(input, member);
        let is_ready = member.target.is_none()
            && member.phase == VolumePhase::Open
            && input.replica(member, member.primary).is_some();
        if !is_stranded && !is_ready {
            return Err(JobRefusal::NotReady);
        }
        if member.phase == VolumePhase::Replacing {
            member.phase = VolumePhase::Missing;
        }
        if let VolumeAction::Use { kept } = action
            && member.id != volume.id
        {
            let kept = retained_together(input, member, kept).ok_or(JobRefusal::NotReady)?;
            member.job = Some(VolumeJob { action: VolumeAction::Use { kept }, ..job.clone() });
            continue;
        }
        member.job =
            Some(VolumeJob { is_rescue: is_stranded && job.fetches_first(), ..job.clone() });
    }
    Ok(members)
}

/// Why the job is impossible, whatever state the volume is in.
fn obstacle(input: VolumeInput<'_>, volume: &Volume, request: &JobRequest) -> Option<String> {
    let action = &request.action;
    let needs_backups = request.source.is_none() && !matches!(action, VolumeAction::Use { .. });
    if needs_backups && volume.policy().backup.is_none() {
        let reason = "backups are not configured: add the label shoal.backup=/DIRECTORY or \
                      shoal.backup=s3://BUCKET/PREFIX to the volume in its stack file, or repeat \
                      its mount with `shoal service update --mount-add \
                      source=VOLUME,target=PATH,volume-label=shoal.backup=/DIRECTORY`";
        return Some(reason.to_owned());
    }
    if input.view.is_rehearsal() && matches!(action, VolumeAction::Backup | VolumeAction::Prune) {
        return Some("backups are off in a rehearsal".into());
    }
    if *action != VolumeAction::Backup {
        return None;
    }

    // Such a backup would succeed, and have nothing in it.
    let is_empty = input.local(&volume.name, volume.primary).is_some_and(|local| local.is_empty);
    let missed = || input.view.data_missed_by(volume).filter(|_| is_empty);
    crate::backup_key::job_blocker(input.view).or_else(missed)
}

/// Ends the volume's backup, verification or prune, and returns the records of all volumes in that
/// job. The result is empty if no such job is under way.
#[must_use]
pub fn cancel_job(input: VolumeInput<'_>, volume: &Volume) -> Vec<Volume> {
    let can_cancel = |job: &&VolumeJob| {
        matches!(job.action, VolumeAction::Backup | VolumeAction::Verify | VolumeAction::Prune)
    };
    let Some(job) = volume.job.as_ref().filter(can_cancel) else { return Vec::new() };
    let mut members = Vec::new();
    for other in input.view.volumes() {
        if other.id == volume.id || job.group.contains(&other.id) && is_in_job(other, job) {
            let mut member = Volume::clone(other);
            // A scheduled job that fails is retried within seconds.
            member.job = Some(VolumeJob { is_scheduled: false, ..job.clone() });
            fail(input, &mut member, "cancelled by a user");
            members.push(member);
        }
    }
    members
}

fn choose_node(
    input: VolumeInput<'_>,
    volume: &Volume,
    group: &VolumeGroup,
    action: &VolumeAction,
) -> Result<NodeId, JobRefusal> {
    if !failover::is_stranded(input, volume) {
        let primary = volume.primary.ok_or(JobRefusal::NotReady)?;
        // The node will soon either reconnect or be marked as down, and a restore works in both
        // cases.
        let is_in_doubt = (input.silence(primary) >= SUSPICION_PERIOD
            || input.view.is_unheard(primary))
            && matches!(action, VolumeAction::Restore { .. });
        return if is_in_doubt { Err(JobRefusal::Busy) } else { Ok(primary) };
    }
    if !matches!(action, VolumeAction::Restore { .. } | VolumeAction::Verify) {
        return Err(JobRefusal::NotReady);
    }
    let mut available = group.volumes.iter().filter(|other| !failover::is_stranded(input, other));
    match available.find_map(|other| other.primary) {
        Some(node) => Ok(node),
        None => failover::rescue_node(input, group)
            .map_err(|reason| JobRefusal::Impossible(reason.into())),
    }
}

/// `true` if `other` belongs in the job that a user asked for on `volume`.
fn joins(input: VolumeInput<'_>, job: &VolumeJob, volume: &Volume, other: &Volume) -> bool {
    let is_stranded = failover::is_stranded(input, other);
    let is_here = other.primary == Some(job.node);
    if let VolumeAction::Use { kept } = &job.action {
        return other.id != volume.id
            && is_here
            && !is_stranded
            && retained_together(input, other, kept).is_some();
    }
    other.id != volume.id
        && other.policy().backup.is_some()
        && match job.action {
            VolumeAction::Backup => {
                is_here && !is_stranded && input.local(&other.name, other.primary).is_some()
            }
            // A record from an old cluster backup may know of no backups of either volume.
            VolumeAction::Restore { name: None, .. } | VolumeAction::Verify => {
                (is_here || is_stranded)
                    && (other.backup_done.is_some() || volume.backup_done.is_none())
            }
            VolumeAction::Restore { .. } | VolumeAction::Use { .. } | VolumeAction::Prune => false,
        }
}

/// The retained data of `volume` that the same restore, failover or move put aside as `kept`.
fn retained_together(input: VolumeInput<'_>, volume: &Volume, kept: &str) -> Option<String> {
    /// The volumes of a task are renamed one after the other.
    const APART_MS_MAX: u64 = 10_000;
    let wanted = retained::time(kept)?;
    let locals = input
        .report(volume.primary?)?
        .volumes
        .local
        .iter()
        .filter(|item| item.retained_reason.is_some());
    let versions = locals.filter_map(|local| {
        retained::origin(&local.name).filter(|origin| *origin == volume.name)?;
        Some((retained::time(&local.name)?.0.abs_diff(wanted.0), &local.name))
    });
    versions.min().filter(|(apart, _)| *apart <= APART_MS_MAX).map(|(_, name)| name.clone())
}
