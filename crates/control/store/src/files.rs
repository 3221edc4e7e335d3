//! Opens a manager's log and snapshots together, for a start or a recovery.
//!
//! Everything is verified before any file changes, so a refusal leaves repairable damage
//! repairable.

use std::sync::Arc;

use pki::DataKey;

use crate::applied_index;
use crate::disk::Disk;
use crate::errors::OpenError;
use crate::snapshot::SnapshotStore;
use crate::wal::{self, ReplayedLog, Wal, WalError, WalOptions};

/// A log that continues its snapshot without a gap.
pub(crate) struct StoreFiles {
    pub(crate) wal: Wal,
    pub(crate) snapshots: SnapshotStore,
}

impl StoreFiles {
    /// `on_poison` is called once if the log stops.
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        key: DataKey,
        options: WalOptions,
        on_poison: Box<dyn Fn(Arc<str>) + Send + Sync>,
    ) -> Result<Self, OpenError> {
        let log = wal::replay(&**disk, &key, options.cache_bytes_max)?;
        let snapshots = SnapshotStore::open(Arc::clone(disk), key.clone())?;
        check_has_segments(&**disk, &log, &snapshots)?;
        check_no_gap(&log, &snapshots)?;

        snapshots.remove_unfinished().map_err(OpenError::Snapshot)?;
        let wal = Wal::resume(Arc::clone(disk), key, options, log, on_poison)?;
        Ok(Self { wal, snapshots })
    }
}

/// A store writes its first segment before any snapshot or applied index, and always keeps one.
fn check_has_segments(
    disk: &dyn Disk,
    log: &ReplayedLog,
    snapshots: &SnapshotStore,
) -> Result<(), WalError> {
    let was_used = || snapshots.current().is_some() || disk.open(applied_index::FILE).is_ok();
    match log.segments.is_empty() && was_used() {
        true => Err(WalError::Missing(disk.path("log-*.wal"))),
        false => Ok(()),
    }
}

fn check_no_gap(log: &ReplayedLog, snapshots: &SnapshotStore) -> Result<(), OpenError> {
    let covered = snapshots.current().and_then(|file| file.meta.last_log_id);
    let needed = covered.map_or(0, |id| id.index + 1);

    let (first, _) = log.index.range();
    match first > needed {
        true => Err(OpenError::Gap { from: needed, to: first - 1 }),
        false => Ok(()),
    }
}
