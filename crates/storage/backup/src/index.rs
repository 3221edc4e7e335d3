//! The index, which says where each blob is stored, and the layout of packs.
//!
//! The index only saves time: every pack ends with a header that lists its blobs, so the contents
//! of a damaged index file can be recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::crypto::{ContentId, MasterKey};
use crate::repository::list_files;
use crate::target::FILE_BYTES_MAX;
use crate::{Repository, invalid_data, parallel};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BlobKind {
    Data = 0,
    Tree = 1,
}

pub(crate) type BlobKey = (BlobKind, ContentId);

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Blob {
    pub(crate) id: ContentId,
    #[serde(rename = "type")]
    pub(crate) kind: BlobKind,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) uncompressed_length: Option<u32>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Pack {
    pub(crate) id: ContentId,
    pub(crate) blobs: Vec<Blob>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct IndexFile {
    pub(crate) packs: Option<Vec<Pack>>,
}

#[derive(Default)]
pub(crate) struct Index {
    /// All index files, including the unreadable ones.
    pub(crate) files: Vec<ContentId>,
    pub(crate) unreadable: Vec<ContentId>,
    /// The size of every pack file, indexed or not.
    pub(crate) sizes: BTreeMap<ContentId, u64>,
    /// The indexed packs that exist.
    pub(crate) packs: BTreeMap<ContentId, Vec<Blob>>,
    /// Packs with a wrong size or wrong contents. Some of their blobs may still be readable.
    pub(crate) damaged: BTreeSet<ContentId>,
    /// Indexed packs that do not exist.
    pub(crate) missing: BTreeSet<ContentId>,
    places: BTreeMap<BlobKey, Vec<(ContentId, Blob)>>,
}

impl Blob {
    pub(crate) fn key(&self) -> BlobKey {
        (self.kind, self.id)
    }

    pub(crate) fn range(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.length)
    }

    pub(crate) fn plain_length(&self) -> u64 {
        let stored = || u64::from(self.length).saturating_sub(SEAL_BYTES);
        self.uncompressed_length.map_or_else(stored, u64::from)
    }

    /// Returns the blob's contents only if they match its ID.
    pub(crate) fn open(&self, key: &MasterKey, sealed: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = key.open(sealed)?;
        if let Some(length) = self.uncompressed_length {
            plain = zstd::bulk::decompress(&plain, FILE_BYTES_MAX.min(length.into()) as usize)?;
        }
        let is_sound =
            ContentId::of(&plain) == self.id && plain.len() as u64 == self.plain_length();
        if is_sound { Ok(plain) } else { Err(invalid_data(format!("blob {} is damaged", self.id))) }
    }

    /// The blob's entry in the header of its pack.
    pub(crate) fn header_entry(&self) -> Vec<u8> {
        let flag = if self.uncompressed_length.is_some() { COMPRESSED } else { 0 };
        let mut entry = vec![flag | self.kind as u8];
        entry.extend(self.length.to_le_bytes());
        entry.extend(self.uncompressed_length.into_iter().flat_map(u32::to_le_bytes));
        entry.extend(self.id.0);
        entry
    }
}

impl Index {
    pub(crate) fn load(repository: &Repository) -> io::Result<Self> {
        let mut documents = repository.documents::<IndexFile>(INDEX)?;
        if documents.has_changed {
            // A prune writes its new index files before it removes the old ones.
            documents = repository.documents(INDEX)?;
        }
        let sizes = list_files(&repository.target, "data")?.into_iter();
        let mut index =
            Self { sizes: sizes.map(|(id, file)| (id, file.size)).collect(), ..Self::default() };
        index.unreadable = documents.unreadable.iter().map(|(id, _)| *id).collect();
        index.files.clone_from(&index.unreadable);
        let mut packs = BTreeMap::<ContentId, Vec<Blob>>::new();
        for (id, _, file) in documents.read {
            index.files.push(id);
            for pack in file.packs.into_iter().flatten() {
                packs.entry(pack.id).or_default().extend(pack.blobs);
            }
        }
        for (id, mut blobs) in packs {
            blobs.sort_by_key(|blob| blob.offset);
            blobs.dedup_by_key(|blob| blob.offset);
            match index.sizes.get(&id) {
                Some(size) => index.add(Pack { id, blobs }, *size),
                None => drop(index.missing.insert(id)),
            }
        }
        Ok(index)
    }

    pub(crate) fn add(&mut self, pack: Pack, size: u64) {
        let stored = |blob: &Blob| u64::from(blob.length) + blob.header_entry().len() as u64;
        if pack.blobs.iter().map(stored).sum::<u64>() + SEAL_BYTES + TRAILER_BYTES != size {
            self.damaged.insert(pack.id);
        }
        for blob in &pack.blobs {
            self.places
                .entry(blob.key())
                .or_insert_with(|| Vec::with_capacity(1))
                .push((pack.id, *blob));
        }
        self.sizes.insert(pack.id, size);
        self.packs.insert(pack.id, pack.blobs);
    }

    /// Adds the packs that no readable index file names, from their own headers.
    pub(crate) fn recover(&mut self, repository: &Repository) -> io::Result<()> {
        let unindexed = self.sizes.iter().filter(|(id, _)| !self.packs.contains_key(id));
        let unindexed: Vec<(ContentId, u64)> = unindexed.map(|(id, size)| (*id, *size)).collect();
        let headers = parallel::map(&unindexed, |(id, size)| read_header(repository, *id, *size))?;
        for ((id, size), blobs) in unindexed.into_iter().zip(headers) {
            blobs.into_iter().for_each(|blobs| self.add(Pack { id, blobs }, size));
        }
        Ok(())
    }

    /// Every place of a blob, those in damaged packs last.
    pub(crate) fn places(&self, key: BlobKey) -> impl Iterator<Item = (ContentId, Blob)> + '_ {
        let all = self.places.get(&key).into_iter().flatten().copied();
        let sound = all.clone().filter(|(pack, _)| !self.damaged.contains(pack));
        sound.chain(all.filter(|(pack, _)| self.damaged.contains(pack)))
    }

    /// A pack that has the blob and is not known to be damaged.
    pub(crate) fn intact_pack(&self, key: BlobKey) -> Option<ContentId> {
        self.places(key).next().map(|(pack, _)| pack).filter(|pack| !self.damaged.contains(pack))
    }
}

/// Returns `None` if the pack is missing, or its header is damaged.
fn read_header(repository: &Repository, id: ContentId, size: u64) -> io::Result<Option<Vec<Blob>>> {
    let path = pack_path(id);
    let Some(end) = size.checked_sub(TRAILER_BYTES) else { return Ok(None) };
    let trailer = repository.target.find(&path, Some(end..size))?;
    let length = trailer.and_then(|trailer| trailer.try_into().ok()).map(u32::from_le_bytes);
    let start = length.and_then(|length| end.checked_sub(length.into()));
    let Some(start) = start.filter(|start| *start < end) else { return Ok(None) };
    let sealed = repository.target.find(&path, Some(start..end))?;
    Ok(sealed.and_then(|sealed| parse_header(&repository.key.open(&sealed).ok()?)))
}

fn parse_header(mut header: &[u8]) -> Option<Vec<Blob>> {
    fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
        let (first, rest) = bytes.split_first_chunk()?;
        *bytes = rest;
        Some(*first)
    }
    let mut blobs = Vec::new();
    let mut offset = 0_u32;
    while let Some([flags]) = take(&mut header) {
        let kind = *[BlobKind::Data, BlobKind::Tree].get(usize::from(flags & !COMPRESSED))?;
        let length = u32::from_le_bytes(take(&mut header)?);
        let uncompressed_length = match flags & COMPRESSED {
            0 => None,
            _ => Some(u32::from_le_bytes(take(&mut header)?)),
        };
        blobs.push(Blob {
            id: ContentId(take(&mut header)?),
            kind,
            offset,
            length,
            uncompressed_length,
        });
        offset = offset.checked_add(length)?;
    }
    Some(blobs)
}

pub(crate) fn pack_path(id: ContentId) -> String {
    format!("data/{:02x}/{id}", id.0[0])
}

pub(crate) const INDEX: &str = "index";

/// The bit of a header entry that marks a compressed blob.
const COMPRESSED: u8 = 2;
/// Encryption adds an IV and a MAC.
const SEAL_BYTES: u64 = 32;
/// A pack ends with the length of its header.
const TRAILER_BYTES: u64 = 4;
