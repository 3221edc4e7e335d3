//! Verifies a running store's files, and writes damaged ones again from memory.
//!
//! The state in memory may be the last good copy, so the store keeps running. A new snapshot saves
//! the applied entries, and a new segment saves the rest of the log.

use std::sync::Arc;

use openraft::RaftMetrics;
use supervision::Backoff;
use tokio::time::{sleep, timeout};

use crate::errors::OpenError;
use crate::limits::SCRUB_RETRY_MAX;
use crate::machine::Machine;
use crate::raft_types::Types;
use crate::store::Core;
use crate::{files, identity, tasks};

/// Runs until it is dropped.
pub(crate) async fn run<M: Machine>(core: Arc<Core<M>>) {
    loop {
        let period = core.tuning.scrub_period.as_duration();
        drop(timeout(period, core.scrub_requests.notified()).await);
        heal(&core).await;
        core.snapshots.remove_leftovers().await;
    }
}

/// Verifies the files now. Any damage is repaired in the background.
pub(crate) async fn verify<M: Machine>(core: &Core<M>) -> Result<(), OpenError> {
    let verified = read_files(core).await;
    if verified.as_ref().is_err_and(OpenError::is_damage) {
        core.scrub_requests.notify_one();
    }
    verified
}

/// Verifies the files, and returns once any damage has been repaired.
pub(crate) async fn heal<M: Machine>(core: &Core<M>) {
    let mut retry = Backoff::new(core.tuning.timing.election_max(), SCRUB_RETRY_MAX);
    while !try_heal(core).await {
        sleep(retry.next_delay()).await;
    }
}

/// Returns `false` if some damage remains.
async fn try_heal<M: Machine>(core: &Core<M>) -> bool {
    let _alone = core.scrub_turn.lock().await;
    let mut verified = read_files(core).await;
    if let Some(damage) = verified.as_ref().err().and_then(OpenError::damage) {
        tracing::error!(damage.reason, "a Raft file is damaged; writing it again from memory");
        core.health.update(|health| _ = health.file_damage.get_or_insert(damage.reason));
        rewrite_files(core).await;
        verified = read_files(core).await;
    }

    match verified {
        Ok(()) => core.health.update(|health| {
            if let Some(reason) = health.file_damage.take() {
                tasks::reached("damaged file rewritten");
                health.announce(format!("{REWRITTEN}: {reason}"));
            }
        }),
        Err(error) => tracing::warn!(error = %base::chain(&error), "cannot verify the store"),
    }
    core.health.get().file_damage.is_none()
}

async fn read_files<M: Machine>(core: &Core<M>) -> Result<(), OpenError> {
    let disk = Arc::clone(&core.disk);
    let key = core.key.clone();
    let written = Some(core.wal.written());
    let verifying = tasks::background(move || Ok(files::verify_in_use(&disk, &key, written)));
    verifying.await.map_err(OpenError::Thread)?
}

/// Writes every file, because a verification only names the first damaged one.
async fn rewrite_files<M: Machine>(core: &Core<M>) {
    let disk = Arc::clone(&core.disk);
    let owner = core.owner.clone();
    let progress = core.progress.clone();
    let wal = core.wal.clone();
    let small_files = tasks::blocking(move || {
        disk.create_dir()?;
        wal.synced_end().restore(&*disk);
        progress.file().restore(&*disk);
        identity::replace(&*disk, &owner).map_err(std::io::Error::other)
    });
    if let Err(error) = small_files.await {
        tracing::warn!(error = %base::chain(&error), "cannot write the Raft files again");
    }

    // A short log fits into the spare segment, so it can be saved even on a full disk.
    core.wal.rewrite().await;
    let has_state = core.history.lock().last().is_some();
    if has_state && read_files(core).await.is_err() {
        write_snapshot(core).await;
        purge_log(core).await;
        core.wal.rewrite().await;
    }
}

async fn write_snapshot<M: Machine>(core: &Core<M>) {
    let mut installed = core.snapshots.watch_installs();

    // openraft ignores a request until it has heard that the previous snapshot is complete.
    while core.raft.trigger().snapshot().await.is_ok() {
        if timeout(core.tuning.timing.election_max(), installed.changed()).await.is_ok() {
            return;
        }
    }
}

/// Drops the entries that the snapshot covers. openraft postpones that while it is sending them.
async fn purge_log<M: Machine>(core: &Core<M>) {
    let Some(covered) = core.snapshots.last_entry() else { return };
    let wait = core.raft.wait(Some(core.tuning.timing.election_max()));
    let knows_snapshot = |now: &RaftMetrics<Types>| now.snapshot >= Some(covered);
    let has_purged = |now: &RaftMetrics<Types>| now.purged >= Some(covered);

    drop(wait.metrics(knows_snapshot, "snapshot known").await);
    drop(core.raft.trigger().purge_log(covered.index).await);
    drop(wait.metrics(has_purged, "log purged").await);
}

const REWRITTEN: &str = "a damaged Raft file was written again from memory";
