//! Snapshot files (format 1), which are written, read and received in encrypted chunks.
//!
//! A file only gets its final name once it is complete and durable. The last chunk is marked, so a
//! truncated file is never mistaken for a smaller state.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use pki::DataKey;

use crate::codec;
use crate::disk::{Disk, DiskFile};
use crate::encryption::{self, FileKey, Purpose, SALT_BYTES, TAG_BYTES};
use crate::errors::OpenError;
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::raft_types::SnapshotMeta;

/// Where snapshots are kept, and with which key.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    disk: Arc<dyn Disk>,
    key: Arc<DataKey>,
    /// How many stay beside the newest.
    kept: Arc<AtomicU64>,
    current: Arc<Mutex<Option<SnapshotFile>>>,
    /// Held while a file is installed. It is separate, so that readers never wait for the disk.
    installing: Arc<Mutex<()>>,
}

/// An open, complete snapshot. It stays readable after its file has been replaced.
#[derive(Clone)]
pub(crate) struct SnapshotFile {
    pub(crate) meta: SnapshotMeta,
    pub(crate) bytes: u64,
    pub(crate) name: String,
    pub(crate) file: Arc<dyn DiskFile>,
}

impl SnapshotStore {
    /// Finds the newest snapshot and verifies all its checksums, without changing a file.
    pub(crate) fn open(disk: Arc<dyn Disk>, key: DataKey) -> Result<Self, OpenError> {
        let store = Self {
            disk,
            key: Arc::new(key),
            kept: Arc::default(),
            current: Arc::default(),
            installing: Arc::default(),
        };
        *store.current.lock() = store.verify_newest().map_err(|error| {
            match error.get_ref().is_some_and(|cause| cause.is::<Damage>()) {
                true => OpenError::DamagedSnapshot(error),
                false => OpenError::Snapshot(error),
            }
        })?;
        Ok(store)
    }

    fn verify_newest(&self) -> io::Result<Option<SnapshotFile>> {
        let Some(name) = self.disk.list()?.into_iter().rfind(|name| is_snapshot(name)) else {
            return Ok(None);
        };
        let snapshot = self.open_file(&name)?;
        io::copy(&mut self.read(&snapshot)?, &mut io::sink())?;
        Ok(Some(snapshot))
    }

    /// The snapshot that the next start would restore.
    pub(crate) fn current(&self) -> Option<SnapshotFile> {
        self.current.lock().clone()
    }

    /// Sets how many older snapshots are kept. Excess ones are removed with the next snapshot.
    pub(crate) fn set_retained(&self, older: u64) {
        self.kept.store(older, Ordering::Relaxed);
    }

    /// Removes the leftovers of interrupted writes.
    pub(crate) fn remove_unfinished(&self) -> io::Result<()> {
        for name in self.disk.list()? {
            if name.starts_with(PREFIX) && name.ends_with(".tmp") {
                self.disk.remove(&name)?;
            }
        }
        Ok(())
    }

    /// Begins a file; `purpose` tells concurrent writers apart.
    pub(crate) fn create(&self, purpose: &str, meta: &SnapshotMeta) -> io::Result<SnapshotWriter> {
        let name = format!("{PREFIX}{purpose}.tmp");
        let salt =
            encryption::salt().ok_or_else(|| io::Error::other("cannot generate a random salt"))?;
        let file = self.disk.create(&name)?;
        let mut head = vec![0; HEAD_BYTES];
        head[..8].copy_from_slice(MAGIC);
        head[8..10].copy_from_slice(&FORMAT.to_le_bytes());
        head[12..12 + SALT_BYTES].copy_from_slice(&salt);
        let checksum = crc32c::crc32c(&head[..HEAD_BYTES - 4]);
        head[HEAD_BYTES - 4..].copy_from_slice(&checksum.to_le_bytes());
        file.write_all_at(&head, 0)?;
        let mut writer = SnapshotWriter {
            snapshots: self.clone(),
            name,
            key: FileKey::derive(&self.key, &salt, Purpose::Snapshot),
            file,
            offset: HEAD_BYTES as u64,
            piece: 0,
            buffer: Vec::new(),
            meta: meta.clone(),
            bytes: 0,
            finished: false,
        };
        writer.write_chunk(&codec::encode_meta(meta), false)?;
        Ok(writer)
    }

    /// Makes a written file the current snapshot, and removes older ones beyond those retained.
    /// Returns the current snapshot.
    ///
    /// A snapshot from the leader can overtake one that is being built here. The late file is then
    /// discarded, because the log has been purged up to the newer one.
    pub(crate) fn install(&self, snapshot: &SnapshotFile) -> io::Result<SnapshotFile> {
        let _installing = self.installing.lock();
        let newer = self.current().filter(|it| it.meta.last_log_id > snapshot.meta.last_log_id);
        if let Some(newer) = newer {
            self.disk.remove(&snapshot.name)?;
            return Ok(newer);
        }

        let (term, index) = match &snapshot.meta.last_log_id {
            Some(id) => (id.leader_id.term, id.index + 1),
            None => (0, 0),
        };
        let name = format!("{PREFIX}{index:016x}-{term:016x}{SUFFIX}");
        if snapshot.name != name {
            self.disk.rename(&snapshot.name, &name)?;
            self.disk.sync_dir()?;
        }
        let installed = SnapshotFile { name: name.clone(), ..snapshot.clone() };
        *self.current.lock() = Some(installed.clone());

        let is_other = |other: &String| is_snapshot(other) && *other != name;
        let others = self.disk.list()?.into_iter().filter(is_other).rev();
        let kept = usize::try_from(self.kept.load(Ordering::Relaxed)).unwrap_or(usize::MAX);
        for (place, other) in others.enumerate() {
            // A file of an earlier term with a higher index would be loaded at the next start.
            if place >= kept || other > name {
                self.disk.remove(&other)?;
            }
        }
        self.disk.sync_dir()?;
        Ok(installed)
    }

    /// Reads the state's bytes.
    pub(crate) fn read(&self, snapshot: &SnapshotFile) -> io::Result<SnapshotReader> {
        let mut reader = self.reader(Arc::clone(&snapshot.file), &snapshot.name)?;
        reader.next_chunk()?;
        reader.piece_bytes.clear();
        Ok(reader)
    }

    fn open_file(&self, name: &str) -> io::Result<SnapshotFile> {
        let file = self.disk.open(name)?;
        let mut reader = self.reader(Arc::clone(&file), name)?;
        reader.next_chunk()?;
        let meta = codec::decode_meta(Bytes::from(std::mem::take(&mut reader.piece_bytes)))?;
        let bytes = file.len()?;
        Ok(SnapshotFile { meta, bytes, name: name.to_owned(), file })
    }

    fn reader(&self, file: Arc<dyn DiskFile>, name: &str) -> io::Result<SnapshotReader> {
        let path = self.disk.path(name).display().to_string();
        let bad =
            |what: String| io::Error::new(io::ErrorKind::InvalidData, format!("{path} {what}"));
        let mut head = [0; HEAD_BYTES];
        file.read_exact_at(&mut head, 0)?;
        if &head[..8] != MAGIC {
            return Err(bad("is not a snapshot".to_owned()));
        }
        let format = u16::from_le_bytes([head[8], head[9]]);
        if format != FORMAT {
            return Err(bad(format!(
                "has format {format}, but this version supports format {FORMAT}"
            )));
        }
        if crc32c::crc32c(&head[..HEAD_BYTES - 4]).to_le_bytes() != head[HEAD_BYTES - 4..] {
            return Err(Damage(format!("{path} has a damaged header")).into());
        }
        let mut salt = [0; SALT_BYTES];
        salt.copy_from_slice(&head[12..12 + SALT_BYTES]);
        let key = FileKey::derive(&self.key, &salt, Purpose::Snapshot);
        let offset = HEAD_BYTES as u64;
        Ok(SnapshotReader {
            key,
            file,
            path,
            offset,
            piece: 0,
            last: false,
            piece_bytes: vec![],
            at: 0,
        })
    }
}

fn is_snapshot(name: &str) -> bool {
    name.starts_with(PREFIX) && name.ends_with(SUFFIX)
}

/// A snapshot being written; dropped unfinished, its file is removed.
pub(crate) struct SnapshotWriter {
    snapshots: SnapshotStore,
    name: String,
    key: FileKey,
    file: Arc<dyn DiskFile>,
    offset: u64,
    piece: u64,
    buffer: Vec<u8>,
    meta: SnapshotMeta,
    bytes: u64,
    finished: bool,
}

impl SnapshotWriter {
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes += bytes.len() as u64;
        let mut rest = bytes;
        while !rest.is_empty() {
            let part = rest.len().min(SNAPSHOT_CHUNK_BYTES - self.buffer.len());
            self.buffer.extend_from_slice(&rest[..part]);
            rest = &rest[part..];
            if self.buffer.len() == SNAPSHOT_CHUNK_BYTES {
                let piece = std::mem::take(&mut self.buffer);
                self.write_chunk(&piece, false)?;
            }
        }
        Ok(())
    }

    /// Bytes of the state written so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Completes and syncs the file, which still has its temporary name.
    pub(crate) fn finish(mut self) -> io::Result<SnapshotFile> {
        let piece = std::mem::take(&mut self.buffer);
        self.write_chunk(&piece, true)?;
        self.file.sync()?;
        self.finished = true;
        Ok(SnapshotFile {
            meta: self.meta.clone(),
            bytes: self.offset,
            name: self.name.clone(),
            file: Arc::clone(&self.file),
        })
    }

    fn write_chunk(&mut self, plain: &[u8], last: bool) -> io::Result<()> {
        let mut buffer = Vec::with_capacity(4 + plain.len() + TAG_BYTES);
        let flags = (plain.len() + TAG_BYTES) as u32 | if last { LAST } else { 0 };
        let bound = flags.to_le_bytes();
        buffer.extend_from_slice(&bound);
        buffer.extend_from_slice(plain);
        self.key.seal(self.piece, &bound, &mut buffer, 4);
        self.file.write_all_at(&buffer, self.offset)?;
        self.offset += buffer.len() as u64;
        self.piece += 1;
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.finished {
            // It would be removed at the next start anyway.
            drop(self.snapshots.disk.remove(&self.name));
        }
    }
}

/// Reads the state's bytes of a snapshot.
pub(crate) struct SnapshotReader {
    key: FileKey,
    file: Arc<dyn DiskFile>,
    path: String,
    offset: u64,
    piece: u64,
    last: bool,
    piece_bytes: Vec<u8>,
    at: usize,
}

impl SnapshotReader {
    fn next_chunk(&mut self) -> io::Result<()> {
        let damaged = |path: &str, at: u64| {
            let text = format!("{path} is damaged at byte {at}, or was written with another key");
            io::Error::from(Damage(text))
        };
        let mut bound = [0; 4];
        self.file.read_exact_at(&mut bound, self.offset)?;
        let flags = u32::from_le_bytes(bound);
        let len = (flags & !LAST) as usize;
        if !(TAG_BYTES..=CHUNK_BYTES_MAX).contains(&len) {
            return Err(damaged(&self.path, self.offset));
        }
        let mut sealed = vec![0; len];
        self.file.read_exact_at(&mut sealed, self.offset + 4)?;
        let plain = self.key.open(self.piece, &bound, &mut sealed).map(|plain| plain.len());
        sealed.truncate(plain.ok_or_else(|| damaged(&self.path, self.offset))?);
        self.piece_bytes = sealed;
        self.at = 0;
        self.last = flags & LAST != 0;
        self.offset += 4 + len as u64;
        self.piece += 1;
        Ok(())
    }
}

/// A part of a snapshot file fails its checksum.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Damage(String);

impl From<Damage> for io::Error {
    fn from(damage: Damage) -> Self {
        Self::new(io::ErrorKind::InvalidData, damage)
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.at == self.piece_bytes.len() {
            if self.last {
                return Ok(0);
            }
            self.next_chunk()?;
        }
        let count = buffer.len().min(self.piece_bytes.len() - self.at);
        buffer[..count].copy_from_slice(&self.piece_bytes[self.at..self.at + count]);
        self.at += count;
        Ok(count)
    }
}

const MAGIC: &[u8; 8] = b"SHOALSNP";
const FORMAT: u16 = 1;
const HEAD_BYTES: usize = 48;
const LAST: u32 = 1 << 31;
/// A head with the largest membership is far below a full piece of state.
const CHUNK_BYTES_MAX: usize = SNAPSHOT_CHUNK_BYTES + TAG_BYTES;
const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".snap";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::faulty::FaultyDisk;
    use crate::raft_types::{Leader, LogId};

    fn meta(index: u64) -> SnapshotMeta {
        let leader_id = Leader { term: 2, node_id: 1 };
        let last_log_id = Some(LogId { leader_id, index });
        SnapshotMeta { last_log_id, ..SnapshotMeta::default() }
    }

    fn open(disk: &FaultyDisk, key: u8) -> Result<SnapshotStore, OpenError> {
        SnapshotStore::open(Arc::new(disk.clone()), DataKey::from_bytes([key; 32]))
    }

    /// The snapshot that a restart finds.
    fn stored(disk: &FaultyDisk) -> Option<SnapshotFile> {
        open(disk, 1).unwrap().current()
    }

    fn write(snapshots: &SnapshotStore, index: u64, bytes: &[u8]) -> SnapshotFile {
        let mut writer = snapshots.create("build", &meta(index)).unwrap();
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
            snapshots.read(&found).unwrap().read_to_end(&mut back).unwrap();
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
        for offset in [3, 20, 47, 60, 70_000, 500_000] {
            disk.damage(&file.name, offset);
            // With another magic number, it is not a snapshot at all.
            assert_eq!(open(&disk, 1).err().unwrap().is_damage(), offset != 3, "{offset}");
            disk.damage(&file.name, offset);
        }
        assert!(open(&disk, 1).is_ok());
        let len = file.file.len().unwrap();
        file.file.set_len(len - 4 - TAG_BYTES as u64).unwrap();
        assert!(open(&disk, 1).is_err());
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
        let mut writer = snapshots.create("build", &meta(9)).unwrap();
        writer.write(&state(10)).unwrap();
        drop(writer);
        let left = disk.list().unwrap();
        assert_eq!(left.len(), 1, "{left:?}");
        disk.create("snapshot-receive-1.tmp").unwrap();
        snapshots.remove_unfinished().unwrap();
        assert_eq!(stored(&disk).unwrap().meta, meta(5));
        assert_eq!(disk.list().unwrap().len(), 1);
    }
}
