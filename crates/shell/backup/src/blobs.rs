//! Blobs, the packs that hold them, and the index.
//!
//! Owns: their bytes. Does not know: which blobs belong together.
//! Invariant: a blob is returned only if it has its ID. Trees and data share no pack.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use crate::crypto::Id;
use crate::repository::{INDEX, ids};
use crate::target::FILE_BYTES_MAX;
use crate::{Repository, bad};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Data = 0,
    Tree = 1,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Blob {
    pub(crate) id: Id,
    #[serde(rename = "type")]
    pub(crate) kind: Kind,
    offset: u32,
    pub(crate) length: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    uncompressed_length: Option<u32>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Pack {
    pub(crate) id: Id,
    pub(crate) blobs: Vec<Blob>,
}

#[derive(Serialize, Deserialize)]
struct IndexFile {
    packs: Option<Vec<Pack>>,
}

/// The blobs of a repository, with those that are being added.
pub(crate) struct Blobs<'a> {
    repository: &'a Repository,
    /// With its pack; `None`: that which is being filled.
    places: BTreeMap<(Kind, Id), (Option<Id>, Blob)>,
    /// The packs that are being filled, by kind.
    open: [(Vec<u8>, Vec<Blob>); 2],
    unindexed: Vec<Pack>,
    pub(crate) added_bytes: u64,
}

/// Files of a repository at the time when its index was read.
pub(crate) struct Inventory {
    pub(crate) index_files: Vec<Id>,
    pub(crate) pack_files: BTreeSet<Id>,
    pub(crate) packs: BTreeMap<Id, Vec<Blob>>,
}

impl<'a> Blobs<'a> {
    pub(crate) fn load(repository: &'a Repository) -> io::Result<(Self, Inventory)> {
        let (index_files, files): (Vec<Id>, Vec<IndexFile>) =
            repository.documents(INDEX)?.into_iter().unzip();
        let pack_files: BTreeSet<Id> = ids(&repository.target, "data")?.into_iter().collect();
        let (mut places, mut packs) = (BTreeMap::new(), BTreeMap::<Id, Vec<Blob>>::new());
        let all = files.into_iter().flat_map(|file| file.packs).flatten();
        // The blobs of a pack that has been lost are saved again.
        for Pack { id, blobs } in all.filter(|pack| pack_files.contains(&pack.id)) {
            places.extend(blobs.iter().map(|blob| ((blob.kind, blob.id), (Some(id), *blob))));
            let known = packs.entry(id).or_default();
            known.extend(blobs);
            known.sort_by_key(|blob| blob.offset);
            known.dedup_by_key(|blob| blob.offset);
        }
        let (open, unindexed) = Default::default();
        let blobs = Self { repository, places, open, unindexed, added_bytes: 0 };
        Ok((blobs, Inventory { index_files, pack_files, packs }))
    }

    /// The pack from which the blob is read, of those that have it.
    pub(crate) fn pack_of(&self, kind: Kind, id: Id) -> Option<Id> {
        self.places.get(&(kind, id))?.0
    }

    pub(crate) fn get(&self, kind: Kind, id: Id) -> io::Result<Vec<u8>> {
        let missing = || bad(format!("the repository lacks blob {id}"));
        let (pack, blob) = self.places.get(&(kind, id)).ok_or_else(missing)?;
        let (start, end) =
            (u64::from(blob.offset), u64::from(blob.offset) + u64::from(blob.length));
        let (path, target) = (pack.map(pack_path).unwrap_or_default(), &self.repository.target);
        let sealed = match pack {
            Some(_) => target.get(&path, Some(start..end))?,
            None => self.open[kind as usize].0[start as usize..end as usize].to_vec(),
        };
        let mut plain = target.about(&path, self.repository.key.open(&sealed))?;
        if let Some(length) = blob.uncompressed_length {
            plain = zstd::bulk::decompress(&plain, FILE_BYTES_MAX.min(length.into()) as usize)?;
        }
        if Id::of(&plain) == id { Ok(plain) } else { Err(bad(format!("blob {id} is damaged"))) }
    }

    /// Adds a blob unless the repository has it.
    pub(crate) fn put(&mut self, kind: Kind, plain: &[u8]) -> io::Result<Id> {
        let id = Id::of(plain);
        if !self.places.contains_key(&(kind, id)) {
            self.add(kind, id, plain)?;
        }
        Ok(id)
    }

    pub(crate) fn add(&mut self, kind: Kind, id: Id, plain: &[u8]) -> io::Result<()> {
        if plain.len() as u64 > FILE_BYTES_MAX {
            return Err(bad("a directory has too many entries"));
        }
        let sealed = self.repository.key.seal(&zstd::bulk::compress(plain, 1)?)?;
        let (bytes, blobs) = &mut self.open[kind as usize];
        let (offset, length) = (bytes.len() as u32, sealed.len() as u32);
        let blob = Blob { id, kind, offset, length, uncompressed_length: Some(plain.len() as u32) };
        bytes.extend_from_slice(&sealed);
        blobs.push(blob);
        self.places.insert((kind, id), (None, blob));
        if bytes.len() >= PACK_BYTES || blobs.len() >= INDEX_BLOBS {
            self.close_pack(kind)?;
        }
        Ok(())
    }

    /// Names a pack in the next file of the index.
    pub(crate) fn index(&mut self, pack: Pack) -> io::Result<()> {
        self.unindexed.push(pack);
        let count: usize = self.unindexed.iter().map(|pack| pack.blobs.len()).sum();
        if count >= INDEX_BLOBS { self.write_index() } else { Ok(()) }
    }

    /// Brings all that was added into the repository.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.close_pack(Kind::Data)?;
        self.close_pack(Kind::Tree)?;
        if self.unindexed.is_empty() { Ok(()) } else { self.write_index() }
    }

    fn write_index(&mut self) -> io::Result<()> {
        let packs = Some(std::mem::take(&mut self.unindexed));
        self.repository.put_document(INDEX, &IndexFile { packs }).map(drop)
    }

    fn close_pack(&mut self, kind: Kind) -> io::Result<()> {
        let ((mut bytes, blobs), mut header) =
            (std::mem::take(&mut self.open[kind as usize]), Vec::new());
        if blobs.is_empty() {
            return Ok(());
        }
        for blob in &blobs {
            // The second bit says that it is compressed.
            header.push(2 | kind as u8);
            header.extend(blob.length.to_le_bytes());
            header.extend(blob.uncompressed_length.unwrap_or(0).to_le_bytes());
            header.extend(blob.id.0);
        }
        let header = self.repository.key.seal(&header)?;
        bytes.extend_from_slice(&header);
        bytes.extend((header.len() as u32).to_le_bytes());
        let id = Id::of(&bytes);
        self.added_bytes += bytes.len() as u64;
        self.repository.target.put(&pack_path(id), bytes)?;
        self.places.extend(blobs.iter().map(|blob| ((kind, blob.id), (Some(id), *blob))));
        self.index(Pack { id, blobs })
    }
}

pub(crate) fn pack_path(id: Id) -> String {
    format!("data/{:02x}/{id}", id.0[0])
}

/// Restic's size.
const PACK_BYTES: usize = 16 * 1024 * 1024;

/// A backup that breaks off has to send at most so many again.
const INDEX_BLOBS: usize = 4_096;
