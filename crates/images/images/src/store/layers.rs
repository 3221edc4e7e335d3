//! Adds layers to the store, and decides what they are named.
//!
//! A self-contained layer is stored once and shared by all images. A layer that depends on those
//! below it is stored once per chain of lower layers, and gets its name only after all of them are
//! stored.

use std::any::Any;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use registry::digest_of;
use tokio::sync::OwnedMutexGuard;

use super::{DiskStore, FILES_DIR, create_dir_with_mode, remove_or_warn};
use crate::apply::apply_layer;
use crate::digest::HashingSink;
use crate::disk_space::free_bytes;
use crate::error::{ImageError, io_failed, refused};
use crate::pack::write_layer;
use crate::unpack::{LowerDependencies, unpack_with_outline};

/// A layer at its position in one image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LayerPosition {
    /// The digest of its uncompressed archive.
    pub(crate) diff_id: String,
    /// Its name if it doesn't depend on lower layers. `None` if the image has the same layer
    /// further down, because overlayfs rejects a repeated directory.
    shared_name: Option<String>,
    /// Its name if it depends on the layers below it.
    chained_name: String,
}

/// Computes the positions of an image's layers from their digests, lowest first.
pub(crate) fn layer_positions(diff_ids: &[String]) -> Vec<LayerPosition> {
    let mut chain = String::from(CHAINED_NAMING_VERSION);
    let position = |(at, diff_id): (usize, &String)| {
        // The chained name covers this layer and all below it, like an OCI chain ID.
        chain = digest_of(format!("{chain} {diff_id}").as_bytes());
        // overlayfs rejects the same lower directory twice, so a repeated layer cannot share its
        // name.
        let is_new = !diff_ids[..at].contains(diff_id);
        LayerPosition {
            diff_id: diff_id.clone(),
            shared_name: is_new
                .then(|| digest_of(format!("{NAMING_VERSION} alone {diff_id}").as_bytes())),
            chained_name: chain.clone(),
        }
    };
    diff_ids.iter().enumerate().map(position).collect()
}

impl LayerPosition {
    /// The names under which a verified layer for this position is stored.
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.shared_name.iter().chain([&self.chained_name])
    }

    /// The position of a lowest layer, with the name that format 3 gave to one from another node.
    #[cfg(test)]
    pub(super) fn of_format_3(diff_id: &str) -> Self {
        let chained_name = digest_of(format!("{NAMING_VERSION} {diff_id}").as_bytes());
        Self { diff_id: diff_id.to_owned(), shared_name: None, chained_name }
    }
}

/// A layer that is in the store under its final name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredLayer {
    pub(crate) name: String,
    pub(crate) bytes: u64,
}

/// An unpacked layer that has no name yet. Dropping it discards the layer.
#[derive(Debug)]
pub(crate) struct StagedLayer {
    ingest: PathBuf,
    trash: PathBuf,
    needs: LowerDependencies,
    bytes: u64,
    /// Released once the layer has its name or is in the trash.
    gc_guard: Option<SharedGcGuard>,
}

/// Postpones garbage collection until the last clone is dropped.
pub(crate) type SharedGcGuard = Arc<dyn Any + Send + Sync>;

impl StagedLayer {
    pub(crate) fn hold(mut self, held: SharedGcGuard) -> Self {
        self.gc_guard = Some(held);
        self
    }
}

impl Drop for StagedLayer {
    fn drop(&mut self) {
        let name = self.ingest.file_name().unwrap_or_default();
        match fs::rename(&self.ingest, self.trash.join(name)) {
            Ok(()) => {}
            // It has a name now.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(_) => remove_or_warn(&self.ingest),
        }
    }
}

impl DiskStore {
    /// Returns the layer for this position, if it is stored.
    pub(crate) fn find_layer(&self, position: &LayerPosition) -> Option<StoredLayer> {
        let known = self.known();
        let kept = |name: &String| {
            Some(StoredLayer { name: name.clone(), bytes: *known.layers.get(name)? })
        };
        position.names().find_map(kept)
    }

    /// Returns the size of all layers that belong to images, counting each once.
    pub(crate) fn layers_size(&self) -> u64 {
        let known = self.known();
        let all: BTreeSet<&String> =
            known.images.values().flat_map(|image| &image.layers).collect();
        all.into_iter().filter_map(|name| known.layers.get(name)).sum()
    }

    /// Call this before fetching layers that need at least `bytes`.
    pub(crate) fn check_disk_space(&self, bytes: u64) -> Result<(), ImageError> {
        let free = free_bytes(&self.data_dir)
            .map_err(io_failed("cannot check the free disk space", &self.data_dir))?;
        if bytes > free {
            return Err(ImageError::NoSpace { path: self.data_dir.clone() });
        }
        Ok(())
    }

    /// Waits until no other task is fetching this layer.
    pub(crate) async fn lock_layer(&self, position: &LayerPosition) -> OwnedMutexGuard<()> {
        let guard = {
            let mut turns = self.layer_locks.lock();
            turns.retain(|_, guard| Arc::strong_count(guard) > 1);
            Arc::clone(turns.entry(position.chained_name.clone()).or_default())
        };
        guard.lock_owned().await
    }

    /// Unpacks a layer, and fails unless its uncompressed digest matches the position. `check` runs
    /// after the archive has been read to its end, and may still reject it.
    pub(crate) fn unpack(
        &self,
        position: &LayerPosition,
        archive: &mut dyn io::Read,
        check: impl FnOnce() -> Result<(), ImageError>,
    ) -> Result<StagedLayer, ImageError> {
        let (staged, diff_id) = self.unpack_named(archive, &position.diff_id)?;
        check()?;
        if diff_id != position.diff_id {
            let words =
                format!("its digest is {diff_id}, but the image expects {}", position.diff_id);
            return Err(refused("cannot unpack a layer", words));
        }
        Ok(staged)
    }

    /// Unpacks a layer whose digest is not known yet, and also returns that digest.
    pub(crate) fn unpack_any(
        &self,
        archive: &mut dyn io::Read,
    ) -> Result<(StagedLayer, String), ImageError> {
        self.unpack_named(archive, "the archive")
    }

    fn unpack_named(
        &self,
        archive: &mut dyn io::Read,
        name: &str,
    ) -> Result<(StagedLayer, String), ImageError> {
        let mut staged = StagedLayer {
            ingest: self.ingest_path()?,
            trash: self.trash_dir(),
            needs: LowerDependencies::default(),
            bytes: 0,
            gc_guard: None,
        };
        let files = staged.ingest.join(FILES_DIR);
        create_dir_with_mode(&files, 0o755).map_err(io_failed("cannot unpack a layer", &files))?;
        let unpacked =
            unpack_with_outline(archive, &files).map_err(|error| match error.kind() {
                // These are faults of the archive, not of the disk.
                io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                    refused("cannot unpack a layer", format!("{name}: {}", base::chain(&error)))
                }
                _ => io_failed("cannot unpack a layer", &self.data_dir)(error),
            })?;
        staged.needs = unpacked.needs;
        staged.bytes = unpacked.bytes;
        Ok((staged, unpacked.diff_id))
    }

    /// The digest of a layer's archive as it would be saved.
    pub(crate) fn digest_of_layer(&self, name: &str) -> Result<String, ImageError> {
        let files = self.files_dir(name);
        let mut measure = HashingSink::default();
        write_layer(&files, &mut measure).map_err(io_failed("cannot read a layer", &files))?;
        Ok(measure.finish().0)
    }

    /// Turns an overlay's upper directory into a layer, and also returns its digest.
    pub(crate) fn adopt(&self, upper: &Path) -> Result<(StagedLayer, String), ImageError> {
        let ingest = self.ingest_path()?;
        let trash = self.trash_dir();
        let mut staged = StagedLayer {
            ingest,
            trash,
            needs: LowerDependencies::default(),
            bytes: 0,
            gc_guard: None,
        };
        let files = staged.ingest.join(FILES_DIR);
        let mut measure = HashingSink::default();
        staged.bytes = fs::rename(upper, &files)
            .and_then(|()| write_layer(&files, &mut measure))
            .map_err(io_failed("cannot store a layer", &self.data_dir))?;
        Ok((staged, measure.finish().0))
    }

    /// Syncs and records the layers that have a name.
    pub(crate) fn sync_layers(&self) -> Result<(), ImageError> {
        self.sync_files()?;
        let _change = self.lock_changes();
        self.write(&[], &[], &self.known().layers)
    }

    /// Syncs all layers at once. Without this, a power cut could leave empty files under a valid
    /// name.
    pub(super) fn sync_files(&self) -> Result<(), ImageError> {
        let dir = self.layers_dir();
        fs::File::open(&dir)
            .and_then(|dir| nix::unistd::syncfs(&dir).map_err(io::Error::from))
            .map_err(io_failed("cannot sync the layers", &dir))
    }

    /// Returns the total size of these layers.
    pub(crate) fn size_of(&self, layers: &[String]) -> u64 {
        let known = self.known();
        layers.iter().filter_map(|name| known.layers.get(name)).sum()
    }

    /// Stores a self-contained layer. Any other layer is handed back, and has to wait for those
    /// below it.
    pub(crate) fn store_if_independent(
        &self,
        position: &LayerPosition,
        staged: StagedLayer,
    ) -> Result<Result<StoredLayer, StagedLayer>, ImageError> {
        match &position.shared_name {
            Some(name) if staged.needs.is_empty() => self.store_as(name, &staged).map(Ok),
            _ => Ok(Err(staged)),
        }
    }

    /// Applies a layer on top of `below`, the names of the lower layers from the bottom up, and
    /// stores it.
    pub(crate) fn store_on(
        &self,
        position: &LayerPosition,
        mut staged: StagedLayer,
        below: &[String],
    ) -> Result<StoredLayer, ImageError> {
        let below: Vec<PathBuf> = below.iter().map(|name| self.files_dir(name)).collect();
        let needs = std::mem::take(&mut staged.needs);
        apply_layer(&staged.ingest.join(FILES_DIR), needs, &below)
            .map_err(io_failed("cannot finalize a layer", &self.data_dir))?;
        self.store_as(&position.chained_name, &staged)
    }

    fn store_as(&self, name: &str, staged: &StagedLayer) -> Result<StoredLayer, ImageError> {
        let target = self.layer_dir(name);
        let step = io_failed("cannot store a layer", &target);
        self.create_link(name).map_err(&step)?;
        // Another thread may have stored it first.
        if let Err(error) = fs::rename(&staged.ingest, &target)
            && !target.exists()
        {
            return Err(step(error));
        }
        self.known().layers.insert(name.to_owned(), staged.bytes);
        Ok(StoredLayer { name: name.to_owned(), bytes: staged.bytes })
    }

    fn trash_dir(&self) -> PathBuf {
        self.data_dir.join(Path::new(super::TRASH_DIR))
    }
}

/// The version of the unpacking rules. It is hashed into each layer's name, so that a layer that
/// was unpacked by other rules has another name.
const NAMING_VERSION: &str = "settled-1";
/// The version for layers that are named after those below them. Format 3 stored unverified content
/// from other nodes under such names, so none of its names may satisfy a pull. Self-contained
/// layers have always been verified.
const CHAINED_NAMING_VERSION: &str = "settled-2";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_layer_gets_its_shared_name_only_once() {
        let ids = ["a", "b", "a", "a"].map(str::to_owned);
        let all = layer_positions(&ids);
        assert_eq!(all[0].shared_name, layer_positions(&ids[..1])[0].shared_name);
        assert_eq!(all.iter().filter(|position| position.shared_name.is_some()).count(), 2);
        let mut chained: Vec<&String> = all.iter().map(|position| &position.chained_name).collect();
        chained.dedup();
        assert_eq!(chained.len(), 4);
        assert_eq!(all[..2], layer_positions(&ids[..2]), "what is above does not count");
    }
}
