//! Produces the tar archive of a stored layer, and remembers which registries have it.
//!
//! These notes are only a cache. Without them, a layer is measured or uploaded again.

use std::fs;
use std::io::{self, Write};

use serde::{Deserialize, Serialize};

use super::DiskStore;
use crate::digest::HashingSink;
use crate::outline::{OUTLINE_FILE, replay};
use crate::pack::write_layer;

/// The digest and size of a layer's uncompressed archive, which is the same every time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LayerArchive {
    pub(crate) digest: String,
    pub(crate) bytes: u64,
    /// `true` if the original archive is reproduced. Otherwise it is packed from the files.
    is_replayed: bool,
}

/// A layer as one repository stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemoteBlob {
    /// Includes the registry, as in `docker.io/library/debian`.
    pub(crate) repository: String,
    pub(crate) media_type: String,
    pub(crate) digest: String,
    pub(crate) size: u64,
    pub(crate) diff_id: String,
}

#[derive(Default, Serialize, Deserialize)]
struct LayerNotes {
    archive: Option<LayerArchive>,
    /// The latest first.
    blobs: Vec<RemoteBlob>,
}

impl DiskStore {
    /// Describes a layer's archive. The first call reads the whole layer.
    pub(crate) fn archive_of(&self, layer: &str) -> io::Result<LayerArchive> {
        if let Some(known) = self.notes(layer).archive {
            return Ok(known);
        }
        let files = self.files_dir(layer);
        let mut measure = HashingSink::default();
        let original = replay(&self.layer_dir(layer).join(OUTLINE_FILE), &files, &mut measure);
        let (mut digest, mut bytes) = measure.finish();
        let is_replayed = original.is_ok_and(|original| original == digest);
        if !is_replayed {
            let mut measure = HashingSink::default();
            write_layer(&files, &mut measure)?;
            (digest, bytes) = measure.finish();
        }
        let archive = LayerArchive { digest, bytes, is_replayed };
        self.update_notes(layer, |notes| notes.archive = Some(archive.clone()));
        Ok(archive)
    }

    /// Like [`Self::archive_of`], but always reads the layer, to notice files that have changed.
    pub(crate) fn measure_again(&self, layer: &str) -> io::Result<LayerArchive> {
        self.update_notes(layer, |notes| notes.archive = None);
        self.archive_of(layer)
    }

    /// Writes the archive that [`Self::archive_of`] describes.
    pub(crate) fn write_archive(&self, layer: &str, out: &mut dyn Write) -> io::Result<()> {
        let files = self.files_dir(layer);
        match self.archive_of(layer)?.is_replayed {
            true => replay(&self.layer_dir(layer).join(OUTLINE_FILE), &files, out).map(drop),
            false => write_layer(&files, out).map(drop),
        }
    }

    pub(crate) fn blobs_of(&self, layer: &str) -> Vec<RemoteBlob> {
        self.notes(layer).blobs
    }

    /// Call this only for a blob whose content this node has verified, because a push relies on it.
    pub(crate) fn remember_blob(&self, layer: &str, blob: RemoteBlob) {
        self.update_notes(layer, |notes| {
            notes.blobs.retain(|known| *known != blob);
            notes.blobs.insert(0, blob);
            notes.blobs.truncate(BLOBS_MAX);
        });
    }

    fn notes(&self, layer: &str) -> LayerNotes {
        let bytes = fs::read(self.layer_dir(layer).join(NOTES_FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn update_notes(&self, layer: &str, change: impl FnOnce(&mut LayerNotes)) {
        let _change = self.lock_changes();
        let mut notes = self.notes(layer);
        change(&mut notes);
        let path = self.layer_dir(layer).join(NOTES_FILE);
        if let Err(error) = safefs::write_volatile_record(&path, &notes) {
            tracing::debug!(layer, %error, "cannot save a layer's metadata");
        }
    }
}

const NOTES_FILE: &str = "notes.json";

/// Each remembered blob may cost a push one request.
const BLOBS_MAX: usize = 8;
