//! Adds blobs to a repository: fills packs, uploads them, and writes index files for them.
//!
//! Trees and data share no pack. A blob counts as present only in a pack that is not known to be
//! damaged, so damaged data is uploaded again.

use std::collections::BTreeMap;
use std::io;

use crate::crypto::ContentId;
use crate::index::{Blob, BlobKey, BlobKind, INDEX, Index, IndexFile, Pack, pack_path};
use crate::target::FILE_BYTES_MAX;
use crate::{Repository, invalid_data};

pub(crate) struct BlobWriter<'a> {
    repository: &'a Repository,
    /// Includes the packs that were uploaded here.
    pub(crate) index: Index,
    /// The packs that are being filled, by kind.
    open: [(Vec<u8>, BTreeMap<ContentId, Blob>); 2],
    unindexed: Vec<Pack>,
    pub(crate) added_bytes: u64,
}

impl<'a> BlobWriter<'a> {
    pub(crate) fn new(repository: &'a Repository, index: Index) -> Self {
        Self { repository, index, open: Default::default(), unindexed: Vec::new(), added_bytes: 0 }
    }

    /// Reads one blob. A pack that turns out to be damaged is marked as such in the index.
    pub(crate) fn get(&mut self, key: BlobKey) -> io::Result<Vec<u8>> {
        let (bytes, blobs) = &self.open[key.0 as usize];
        if let Some(blob) = blobs.get(&key.1) {
            let range = blob.range();
            return blob
                .open(&self.repository.key, &bytes[range.start as usize..range.end as usize]);
        }
        let lacking = || invalid_data(format!("blob {} is missing from the repository", key.1));
        let (pack, blob) = self.index.places(key).next().ok_or_else(lacking)?;
        let path = pack_path(pack);
        let sealed = self.repository.target.get(&path, Some(blob.range()))?;
        let plain =
            self.repository.target.with_path(&path, blob.open(&self.repository.key, &sealed));
        plain.inspect_err(|_| _ = self.index.damaged.insert(pack))
    }

    /// Adds a blob unless the repository has it.
    pub(crate) fn put(&mut self, kind: BlobKind, plain: &[u8]) -> io::Result<ContentId> {
        let id = ContentId::of(plain);
        let is_open = self.open[kind as usize].1.contains_key(&id);
        if !is_open && self.index.intact_pack((kind, id)).is_none() {
            self.add((kind, id), plain)?;
        }
        Ok(id)
    }

    /// Adds a blob that is not in an open pack yet.
    pub(crate) fn add(&mut self, (kind, id): BlobKey, plain: &[u8]) -> io::Result<()> {
        if plain.len() as u64 > FILE_BYTES_MAX {
            return Err(invalid_data("a directory has too many entries"));
        }
        let sealed = self.repository.key.seal(&zstd::bulk::compress(plain, 1)?)?;
        let (bytes, blobs) = &mut self.open[kind as usize];
        let blob = Blob {
            id,
            kind,
            offset: bytes.len() as u32,
            length: sealed.len() as u32,
            uncompressed_length: Some(plain.len() as u32),
        };
        bytes.extend_from_slice(&sealed);
        blobs.insert(id, blob);
        if bytes.len() >= PACK_BYTES || blobs.len() >= INDEX_BLOBS {
            self.close_pack(kind)?;
        }
        Ok(())
    }

    /// Names a pack in the next index file.
    pub(crate) fn list_pack(&mut self, pack: Pack) -> io::Result<()> {
        self.unindexed.push(pack);
        let count: usize = self.unindexed.iter().map(|pack| pack.blobs.len()).sum();
        if count >= INDEX_BLOBS { self.write_index() } else { Ok(()) }
    }

    /// Uploads everything that has been added.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.close_pack(BlobKind::Data)?;
        self.close_pack(BlobKind::Tree)?;
        if self.unindexed.is_empty() { Ok(()) } else { self.write_index() }
    }

    fn write_index(&mut self) -> io::Result<()> {
        let packs = Some(std::mem::take(&mut self.unindexed));
        let id = self.repository.put_document(INDEX, &IndexFile { packs })?;
        self.repository.document::<IndexFile>(INDEX, id).map(drop)
    }

    fn close_pack(&mut self, kind: BlobKind) -> io::Result<()> {
        let (mut bytes, blobs) = std::mem::take(&mut self.open[kind as usize]);
        if blobs.is_empty() {
            return Ok(());
        }
        let mut blobs: Vec<Blob> = blobs.into_values().collect();
        blobs.sort_by_key(|blob| blob.offset);
        let header: Vec<u8> = blobs.iter().flat_map(Blob::header_entry).collect();
        let header = self.repository.key.seal(&header)?;
        bytes.extend_from_slice(&header);
        bytes.extend((header.len() as u32).to_le_bytes());
        let pack = Pack { id: ContentId::of(&bytes), blobs };
        let size = bytes.len() as u64;
        self.repository.target.put(&pack_path(pack.id), bytes)?;
        self.added_bytes += size;
        self.index.add(pack.clone(), size);
        self.list_pack(pack)
    }
}

/// The pack size that restic uses.
const PACK_BYTES: usize = 16 * 1024 * 1024;

/// An index file is written after this many blobs, which limits what an interrupted backup has to
/// upload again.
const INDEX_BLOBS: usize = 4_096;
