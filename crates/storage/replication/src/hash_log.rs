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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CopyChecksums;

    #[test]
    fn hashes_are_only_loaded_for_the_last_sync_whose_frame_is_whole() {
        let dir = tempfile::tempdir().unwrap();
        let heads = [1, 2].map(|round| SyncHeader { round, ..SyncHeader::default() });
        let loads = || heads.each_ref().map(|it| CopyChecksums::load(dir.path(), &[it]).is_some());
        let mut checksums = CopyChecksums::default();
        heads.iter().for_each(|head| checksums.save(dir.path(), head).unwrap());
        assert_eq!(loads(), [false, true]);

        let whole = fs::read(dir.path().join(FILE)).unwrap();
        for length in 0..whole.len() {
            fs::write(dir.path().join(FILE), &whole[..length]).unwrap();
            assert!(!loads()[1], "{length}");
        }
        assert_eq!(loads(), [true, false]);

        checksums.note_damaged(1, std::iter::once(0..1).collect());
        checksums.save(dir.path(), &heads[1]).unwrap();
        assert_eq!(loads(), [false, false]);
    }
}
