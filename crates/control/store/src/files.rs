//! Verifies a manager's log and snapshots together: their checksums, the continuity from the
//! snapshot to the log, and the recorded end of the log.
//!
//! This changes no file. It comes before every start and recovery, so a refusal leaves repairable
//! damage repairable.

use std::path::Path;
use std::sync::Arc;

use openraft::EntryPayload as Kind;
use pki::DataKey;

use crate::disk::{Disk, RealDisk};
use crate::errors::OpenError;
use crate::health::Damage;
use crate::limits::VERIFY_ATTEMPTS;
use crate::raft_types::{Entry, LogId};
use crate::snapshot::{DamagedSnapshot, SnapshotStore};
use crate::wal::{self, LogPosition, ReplayedLog, WalError};
use crate::{applied_index, codec, identity, seed, tasks};

const ANY_SEGMENT: &str = "log-*.wal";

/// A log that continues its snapshot without a gap, and ends where it was last synced.
pub(crate) struct VerifiedFiles {
    pub(crate) log: ReplayedLog,
    pub(crate) snapshots: SnapshotStore,
    /// A newer snapshot that isn't needed, because the log still has its entries.
    pub(crate) skipped: Option<DamagedSnapshot>,
}

impl VerifiedFiles {
    pub(crate) fn read(
        disk: &Arc<dyn Disk>,
        key: &DataKey,
        cache_bytes_max: usize,
    ) -> Result<Self, OpenError> {
        // The store may be running. In this order, each part is at least as new as the one before.
        let applied = applied_index::read(&**disk);
        let log = wal::replay(&**disk, key, cache_bytes_max)?;
        let snapshots = SnapshotStore::new(Arc::clone(disk), key.clone());
        let skipped = snapshots.load_newest()?;

        let mut files = Self { log, snapshots, skipped };
        if let Some(damaged) = files.skipped.take() {
            files.skipped = Some(files.do_without(damaged)?);
        }
        files.check_has_segments(&**disk)?;
        files.check_no_gap()?;
        files.check_applied(&**disk, applied)?;
        Ok(files)
    }

    /// The first entry that the snapshot doesn't cover.
    pub(crate) fn snapshot_end(&self) -> u64 {
        self.snapshots.last_entry().map_or(0, |id| id.index + 1)
    }

    pub(crate) fn entry(&self, index: u64) -> Result<Option<Entry>, OpenError> {
        Ok(self.log.index.read(index)?.map(codec::decode_entry).transpose()?)
    }

    fn do_without(&self, damaged: DamagedSnapshot) -> Result<DamagedSnapshot, OpenError> {
        let in_log = damaged.last.map(|last| self.entry(last.index)).transpose()?.flatten();
        let is_covered =
            in_log.map(|it| it.log_id.leader_id.term) == damaged.last.map(|it| it.term);
        if damaged.last.is_none() || !is_covered || self.check_no_gap().is_err() {
            return Err(OpenError::DamagedSnapshot(damaged.error));
        }

        tasks::reached("older snapshot used");
        Ok(damaged)
    }

    /// A store always keeps a segment. Without one, it would vote as if it had stored nothing.
    fn check_has_segments(&self, disk: &dyn Disk) -> Result<(), WalError> {
        let was_used = || {
            identity::is_created(disk)
                || self.snapshots.current().is_some()
                || applied_index::exists(disk)
        };
        match self.log.segments.is_empty() && was_used() {
            true => Err(WalError::Missing(disk.path(ANY_SEGMENT))),
            false => Ok(()),
        }
    }

    fn check_no_gap(&self) -> Result<(), OpenError> {
        let needed = self.snapshot_end();
        let (first, _) = self.log.index.range();
        match first > needed {
            true => Err(OpenError::Gap { from: needed, to: first - 1 }),
            false => Ok(()),
        }
    }

    /// Files of earlier releases have no recorded end. But a sole voter only applies entries that
    /// are on its own disk, while any other member may have relied on the majority's disks.
    fn check_applied(&self, disk: &dyn Disk, applied: Option<LogId>) -> Result<(), OpenError> {
        let end = self.log.index.range().1.max(self.snapshot_end());
        let Some(applied) = applied.filter(|applied| applied.index >= end) else { return Ok(()) };

        let mut membership =
            self.snapshots.current().map(|it| it.meta.last_membership.membership().clone());
        for index in self.snapshot_end()..end {
            if let Some(Entry { payload: Kind::Membership(newer), .. }) = self.entry(index)? {
                membership = Some(newer);
            }
        }

        let own = identity::load(disk).ok().flatten().map(|owner| owner.raft_id);
        match membership.is_some_and(|it| it.voter_ids().eq(own)) {
            true => Err(OpenError::LostEnd { from: end, to: applied.index }),
            false => Ok(()),
        }
    }
}

/// Checks that the store in `dir` could start, and that none of its current files is damaged. The
/// store may be running. It blocks.
///
/// # Errors
/// Returns what a start would fail with, or the damage that it would work around.
pub fn verify_store(dir: &Path, key: &DataKey) -> Result<(), OpenError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::at(dir));
    verify_in_use(&disk, key, None)?;
    check_not_condemned(&*disk)
}

pub(crate) fn check_not_condemned(disk: &dyn Disk) -> Result<(), OpenError> {
    let damage = Damage::load(disk).map_err(|source| OpenError::dir(disk, source))?;
    damage.map_or(Ok(()), |damage| Err(OpenError::Condemned(damage)))
}

/// A file that is being written, renamed or reused can look damaged, but not twice in the same way.
///
/// A running store passes how far it has `written`. Its open files may have been deleted, or
/// replaced with an older copy that is valid in itself.
pub(crate) fn verify_in_use(
    disk: &Arc<dyn Disk>,
    key: &DataKey,
    written: Option<LogPosition>,
) -> Result<(), OpenError> {
    // The page cache would hide damage on the disk itself.
    let names = disk.list().map_err(|source| OpenError::dir(&**disk, source))?;
    names.iter().flat_map(|name| disk.open(name)).for_each(|file| file.drop_cache());

    let mut previous = None;
    for _ in 0..VERIFY_ATTEMPTS {
        let Err(error) = verify_once(disk, key, written) else { return Ok(()) };
        let text = Some(base::chain(&error).to_string());
        if text == previous {
            return Err(error);
        }
        previous = text;
    }
    Err(OpenError::Changing)
}

fn verify_once(
    disk: &Arc<dyn Disk>,
    key: &DataKey,
    written: Option<LogPosition>,
) -> Result<(), OpenError> {
    if seed::verified_pending(disk, key)?.is_some() {
        return Ok(());
    }

    let files = VerifiedFiles::read(disk, key, 0)?;
    files.log.check_reaches(&**disk, written)?;
    if !files.log.segments.is_empty() {
        identity::require(&**disk)?;
    }
    files.skipped.map_or(Ok(()), |damaged| Err(OpenError::DamagedSnapshot(damaged.error)))
}
