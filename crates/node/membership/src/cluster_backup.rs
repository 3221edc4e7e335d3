//! Writes the cluster backup on a schedule. The leader does it, and records each result in the
//! cluster's state, so that the next leader carries on.

mod archive;
mod catalog;
mod files;
mod image_directory;
mod later_files;
mod save_images;
mod source;
mod succession;

use std::time::Duration;
use std::{fmt, io};

use base::Timestamp;
use manager::api::cluster_record;
use manager::{ClusterApi, ClusterRequest};
use pki::DataKey;
use state::Snapshot;
use store::export::BackupPlace;
use tokio::time::Instant;
use types::{ClusterBackup, ErrorCode, Fault, SecretOrConfigKind, limits};

use self::files::Files;
pub use self::save_images::BackupStream;
pub use self::source::RestoreSource;
use crate::restore::parse_key;
use crate::{Membership, MembershipStatus};

const POLL_PERIOD: Duration = Duration::from_secs(2);
/// How often to look for the files of a copy of the cluster. Requests to a bucket cost money.
const DIRECTORY_WATCH_PERIOD: Duration = Duration::from_secs(5);
const BUCKET_WATCH_PERIOD: Duration = Duration::from_secs(300);
const UNRECORDED_PAUSE: Duration = Duration::from_secs(300);
/// How long a client that downloads or uploads an archive may make no progress.
const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(1_800);
/// The first backup in each such period reads back all the images that it reuses.
const READ_BACK_PERIOD_MS: u64 = 7 * 86_400_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupContents {
    WithImages,
    StateOnly,
}

/// The images that a backup or a restore had to leave out.
#[derive(Default)]
struct MissingImages {
    names: Vec<String>,
    first_reason: Option<String>,
}

/// The problems of a backup whose file was written.
struct Shortcomings {
    images: Option<String>,
    retention: Option<String>,
}

impl Membership {
    /// Runs for as long as the node is a member.
    pub(crate) async fn run_cluster_backups(&self) {
        let mut watched = Instant::now();
        loop {
            clock::next_tick(POLL_PERIOD).await;
            let MembershipStatus::Manager(cluster) = self.status.get_now() else { continue };
            let is_overtaken = cluster.is_leader() && is_overtaken(&cluster, &mut watched).await;

            let turn = self.backing_up.lock().await;
            let Some(record) = cluster.snapshot().cluster().cloned() else { continue };
            let now = cluster.now();
            let is_due = record.next_backup(now).is_some_and(|next| next <= now || is_overtaken);
            let Some(backup) = record.backup.clone().filter(|_| is_due && cluster.is_leader())
            else {
                continue;
            };
            let result = self.attempt(&cluster, *backup).await;
            drop(turn);

            if let Err(fault) = result {
                tracing::warn!(%fault, "the scheduled cluster backup failed");
                // If the result could not be stored, every check would write another file.
                if cluster.snapshot().cluster().is_some_and(|it| it.backup == record.backup) {
                    tokio::time::sleep(UNRECORDED_PAUSE).await;
                }
            }
        }
    }

    /// Sets up the schedule and writes the first backup. Returns its path, and a warning if it
    /// lacks images. A target that cannot be written leaves the previous schedule in place.
    pub async fn schedule_cluster_backup(
        &self,
        cluster: &ClusterRequest,
        backup: ClusterBackup,
    ) -> Result<(String, Option<String>), Fault> {
        cluster.check_cluster_backup(&backup)?;
        parse_key(&backup.key.0)?;
        let _turn = self.backing_up.lock().await;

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
                backup.trust.clone_from(&previous.trust);
            }
            None => with_files(&cluster.view, &backup, Files::claim).await?,
        }

        cluster.set_cluster_backup(Some(backup.clone())).await?;
        let hint = "the schedule was saved, and the backup will be retried: see \
                    `shoal swarm backup --status`";
        self.attempt(&cluster.api, backup).await.map_err(|fault| fault.hint(hint))
    }

    async fn attempt(
        &self,
        cluster: &ClusterApi,
        mut backup: ClusterBackup,
    ) -> Result<(String, Option<String>), Fault> {
        let written = self.write_backup(cluster, &mut backup).await;
        let now = cluster.now();
        backup.done = written.is_ok().then_some(now).or(backup.done);

        // Files that cannot be removed are shown, but are no reason to write another one.
        let (mut error, is_retried) = match &written {
            Ok(Shortcomings { images: None, retention }) => (retention.clone(), false),
            Ok(Shortcomings { images, .. }) => (images.clone(), true),
            Err(fault) => (Some(fault.message.clone()), true),
        };
        if let Some(error) = &mut error {
            error.truncate(error.floor_char_boundary(limits::STATUS_TEXT_BYTES_MAX));
        }
        backup.attempts.failures *= u32::from(is_retried);
        backup.attempts.record(now, error, is_retried);

        let path = format!("{}/{}", backup.target.trim_end_matches('/'), backup.file);
        cluster.record_cluster_backup(backup).await?;
        written.map(|shortcomings| (path, shortcomings.images))
    }

    /// Writes the images and the file, and notes the file in `backup`.
    async fn write_backup(
        &self,
        cluster: &ClusterApi,
        backup: &mut ClusterBackup,
    ) -> Result<Shortcomings, Fault> {
        let key = parse_key(&backup.key.0)?;
        let keep = backup.parse_keep()?;
        let now = cluster.now();
        // The state is read afterwards, so it includes that of any earlier leader's file.
        let existing = with_files(&cluster.snapshot(), backup, Files::read_places).await;
        let (view, file) = export_state(cluster, &key, now).await?;
        let place = BackupPlace::of(&view);

        let mut saved = Ok(MissingImages::default());
        if !backup.skips_images {
            let key = key.clone();
            let open = move |files: &Files| files.check_claimed().map(|()| files.images(&key));
            let directory = with_files(&view, backup, open).await?;
            let period = |time: Timestamp| time.0 / READ_BACK_PERIOD_MS;
            saved = self
                .save_images(&view, directory, now, backup.done.map(period) != Some(period(now)))
                .await;
        }

        // The older files may be the only ones with images, and a new leader may be adding layers.
        let may_expire = saved.is_ok() && cluster.is_leader();
        let written = with_files(&view, backup, move |files| {
            let written = files.write(file, &key, now)?;
            let later =
                existing.map_err(io::Error::other).and_then(|it| files.mark_later(it, place));
            let later = match later {
                Ok(later) => later,
                Err(error) => {
                    return Ok((written.name, Some(format!("cannot read old backups: {error}"))));
                }
            };

            let failure = may_expire.then(|| files.expire(keep, &written, &key, &later).err());
            let failure = failure.flatten().map(|it| format!("cannot remove old backups: {it}"));
            Ok((written.name, later_files::describe(&later).or(failure)))
        });
        let (name, retention) = written.await?;

        backup.file = name;
        backup.trust.clone_from(&cluster_record(&view)?.trust);
        let images = match saved {
            Ok(missing) => missing.describe("the backup lacks"),
            Err(error) => Some(format!("the backup lacks images: {error}")),
        };
        Ok(Shortcomings { images, retention })
    }
}

impl MissingImages {
    fn add(&mut self, name: &str, reason: &dyn fmt::Display) {
        tracing::warn!(image = name, %reason, "an image is missing from a cluster backup");
        self.names.push(name.to_owned());
        self.names.dedup();
        self.first_reason.get_or_insert_with(|| reason.to_string());
    }

    fn describe(&self, opening: &str) -> Option<String> {
        let reason = self.first_reason.as_ref()?;
        Some(format!(
            "{opening} image {} ({reason}): unless a node that has it comes back, build or load it \
             again, or remove it",
            backup::summarize_names(&self.names)
        ))
    }
}

/// Looks at the target if that is due: see [`Files::is_overtaken`].
async fn is_overtaken(cluster: &ClusterApi, watched: &mut Instant) -> bool {
    let view = cluster.snapshot();
    let Some(backup) = view.cluster().and_then(|it| it.backup.as_ref()) else { return false };
    let period =
        if backup.secret.is_empty() { DIRECTORY_WATCH_PERIOD } else { BUCKET_WATCH_PERIOD };
    // A failing backup is retried anyway, with growing pauses.
    let is_failing = backup.attempts.failures > 0 && backup.done != Some(backup.attempts.last);
    if watched.elapsed() < period || is_failing || view.is_rehearsal() {
        return false;
    }

    let now = cluster.now();
    let found = with_files(&view, backup, move |files| files.is_overtaken(now)).await;
    *watched = Instant::now();
    found.unwrap_or(false)
}

/// Returns a state that a quorum has confirmed, and its encrypted backup.
async fn export_state(
    cluster: &ClusterApi,
    key: &DataKey,
    now: Timestamp,
) -> Result<(Snapshot, Vec<u8>), Fault> {
    let (view, freshness) = cluster.read().await?;
    if freshness != manager::Freshness::CURRENT {
        return Err(manager::not_leader(None));
    }

    let key = key.clone();
    let export = move || store::export::export(&view, &key, now).map(|file| (view, file));
    let exported = tokio::task::spawn_blocking(export).await.ok().flatten();
    exported.ok_or_else(|| Fault::new(ErrorCode::Internal, "cannot encrypt the backup"))
}

fn seal(key: &DataKey, part: &str, plain: &[u8]) -> io::Result<Vec<u8>> {
    store::export::seal_part(key, part, plain)
        .ok_or_else(|| io::Error::other("cannot encrypt the backup"))
}

async fn with_files<T: Send + 'static>(
    view: &Snapshot,
    backup: &ClusterBackup,
    work: impl FnOnce(&Files) -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    let cluster = cluster_record(view)?.clone();
    let secret = view.secret_or_config_by_name(SecretOrConfigKind::Secret, &backup.secret);
    if secret.is_none() && !backup.secret.is_empty() {
        let message = format!("there is no secret {} with the S3 credentials", backup.secret);
        return Err(Fault::new(ErrorCode::FailedPrecondition, message));
    }

    let content = secret.map(|secret| secret.spec.stored_content()).transpose();
    let content = content.map_err(|problem| Fault::new(ErrorCode::FailedPrecondition, problem))?;
    let secret = content.map(|content| base::decode_text(content).unwrap_or_default());
    let place = backup.target.clone();
    blocking(move || {
        work(&Files::new(node_volumes::open_target(&place, secret.as_deref())?, &cluster))
    })
    .await
    .map_err(target_fault)
}

/// Sets no timeout, because each call to a backup target has its own, and a file may be large.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

fn target_fault(error: io::Error) -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, error.to_string())
}
