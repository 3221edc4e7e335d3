//! The format of a copy's `state`, `prepared` and `committed` files.
//!
//! A file is an encoded [`CopyState`] between further protobuf fields, which releases without
//! checksums skip. The checksum comes first, so that a truncated file can't pass for one of theirs.

use std::path::Path;
use std::{fs, io};

use prost::Message;

use crate::blocks::hash;
use crate::frame::{CopyState, SyncHeader};
use crate::invalid_data;
use crate::journal::JournalIndex;

/// The contents of a state file.
#[derive(Debug)]
pub(crate) struct StateFile {
    pub(crate) state: CopyState,
    /// `None` if the file has no checksums, or never had a journal.
    pub(crate) journal: Option<JournalIndex>,
    pub(crate) damage: StoredDamage,
}

/// Damage that no scrub can find again. It lasts until the primary has compared the whole copy, and
/// has synced it.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct StoredDamage {
    /// The blocks that were skipped because their part of the journal was damaged.
    #[prost(uint64, tag = "1")]
    pub(crate) skipped_blocks: u64,
    /// The tree may be wrong, so no object may be cut or removed because of it.
    #[prost(bool, tag = "2")]
    pub(crate) is_tree_suspect: bool,
}

impl StoredDamage {
    /// A damaged tree counts as one block, because managers of every release go by this number.
    pub(crate) fn blocks(self) -> u64 {
        self.skipped_blocks.saturating_add(self.is_tree_suspect.into())
    }
}

impl StateFile {
    /// A state without a journal or damage.
    pub(crate) fn new(state: CopyState) -> Self {
        Self { state, journal: None, damage: StoredDamage::default() }
    }

    /// Fails with `InvalidData` if the file is so damaged that no directory can be built from it.
    pub(crate) fn read(path: &Path) -> io::Result<Option<Self>> {
        read_bytes(path)?.map(|bytes| Self::decode(&bytes)).transpose()
    }

    /// Like [`Self::read`], but it skips the tree of an intact file.
    pub(crate) fn read_header(path: &Path) -> io::Result<Option<SyncHeader>> {
        let Some(bytes) = read_bytes(path)? else { return Ok(None) };
        Ok(Some(match integrity_of(&bytes) {
            Integrity::Unchecked | Integrity::Intact => HeadOnly::decode(&bytes[..])?.head,
            Integrity::Damaged => Self::decode(&bytes)?.state.head,
        }))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let trailer = Trailer {
            journal: self.journal.clone(),
            damage: self.damage,
            spare_head: self.state.head.clone(),
            head_checksum: checksum_of(&self.state.head),
        };
        let body = [self.state.encode_to_vec(), trailer.encode_to_vec()].concat();
        [&[CHECKSUM_KEY][..], &hash(0, &body).to_le_bytes(), &body].concat()
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let integrity = integrity_of(bytes);
        if integrity == Integrity::Unchecked {
            return Ok(Self::new(CopyState::decode(bytes)?));
        }

        let body = bytes.get(PREFIX_BYTES..).unwrap_or_default();
        let mut state = CopyState::decode(body)?;
        let Trailer { journal, mut damage, spare_head, head_checksum } = Trailer::decode(body)?;
        if integrity == Integrity::Damaged {
            // The header decides which copy is the latest, so it is never taken on trust.
            let mut heads = [state.head, spare_head].into_iter();
            let intact = heads.find(|head| checksum_of(head) == head_checksum);
            state.head = intact.ok_or_else(|| invalid_data("the copy's state is damaged"))?;
            state.tree.validate()?;
            damage = StoredDamage { skipped_blocks: 0, is_tree_suspect: true };
        }
        Ok(Self { state, journal, damage })
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Integrity {
    /// The file is from a release without checksums.
    Unchecked,
    Intact,
    Damaged,
}

/// The fields after those of the [`CopyState`]. Their tags leave room for that message to grow.
#[derive(Message)]
struct Trailer {
    #[prost(message, optional, tag = "11")]
    journal: Option<JournalIndex>,
    #[prost(message, required, tag = "12")]
    damage: StoredDamage,
    #[prost(message, required, tag = "13")]
    spare_head: SyncHeader,
    #[prost(fixed64, tag = "14")]
    head_checksum: u64,
}

/// A [`CopyState`] whose tree is skipped.
#[derive(Message)]
struct HeadOnly {
    #[prost(message, required, tag = "1")]
    head: SyncHeader,
}

fn integrity_of(bytes: &[u8]) -> Integrity {
    match bytes.split_first_chunk::<PREFIX_BYTES>() {
        Some(([CHECKSUM_KEY, checksum @ ..], body)) if *checksum == hash(0, body).to_le_bytes() => {
            Integrity::Intact
        }
        _ if bytes.first() == Some(&HEAD_KEY) => Integrity::Unchecked,
        _ => Integrity::Damaged,
    }
}

fn checksum_of(head: &SyncHeader) -> u64 {
    hash(0, &head.encode_to_vec())
}

fn read_bytes(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some),
    }
}

/// The protobuf key of a `fixed64` with tag 15.
const CHECKSUM_KEY: u8 = 15 << 3 | 1;

/// The key of [`CopyState::head`], which is the first byte of a file without a checksum.
const HEAD_KEY: u8 = 1 << 3 | 2;

/// The key and the checksum.
const PREFIX_BYTES: usize = 9;
