//! The frames that a primary and its standby exchange. The standby's journal uses them too.
//!
//! A frame is a four-byte little-endian length followed by a protobuf message. Nodes are upgraded
//! one at a time, so tags may be added but never changed.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use types::lineage::Tenure;

use crate::listing::ENTRIES_MAX;
use crate::{FileTree, PIECE_BYTES, TreeEntry, invalid_data};

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Frame {
    /// Opens a stream of syncs.
    #[prost(message, tag = "1")]
    Rounds(SyncHeader),
    /// Opens a lease stream. Each byte is a request, and the standby echoes it to renew its lease
    /// promise.
    #[prost(message, tag = "2")]
    Questions(SyncHeader),
    /// Requests the hashes of everything that the standby has, computed with this seed.
    #[prost(fixed64, tag = "4")]
    Seed(u64),
    #[prost(message, tag = "5")]
    Hashes(BlockHashes),
    #[prost(message, tag = "6")]
    Data(BlockData),
    /// Ends the data of a sync.
    #[prost(message, tag = "7")]
    End(CopyState),
    /// Commits the sync. The value is the number of milliseconds since its freeze.
    #[prost(uint64, tag = "8")]
    Commit(u64),
    /// The standby's response to `Seed`, `End` and `Commit`.
    #[prost(message, tag = "9")]
    Done(()),
    /// The standby's response to `Rounds`.
    #[prost(message, tag = "10")]
    Offer(Offer),
    /// The primary's tree, so that the standby can match the data it already has by path.
    #[prost(message, tag = "11")]
    Names(CopyState),
    /// Like `End`, with the differences from the tree of the stream's previous sync.
    #[prost(message, tag = "12")]
    Patch(TreePatch),
    /// Asks the standby to read blocks back from its disk. The response is `Damage`.
    #[prost(message, tag = "13")]
    Check(CheckRequest),
    #[prost(message, tag = "14")]
    Damage(DamageReport),
    /// Asks the standby to build the directory of its copy. The response is `Done`.
    #[prost(message, tag = "15")]
    Build(()),
}

/// Identifies a volume and one of its syncs.
#[derive(Clone, PartialEq, Message)]
pub struct SyncHeader {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(uint64, tag = "3")]
    pub generation: u64,
    /// Distinguishes the volume from a later one with the same name.
    #[prost(uint64, tag = "4")]
    pub created_at_ms: u64,
    #[prost(btree_map = "string, string", tag = "5")]
    pub labels: BTreeMap<String, String>,
    /// The seed of the sender's hashes. It identifies a series of syncs.
    #[prost(fixed64, tag = "6")]
    pub seed: u64,
    /// The sync's number, starting at one. Zero before the first sync.
    #[prost(uint64, tag = "7")]
    pub round: u64,
    /// The time of the sync's data by the sender's clock, in milliseconds since the epoch.
    #[prost(uint64, tag = "8")]
    pub moment_ms: u64,
    /// Set in every greeting. A standby rejects one without it, whose counters mean nothing.
    #[prost(bool, tag = "9")]
    pub is_extended: bool,
    /// Identifies the primary's directory. Zero from earlier releases.
    #[prost(fixed64, tag = "10")]
    pub directory: u64,
    /// The number of the job that last replaced the directory on purpose, such as a restore.
    #[prost(uint64, tag = "11")]
    pub replaced_by: u64,
    /// A random number that the members of a group share for one sync. Zero without a group.
    #[prost(fixed64, tag = "12")]
    pub group_sync: u64,
    /// The IDs of all volumes that have to commit this sync together.
    #[prost(string, repeated, tag = "13")]
    pub group: Vec<String>,
    /// The number of syncs with changes that the primary's directory has recorded on its own disk.
    #[prost(uint64, tag = "14")]
    pub progress: u64,
    /// The encoded [`types::lineage::Lineage`] of the primary's directory.
    #[prost(bytes = "vec", tag = "15")]
    pub lineage: Vec<u8>,
}

impl SyncHeader {
    #[must_use]
    pub fn tenure(&self) -> Tenure {
        let Self { generation, replaced_by, created_at_ms, .. } = *self;
        Tenure { generation, replaced_by, created_at_ms }
    }

    /// The fields that stay the same for all syncs of a stream.
    #[must_use]
    pub fn without_sync_fields(&self) -> Self {
        Self {
            seed: 0,
            round: 0,
            moment_ms: 0,
            group_sync: 0,
            group: Vec::new(),
            progress: 0,
            lineage: Vec::new(),
            ..self.clone()
        }
    }
}

/// The standby's response to a greeting.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Offer {
    /// It has the sync that the greeting names, or the one after it.
    #[prost(bool, tag = "1")]
    pub can_resume: bool,
    /// It has data from another directory, and expects `Names` before `Seed`.
    #[prost(bool, tag = "2")]
    pub wants_names: bool,
    /// Its whole copy has been verified since its daemon started.
    #[prost(bool, tag = "3")]
    pub is_verified: bool,
}

/// A tree, described as edits to the previous tree.
#[derive(Clone, PartialEq, Message)]
pub struct TreePatch {
    #[prost(message, required, tag = "1")]
    pub head: SyncHeader,
    #[prost(message, repeated, tag = "2")]
    pub steps: Vec<PatchStep>,
    /// The hash of the encoded result.
    #[prost(fixed64, tag = "3")]
    pub checksum: u64,
}

/// Appends `count` entries of the previous tree, starting at `from`, and then `entries`.
#[derive(Clone, PartialEq, Message)]
pub struct PatchStep {
    #[prost(uint32, tag = "1")]
    pub from: u32,
    #[prost(uint32, tag = "2")]
    pub count: u32,
    /// Added to the parent index of each reused entry, modulo 2^32.
    #[prost(uint32, tag = "3")]
    pub shift: u32,
    #[prost(message, repeated, tag = "4")]
    pub entries: Vec<TreeEntry>,
}

/// The hashes that blocks of the standby's copy should have.
#[derive(Clone, PartialEq, Message)]
pub struct CheckRequest {
    #[prost(message, repeated, tag = "1")]
    pub runs: Vec<BlockHashes>,
    /// Set on the last part of a pass over the whole copy: milliseconds since the pass began.
    #[prost(uint64, optional, tag = "2")]
    pub pass_age_ms: Option<u64>,
}

/// The blocks that the standby needs again.
#[derive(Clone, PartialEq, Message)]
pub struct DamageReport {
    #[prost(message, repeated, tag = "1")]
    pub runs: Vec<BlockRun>,
}

/// Consecutive blocks of an object.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct BlockRun {
    #[prost(uint64, tag = "1")]
    pub object: u64,
    #[prost(uint32, tag = "2")]
    pub first: u32,
    #[prost(uint32, tag = "3")]
    pub count: u32,
}

/// Everything about a copy except the contents of its files.
#[derive(Clone, PartialEq, Message)]
pub struct CopyState {
    #[prost(message, required, tag = "1")]
    pub head: SyncHeader,
    #[prost(message, required, tag = "2")]
    pub tree: FileTree,
}

/// The next blocks of an object.
#[derive(Clone, PartialEq, Message)]
pub struct BlockHashes {
    #[prost(uint64, tag = "1")]
    pub object: u64,
    #[prost(fixed64, repeated, tag = "2")]
    pub hashes: Vec<u64>,
    /// In a `Check`: the number of the first block.
    #[prost(uint32, tag = "3")]
    pub first: u32,
}

/// Bytes of an object, or a run of zeros.
#[derive(Clone, PartialEq, Message)]
pub struct BlockData {
    #[prost(uint64, tag = "1")]
    pub object: u64,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    #[prost(bytes = "vec", tag = "3")]
    pub bytes: Vec<u8>,
    #[prost(uint32, tag = "4")]
    pub zeros: u32,
}

#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(oneof = "Frame", tags = "1, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15")]
    frame: Option<Frame>,
}

impl Frame {
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let length = self.encoded_len();
        if length > FRAME_BYTES_MAX {
            let problem =
                format!("its names and attributes are larger than {FRAME_BYTES_MAX} bytes");
            return Err(io::Error::new(io::ErrorKind::Unsupported, problem));
        }
        let mut bytes = Vec::with_capacity(4 + length);
        bytes.extend((length as u32).to_le_bytes());
        self.encode(&mut bytes);
        out.write_all(&bytes)
    }

    pub fn read(from: &mut dyn Read) -> io::Result<Self> {
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(invalid_data(format!("invalid frame of {length} bytes")));
        }
        let mut bytes = vec![0; length];
        from.read_exact(&mut bytes)?;
        Self::parse(&bytes)
    }

    /// Reads a frame without its length.
    pub fn parse(bytes: &[u8]) -> io::Result<Self> {
        check_counts(bytes)?;
        Envelope::decode(bytes)?
            .frame
            .ok_or_else(|| invalid_data("received a frame from a newer release"))
    }
}

/// Rejects a frame that would take far more memory decoded than any real one. An entry of two bytes
/// becomes over a hundred, so they are counted before they are decoded.
fn check_counts(frame: &[u8]) -> io::Result<()> {
    let mut tree_bytes = 0;
    let mut entries = 0;
    let mut attributes = 0;
    let mut count = |state: &[u8]| {
        each_field(state, TREE_TAG, &mut |tree| {
            tree_bytes += tree.len();
            each_field(tree, ENTRIES_TAG, &mut |entry| {
                entries += 1;
                each_field(entry, ATTRIBUTES_TAG, &mut |_| {
                    attributes += 1;
                    Ok(())
                })
            })
        })
    };
    each_field(frame, END_TAG, &mut count)?;
    each_field(frame, NAMES_TAG, &mut count)?;
    if entries > ENTRIES_MAX || attributes > ATTRIBUTES_MAX {
        return Err(invalid_data(format!(
            "invalid tree of {entries} entries with {attributes} attributes"
        )));
    }
    match frame.len() - tree_bytes {
        bytes if bytes > OTHER_BYTES_MAX => {
            Err(invalid_data(format!("invalid frame of {bytes} bytes")))
        }
        _ => Ok(()),
    }
}

/// Calls `visit` with each embedded message that has this tag.
fn each_field(
    mut message: &[u8],
    tag: u32,
    visit: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    while !message.is_empty() {
        let (found, kind) = decode_key(&mut message)?;
        if (found, kind) != (tag, WireType::LengthDelimited) {
            skip_field(kind, found, &mut message, DecodeContext::default())?;
            continue;
        }
        let length = usize::try_from(decode_varint(&mut message)?).unwrap_or(usize::MAX);
        visit(message.split_off(..length).ok_or_else(|| invalid_data("a frame is truncated"))?)?;
    }
    Ok(())
}

const END_TAG: u32 = 7;
const NAMES_TAG: u32 = 11;
const TREE_TAG: u32 = 2;
const ENTRIES_TAG: u32 = 1;
const ATTRIBUTES_TAG: u32 = 12;
/// Enough for an SELinux label and both ACLs on every entry.
const ATTRIBUTES_MAX: usize = 4 * ENTRIES_MAX;
/// Limits every part of a frame except the tree: a piece of data, its hashes, or a header.
const OTHER_BYTES_MAX: usize = 4 * PIECE_BYTES as usize;
/// Enough for the tree of the largest directory.
pub(crate) const FRAME_BYTES_MAX: usize = 256 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn field(tag: u32, content: Vec<u8>) -> Vec<u8> {
        let mut bytes = Vec::new();
        prost::encoding::bytes::encode(tag, &content, &mut bytes);
        bytes
    }

    #[test]
    fn a_tree_of_too_many_entries_is_rejected_before_it_is_decoded() {
        let frame =
            |count| field(END_TAG, field(TREE_TAG, field(ENTRIES_TAG, vec![]).repeat(count)));
        let Ok(Frame::End(state)) = Frame::parse(&frame(3)) else { panic!("the tags are wrong") };
        assert_eq!(state.tree.entries.len(), 3);
        let error = Frame::parse(&frame(ENTRIES_MAX + 1)).err().unwrap();
        assert!(error.to_string().contains("invalid tree of 2000001 entries"), "{error}");
    }
}
