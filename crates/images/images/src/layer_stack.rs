//! Gives the builder stacks of layers that are not images yet.
//!
//! A [`LayerStack`] pins its layers against garbage collection. The files that a build step wrote
//! become a layer with a single rename, under the same name that a pull of that layer would use.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use interfaces::runtime::{BoxStream, ImageRecord};
use parking_lot::Mutex;
use registry::digest_of;
use registry::{DOCUMENT_BYTES_MAX, ImageConfig, LAYERS_MAX};
use safefs::Root;
use serde::{Deserialize, Serialize};

use crate::ImageStore;
use crate::chunks::stream_from_writer;
use crate::error::{ImageError, blocking, invalid, io_failed, refused};
use crate::gc::{collect_now, pause_gc};
use crate::pack::{Subtree, write_subtree_with_time};
use crate::store::layers::layer_positions;
use crate::{StackImage, StoredImage, disk_space};

/// A layer in a [`LayerStack`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildLayer {
    /// The layer's name in the store.
    pub name: String,
    pub diff_id: String,
}

/// A list of layers, lowest first. They are not deleted while any clone of it exists.
#[derive(Clone, Debug, Default)]
pub struct LayerStack(Arc<Vec<BuildLayer>>);

/// All layer stacks that have been handed out.
#[derive(Debug, Default)]
pub(crate) struct Pins(Mutex<Vec<Weak<Vec<BuildLayer>>>>);

/// A temporary directory. It is deleted when this is dropped, or else at the next start.
#[derive(Debug)]
pub struct ScratchDir(PathBuf);

impl LayerStack {
    #[must_use]
    pub fn layers(&self) -> &[BuildLayer] {
        &self.0
    }

    #[must_use]
    pub fn diff_ids(&self) -> Vec<String> {
        self.0.iter().map(|layer| layer.diff_id.clone()).collect()
    }

    /// Returns the names of the layers in the store, lowest first.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.0.iter().map(|layer| layer.name.clone()).collect()
    }
}

impl Pins {
    pub(crate) fn held(&self) -> std::collections::BTreeSet<String> {
        let all = self.0.lock();
        all.iter().filter_map(Weak::upgrade).flat_map(|layers| LayerStack(layers).names()).collect()
    }

    /// The caller must hold off garbage collection.
    fn add(&self, layers: Vec<BuildLayer>) -> Result<LayerStack, ImageError> {
        if layers.len() > LAYERS_MAX {
            return Err(refused(STEP, registry::too_many_layers()));
        }
        Ok(self.add_any(layers))
    }

    fn add_any(&self, layers: Vec<BuildLayer>) -> LayerStack {
        let layers = Arc::new(layers);
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|pin| pin.strong_count() > 0);
        }
        all.push(Arc::downgrade(&layers));
        LayerStack(layers)
    }
}

impl ScratchDir {
    /// Takes ownership of `path`, so that it is deleted on drop.
    #[must_use]
    pub fn adopt(path: PathBuf) -> Self {
        Self(path)
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if let Ok(handle) = tokio::runtime::Handle::try_current() {
            handle.spawn_blocking(move || safefs::remove(&path));
        }
    }
}

impl ImageStore {
    /// Turns the overlay's upper directory in `dir` into the next layer on top of `base`. Blocks.
    /// The caller must hold off garbage collection.
    pub fn stack_upper(
        &self,
        dir: &Path,
        lower: &LayerStack,
        base: &LayerStack,
    ) -> Result<LayerStack, ImageError> {
        let upper = dir.join("upper");
        // Its time is that of the step, and would make equal layers differ.
        let reset = File::open(&upper).and_then(|root| root.set_modified(std::time::UNIX_EPOCH));
        reset.map_err(io_failed(STEP, &upper))?;
        let (staged, diff_id) = self.inner.disk.adopt(&upper)?;
        let position = layer_positions(&[base.diff_ids(), vec![diff_id.clone()]].concat())
            .pop()
            .expect("one was added");
        let alone = if lower.0.is_empty() {
            self.inner.disk.store_if_independent(&position, staged)?
        } else {
            Err(staged)
        };
        let kept = alone.or_else(|staged| self.inner.disk.store_on(&position, staged, &[]))?;
        self.inner.pins.add([base.layers(), &[BuildLayer { name: kept.name, diff_id }]].concat())
    }

    /// Protects the layers from garbage collection, and fails if one is already gone.
    pub fn pin(&self, layers: Vec<BuildLayer>) -> BoxFuture<'_, Result<LayerStack, ImageError>> {
        Box::pin(async move {
            let _kept = pause_gc(&self.inner).await;
            let stack = self.inner.pins.add(layers)?;
            self.inner.disk.layer_links(&stack.names()).map(|_| stack)
        })
    }

    pub fn pin_image<'a>(
        &'a self,
        reference: &'a str,
    ) -> BoxFuture<'a, Result<LayerStack, ImageError>> {
        Box::pin(async move {
            let image = self.inner.image(reference)?;
            let diff_ids = ImageConfig::parse(image.config_json.as_bytes())?.rootfs.diff_ids;
            let layers = image.layers.into_iter().zip(diff_ids);
            self.pin(layers.map(|(name, diff_id)| BuildLayer { name, diff_id }).collect()).await
        })
    }

    pub fn scratch(&self) -> Result<ScratchDir, ImageError> {
        self.inner.disk.ingest_path().map(ScratchDir)
    }

    /// Pins any number of layers that are already pinned elsewhere. The result can't be mounted.
    #[must_use]
    pub fn pin_unrelated(&self, layers: Vec<BuildLayer>) -> LayerStack {
        self.inner.pins.add_any(layers)
    }

    /// Pins layers while the caller holds off garbage collection.
    pub(crate) fn pin_held(&self, layers: Vec<BuildLayer>) -> Result<LayerStack, ImageError> {
        self.inner.pins.add(layers)
    }

    /// Records the variants of one image under these fully qualified names. Returns the variant
    /// that has the names.
    pub fn record_image(
        &self,
        variants: Vec<StackImage>,
        names: Vec<String>,
    ) -> BoxFuture<'_, Result<ImageRecord, ImageError>> {
        Box::pin(async move {
            let images = self.records_of(&variants)?;
            let store = Arc::clone(&self.inner.disk);
            let is_named = |known: &StoredImage| {
                known.variants.is_empty() && names.iter().all(|it| known.references.contains(it))
            };
            if let [only] = &images[..]
                && let Some(known) = store.find(&only.id)?.filter(is_named)
            {
                return Ok(known.to_record());
            }
            blocking(STEP, move || {
                let added = store.add_variants(images, names, Vec::new());
                drop(variants);
                Ok(added?.to_record())
            })
            .await
        })
    }

    pub(crate) fn image_of(
        &self,
        config_json: String,
        stack: &LayerStack,
    ) -> Result<StoredImage, ImageError> {
        if config_json.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(invalid(
                "image configuration",
                format!("more than {DOCUMENT_BYTES_MAX} bytes"),
            ));
        }
        let config = ImageConfig::parse_any_depth(config_json.as_bytes())?;
        let layers = stack.names();
        Ok(StoredImage {
            variants: BTreeMap::new(),
            id: digest_of(config_json.as_bytes()),
            references: Vec::new(),
            digests: Vec::new(),
            created_ms: config.created_ms(),
            architecture: config.architecture,
            os: config.os,
            size_bytes: self.inner.disk.size_of(&layers),
            config_json,
            layers,
        })
    }

    /// Syncs all layers to disk, including those that belong to no image. Blocks.
    pub fn sync_layers(&self) -> Result<(), ImageError> {
        self.inner.disk.sync_layers()
    }

    /// Deletes unused layers. During a pull, this is postponed until the pull ends. Blocks.
    pub fn collect_garbage(&self) {
        collect_now(&self.inner);
    }

    #[must_use]
    pub fn layer_bytes(&self, layer: &BuildLayer) -> u64 {
        self.inner.disk.size_of(std::slice::from_ref(&layer.name))
    }

    /// Returns the names of the layers that belong to an image.
    #[must_use]
    pub fn layers_of_images(&self) -> std::collections::BTreeSet<String> {
        self.inner.disk.list().into_iter().flat_map(|image| image.layers).collect()
    }

    /// Returns how many bytes may still be written to the data directory.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        disk_space::free_bytes(&self.inner.data_dir).unwrap_or_default()
    }
}

/// Streams a directory as a tar archive. With `epoch`, every file gets that time, in seconds.
pub fn pack_directory(dir: &Path, epoch: Option<u32>) -> io::Result<BoxStream<io::Result<Bytes>>> {
    let part = Subtree::whole(Root::open(dir)?);
    Ok(stream_from_writer(Box::new(move |out| {
        write_subtree_with_time(&part, epoch.map(i64::from), out)
    })))
}

const STEP: &str = "cannot create a layer";
