//! The format in which a node stores its slices for its next daemon.
//!
//! The file is a header and a log of updates, so a change costs only its own bytes. The header has
//! the log's length and checksum, and is written last. A log that was cut short is therefore never
//! mistaken for an earlier map, and an append that was interrupted doesn't count.
//!
//! The HTTP proxy's slices are left out, because they have private keys and password hashes.

use prost::Message as _;
use twox_hash::XxHash3_64;
use types::Fault;
use types::limits::FORMAT_LEVEL;
use wire::v1;

use crate::key::Scope;
use crate::set::SliceSet;
use crate::update::SliceUpdate;

/// The log starts at this offset.
pub const HEADER_BYTES: usize = HEADER_WORDS * size_of::<u64>();
const HEADER_WORDS: usize = 6;

/// Why a stored map can't be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoredMapError {
    #[error("it is damaged")]
    Damaged,
    #[error("another release of Shoal wrote it")]
    OtherRelease,
    #[error("the host has rebooted since it was written")]
    OtherBoot,
    #[error(transparent)]
    Invalid(#[from] Fault),
}

/// Describes the log, and who may use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The Raft index of the last order that the node has obeyed while this map was its latest.
    pub order_index: u64,
    release: u64,
    boot: u64,
    log_bytes: u64,
    log_checksum: u64,
}

/// The contents of a valid file.
#[derive(Debug)]
pub struct StoredMap {
    pub order_index: u64,
    /// A full update with all of the slices.
    pub update: SliceUpdate,
}

impl Header {
    /// Returns the header of an empty log.
    #[must_use]
    pub fn new(boot_id: &str, order_index: u64) -> Self {
        let release = env!("CARGO_PKG_VERSION").as_bytes();
        Self {
            order_index,
            release: XxHash3_64::oneshot_with_seed(FORMAT_LEVEL.into(), release),
            boot: XxHash3_64::oneshot(boot_id.as_bytes()),
            log_bytes: 0,
            log_checksum: 0,
        }
    }

    /// Returns the offset of the next record.
    #[must_use]
    pub fn end(&self) -> u64 {
        HEADER_BYTES as u64 + self.log_bytes
    }

    /// Counts a record as part of the log.
    pub fn add(&mut self, record: &[u8]) {
        self.log_bytes += record.len() as u64;
        self.log_checksum = XxHash3_64::oneshot_with_seed(self.log_checksum, record);
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let words = [self.release, self.boot, self.order_index, self.log_bytes, self.log_checksum];
        let mut bytes = words.map(u64::to_le_bytes).concat();
        bytes.extend(XxHash3_64::oneshot(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let words: &[[u8; 8]; HEADER_WORDS] = bytes.as_chunks().0.first_chunk()?;
        let [release, boot, order_index, log_bytes, log_checksum, _] =
            words.map(u64::from_le_bytes);
        let header = Self { order_index, release, boot, log_bytes, log_checksum };
        bytes.starts_with(&header.encode()).then_some(header)
    }
}

/// Encodes an update for the log.
#[must_use]
pub fn record(update: &SliceUpdate) -> Vec<u8> {
    let slices = update.slices.iter().filter(|slice| slice.key().scope != Scope::Web);
    let slices = slices.map(|slice| slice.encoded.clone()).collect();
    v1::SliceUpdate { slices, closed_tasks: Vec::new(), ..update.into() }
        .encode_length_delimited_to_vec()
}

/// Checks a file and replays its log. The slices' bodies are not decoded yet.
///
/// # Errors
/// Fails if the file is not exactly what this release has written during this boot.
pub fn decode(file: &[u8], boot_id: &str) -> Result<StoredMap, StoredMapError> {
    let header = Header::decode(file).ok_or(StoredMapError::Damaged)?;
    let mut replayed = Header::new(boot_id, header.order_index);
    if header.release != replayed.release {
        return Err(StoredMapError::OtherRelease);
    }
    if header.boot != replayed.boot {
        return Err(StoredMapError::OtherBoot);
    }

    let mut slices = SliceSet::default();
    let mut whole = SliceUpdate { full: true, ..SliceUpdate::default() };
    let mut log = &file[HEADER_BYTES..];
    while replayed.log_bytes < header.log_bytes {
        let start = log;
        let message = v1::SliceUpdate::decode_length_delimited(&mut log);
        let update = SliceUpdate::try_from(message.map_err(|_| StoredMapError::Damaged)?)?;
        replayed.add(&start[..start.len() - log.len()]);

        slices.apply(&update);
        whole.index = update.index;
        whole.own = update.own.or(whole.own);
        whole.far = update.far.or(whole.far);
    }
    if replayed != header {
        return Err(StoredMapError::Damaged);
    }

    whole.slices = slices.iter().cloned().collect();
    Ok(StoredMap { order_index: header.order_index, update: whole })
}
