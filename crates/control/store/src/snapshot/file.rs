//! The snapshot file (format 1), which is written, read and received in encrypted chunks.
//!
//! The first chunk has the metadata. The state's last chunk is marked, so a truncated file is never
//! mistaken for a smaller state. One more chunk has the [`History`], which releases before 0.4
//! neither write nor read.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use pki::DataKey;

use super::TemporaryName;
use crate::disk::{DiskFile, is_bad_block};
use crate::encryption::{FileKey, Purpose, SALT_BYTES, TAG_BYTES};
use crate::history::History;
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::raft_types::SnapshotMeta;
use crate::{codec, tasks};

/// An open, complete snapshot. It stays readable after its file has been replaced.
#[derive(Clone)]
pub(crate) struct SnapshotFile {
    pub(crate) meta: SnapshotMeta,
    /// Ends with the last entry in `meta`.
    pub(crate) history: History,
    pub(crate) bytes: u64,
    pub(crate) name: String,
    pub(crate) source: Source,
    /// Set until the file is installed. It removes a file that openraft has declined.
    pub(crate) _temporary: Option<Arc<TemporaryName>>,
}

/// What it takes to read a file.
#[derive(Clone)]
pub(crate) struct Source {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) key: Arc<DataKey>,
    /// For messages.
    pub(super) path: String,
}

impl SnapshotFile {
    /// Reads the whole file, and checks every chunk.
    pub(super) fn verify(source: Source, name: &str) -> io::Result<Self> {
        let mut reader = SnapshotReader::open(source.clone())?;
        let meta = codec::decode_meta(reader.take_chunk()?)?;
        io::copy(&mut reader, &mut io::sink())?;

        let bytes = source.file.len()?;
        let history = match reader.offset < bytes {
            true => codec::decode_history(reader.take_chunk()?)?,
            false => History::from_iter(meta.last_log_id),
        };
        Ok(Self { meta, history, bytes, name: name.to_owned(), source, _temporary: None })
    }

    /// Reads the state's bytes.
    pub(crate) fn read(&self) -> io::Result<SnapshotReader> {
        let mut reader = SnapshotReader::open(self.source.clone())?;
        reader.take_chunk()?;
        Ok(reader)
    }
}

/// A snapshot being written; dropped unfinished, its file is removed.
pub(crate) struct SnapshotWriter {
    source: Source,
    temporary: Arc<TemporaryName>,
    key: FileKey,
    history: History,
    offset: u64,
    piece: u64,
    buffer: Vec<u8>,
    bytes: u64,
}

impl SnapshotWriter {
    pub(super) fn begin(
        source: Source,
        temporary: Arc<TemporaryName>,
        meta: &SnapshotMeta,
        history: History,
    ) -> io::Result<Self> {
        let salt: [u8; SALT_BYTES] = random()?;
        let mut head = [0; HEAD_BYTES];
        head[..8].copy_from_slice(MAGIC);
        head[8..10].copy_from_slice(&FORMAT.to_le_bytes());
        head[12..12 + SALT_BYTES].copy_from_slice(&salt);
        let checksum = crc32c::crc32c(&head[..HEAD_BYTES - 4]);
        head[HEAD_BYTES - 4..].copy_from_slice(&checksum.to_le_bytes());
        source.file.write_all_at(&head, 0)?;

        let mut writer = Self {
            key: FileKey::derive(&source.key, &salt, Purpose::Snapshot),
            source,
            temporary,
            history,
            offset: HEAD_BYTES as u64,
            piece: 0,
            buffer: Vec::new(),
            bytes: 0,
        };
        writer.write_chunk(&codec::encode_meta(meta), false)?;
        Ok(writer)
    }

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
    ///
    /// It is then read back from the disk, because the previous snapshot and a part of the log will
    /// be deleted in its favor.
    pub(crate) fn finish(mut self) -> io::Result<SnapshotFile> {
        let piece = std::mem::take(&mut self.buffer);
        self.write_chunk(&piece, true)?;
        self.write_chunk(&codec::encode_history(&self.history), false)?;
        self.source.file.sync()?;

        self.source.file.drop_cache();
        let verified = SnapshotFile::verify(self.source, &self.temporary.name)?;
        Ok(SnapshotFile { _temporary: Some(self.temporary), ..verified })
    }

    fn write_chunk(&mut self, plain: &[u8], last: bool) -> io::Result<()> {
        let mut buffer = Vec::with_capacity(4 + plain.len() + TAG_BYTES);
        let flags = (plain.len() + TAG_BYTES) as u32 | if last { LAST } else { 0 };
        let bound = flags.to_le_bytes();
        buffer.extend_from_slice(&bound);
        buffer.extend_from_slice(plain);
        self.key.seal(self.piece, &bound, &mut buffer, 4);
        self.source.file.write_all_at(&buffer, self.offset)?;
        self.offset += buffer.len() as u64;
        self.piece += 1;
        Ok(())
    }
}

/// Reads the state's bytes of a snapshot.
pub(crate) struct SnapshotReader {
    source: Source,
    key: FileKey,
    offset: u64,
    piece: u64,
    last: bool,
    unread: Bytes,
}

impl SnapshotReader {
    fn open(source: Source) -> io::Result<Self> {
        let mut head = [0; HEAD_BYTES];
        source.read_at(&mut head, 0)?;

        // If the checksum fits our own format, the damage is in the format number.
        let format = u16::from_le_bytes([head[8], head[9]]);
        head[8..10].copy_from_slice(&FORMAT.to_le_bytes());
        let (fields, checksum) = head.split_at(HEAD_BYTES - 4);
        let fits = crc32c::crc32c(fields).to_le_bytes() == checksum;
        if head.starts_with(MAGIC) && format > FORMAT && !fits {
            let path = &source.path;
            let text = format!("{path} has format {format}, but this version supports {FORMAT}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if format != FORMAT || !fits {
            return Err(source.damaged("has a damaged header"));
        }

        let mut salt = [0; SALT_BYTES];
        salt.copy_from_slice(&head[12..12 + SALT_BYTES]);
        let key = FileKey::derive(&source.key, &salt, Purpose::Snapshot);
        let offset = HEAD_BYTES as u64;
        Ok(Self { source, key, offset, piece: 0, last: false, unread: Bytes::new() })
    }

    fn take_chunk(&mut self) -> io::Result<Bytes> {
        let at = self.offset;
        let damaged = || {
            self.source
                .damaged(&format!("is damaged at byte {at}, or was written with another key"))
        };
        let mut bound = [0; 4];
        self.source.read_at(&mut bound, at)?;
        let flags = u32::from_le_bytes(bound);
        let len = (flags & !LAST) as usize;
        if !(TAG_BYTES..=CHUNK_BYTES_MAX).contains(&len) {
            return Err(damaged());
        }

        let mut sealed = vec![0; len];
        self.source.read_at(&mut sealed, at + 4)?;
        let plain = self.key.open(self.piece, &bound, &mut sealed).map(|plain| plain.len());
        sealed.truncate(plain.ok_or_else(damaged)?);

        self.last = flags & LAST != 0;
        self.offset += 4 + len as u64;
        self.piece += 1;
        Ok(sealed.into())
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            if self.last {
                return Ok(0);
            }
            self.unread = self.take_chunk()?;
        }
        let part = self.unread.split_to(buffer.len().min(self.unread.len()));
        buffer[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}

impl Source {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset).map_err(|error| match is_bad_block(&error) {
            true => self.damaged(&format!("is damaged at byte {offset}: {error}")),
            false => error,
        })
    }

    fn damaged(&self, what: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, Damage(format!("{} {what}", self.path)))
    }
}

/// A part of a snapshot file is missing or fails its checksum.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Damage(String);

pub(super) fn is_damage(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<Damage>())
}

pub(super) fn random<const N: usize>() -> io::Result<[u8; N]> {
    tasks::random_bytes().ok_or_else(|| io::Error::other("the system has no entropy"))
}

const MAGIC: &[u8; 8] = b"SHOALSNP";
const FORMAT: u16 = 1;
const HEAD_BYTES: usize = 48;
const LAST: u32 = 1 << 31;
/// A head with the largest membership is far below a full piece of state.
const CHUNK_BYTES_MAX: usize = SNAPSHOT_CHUNK_BYTES + TAG_BYTES;
