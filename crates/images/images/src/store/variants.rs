//! Stores multi-platform images.
//!
//! Each variant is an image of its own. The names belong to one of them, the best for this machine
//! if it can run any, and that record lists the others for each name. Code that knows nothing about
//! platforms therefore finds the image that runs here.

use std::collections::{BTreeMap, BTreeSet};

use interfaces::runtime::ImageRemoval;
use registry::parse_image_name;

use super::{DiskStore, StoreIndex};
use crate::error::{ImageError, refused};
use crate::{ImageUser, StoredImage, platform};

/// The key of the variants that an image's ID stands for. Builds that differ only in a foreign
/// variant have the same ID, which then means the latest of them.
const BY_ID: &str = "";

impl DiskStore {
    /// Returns all variants behind a name or an ID, starting with the one that has the names. The
    /// result is empty if there is no such image.
    pub(crate) fn variants_of(&self, text: &str) -> Result<Vec<StoredImage>, ImageError> {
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
    ) -> Result<StoredImage, ImageError> {
        let native = platform::choose_for_host(&images, |image| &image.config_json);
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
        // A pull or a push adds a digest, and doesn't change what the ID stands for.
        let by_id = named.digests.is_empty().then(|| BY_ID.to_owned());
        let names = named.names().filter(|_| !others.is_empty()).cloned().chain(by_id);
        named.variants = names.map(|name| (name, others.clone())).collect();
        self.add_images(named, images)
    }

    /// Adds a pulled image to the variants that came from the same index. It replaces the one for
    /// its platform. Returns the record that has the names.
    pub(crate) fn add_pulled_variant(&self, image: StoredImage) -> Result<StoredImage, ImageError> {
        let _merge = self.variant_merges.lock();
        let own = platform::of_config(&image.config_json);
        let mut variants = Vec::new();
        for pinned in &image.digests {
            variants.extend(self.variants_of(pinned)?);
        }
        variants.retain(|known| platform::of_config(&known.config_json) != own);
        let references = image.references.clone();
        let digests = image.digests.clone();
        variants.push(image);
        self.add_variants(variants, references, digests)
    }

    /// Makes a fully qualified tag stand for all of these stored images, one of which has it.
    pub(crate) fn group_variants(&self, tag: &str, ids: &[String]) -> Result<(), ImageError> {
        let missing = || refused("cannot record the image", format!("{tag} has just changed"));
        let named = self.find(tag)?.filter(|image| ids.contains(&image.id));
        let mut named = named.ok_or_else(missing)?;
        let others: Vec<String> = ids.iter().filter(|id| **id != named.id).cloned().collect();
        let variants = others.iter().map(|id| self.find(id)?.ok_or_else(missing));
        let variants = variants.collect::<Result<_, _>>()?;
        named.variants.insert(tag.to_owned(), others);
        self.add_images(named, variants).map(drop)
    }

    /// Takes these variants away from every name that stands for the same image as `text`, and
    /// deletes those that nothing else needs.
    pub(crate) fn remove_variants(
        &self,
        text: &str,
        ids: &[String],
        in_use: impl Fn(&str) -> Option<ImageUser>,
    ) -> Result<Vec<ImageRemoval>, ImageError> {
        let _merge = self.variant_merges.lock();
        let conflict = |reason: &str| {
            ImageError::Conflict(format!("conflict: unable to delete {text} - {reason}"))
        };
        if let Some(user) = ids.iter().find_map(|id| in_use(id)) {
            return Err(conflict(&format!("container {} is using that platform", user.name)));
        }

        let mut kept = self.variants_of(text)?;
        let named = kept.first().cloned().unwrap_or_default();
        let is_same = |name: &&String| named.other_variants(name) == named.other_variants(text);
        let [tags, digests] = [&named.references, &named.digests]
            .map(|names| Vec::from_iter(names.iter().filter(is_same).cloned()));
        if tags.is_empty() && digests.is_empty() {
            return Err(conflict("tag the image first, or remove all of its platforms"));
        }

        // Only a record without digests changes what the image's ID stands for.
        kept.retain(|image| !ids.contains(&image.id));
        self.add_variants(kept.clone(), tags, Vec::new())?;
        self.add_variants(kept, Vec::new(), digests)?;

        let mut lines = Vec::new();
        for id in ids {
            let is_unnamed = self.find(id)?.is_some_and(|image| !image.has_names());
            if is_unnamed && self.holders_of(id).is_empty() {
                lines.extend(self.remove(id, false, &in_use)?);
            }
        }
        Ok(lines)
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
            None => match self.digests.iter().find(|name| name.ends_with(text)) {
                Some(pinned) => self.variants.get(pinned),
                None => self.variants.get(BY_ID).or_else(|| self.variants_of_all_tags()),
            },
        };
        ids.map_or(&[], Vec::as_slice)
    }

    /// Returns the variants behind the first name, if every tag has several platforms.
    fn variants_of_all_tags(&self) -> Option<&Vec<String>> {
        let first = self.variants.get(self.names().next()?);
        first.filter(|_| self.references.iter().all(|name| self.variants.contains_key(name)))
    }

    /// Forgets the variants of names that the image no longer has.
    pub(super) fn drop_stale_variants(&mut self) {
        let names: BTreeSet<String> = self.names().cloned().collect();
        let by_id = self.variants.remove(BY_ID);
        let is_named = |all: &BTreeMap<_, _>| all.values().any(|ids| Some(ids) == by_id.as_ref());
        let was_named = is_named(&self.variants);
        self.variants.retain(|name, _| names.contains(name));
        let has_lost_names = was_named && !is_named(&self.variants);
        let is_needed = |ids: &Vec<String>| !ids.is_empty() || !self.variants.is_empty();
        if let Some(ids) = by_id.filter(|ids| !has_lost_names && is_needed(ids)) {
            self.variants.insert(BY_ID.to_owned(), ids);
        }
    }
}
