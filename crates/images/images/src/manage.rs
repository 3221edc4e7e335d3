//! Lists, tags, measures and removes images.

use std::sync::Arc;

use futures::future::BoxFuture;
use interfaces::runtime::{ImageRecord, ImageRemoval};
use registry::parse_image_name;

use crate::error::{ImageError, blocking, invalid};
use crate::gc::request_gc;
use crate::{ImageStore, StoredImage};

impl ImageStore {
    /// Finds an image by name, digest or ID.
    pub fn find(&self, reference: &str) -> Result<Option<ImageRecord>, ImageError> {
        Ok(self.inner.disk.find(reference)?.map(|image| image.to_record()))
    }

    #[must_use]
    pub fn list(&self) -> Vec<ImageRecord> {
        self.inner.disk.list_visible().iter().map(StoredImage::to_record).collect()
    }

    /// Returns an image's variants for all platforms, starting with the one that [`Self::find`]
    /// returns. The result is empty if there is no such image.
    pub fn variants(&self, reference: &str) -> Result<Vec<ImageRecord>, ImageError> {
        Ok(self.inner.disk.variants_of(reference)?.iter().map(StoredImage::to_record).collect())
    }

    /// Returns the multi-platform images that have the image with this ID as another variant.
    #[must_use]
    pub fn holders_of(&self, id: &str) -> Vec<ImageRecord> {
        self.inner.disk.holders_of(id).iter().map(StoredImage::to_record).collect()
    }

    /// Removes a name, and the image with its last name. Returns the lines that Docker prints.
    pub fn remove_image<'a>(
        &'a self,
        reference: &'a str,
        force: bool,
    ) -> BoxFuture<'a, Result<Vec<ImageRemoval>, ImageError>> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            let reference = reference.to_owned();
            let lines = blocking("cannot remove the image", move || {
                inner.disk.remove(&reference, force, |id| inner.users.container_using(id))
            })
            .await?;
            request_gc(&self.inner);
            Ok(lines)
        })
    }

    /// Removes some variants of a named image, but not all. Returns the lines that Docker prints.
    pub async fn remove_variants(
        &self,
        reference: String,
        ids: Vec<String>,
    ) -> Result<Vec<ImageRemoval>, ImageError> {
        let inner = Arc::clone(&self.inner);
        let lines = blocking("cannot remove the image", move || {
            inner.disk.remove_variants(&reference, &ids, |id| inner.users.container_using(id))
        })
        .await?;
        request_gc(&self.inner);
        Ok(lines)
    }

    /// Returns the manifest or index that a registry has under `NAME@DIGEST`, if it is stored here.
    #[must_use]
    pub fn registry_manifest(&self, pinned: &str) -> Option<String> {
        self.inner.disk.manifests_of(pinned)?.0.into_iter().next()
    }

    /// Adds a name to an image.
    pub fn tag_image<'a>(
        &'a self,
        image: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), ImageError>> {
        Box::pin(async move {
            let image = image.to_owned();
            let name = name.to_owned();
            let store = Arc::clone(&self.inner.disk);
            blocking("cannot tag the image", move || {
                let missing =
                    || ImageError::Missing { reference: image.clone(), detail: String::new() };
                let mut found = store.find(&image)?.ok_or_else(missing)?;
                let tagged = parse_image_name(&name)?.tagged();
                let tagged = tagged
                    .ok_or_else(|| invalid("tag", format!("`{name}` has a digest: use a tag")))?;
                match found.other_variants(&image).to_vec() {
                    others if others.is_empty() => found.variants.remove(&tagged),
                    others => found.variants.insert(tagged.clone(), others),
                };
                found.references.push(tagged);
                store.add_image(found).map(drop)
            })
            .await
        })
    }

    /// Makes a fully qualified tag stand for all of these stored images, one of which has it.
    pub async fn group_variants(&self, tag: String, ids: Vec<String>) -> Result<(), ImageError> {
        let store = Arc::clone(&self.inner.disk);
        blocking("cannot record the image", move || store.group_variants(&tag, &ids)).await
    }

    /// Returns the IDs in `among` whose image no container uses. Unless `all` is set, only untagged
    /// images count.
    #[must_use]
    pub fn unused_images(&self, among: &[String], all: bool) -> Vec<String> {
        let unused = |image: &StoredImage| {
            let mut ids = image.variants.values().flatten().chain([&image.id]);
            among.contains(&image.id)
                && ids.all(|id| self.inner.users.container_using(id).is_none())
                && (all || image.references.is_empty())
        };
        self.inner.disk.list().into_iter().filter(unused).map(|image| image.id).collect()
    }

    /// Removes the images that [`Self::unused_images`] lists. Returns the lines that Docker prints,
    /// and the bytes freed.
    pub fn prune_images<'a>(
        &'a self,
        among: &'a [String],
        all: bool,
    ) -> BoxFuture<'a, Result<(Vec<ImageRemoval>, u64), ImageError>> {
        Box::pin(async move {
            let unused = self.unused_images(among, all);
            let mut lines = Vec::new();
            let mut bytes = 0;
            for image in self.inner.disk.list().into_iter().filter(|item| unused.contains(&item.id))
            {
                // Remove it by ID with all its names. An image that came into use meanwhile stays.
                let references = image.references.clone();
                let mut removed = Ok(Vec::new());
                for reference in &references {
                    removed = self.remove_image(reference, false).await;
                }
                if references.is_empty() {
                    removed = self.remove_image(&image.id, false).await;
                }
                match removed {
                    Ok(removed) => {
                        lines.extend(removed);
                        bytes += image.size_bytes;
                    }
                    Err(ImageError::Conflict(_) | ImageError::Missing { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            request_gc(&self.inner);
            Ok((lines, bytes))
        })
    }

    /// Returns the size of each layer of an image, lowest first, or nothing if the image is
    /// missing.
    #[must_use]
    pub fn layer_sizes(&self, image_id: &str) -> Vec<u64> {
        let store = &self.inner.disk;
        let image = store.list().into_iter().find(|image| image.id == image_id);
        let layers = image.map(|image| image.layers).unwrap_or_default();
        layers.chunks(1).map(|layer| store.size_of(layer)).collect()
    }

    /// Returns the size of all images. Shared layers count once.
    #[must_use]
    pub fn total_size(&self) -> u64 {
        self.inner.disk.layers_size()
    }
}
