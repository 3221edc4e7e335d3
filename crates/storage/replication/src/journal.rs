//! The journal of a sync on the standby: the data frames for objects that the copy already has.
//!
//! Each frame is hashed as it arrives. The hashes are stored with the sync's state, so damage in
//! the journal costs only the frames that it has hit.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use prost::Message;

use crate::blocks::hash;
use crate::frame::{BlockData, Frame};
use crate::{BLOCK_BYTES, PIECE_BYTES, invalid_data, is_disk_error};

#[derive(Debug)]
pub(crate) struct JournalWriter {
    file: BufWriter<File>,
    index: JournalIndex,
}

/// Describes the frames of a journal in order. Its size is under 1% of the journal's blocks.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct JournalIndex {
    #[prost(message, repeated, tag = "1")]
    frames: Vec<IndexedFrame>,
}

impl JournalWriter {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        let file = BufWriter::with_capacity(BUFFER_BYTES, File::create_new(path)?);
        Ok(Self { file, index: JournalIndex::default() })
    }

    pub(crate) fn append(&mut self, data: BlockData) -> io::Result<()> {
        let blocks = (data.bytes.len() as u64 + u64::from(data.zeros)).div_ceil(BLOCK_BYTES);
        let mut bytes = Vec::new();
        Frame::Data(data).write(&mut bytes)?;

        self.index.frames.push(IndexedFrame {
            bytes: bytes.len() as u32,
            blocks: blocks.max(1) as u32,
            checksum: hash(0, &bytes),
        });
        self.file.write_all(&bytes)
    }

    /// The caller has to flush the file to disk.
    pub(crate) fn finish(mut self) -> io::Result<JournalIndex> {
        self.file.flush()?;
        Ok(self.index)
    }
}

/// Calls `apply` with each intact frame, and returns the number of blocks in the others. A journal
/// without an index is from a release without checksums.
pub(crate) fn replay(
    path: &Path,
    index: Option<&JournalIndex>,
    apply: &mut dyn FnMut(BlockData) -> io::Result<()>,
) -> io::Result<u64> {
    let Some(index) = index else { return replay_unchecked(path, apply).map(|()| 0) };
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        opened => Some(opened?),
    };

    let mut offset = 0;
    let mut skipped_blocks = 0;
    for frame in &index.frames {
        match file.as_ref().map(|file| frame.read(file, offset)).transpose()?.flatten() {
            Some(data) => apply(data)?,
            None => skipped_blocks += u64::from(frame.blocks),
        }
        offset += u64::from(frame.bytes);
    }
    Ok(skipped_blocks)
}

#[derive(Clone, Copy, PartialEq, Message)]
struct IndexedFrame {
    #[prost(uint32, tag = "1")]
    bytes: u32,
    #[prost(uint32, tag = "2")]
    blocks: u32,
    #[prost(fixed64, tag = "3")]
    checksum: u64,
}

impl IndexedFrame {
    /// `None` if the frame is damaged.
    fn read(self, file: &File, offset: u64) -> io::Result<Option<BlockData>> {
        // The index itself may be damaged.
        let mut bytes = vec![0; u64::from(self.bytes).min(2 * PIECE_BYTES) as usize];
        match file.read_exact_at(&mut bytes, offset) {
            Ok(()) if hash(0, &bytes) == self.checksum => read_data(&mut &bytes[..]).map(Some),
            Err(error)
                if error.kind() != io::ErrorKind::UnexpectedEof && !is_disk_error(&error) =>
            {
                Err(error)
            }
            _ => Ok(None),
        }
    }
}

fn replay_unchecked(
    path: &Path,
    apply: &mut dyn FnMut(BlockData) -> io::Result<()>,
) -> io::Result<()> {
    let mut journal = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    while !journal.fill_buf()?.is_empty() {
        apply(read_data(&mut journal)?)?;
    }
    Ok(())
}

fn read_data(from: &mut dyn io::Read) -> io::Result<BlockData> {
    match Frame::read(from)? {
        Frame::Data(data) => Ok(data),
        _ => Err(invalid_data("the journal is damaged")),
    }
}

const BUFFER_BYTES: usize = 256 * 1024;
