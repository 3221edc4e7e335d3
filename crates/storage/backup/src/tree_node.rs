//! Converts directory entries to and from restic's JSON tree nodes.
//!
//! Restic uses Go's file mode bits, and quotes names as Go string literals. Any sequence of bytes
//! in a name survives the round trip.

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use nix::libc;
use replication::{ExtendedAttribute, TreeEntry};
use serde::{Deserialize, Serialize};

use crate::crypto::ContentId;
use crate::invalid_data;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TreeNode {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    mode: u32,
    mtime: String,
    atime: String,
    ctime: String,
    uid: u32,
    gid: u32,
    inode: u64,
    size: u64,
    pub(crate) links: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    linktarget: String,
    /// The link's target if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    linktarget_raw: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    extended_attributes: Vec<NodeAttribute>,
    device: u64,
    pub(crate) content: Option<Vec<ContentId>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) subtree: Option<ContentId>,
}

#[derive(Serialize, Deserialize)]
struct NodeAttribute {
    name: String,
    value: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Directory {
    nodes: Option<Vec<TreeNode>>,
}

/// Encodes a tree blob. The nodes must be sorted by name.
pub(crate) fn encode_directory(nodes: Vec<TreeNode>) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(&Directory { nodes: Some(nodes) })?;
    bytes.push(b'\n');
    Ok(bytes)
}

pub(crate) fn parse_directory(bytes: &[u8]) -> io::Result<Vec<TreeNode>> {
    Ok(serde_json::from_slice::<Directory>(bytes)?.nodes.unwrap_or_default())
}

/// Parses a tree blob as a restore would.
pub fn validate_directory(bytes: &[u8]) -> io::Result<()> {
    parse_directory(bytes)?.iter().try_for_each(|node| node.to_entry().map(drop))
}

impl TreeNode {
    /// The caller fills in the content.
    pub(crate) fn from_entry(entry: &TreeEntry, name: &[u8]) -> Self {
        let own = KINDS.into_iter().find(|kind| kind.1 == entry.mode & libc::S_IFMT);
        let (kind, _, bits) = own.unwrap_or_default();
        let special = SPECIAL.iter().filter(|bit| entry.mode & bit.0 != 0).map(|bit| bit.1);
        // Go reads the years 0 to 9999.
        let seconds = entry.modified_s.clamp(-62_000_000_000, 253_000_000_000);
        let time =
            Timestamp::new(seconds, entry.modified_ns as i32).unwrap_or_default().to_string();
        let extended = |ExtendedAttribute { name, value }: &ExtendedAttribute| NodeAttribute {
            name: String::from_utf8_lossy(name).into_owned(),
            value: Some(STANDARD.encode(value)),
        };
        Self {
            name: quote(name),
            kind: kind.into(),
            mode: entry.mode & 0o777 | bits | special.sum::<u32>(),
            mtime: time.clone(),
            atime: time.clone(),
            ctime: time,
            uid: entry.uid,
            gid: entry.gid,
            inode: entry.object,
            size: entry.size,
            linktarget: String::from_utf8_lossy(&entry.target).into_owned(),
            linktarget_raw: str::from_utf8(&entry.target)
                .is_err()
                .then(|| STANDARD.encode(&entry.target)),
            extended_attributes: entry.attributes.iter().map(extended).collect(),
            device: entry.device,
            ..Self::default()
        }
    }

    /// The caller fills in the parent.
    pub(crate) fn to_entry(&self) -> io::Result<TreeEntry> {
        let wrong =
            |field: &str| invalid_data(format!("the {field} of {:?} cannot be read", self.name));
        let kind = KINDS.iter().find(|kind| kind.0 == self.kind).ok_or_else(|| wrong("type"))?;
        let special = SPECIAL.iter().filter(|bit| self.mode & bit.1 != 0).map(|bit| bit.0);
        let time = self.mtime.parse::<Timestamp>().map_err(|_| wrong("time"))?.as_nanosecond();
        let attribute = |NodeAttribute { name, value }: &NodeAttribute| {
            let value = STANDARD.decode(value.as_deref().unwrap_or_default());
            Ok(ExtendedAttribute {
                name: name.clone().into(),
                value: value.map_err(|_| wrong(name))?,
            })
        };
        Ok(TreeEntry {
            parent: 0,
            name: unquote(&self.name).ok_or_else(|| wrong("name"))?,
            object: self.inode,
            mode: self.mode & 0o777 | kind.1 | special.sum::<u32>(),
            uid: self.uid,
            gid: self.gid,
            modified_s: time.div_euclid(1_000_000_000) as i64,
            modified_ns: time.rem_euclid(1_000_000_000) as i64,
            size: self.size,
            target: match &self.linktarget_raw {
                Some(raw) => STANDARD.decode(raw).map_err(|_| wrong("target"))?,
                None => self.linktarget.clone().into(),
            },
            device: self.device,
            attributes: self
                .extended_attributes
                .iter()
                .map(attribute)
                .collect::<io::Result<_>>()?,
        })
    }
}

/// Escapes a name as in a Go string literal, without the surrounding quotes.
fn quote(name: &[u8]) -> String {
    let mut text = String::new();
    for chunk in name.utf8_chunks() {
        text += &chunk.valid().replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

fn unquote(mut text: &str) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    while let Some((plain, rest)) = text.split_once('\\') {
        name.extend(plain.bytes());
        let (sign, rest) = rest.split_at_checked(1)?;
        let (digits, rest) = rest.split_at_checked("xuU".find(sign).map_or(0, |at| 2 << at))?;
        let number = u32::from_str_radix(digits, 16).ok();
        match sign {
            "x" => name.push(number? as u8),
            "u" | "U" => name.extend(char::from_u32(number?)?.to_string().bytes()),
            _ => name.push(b"\x07\x08\x0c\n\r\t\x0b\\\""["abfnrtv\\\"".find(sign)?]),
        }
        text = rest;
    }
    name.extend(text.bytes());
    Some(name)
}

/// Each file type's name in restic, its mode bits in Linux, and its mode bits in Go.
const KINDS: [(&str, u32, u32); 6] = [
    ("file", libc::S_IFREG, 0),
    ("dir", libc::S_IFDIR, 1 << 31),
    ("symlink", libc::S_IFLNK, 1 << 27),
    ("dev", libc::S_IFBLK, 1 << 26),
    ("chardev", libc::S_IFCHR, 1 << 26 | 1 << 21),
    ("fifo", libc::S_IFIFO, 1 << 25),
];

/// Setuid, setgid and sticky: the kernel's bit and Go's.
const SPECIAL: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
            #![proptest_config(ProptestConfig {
                rng_seed: RngSeed::Fixed(1),
                ..Default::default()
            })]

            #[test]
            fn an_entry_survives_a_round_trip(
                name: Vec<u8>, target: Vec<u8>, mode in 0..0o10000u32, time: i32
            ) {
                let mode = mode | KINDS[mode as usize % 6].1;
                let modified_s = time.into();
    let modified_ns = mode.into();
                let entry = TreeEntry {
                    name, target, mode, modified_s, modified_ns, ..TreeEntry::default()
                };
                let node = TreeNode::from_entry(&entry, &entry.name);
                let blob = encode_directory(vec![node]).unwrap();
                prop_assert_eq!(parse_directory(&blob).unwrap()[0].to_entry().unwrap(), entry);
            }
        }
}
