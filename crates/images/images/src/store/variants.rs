//! Stores multi-platform images.
//!
//! Each variant is an image of its own. The names belong to one of them, this machine's if there is
//! one, and that record lists the others for each name. Code that knows nothing about platforms
//! therefore finds the image that runs here.

use std::collections::BTreeSet;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::refused;
use registry::parse_image_name;

use super::{DiskStore, StoreIndex};
use crate::{StoredImage, platform};

impl DiskStore {
    /// Returns all variants behind a name or an ID, starting with the one that has the names. The
    /// result is empty if there is no such image.
    pub(crate) fn variants_of(&self, text: &str) -> Result<Vec<StoredImage>, RuntimeError> {
        let Some(image) = self.find(text)? else { return Ok(Vec::new()) };
        let known = self.known();
        let missing =
            || refused("cannot read the image", format!("a variant of {text} is missing"));
        let others = image.other_variants(text).iter().map(|id| known.images.get(id).cloned());
        let others: Vec<StoredImage> = others.collect::<Option<_>>().ok_or_else(missing)?;
        Ok(std::iter::once(image).chain(others).collect())
    }

    /// Records images as the variants behind these tags and digests, in one step. Returns the
    /// record that has the names.
    pub(crate) fn add_variants(
        &self,
        mut images: Vec<StoredImage>,
        references: Vec<String>,
        digests: Vec<String>,
    ) -> Result<StoredImage, RuntimeError> {
        let native = platform::choose(&images, &platform::native(), |image| &image.config_json);
        let Some(id) = native.or(images.first()).map(|image| image.id.clone()) else {
            return Err(refused("cannot record the image", "it has no variants"));
        };
        for image in &mut images {
            image.references.clear();
            image.digests.clear();
            image.variants.clear();
        }
        let at = images.iter().position(|image| image.id == id).unwrap_or_default();
        let mut named = StoredImage { references, digests, ..images.remove(at) };
        images.retain(|image| image.id != id);
        let others: Vec<String> = images.iter().map(|image| image.id.clone()).collect();
        if !others.is_empty() {
            let names = named.names().cloned().chain([String::new()]);
            named.variants = names.map(|name| (name, others.clone())).collect();
        }
        self.add_images(named, images)
    }

    /// Returns the multi-platform images that have the image with this ID as another variant.
    pub(crate) fn holders_of(&self, id: &str) -> Vec<StoredImage> {
        let holds = |image: &&StoredImage| image.variants.values().flatten().any(|it| it == id);
        self.known().images.values().filter(holds).cloned().collect()
    }

    /// Lists the images, without those that are only a variant of another.
    pub(crate) fn list_visible(&self) -> Vec<StoredImage> {
        let known = self.known();
        let held = known.held_variants();
        let is_visible = |image: &&StoredImage| image.has_names() || !held.contains(&image.id);
        known.images.values().filter(is_visible).cloned().collect()
    }
}

impl StoreIndex {
    /// Returns the IDs of the images that a multi-platform image needs.
    pub(super) fn held_variants(&self) -> BTreeSet<&String> {
        self.images.values().flat_map(|image| image.variants.values().flatten()).collect()
    }

    /// Returns the variants that nothing needs once `before` is replaced by `after`.
    pub(super) fn released_variants(
        &self,
        before: &StoredImage,
        after: Option<&StoredImage>,
    ) -> Vec<String> {
        let others = self.images.values().filter(|image| image.id != before.id).chain(after);
        let held: BTreeSet<&String> =
            others.flat_map(|image| image.variants.values().flatten()).collect();
        let is_released = |id: &&String| {
            !held.contains(id)
                && self.images.get(*id).is_some_and(|it| !it.has_names() && it.variants.is_empty())
        };
        let released: BTreeSet<&String> =
            before.variants.values().flatten().filter(is_released).collect();
        released.into_iter().cloned().collect()
    }
}

impl StoredImage {
    fn names(&self) -> impl Iterator<Item = &String> {
        self.references.iter().chain(&self.digests)
    }

    pub(super) fn has_names(&self) -> bool {
        self.names().next().is_some()
    }

    /// Returns the IDs of the other variants that `text`, which refers to this image, stands for.
    pub(crate) fn other_variants(&self, text: &str) -> &[String] {
        let name = parse_image_name(text).ok().and_then(|name| name.pinned().or(name.tagged()));
        let ids = match name.filter(|name| self.names().any(|own| own == name)) {
            Some(name) => self.variants.get(&name),
            // An ID stands for several platforms only if all of the image's tags do.
            None if self.references.iter().all(|name| self.variants.contains_key(name)) => {
                let by_digest = self.digests.iter().find(|name| name.ends_with(text));
                let name = by_digest.or(self.references.first()).or(self.digests.first());
                self.variants.get(name.map_or("", String::as_str))
            }
            None => None,
        };
        ids.map_or(&[], Vec::as_slice)
    }

    /// Forgets the variants of names that the image no longer has.
    pub(super) fn drop_stale_variants(&mut self) {
        let names: BTreeSet<String> = self.names().cloned().collect();
        self.variants.retain(|name, _| names.contains(name) || name.is_empty() && names.is_empty());
    }
}
