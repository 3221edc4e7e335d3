//! Keeps a store's snapshots: which one is current, and which files may go.
//!
//! A file only gets its final name once it is complete, durable and verified.

mod file;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use pki::DataKey;
use tokio::sync::watch;

use crate::disk::{Disk, DiskFile};
use crate::errors::OpenError;
use crate::history::History;
use crate::machine::Machine;
use crate::raft_types::{LogId, SnapshotMeta};
use crate::tasks;

use file::Source;
pub(crate) use file::{SnapshotFile, SnapshotWriter};

/// Where snapshots are kept, and with which key. Clones share it.
#[derive(Clone)]
pub(crate) struct SnapshotStore(Arc<Inner>);

struct Inner {
    disk: Arc<dyn Disk>,
    key: Arc<DataKey>,
    /// How many stay beside the newest.
    kept: AtomicU64,
    current: Mutex<Option<SnapshotFile>>,
    installs: watch::Sender<()>,
    /// Held while a file is installed. It is separate, so that readers never wait for the disk.
    is_closed: Mutex<bool>,
    /// The temporary names that are in use.
    unfinished: Arc<Mutex<BTreeSet<String>>>,
    /// A temporary file could not be removed.
    has_leftovers: Arc<AtomicBool>,
}

/// A snapshot that fails verification.
pub(crate) struct DamagedSnapshot {
    /// Its last entry, according to its name.
    pub(crate) last: Option<NamedEntry>,
    pub(crate) error: io::Error,
}

#[derive(Clone, Copy)]
pub(crate) struct NamedEntry {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl SnapshotStore {
    pub(crate) fn new(disk: Arc<dyn Disk>, key: DataKey) -> Self {
        Self(Arc::new(Inner {
            disk,
            key: Arc::new(key),
            kept: AtomicU64::new(0),
            current: Mutex::default(),
            installs: watch::Sender::default(),
            is_closed: Mutex::default(),
            unfinished: Arc::default(),
            has_leftovers: Arc::default(),
        }))
    }

    /// Makes the newest intact snapshot current, without changing a file. If it has passed over
    /// damaged ones, it returns the newest of them.
    pub(crate) fn load_newest(&self) -> Result<Option<DamagedSnapshot>, OpenError> {
        let names = self.0.disk.list().map_err(OpenError::Snapshot)?;
        let mut damaged = None;
        for name in names.iter().rev().filter(|name| is_snapshot(name)) {
            match self.verify(name) {
                Ok(snapshot) => {
                    *self.0.current.lock() = Some(snapshot);
                    break;
                }
                Err(error) if file::is_damage(&error) => {
                    damaged.get_or_insert(DamagedSnapshot { last: entry_in(name), error });
                }
                Err(error) => return Err(OpenError::Snapshot(error)),
            }
        }
        Ok(damaged)
    }

    pub(crate) fn verify(&self, name: &str) -> io::Result<SnapshotFile> {
        SnapshotFile::verify(self.source(self.0.disk.open(name)?, name), name)
    }

    /// The snapshot that the next start would restore.
    pub(crate) fn current(&self) -> Option<SnapshotFile> {
        self.0.current.lock().clone()
    }

    /// The last entry that the current snapshot covers.
    pub(crate) fn last_entry(&self) -> Option<LogId> {
        self.0.current.lock().as_ref()?.meta.last_log_id
    }

    /// Changes whenever another file becomes the current snapshot.
    pub(crate) fn watch_installs(&self) -> watch::Receiver<()> {
        self.0.installs.subscribe()
    }

    /// Sets how many older snapshots are kept. Excess ones are removed with the next snapshot.
    pub(crate) fn set_retained(&self, older: u64) {
        self.0.kept.store(older, Ordering::Relaxed);
    }

    /// Removes temporary files whose own removal has failed, without waiting for a snapshot.
    pub(crate) async fn remove_leftovers(&self) {
        if !self.0.has_leftovers.swap(false, Ordering::Relaxed) {
            return;
        }

        let this = self.clone();
        let removal = tasks::blocking(move || {
            let is_closed = this.0.is_closed.lock();
            if *is_closed { Ok(()) } else { this.remove_unfinished() }
        });
        self.0.has_leftovers.fetch_or(removal.await.is_err(), Ordering::Relaxed);
    }

    fn remove_unfinished(&self) -> io::Result<()> {
        for name in self.0.disk.list()? {
            let is_temporary = name.starts_with(PREFIX) && name.ends_with(".tmp");
            if is_temporary && !self.0.unfinished.lock().contains(&name) {
                self.0.disk.remove(&name)?;
            }
        }
        Ok(())
    }

    /// Begins a file under a temporary name.
    pub(crate) fn create(
        &self,
        meta: SnapshotMeta,
        history: History,
    ) -> io::Result<SnapshotWriter> {
        let name = format!("{PREFIX}{:016x}.tmp", u64::from_le_bytes(file::random()?));
        self.0.unfinished.lock().insert(name.clone());
        let temporary = Arc::new(TemporaryName {
            name,
            disk: Arc::clone(&self.0.disk),
            unfinished: Arc::clone(&self.0.unfinished),
            has_leftovers: Arc::clone(&self.0.has_leftovers),
        });

        let source = self.source(self.0.disk.create(&temporary.name)?, &temporary.name);
        SnapshotWriter::begin(source, temporary, &meta, history)
    }

    /// Writes a view under a temporary name.
    pub(crate) fn write<M: Machine>(
        &self,
        meta: SnapshotMeta,
        history: History,
        view: &M::View,
    ) -> io::Result<SnapshotFile> {
        let mut writer = self.create(meta, history)?;
        M::encode_snapshot(view, &mut |bytes| writer.write(bytes))?;
        writer.finish()
    }

    /// Makes a written file the current snapshot, and removes older ones beyond those retained.
    /// Returns the current snapshot.
    ///
    /// A snapshot from the leader can overtake one that is being built here. The late file is then
    /// discarded, because the log has been purged up to the newer one.
    pub(crate) fn install(&self, snapshot: &SnapshotFile) -> io::Result<SnapshotFile> {
        let is_closed = self.0.is_closed.lock();
        if *is_closed {
            return Err(io::Error::other("the store is closed"));
        }
        let newer = self.current().filter(|it| it.meta.last_log_id > snapshot.meta.last_log_id);
        if let Some(newer) = newer {
            tasks::reached("late snapshot discarded");
            return Ok(newer);
        }

        let name = name_for(snapshot.meta.last_log_id);
        if snapshot.name != name {
            self.0.disk.rename(&snapshot.name, &name)?;
            self.0.disk.sync_dir()?;
        }
        let source = self.source(Arc::clone(&snapshot.source.file), &name);
        let installed = SnapshotFile { name, source, _temporary: None, ..snapshot.clone() };
        *self.0.current.lock() = Some(installed.clone());
        self.0.installs.send_replace(());

        self.remove_replaced(&installed.name)?;
        Ok(installed)
    }

    /// Keeps a write that is still under way from touching the files of the directory's next user.
    pub(crate) fn close(&self) {
        *self.0.is_closed.lock() = true;
    }

    fn remove_replaced(&self, current: &str) -> io::Result<()> {
        let is_other = |other: &String| is_snapshot(other) && other != current;
        let others = self.0.disk.list()?.into_iter().filter(is_other).rev();
        let kept = usize::try_from(self.0.kept.load(Ordering::Relaxed)).unwrap_or(usize::MAX);
        for (place, other) in others.enumerate() {
            // A file of an earlier term with a higher index would be loaded at the next start.
            if place >= kept || other.as_str() > current {
                self.0.disk.remove(&other)?;
            }
        }

        self.remove_unfinished()?;
        self.0.disk.sync_dir()
    }

    fn source(&self, file: Arc<dyn DiskFile>, name: &str) -> Source {
        let path = self.0.disk.path(name).display().to_string();
        Source { file, key: Arc::clone(&self.0.key), path }
    }
}

/// Removes a file that still has its temporary name when its last user is gone.
pub(crate) struct TemporaryName {
    name: String,
    disk: Arc<dyn Disk>,
    unfinished: Arc<Mutex<BTreeSet<String>>>,
    has_leftovers: Arc<AtomicBool>,
}

impl Drop for TemporaryName {
    fn drop(&mut self) {
        let has_failed = self.disk.remove(&self.name).is_err();
        self.unfinished.lock().remove(&self.name);
        self.has_leftovers.fetch_or(has_failed, Ordering::Relaxed);
    }
}

pub(crate) fn open_error(error: io::Error) -> OpenError {
    match file::is_damage(&error) {
        true => OpenError::DamagedSnapshot(error),
        false => OpenError::Snapshot(error),
    }
}

pub(crate) fn is_snapshot(name: &str) -> bool {
    name.starts_with(PREFIX) && name.ends_with(SUFFIX)
}

fn name_for(last: Option<LogId>) -> String {
    let (term, end) = last.map_or((0, 0), |id| (id.leader_id.term, id.index + 1));
    format!("{PREFIX}{end:016x}-{term:016x}{SUFFIX}")
}

fn entry_in(name: &str) -> Option<NamedEntry> {
    let (end, term) = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split_once('-')?;
    let number = |digits: &str| u64::from_str_radix(digits, 16).ok();
    Some(NamedEntry { term: number(term)?, index: number(end)?.checked_sub(1)? })
}

const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".snap";

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::disk::faulty::FaultyDisk;
    use crate::encryption::TAG_BYTES;
    use crate::limits::SNAPSHOT_CHUNK_BYTES;
    use crate::raft_types::Leader;

    fn meta(index: u64) -> SnapshotMeta {
        let leader_id = Leader { term: 2, node_id: 1 };
        let last_log_id = Some(LogId { leader_id, index });
        SnapshotMeta { last_log_id, ..SnapshotMeta::default() }
    }

    fn open(disk: &FaultyDisk, key: u8) -> Result<SnapshotStore, OpenError> {
        let snapshots = SnapshotStore::new(Arc::new(disk.clone()), DataKey::from_bytes([key; 32]));
        match snapshots.load_newest()? {
            Some(damaged) => Err(OpenError::DamagedSnapshot(damaged.error)),
            None => Ok(snapshots),
        }
    }

    fn create(snapshots: &SnapshotStore, index: u64) -> SnapshotWriter {
        snapshots.create(meta(index), History::from_iter(meta(index).last_log_id)).unwrap()
    }

    /// The snapshot that a restart finds.
    fn stored(disk: &FaultyDisk) -> Option<SnapshotFile> {
        open(disk, 1).unwrap().current()
    }

    fn write(snapshots: &SnapshotStore, index: u64, bytes: &[u8]) -> SnapshotFile {
        let mut writer = create(snapshots, index);
        bytes.chunks(70_000).for_each(|part| writer.write(part).unwrap());
        snapshots.install(&writer.finish().unwrap()).unwrap()
    }

    fn state(len: usize) -> Vec<u8> {
        (0..len).map(|number| (number % 251) as u8).collect()
    }

    #[test]
    fn every_size_round_trips_and_the_newest_wins() {
        let disk = FaultyDisk::new();
        let snapshots = open(&disk, 1).unwrap();
        assert!(stored(&disk).is_none());
        let piece = SNAPSHOT_CHUNK_BYTES;
        for (index, len) in [0, 1, piece - 1, piece, piece + 1, 3 * piece].into_iter().enumerate() {
            write(&snapshots, index as u64, &state(len));
            let found = stored(&disk).unwrap();
            assert_eq!(found.meta, meta(index as u64));
            let mut back = Vec::new();
            found.read().unwrap().read_to_end(&mut back).unwrap();
            assert_eq!(back, state(len));
            assert_eq!(disk.list().unwrap().len(), 1);
        }
        assert!(!disk.contains(&state(40)));
    }

    #[test]
    fn older_ones_stay_as_long_as_they_are_wanted() {
        let disk = FaultyDisk::new();
        let snapshots = open(&disk, 1).unwrap();
        for (index, kept, files) in [(1, 0, 1), (2, 2, 2), (3, 2, 3), (4, 2, 3), (5, 1, 2)] {
            snapshots.set_retained(kept);
            write(&snapshots, index, &state(10));
            assert_eq!(disk.list().unwrap().len(), files, "{index}");
            assert_eq!(stored(&disk).unwrap().meta, meta(index));
        }
    }

    #[test]
    fn truncated_damaged_and_foreign_files_are_rejected() {
        let disk = FaultyDisk::new();
        let snapshots = open(&disk, 1).unwrap();
        let file = write(&snapshots, 5, &state(2 * SNAPSHOT_CHUNK_BYTES));
        assert!(open(&disk, 2).is_err());
        for offset in [3, 8, 9, 20, 47, 60, 70_000, 500_000] {
            disk.damage(&file.name, offset);
            assert!(open(&disk, 1).err().unwrap().is_damage(), "{offset}");
            disk.damage(&file.name, offset);
        }
        assert!(open(&disk, 1).is_ok());

        // The history has two entries, and the state's last chunk is empty.
        let chunk = 4 + TAG_BYTES as u64;
        let history = chunk + 2 * 24;
        for (cut, is_whole) in [(1, false), (history, true), (history + chunk, false)] {
            file.source.file.set_len(file.bytes - cut).unwrap();
            let opened = open(&disk, 1).map(drop).map_err(|error| error.is_damage());
            assert_eq!(opened, if is_whole { Ok(()) } else { Err(true) }, "{cut}");
        }
    }

    #[test]
    fn a_late_snapshot_never_replaces_a_newer_one() {
        for kept in [0, 2] {
            let disk = FaultyDisk::new();
            let snapshots = open(&disk, 1).unwrap();
            snapshots.set_retained(kept);
            write(&snapshots, 800, &state(10));

            assert_eq!(write(&snapshots, 100, &state(20)).meta, meta(800));

            assert_eq!(snapshots.current().unwrap().meta, meta(800));
            assert_eq!(stored(&disk).unwrap().meta, meta(800));
            assert_eq!(disk.list().unwrap().len(), 1);
        }
    }

    #[test]
    fn an_unfinished_file_leaves_nothing() {
        let disk = FaultyDisk::new();
        let snapshots = open(&disk, 1).unwrap();
        write(&snapshots, 5, &state(10));
        let mut writer = create(&snapshots, 9);
        writer.write(&state(10)).unwrap();
        drop(writer);
        // openraft may decline a snapshot that was received completely.
        drop(create(&snapshots, 3).finish().unwrap());
        let left = disk.list().unwrap();
        assert_eq!(left.len(), 1, "{left:?}");
        disk.create("snapshot-receive-1.tmp").unwrap();
        snapshots.remove_unfinished().unwrap();
        assert_eq!(stored(&disk).unwrap().meta, meta(5));
        assert_eq!(disk.list().unwrap().len(), 1);
    }
}
