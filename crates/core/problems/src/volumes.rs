//! The problems of standbys, and of the backups of volumes and of the cluster.

use base::{Millis, Timestamp};
use state::{Snapshot, StoredObject};
use types::volume_policy::ON_OWN_FILE_SYSTEM;
use types::{BackupKeyState, FailoverRisk, NodeId, Schedule, Volume, WriteLoss};

use crate::remedy::Command;
use crate::{LiveFacts, Problem, ProblemKind, Subject};

/// How late a backup may be, and how late while one is being written.
const BACKUP_GRACE: Millis = Millis::from_secs(3_600);
const RUNNING_BACKUP_GRACE: Millis = Millis::from_secs(86_400);
/// A backup that is overdue because it fails is one alert.
const BACKUP: &str = "backup";
pub(crate) const LATE_PROTECTION_TOPIC: &str = "late-protection";
/// A failover would fail for a reason that no sync puts right.
pub(crate) const SETUP_TOPIC: &str = "failover";

pub(crate) fn find(view: &Snapshot, facts: &LiveFacts, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::from_iter(cluster_backup(view, now));
    found.extend(unsaved_key(view));
    for volume in view.volumes().filter(|volume| volume.primary.is_some()) {
        view.isolate("problems", StoredObject::Volume(volume.key()), || {
            found.extend(standby(view, facts, volume));
            found.extend(volume_backup(view, volume, now));
            found.extend(backup_on_own_disk(view, volume));
            found.extend(late_protection(view, volume, now));
        });
    }
    found
}

fn unsaved_key(view: &Snapshot) -> Option<Problem> {
    let effect = match view.cluster()?.backup_key_state {
        types::BackupKeyState::Saved | types::BackupKeyState::Imported => return None,
        types::BackupKeyState::InUse => "they can't be restored after its loss",
        types::BackupKeyState::Unsaved => "none are taken",
    };
    let is_needed = view.supports(types::Feature::BackupRecords) && !view.is_rehearsal();
    (is_needed && view.has_volume_backups()).then(|| {
        let message = format!(
            "only this cluster is known to have the password of its volume backups, so {effect}"
        );
        let fetch = Command::new("volume backups --key");
        let hint = format!("run {fetch}, and store the password somewhere else");
        Problem::new(ProblemKind::BackupAtRisk, Subject::cluster(), message, hint).cleared_by(fetch)
    })
}

/// An earlier release applied the labels of all services with one volume name to the same data.
fn late_protection(view: &Snapshot, volume: &Volume, now: Timestamp) -> Option<Problem> {
    let until = volume.unprotected_until.filter(|at| now.since(*at) < WriteLoss::NOTICE)?;
    let argument = view.volume_argument(volume);
    let (kind, results, check) = match volume.policy().backup {
        Some(_) => (ProblemKind::BackupFailed, "backups", format!("backup {argument}")),
        None => (ProblemKind::StandbyStale, "copies", "ls --cluster".to_owned()),
    };

    let message = format!(
        "the labels of service {} had no effect on its volume {} until {until}: any earlier \
         {results} have another service's volume with that name",
        volume.owners.join(", "),
        volume.name
    );
    let hint = format!("run `shoal volume {check}`, then `shoal volume dismiss-loss {argument}`");
    Some(Problem::new(kind, Subject::volume(volume), message, hint).about(LATE_PROTECTION_TOPIC))
}

fn if_lost(view: &Snapshot, node: Option<NodeId>) -> Option<NodeId> {
    node.filter(|id| view.node(*id).is_some_and(|node| node.is_lost()))
}

fn standby(view: &Snapshot, facts: &LiveFacts, volume: &Volume) -> Option<Problem> {
    let risk = facts.failover_risks.get(&volume.id)?;
    let name = match volume.primary.filter(|_| view.namesakes_of(volume).next().is_some()) {
        Some(node) => format!("{} on {}", volume.name, view.node_name(node)),
        None => volume.name.clone(),
    };
    let standby = volume.standby.map(|node| view.node_name(node)).unwrap_or_default();
    let mut down = if_lost(view, volume.primary).or_else(|| if_lost(view, volume.standby));

    let message = match risk {
        FailoverRisk::StandbyDown => format!("the standby of volume {name}, {standby}, is down"),
        FailoverRisk::Stale { age, .. } => {
            format!("the standby's copy of volume {name} is {} s old", age.0 / 1_000)
        }
        FailoverRisk::NoStandby | FailoverRisk::Incomplete => {
            let lost = view.nodes().filter(|node| node.is_lost());
            let lost = lost.max_by_key(|node| node.status.since).map(|node| node.id);
            down = down.or(lost.filter(|_| volume.was_replicated));
            format!("volume {name} has no complete copy on another node")
        }
        _ => format!("volume {name} is not ready to fail over: {}", risk.reason(&standby)),
    };
    let hint = match risk {
        FailoverRisk::Unreplicated(other) => {
            format!("add the label shoal.copies=1 to volume {other}, or use a tmpfs mount for it")
        }
        FailoverRisk::MissingImage(_) => {
            "if the image is private, deploy the service with --with-registry-auth".to_owned()
        }
        FailoverRisk::Unfit(_) => "add or activate a node that can run its task".to_owned(),
        _ => "run `shoal volume ls --cluster`".to_owned(),
    };

    let problem = Problem::new(ProblemKind::StandbyStale, Subject::volume(volume), message, hint);
    let problem = if risk.concerns_copy() { problem } else { problem.about(SETUP_TOPIC) };
    Some(problem.caused_by(down))
}

/// A volume with a standby has a copy that survives the disk anyway.
fn backup_on_own_disk(view: &Snapshot, volume: &Volume) -> Option<Problem> {
    let policy = volume.policy();
    let warning = volume.backups.warning.as_ref()?;
    let is_exposed = warning.contains(ON_OWN_FILE_SYSTEM) && !policy.is_replicated;
    let target = policy.backup.filter(|_| is_exposed)?.target;
    let message = format!(
        "the backups of volume {} in {target} are on the same disk of {} as its data",
        volume.name,
        view.node_name(volume.primary?)
    );
    let options = format!("--new-repository {}", view.volume_argument(volume));
    let restore = match view.cluster()?.backup_key_state {
        BackupKeyState::Imported => format!(
            "get the lost cluster's data with `shoal volume restore {options}` if you haven't yet, "
        ),
        _ => String::new(),
    };
    let hint = format!(
        "mount a share on {target} or switch to S3, {restore}and run `shoal volume backup \
         {options}`"
    );
    Some(Problem::new(ProblemKind::BackupAtRisk, Subject::volume(volume), message, hint))
}

/// Returns when the backup after `last` was due, if that is more than `grace` ago.
fn missed(
    schedule: &Schedule,
    last: Timestamp,
    grace: Millis,
    now: Timestamp,
) -> Option<Timestamp> {
    schedule.next_after(last).filter(|due| *due + grace < now)
}

fn volume_backup(view: &Snapshot, volume: &Volume, now: Timestamp) -> Option<Problem> {
    let policy =
        volume.policy().backup.filter(|_| !view.is_rehearsal() && !view.awaits_backup_key())?;
    let name = &volume.name;
    let argument = view.volume_argument(volume);
    let state = &volume.backups;
    if let Some(start) = state.empty_start.filter(|start| start.resumed.is_none()) {
        let cause = match state.latest {
            Some(_) => format!("it has been without its earlier data since {}", start.at),
            None => {
                "its target may have backups of that name from a lost cluster, or from one that \
                     still runs"
                    .to_owned()
            }
        };
        let message = format!("the backups of volume {name} are paused: {cause}");
        let hint = format!(
            "run `shoal volume restore {argument}`, or `shoal volume backup {argument}` to \
             continue with the new data"
        );
        let subject = Subject::volume(volume);
        return Some(
            Problem::new(ProblemKind::BackupOverdue, subject, message, hint).about(BACKUP),
        );
    }

    let (kind, message) = match (&state.backup.error, &state.verify.error) {
        (Some(error), _) => {
            (ProblemKind::BackupFailed, format!("the backup of volume {name} failed: {error}"))
        }
        (None, Some(error)) => (
            ProblemKind::BackupFailed,
            format!("the backup of volume {name} could not be verified: {error}"),
        ),
        (None, None) => {
            let grace = if volume.job.is_some() { RUNNING_BACKUP_GRACE } else { BACKUP_GRACE };
            let last = volume.backup_done.unwrap_or(volume.backup_tried);
            let due = missed(&policy.schedule, last, grace, now)?;
            (ProblemKind::BackupOverdue, format!("the backup of volume {name} was due at {due}"))
        }
    };
    // A backup of the new data would become the one that a restore chooses.
    let other_password = types::volume_policy::OTHER_PASSWORD;
    if state.backup.error.as_ref().is_some_and(|error| error.contains(other_password)) {
        let hint = format!(
            "to get a lost cluster's data back, run `shoal volume backups --use-key FILE`, and \
             then `shoal volume restore {argument}`; otherwise choose another target"
        );
        return Some(Problem::new(kind, Subject::volume(volume), message, hint).about(BACKUP));
    }

    // Only a verification that succeeds clears one that has failed.
    let is_unverified = state.backup.error.is_none() && state.verify.error.is_some();
    let action = if is_unverified { "verify" } else { "backup" };
    let retry = Command::new(&format!("volume {action} {argument}"));
    let hint = format!("run `shoal volume ls --cluster`, then {retry}");
    let problem = Problem::new(kind, Subject::volume(volume), message, hint).about(BACKUP);
    Some(match kind {
        // The schedule keeps trying, so another attempt alone won't help.
        ProblemKind::BackupOverdue => problem.caused_by(if_lost(view, volume.primary)),
        _ => problem.cleared_by(retry),
    })
}

fn cluster_backup(view: &Snapshot, now: Timestamp) -> Option<Problem> {
    let cluster = view.cluster().filter(|_| !view.is_rehearsal())?;
    if cluster.has_outdated_export() {
        let message = "the last cluster backup is from before the CA rotation, so no node could \
                       rejoin a cluster that is restored from it";
        let hint = "take a new one with `shoal swarm backup FILE`";
        let kind = ProblemKind::BackupOverdue;
        return Some(
            Problem::new(kind, Subject::cluster(), message.into(), hint.into()).about(BACKUP),
        );
    }

    let backup = cluster.backup.as_ref()?;
    let (kind, message) = match &backup.attempts.error {
        Some(error) => (ProblemKind::BackupFailed, format!("the cluster backup failed: {error}")),
        None if cluster.has_outdated_backup() => (
            ProblemKind::BackupOverdue,
            "the cluster backup is from before the CA rotation".to_owned(),
        ),
        None => {
            let schedule = Schedule::parse(&backup.schedule, &backup.time_zone).ok()?;
            let last = backup.done.unwrap_or(backup.configured);
            let due = missed(&schedule, last, BACKUP_GRACE, now)?;
            (ProblemKind::BackupOverdue, format!("the cluster backup was due at {due}"))
        }
    };
    let hint = "run `shoal swarm backup --status`".to_owned();
    Some(Problem::new(kind, Subject::cluster(), message, hint).about(BACKUP))
}
