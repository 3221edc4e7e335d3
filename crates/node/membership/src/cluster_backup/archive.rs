//! A one-off backup with images, as a single file.
//!
//! It has a text header and then frames, each a line `NAME LENGTH` followed by that many bytes: the
//! backup of the state, the parts of the layers, and the catalog, which marks the end. A backup
//! without images is just the backup of the state.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use pki::DataKey;
use store::export::open_part;

use super::catalog::{CATALOG, Catalog};

const MAGIC: &[u8] = b"shoal-swarm-backup 2\n";
const STATE: &str = "state";
/// Several times the state of the largest cluster, which is the largest frame.
const FRAME_BYTES_MAX: u64 = 2 << 30;
const LINE_BYTES_MAX: u64 = 4_096;
const HEADER_LINES_MAX: usize = 32;
/// Terabytes of layers.
const FRAMES_MAX: usize = 1_000_000;

/// A file that is being restored. All calls block.
pub(super) struct Archive {
    file: File,
    key: DataKey,
    /// The offset and length of each frame.
    frames: BTreeMap<String, (u64, u64)>,
    /// The header is the one that the state has, and the last frame ends with the file.
    is_well_formed: bool,
}

/// Returns the beginning of an archive, given the backup of the state.
pub(super) fn opening(state: &[u8]) -> Bytes {
    [MAGIC, header_fields(state), &frame(STATE, state)].concat().into()
}

pub(super) fn frame(name: &str, content: &[u8]) -> Bytes {
    [format!("{name} {}\n", content.len()).as_bytes(), content].concat().into()
}

/// The header of a backup of the state, without its first line.
fn header_fields(state: &[u8]) -> &[u8] {
    let end = state.windows(2).position(|pair| pair == b"\n\n").map_or(0, |at| at + 2);
    state.get(MAGIC.len()..end).unwrap_or_default()
}

impl Archive {
    /// Returns the backup of the state, and the archive if the file is one.
    pub(super) fn open(mut file: File, key: DataKey) -> io::Result<(Vec<u8>, Option<Self>)> {
        let size = file.metadata()?.len();
        file.rewind()?;
        let mut reader = BufReader::new(&file);
        if read_line(&mut reader)? != MAGIC {
            return Ok((read_at(&file, (0, size))?, None));
        }

        let mut fields = Vec::new();
        for _ in 0..HEADER_LINES_MAX {
            if !fields.ends_with(b"\n\n") {
                fields.extend(read_line(&mut reader)?);
            }
        }

        let mut frames = BTreeMap::new();
        let mut end = 0;
        while let Some((name, length)) = parse_frame_line(&read_line(&mut reader)?) {
            let offset = reader.stream_position()?;
            end = offset + u64::from(length);
            if end > size || frames.len() == FRAMES_MAX {
                break;
            }
            frames.insert(name, (offset, length.into()));
            reader.seek_relative(length.into())?;
        }

        let state = read_at(&file, *frames.get(STATE).ok_or_else(damaged)?)?;
        let is_well_formed = end == size && fields == header_fields(&state);
        Ok((state, Some(Self { file, key, frames, is_well_formed })))
    }

    pub(super) fn read(&self, part: &str) -> io::Result<Vec<u8>> {
        let sealed = read_at(&self.file, *self.frames.get(part).ok_or_else(damaged)?)?;
        open_part(&self.key, part, sealed).map_err(|_| damaged())
    }

    /// Fails if anything but the state was modified or cut off. The state is checked on import.
    pub(super) fn verify(&self) -> io::Result<()> {
        if !self.is_well_formed {
            return Err(damaged());
        }
        let catalog: Catalog = serde_json::from_slice(&self.read(CATALOG)?)?;
        let mut parts = catalog.layers.keys().flat_map(|digest| catalog.parts_of(digest));
        parts.try_for_each(|part| self.read(&part).map(drop))
    }
}

fn read_line(reader: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    reader.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    Ok(line)
}

fn parse_frame_line(line: &[u8]) -> Option<(String, u32)> {
    let (name, length) = str::from_utf8(line).ok()?.strip_suffix('\n')?.split_once(' ')?;
    Some((name.to_owned(), length.parse().ok()?))
}

fn read_at(file: &File, (offset, length): (u64, u64)) -> io::Result<Vec<u8>> {
    if length > FRAME_BYTES_MAX {
        return Err(damaged());
    }
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file is damaged or incomplete")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_backup::seal;

    #[test]
    fn any_change_to_an_archive_is_noticed() {
        let key = DataKey::from_bytes([7; 32]);
        let state = b"shoal-swarm-backup 1\nepoch 1\n\nsealed";
        let part = |name, plain: &[u8]| frame(name, &seal(&key, name, plain).unwrap());
        let catalog = part(CATALOG, br#"{"images":{},"layers":{"a":1}}"#);
        let whole = [opening(state), part("a-0", b"layer"), catalog].concat();
        let is_accepted = |bytes: &[u8]| {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(bytes, 0).unwrap();
            Archive::open(file, key.clone()).is_ok_and(|(found, archive)| {
                found == state && archive.is_none_or(|archive| archive.verify().is_ok())
            })
        };

        assert!(is_accepted(&whole) && is_accepted(state));
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert!(!is_accepted(&changed) && !is_accepted(&whole[..at]), "{at}");
        }
    }
}
