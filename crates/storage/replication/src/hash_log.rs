//! Stores a standby's block hashes beside its copy, so that it can still check the copy after a
//! restart.
//!
//! The file is a log with one checksummed frame for each sync. The first frame has all hashes, and
//! the others only what has changed. It counts only if its last frame names the copy's own sync,
//! and a copy with known damage has none.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use prost::Message;

use crate::blocks::hash;
use crate::frame::SyncHeader;

const FILE: &str = "hashes";
/// The log is written again once it is twice as long as its hashes, plus this.
const SLACK_BYTES: u64 = 1 << 20;

#[derive(Message)]
pub(crate) struct HashFrame {
    #[prost(message, required, tag = "1")]
    pub(crate) head: SyncHeader,
    #[prost(fixed64, tag = "2")]
    pub(crate) seed: u64,
    #[prost(bool, tag = "3")]
    pub(crate) is_complete: bool,
    #[prost(message, repeated, tag = "4")]
    pub(crate) changes: Vec<HashChange>,
}

/// Hashes from the block `first` on. Without hashes, the object ends at that block.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct HashChange {
    #[prost(uint64, tag = "1")]
    pub(crate) object: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) first: u64,
    #[prost(fixed64, repeated, tag = "3")]
    pub(crate) hashes: Vec<u64>,
}

/// Returns the frames up to the first one that is torn or damaged.
pub(crate) fn read(dir: &Path) -> Vec<HashFrame> {
    let bytes = fs::read(dir.join(FILE)).unwrap_or_default();
    let mut rest = &bytes[..];
    std::iter::from_fn(|| {
        let (length, after) = rest.split_first_chunk()?;
        let (checksum, after) = after.split_first_chunk()?;
        let body;
        (body, rest) = after.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
        (hash(0, body).to_le_bytes() == *checksum).then(|| HashFrame::decode(body).ok())?
    })
    .collect()
}

/// `false` if the log is missing, or has grown too long for so many hashes.
pub(crate) fn can_append(dir: &Path, hashes: usize) -> bool {
    let limit = 2 * (hashes * size_of::<u64>()) as u64 + SLACK_BYTES;
    dir.join(FILE).metadata().is_ok_and(|file| file.len() < limit)
}

pub(crate) fn append(dir: &Path, frame: &HashFrame) -> io::Result<()> {
    let mut file = File::options().append(true).open(dir.join(FILE))?;
    file.write_all(&encode(frame))?;
    file.sync_data()
}

pub(crate) fn replace(dir: &Path, frame: &HashFrame) -> io::Result<()> {
    safefs::write_atomic(&dir.join(FILE), &encode(frame))
}

pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(dir)?.sync_all()),
    }
}

fn encode(frame: &HashFrame) -> Vec<u8> {
    let body = frame.encode_to_vec();
    [&(body.len() as u64).to_le_bytes()[..], &hash(0, &body).to_le_bytes(), &body].concat()
}
