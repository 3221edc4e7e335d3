//! Writes the cluster backup on a schedule. The leader does it, and records each result in the
//! cluster's state, so that the next leader carries on.

mod files;

use std::io;
use std::time::Duration;

use manager::api::cluster_record;
use manager::{ClusterApi, ClusterRequest};
use state::Snapshot;
use types::{ClusterBackup, ErrorCode, Fault, SecretOrConfigKind, limits};

use self::files::Files;
use crate::restore::parse_key;
use crate::{Membership, MembershipStatus, export_cluster};

const POLL_PERIOD: Duration = Duration::from_secs(2);
const UNRECORDED_PAUSE: Duration = Duration::from_secs(300);
/// An unresponsive share would otherwise block forever.
const TARGET_LIMIT: Duration = Duration::from_secs(1_800);

impl Membership {
    /// Runs for as long as the node is a member.
    pub(crate) async fn run_cluster_backups(&self) {
        loop {
            clock::next_tick(POLL_PERIOD).await;
            let MembershipStatus::Manager(cluster) = self.status.get_now() else { continue };
            let now = cluster.now();
            let backup = cluster.snapshot().cluster().and_then(|known| known.backup.clone());
            let is_due = |backup: &ClusterBackup| backup.next(now).is_some_and(|next| next <= now);
            let Some(backup) = backup.filter(|backup| cluster.is_leader() && is_due(backup)) else {
                continue;
            };
            if let Err(fault) = attempt(&cluster, *backup).await {
                tracing::warn!(%fault, "the scheduled cluster backup failed");
                // If the result could not be stored, every check would write another file.
                let stored = cluster.snapshot().cluster().and_then(|known| known.backup.clone());
                if stored.is_some_and(|backup| is_due(&backup)) {
                    tokio::time::sleep(UNRECORDED_PAUSE).await;
                }
            }
        }
    }
}

/// Sets up the schedule and writes the first backup, whose path is returned. A target that cannot
/// be written leaves the previous schedule in place.
pub async fn schedule_cluster_backup(
    cluster: &ClusterRequest,
    backup: ClusterBackup,
) -> Result<String, Fault> {
    cluster.check_cluster_backup(&backup)?;
    parse_key(&backup.key.0)?;
    let mut backup = ClusterBackup { configured: cluster.api.now(), ..backup };
    backup.attempts.last = backup.configured;
    let previous = cluster_record(&cluster.view)?.backup.as_deref().filter(|previous| {
        previous.target.trim_end_matches('/') == backup.target.trim_end_matches('/')
    });
    match previous {
        // Changing the schedule must not accept a share that is not mounted just now.
        Some(previous) => {
            with_files(&cluster.view, &backup, Files::check_claimed).await?;
            backup.done = previous.done;
            backup.file.clone_from(&previous.file);
        }
        None => with_files(&cluster.view, &backup, Files::claim).await?,
    }
    cluster.set_cluster_backup(Some(backup.clone())).await?;
    let hint =
        "the schedule was saved, and the backup will be retried: see `shoal swarm backup --status`";
    attempt(&cluster.api, backup).await.map_err(|fault| fault.hint(hint))
}

/// Reads the file that `place` names, or the newest one there that `key` opens. Returns it with a
/// message that names it.
pub async fn fetch_cluster_backup(
    place: String,
    credentials: Option<String>,
    key: &str,
) -> Result<(Vec<u8>, String), Fault> {
    let key = parse_key(key)?;
    let now = interfaces::Clock::now(&clock::SystemClock);
    bounded(move || files::find(&place, credentials.as_deref(), &key, now)).await
}

async fn attempt(cluster: &ClusterApi, mut backup: ClusterBackup) -> Result<String, Fault> {
    let written = write(cluster, &backup).await;
    let now = cluster.now();
    let mut error = None;
    match &written {
        Ok((name, expired)) => {
            backup.done = Some(now);
            backup.file.clone_from(name);
            error.clone_from(expired);
        }
        Err(fault) => error = Some(fault.message.clone()),
    }
    if let Some(error) = &mut error {
        error.truncate(error.floor_char_boundary(limits::STATUS_TEXT_BYTES_MAX));
    }
    // Files that cannot be removed are shown, but are no reason to write another one.
    backup.attempts.failures *= u32::from(written.is_err());
    backup.attempts.record(now, error, written.is_err());
    let path = format!("{}/{}", backup.target.trim_end_matches('/'), backup.file);
    cluster.record_cluster_backup(backup).await?;
    written.map(|_| path)
}

/// Returns the name of the new file, and the reason if old files could not be removed.
async fn write(
    cluster: &ClusterApi,
    backup: &ClusterBackup,
) -> Result<(String, Option<String>), Fault> {
    let file = export_cluster(cluster, &backup.key.0).await?;
    let key = parse_key(&backup.key.0)?;
    let keep = backup.parse_keep()?;
    let now = cluster.now();
    with_files(&cluster.snapshot(), backup, move |files| {
        let written = files.write(file, &key, now)?;
        let failure = files.expire(keep, &written).err();
        Ok((written.name, failure.map(|error| format!("cannot remove old backups: {error}"))))
    })
    .await
}

async fn with_files<T: Send + 'static>(
    view: &Snapshot,
    backup: &ClusterBackup,
    work: impl FnOnce(&Files) -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    let cluster = cluster_record(view)?.id;
    let secret = view.secret_or_config_by_name(SecretOrConfigKind::Secret, &backup.secret);
    if secret.is_none() && !backup.secret.is_empty() {
        let message = format!("there is no secret {} with the S3 credentials", backup.secret);
        return Err(Fault::new(ErrorCode::FailedPrecondition, message));
    }
    let secret = secret.map(|secret| base::decode_text(&secret.spec.content.0).unwrap_or_default());
    let place = backup.target.clone();
    bounded(move || {
        work(&Files::new(node_volumes::open_target(&place, secret.as_deref())?, cluster))
    })
    .await
}

async fn bounded<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    let result = match tokio::time::timeout(TARGET_LIMIT, tokio::task::spawn_blocking(work)).await {
        Ok(joined) => joined.unwrap_or_else(|error| Err(error.into())),
        Err(_) => Err(io::Error::other("the backup target is not responding")),
    };
    result.map_err(|error| Fault::new(ErrorCode::FailedPrecondition, error.to_string()))
}
