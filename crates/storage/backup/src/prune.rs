//! Removes expired backups, and then the data that only they used.
//!
//! These are two steps because only the second needs an exclusive lock. Data is removed only after
//! every tree of every snapshot has been read, whoever created it, and the replacement packs have
//! been read back.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use types::last_copy::{self, Deletion, DeletionPermit};
use types::volume_policy::BackupRetention;

use crate::blobs::BlobWriter;
use crate::check::find_damaged;
use crate::crypto::ContentId;
use crate::fetch::{fetch, fetch_directories, require_all};
use crate::index::{Blob, BlobKey, BlobKind, INDEX, Index, Pack, pack_path};
use crate::lock::{RepositoryLock, retry_while_busy};
use crate::retention::select_expired;
use crate::{BackupSnapshot, CancelCheck, Repository, SavedBackup, invalid_data, snapshot};

/// Long enough for volumes that were backed up together to take turns.
const LOCK_LIMIT: Duration = Duration::from_secs(3);

/// Limits the memory for directories, of which all snapshots together may have millions.
const TREES_AT_ONCE: usize = 4_096;

impl Repository {
    /// Removes the volume's backups that `keep` does not ask for, and returns their number. They
    /// stay if `newest` has not been read back in full.
    pub fn expire(
        &self,
        volume: &str,
        keep: BackupRetention,
        newest: &SavedBackup,
    ) -> io::Result<usize> {
        let deletion = Deletion::ExpiredBackups { is_newer_verified: newest.is_read_back };
        let Ok(permit) = last_copy::check(deletion) else { return Ok(0) };
        let expired = select_expired(self.snapshots(volume)?.all, keep, &newest.snapshot);
        self.forget(&expired, permit).map(|()| expired.len())
    }

    /// Removes snapshots. Their data stays until [`Self::prune`].
    pub fn forget(&self, old: &[BackupSnapshot], _permit: DeletionPermit) -> io::Result<()> {
        old.iter().try_for_each(|item| self.target.remove(&snapshot::path(item.id)))
    }

    /// Removes the data that no snapshot uses, and replaces damaged packs and index files.
    ///
    /// # Errors
    /// `ResourceBusy` while somebody else uses the repository.
    pub fn prune(&self, proceed: CancelCheck<'_>) -> io::Result<()> {
        let lock = retry_while_busy(LOCK_LIMIT, || {
            proceed().and_then(|()| RepositoryLock::exclusive(self))
        })?;
        let step = || proceed().and_then(|()| lock.check());
        let roots = self.roots()?;
        // Retention always keeps a backup, so the listing is wrong, and all data would look unused.
        if roots.is_empty() {
            let target = self.target.name();
            return Err(invalid_data(format!(
                "{target} lists no snapshots: check the share or the bucket"
            )));
        }
        let mut index = Index::load(self)?;
        index.recover(self)?;
        let used = self.used_blobs(&index, roots, &step)?;
        // Of several copies of a blob only one stays, so it has to be a good one.
        let duplicated = used.iter().filter(|key| index.places(**key).nth(1).is_some());
        let doubtful =
            duplicated.flat_map(|key| index.places(*key)).map(|(pack, _)| pack).collect();
        let damaged = find_damaged(self, &doubtful, &step)?;
        index.damaged.extend(damaged);

        let (mut staying, moving) = plan(&index, &used);
        let blobs = Mutex::new(BlobWriter::new(self, Index::default()));
        let unread = fetch(self, &index, moving, &|key, plain| {
            step()?;
            blobs.lock().add(key, &plain)
        })?;
        // An unreadable pack may come back, or be repaired by hand.
        staying.extend(unread.keys().flat_map(|key| index.places(*key)).map(|(pack, _)| pack));
        let mut blobs = blobs.into_inner();
        for id in &staying {
            blobs.list_pack(Pack { id: *id, blobs: index.packs[id].clone() })?;
        }
        blobs.flush()?;
        let written = blobs.index.packs.into_keys().collect();
        if let Some(pack) = find_damaged(self, &written, &step)?.first() {
            return Err(invalid_data(format!(
                "{} was damaged right after it was written",
                pack_path(*pack)
            )));
        }

        // A blob without a place may be in one of the packs whose contents are unknown.
        let is_complete = used.iter().all(|key| index.places(*key).next().is_some());
        let is_obsolete = |id: &&ContentId| {
            !staying.contains(id) && (is_complete || index.packs.contains_key(id))
        };
        let packs = index.sizes.keys().filter(is_obsolete).map(|id| pack_path(*id));
        let mut paths = index.files.iter().map(|id| format!("{INDEX}/{id}")).chain(packs);
        paths.try_for_each(|path| step().and_then(|()| self.target.remove(&path)))
    }

    fn used_blobs(
        &self,
        index: &Index,
        mut waiting: Vec<ContentId>,
        step: CancelCheck<'_>,
    ) -> io::Result<BTreeSet<BlobKey>> {
        let mut used = BTreeSet::new();
        while !waiting.is_empty() {
            step()?;
            let batch = waiting.drain(waiting.len().saturating_sub(TREES_AT_ONCE)..);
            let batch = batch.filter(|tree| used.insert((BlobKind::Tree, *tree))).collect();
            let (directories, unread) = fetch_directories(self, index, &batch)?;
            require_all(unread).map_err(|error| {
                invalid_data(format!(
                    "{error}: find the damaged snapshot with `restic check`, and remove it with \
                     `restic forget`"
                ))
            })?;
            for node in directories.into_values().flatten() {
                waiting.extend(node.subtree);
                used.extend(node.content.into_iter().flatten().map(|id| (BlobKind::Data, id)));
            }
        }
        Ok(used)
    }
}

/// Returns the packs that stay as they are, and the blobs to move out of the others.
fn plan(index: &Index, used: &BTreeSet<BlobKey>) -> (BTreeSet<ContentId>, Vec<BlobKey>) {
    let mut needed = BTreeMap::<ContentId, Vec<Blob>>::new();
    for (pack, blob) in used.iter().filter_map(|key| index.places(*key).next()) {
        needed.entry(pack).or_default().push(blob);
    }
    let bytes = |blobs: &[Blob]| blobs.iter().map(|blob| u64::from(blob.length)).sum::<u64>();
    let mut staying = BTreeSet::new();
    let mut moving = Vec::new();
    for (pack, blobs) in needed {
        // Moving more than is freed is not worth the traffic.
        if 2 * bytes(&blobs) > bytes(&index.packs[&pack]) && !index.damaged.contains(&pack) {
            staying.insert(pack);
        } else {
            moving.extend(blobs.iter().map(Blob::key));
        }
    }
    (staying, moving)
}
