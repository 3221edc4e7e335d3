//! Stores the images of one node, and pulls, pushes, loads and saves them.
//!
//! [`ImageStore`] is the handle to everything in the data directory's `layers`, `ingest`, `trash`
//! and `images.redb`. It learns which images and layers are in use through [`ImageUsers`], and
//! otherwise knows nothing about containers.
//!
//! Three rules make the store safe against crashes. A layer's directory gets its final name only
//! when it is complete. An image is recorded only after all of its layers have been synced to disk.
//! At startup, anything that is not recorded is deleted.

mod apply;
mod archive;
pub mod chunks;
mod commit;
mod compression;
pub mod copies;
pub mod diff;
mod digest;
mod disk_space;
mod disk_usage;
mod encoding;
mod error;
mod export;
pub mod extract;
#[doc(hidden)]
pub mod fuzzing;
mod gc;
pub mod id_shift;
mod image;
pub mod init_layer;
mod layer_stack;
mod layout;
mod load;
mod manage;
mod merged_layers;
mod metadata;
mod outline;
pub mod pack;
pub mod platform;
mod pull;
mod pull_order;
mod push;
mod reference;
mod save;
mod spare_space;
mod store;
mod tar;
mod transfer;
mod unpack;
pub mod whiteout;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use registry::{DocumentCache, RegistryClient};

pub use crate::commit::{ImageDraft, NewImage};
pub use crate::disk_usage::DiskUsage;
pub use crate::encoding::{Encoding, LayerCompression};
pub use crate::error::ImageError;
pub use crate::gc::GcGuard;
pub use crate::image::StoredImage;
use crate::layer_stack::Pins;
pub use crate::layer_stack::{BuildLayer, LayerStack, ScratchDir, pack_directory};
pub use crate::layout::{Layout, StackImage};
pub use crate::push::PushItem;
use crate::store::DiskStore;
pub use crate::transfer::{FetchLayer, ImageOffer, OfferedLayer};

/// Tells the store which images and layers must not be deleted.
pub trait ImageUsers: Debug + Send + Sync {
    /// Returns the layers that containers need, even if their image has been removed.
    fn layers_in_use(&self) -> BTreeSet<String>;

    /// Returns a container that was created from the image, preferably a running one.
    fn container_using(&self, image_id: &str) -> Option<ImageUser>;
}

/// A container that uses an image.
#[derive(Clone, Debug)]
pub struct ImageUser {
    pub name: String,
    pub is_running: bool,
}

/// The images of one node. Clones share the same store.
#[derive(Clone, Debug)]
pub struct ImageStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    data_dir: PathBuf,
    disk: Arc<DiskStore>,
    registry: RegistryClient,
    users: Arc<dyn ImageUsers>,
    gc: gc::GcScheduler,
    pins: Pins,
    /// Lets one push at a time write a given layer or document to a registry.
    uploads: interfaces::KeyedLocks,
}

impl ImageStore {
    /// Opens or creates the store. Blocks.
    ///
    /// If the image records are lost, the layers that `recover_layers` returns are kept, so that
    /// existing containers keep their files while their images are pulled again.
    pub fn open(
        data_dir: &Path,
        registry: RegistryClient,
        users: Arc<dyn ImageUsers>,
        recover_layers: &dyn Fn() -> Vec<String>,
    ) -> Result<Self, ImageError> {
        let disk = Arc::new(DiskStore::open_with_recovery(data_dir, recover_layers)?);
        let documents = DocumentCache::backed_by(disk.clone());
        let inner = Inner {
            data_dir: data_dir.to_owned(),
            disk,
            registry: RegistryClient { documents, ..registry },
            users,
            gc: gc::GcScheduler::default(),
            pins: Pins::default(),
            uploads: interfaces::KeyedLocks::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the client for registry queries that do not involve local images.
    #[must_use]
    pub fn registry(&self) -> &RegistryClient {
        &self.inner.registry
    }

    /// Finds an image by name, digest or ID, and fails if there is none.
    pub fn get(&self, reference: &str) -> Result<StoredImage, ImageError> {
        self.inner.image(reference)
    }

    /// Returns the directory that the paths of [`Self::layer_links`] are relative to.
    #[must_use]
    pub fn layers_dir(&self) -> PathBuf {
        self.inner.disk.layers_dir()
    }

    /// Returns short relative paths of the layers, because mount options must fit in one page.
    pub fn layer_links(&self, layers: &[String]) -> Result<Vec<String>, ImageError> {
        self.inner.disk.layer_links(layers)
    }

    /// Creates a temporary directory on the store's file system. The next start deletes it.
    pub fn ingest_path(&self) -> Result<PathBuf, ImageError> {
        self.inner.disk.ingest_path()
    }

    /// Moves a directory to the trash, which garbage collection empties. Blocks.
    pub fn discard(&self, path: &Path) {
        self.inner.disk.discard(path);
    }
}

impl Inner {
    fn image(&self, reference: &str) -> Result<StoredImage, ImageError> {
        self.disk.find(reference)?.ok_or_else(|| ImageError::Missing {
            reference: reference.to_owned(),
            detail: String::new(),
        })
    }

    /// Returns the layers that containers and builds need, even if their image is gone.
    fn held_layers(&self) -> BTreeSet<String> {
        let mut layers = self.users.layers_in_use();
        layers.extend(self.pins.held());
        layers
    }
}

/// How many progress items may wait for a slow reader.
const STREAM_ITEMS_MAX: usize = 256;
