//! Creates the log's files: a zeroed spare, and the segment that it becomes.
//!
//! A segment only gets its name once its header and first commit are durable.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use pki::DataKey;

use super::format::{Cipher, DATA_OFFSET, FRAME_HEAD_BYTES, Header, Previous, Record};
use super::index::{FramePosition, Segment};
use super::{SPARE, SPARE_TMP, WalError, WalOptions, segment_name};
use crate::disk::{Disk, DiskFile, is_full};
use crate::tasks;

/// The segment that is written to.
pub(super) struct ActiveSegment {
    pub(super) sequence: u64,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) cipher: Arc<Cipher>,
    pub(super) offset: u64,
    pub(super) batch: u32,
    pub(super) highest: Option<u64>,
}

impl ActiveSegment {
    pub(super) fn as_segment(&self) -> Segment {
        Segment {
            name: segment_name(self.sequence),
            file: Arc::clone(&self.file),
            cipher: Arc::clone(&self.cipher),
        }
    }
}

/// Writes a log without entries, in a directory that has no segments.
pub(crate) fn create(
    disk: &dyn Disk,
    key: &DataKey,
    options: WalOptions,
    vote: Bytes,
    purged: (u64, Bytes),
) -> Result<(), WalError> {
    let state = Record::State { vote: Some(vote), purged: Some(purged) };
    begin_segment(disk, key, reserve_segment(disk, options)?, 1, Previous::None, &[state]).map(drop)
}

/// Returns the spare that an earlier run has left, or a new one.
pub(crate) fn reserve_segment(
    disk: &dyn Disk,
    options: WalOptions,
) -> Result<Arc<dyn DiskFile>, WalError> {
    if let Some(file) = open_spare(disk, options) {
        return Ok(file);
    }

    let bytes = options.segment_bytes;

    prepare_spare(disk, bytes).map_err(|source| match is_full(&source) {
        true => WalError::NoSpace { path: disk.path(SPARE), missing_bytes: bytes },
        false => WalError::io("prepare", disk.path(SPARE), source),
    })
}

pub(super) fn open_spare(disk: &dyn Disk, options: WalOptions) -> Option<Arc<dyn DiskFile>> {
    disk.open(SPARE).ok().filter(|it| it.len().is_ok_and(|len| len == options.segment_bytes))
}

/// Turns the spare into segment `sequence`, durable with `records` in it before it has its name.
pub(super) fn begin_segment(
    disk: &dyn Disk,
    key: &DataKey,
    file: Arc<dyn DiskFile>,
    sequence: u64,
    previous: Previous,
    records: &[Record],
) -> Result<(ActiveSegment, Vec<FramePosition>), WalError> {
    let salt = tasks::random_bytes().ok_or(WalError::Entropy)?;
    let cipher = Arc::new(Cipher::new(key, &salt));
    let header = Header { sequence, previous, salt };
    let mut buffer = vec![0; DATA_OFFSET as usize];
    buffer[..header.encode().len()].copy_from_slice(&header.encode());
    let mut places = Vec::new();
    for (position, record) in records.iter().enumerate() {
        let before = buffer.len();
        let last = position + 1 == records.len();
        cipher.put_frame(&mut buffer, before as u64, 1, last, record);
        let sealed = sealed_bytes(&buffer[before..]);
        places.push(FramePosition { segment: sequence, offset: before as u64, sealed });
    }
    let name = segment_name(sequence);
    file.write_all_at(&buffer, 0)
        .and_then(|()| file.sync())
        .and_then(|()| disk.rename(SPARE, &name))
        .and_then(|()| disk.sync_dir())
        .map_err(|source| WalError::io("begin", disk.path(&name), source))?;
    let offset = buffer.len() as u64;
    Ok((ActiveSegment { sequence, file, cipher, offset, batch: 1, highest: None }, places))
}

/// A file of zeroes with all its space taken. A partial one is removed again.
pub(super) fn prepare_spare(disk: &dyn Disk, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
    let fill = || -> io::Result<Arc<dyn DiskFile>> {
        let file = disk.create(SPARE_TMP)?;
        let zeroes = vec![0; ZERO_BYTES.min(bytes as usize)];
        let mut offset = 0;
        while offset < bytes {
            let part = zeroes.len().min((bytes - offset) as usize);
            file.write_all_at(&zeroes[..part], offset)?;
            offset += part as u64;
        }
        file.sync()?;
        disk.rename(SPARE_TMP, SPARE)?;
        disk.sync_dir()?;
        Ok(file)
    };
    let filled = fill();
    if filled.is_err() {
        drop(disk.remove(SPARE_TMP));
    }
    filled
}

pub(super) fn sealed_bytes(frame: &[u8]) -> usize {
    let len: [u8; 4] = frame[..4].try_into().expect("a frame begins with its length");
    let sealed = u32::from_le_bytes(len) as usize;
    assert!(FRAME_HEAD_BYTES + sealed <= frame.len(), "the frame is whole");
    sealed
}

const ZERO_BYTES: usize = 1024 * 1024;
