//! Selects the images that `image save` names, and streams them as one archive.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use interfaces::runtime::BoxStream;
use registry::parse_image_name;

use crate::chunks::stream_from_writer;
use crate::error::{ImageError, invalid};
use crate::platform::{self, ImagePlatform};
use crate::save::{NamedImage, save};
use crate::store::DiskStore;
use crate::{ImageStore, Inner, StoredImage};

impl ImageStore {
    /// Streams the named images as one archive, and fails if one is missing. A name without a tag
    /// selects all local tags of its repository. An image that is selected by ID is saved without a
    /// name.
    /// With `platforms`, only those variants are saved.
    pub fn save_images(
        &self,
        names: &[String],
        platforms: &[ImagePlatform],
    ) -> Result<BoxStream<io::Result<Bytes>>, ImageError> {
        let store = Arc::clone(&self.inner.disk);
        let mut images: Vec<NamedImage> = Vec::new();
        let ids = |all: &[StoredImage]| Vec::from_iter(all.iter().map(|image| image.id.clone()));
        for name in names {
            for (reference, names) in select_images(&store, name)? {
                let variants = self.inner.variants_for(&reference, platforms)?;
                match images.iter_mut().find(|(known, _)| ids(known) == ids(&variants)) {
                    Some((_, known)) => known.extend(names),
                    None => images.push((variants, Vec::from_iter(names))),
                }
            }
        }
        for (_, names) in &mut images {
            names.sort();
            names.dedup();
        }
        Ok(stream_from_writer(Box::new(move |out| save(&store, &images, out))))
    }
}

impl Inner {
    /// Returns an image's variants for these platforms, or all of them if none is given.
    pub(crate) fn variants_for(
        &self,
        reference: &str,
        platforms: &[ImagePlatform],
    ) -> Result<Vec<StoredImage>, ImageError> {
        let all = self.disk.variants_of(reference)?;
        let missing = |detail| ImageError::Missing { reference: reference.to_owned(), detail };
        if all.is_empty() {
            return Err(missing(String::new()));
        }
        let mut ids = Vec::new();
        for wanted in platforms {
            let found = platform::choose(&all, wanted, |image| &image.config_json);
            let problem =
                || format!("{reference} does not provide the specified platform ({wanted})");
            ids.push(found.ok_or_else(|| invalid("--platform", problem()))?.id.clone());
        }
        Ok(all.into_iter().filter(|image| ids.is_empty() || ids.contains(&image.id)).collect())
    }
}

/// Returns a reference to each image that `text` selects, and its name in the archive if it has
/// one.
fn select_images(
    store: &DiskStore,
    text: &str,
) -> Result<Vec<(String, Option<String>)>, ImageError> {
    let last = text.rsplit('/').next().unwrap_or_default();
    let name = parse_image_name(text).ok();
    if let Some(name) = name.as_ref().filter(|_| !last.contains([':', '@'])) {
        let repository = format!("{}:", name.repository());
        let tags = store.list().into_iter().flat_map(|image| image.references);
        let tags = tags.filter(|tag| tag.starts_with(&repository));
        let found: Vec<_> = tags.map(|tag| (tag.clone(), Some(tag))).collect();
        if !found.is_empty() {
            return Ok(found);
        }
    }
    let known = store.find(text)?.map(|image| image.references).unwrap_or_default();
    let own = name.and_then(|name| name.tagged()).filter(|name| known.contains(name));
    Ok(vec![(text.to_owned(), own)])
}
