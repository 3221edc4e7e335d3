//! Selects the images that `image save` names, and streams them as one archive.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use interfaces::runtime::{BoxStream, RuntimeError};
use registry::parse_image_name;

use crate::ImageStore;
use crate::chunks::stream_from_writer;
use crate::save::{NamedImage, save};
use crate::store::DiskStore;

impl ImageStore {
    /// Streams the named images as one archive, and fails if one is missing. A name without a tag
    /// selects all local tags of its repository. An image that is selected by ID is saved without a
    /// name.
    pub fn save_images(
        &self,
        names: &[String],
    ) -> Result<BoxStream<io::Result<Bytes>>, RuntimeError> {
        let store = Arc::clone(&self.inner.disk);
        let mut images: Vec<NamedImage> = Vec::new();
        for name in names {
            for (image, names) in select_images(&store, name)? {
                match images.iter_mut().find(|(known, _)| known.id == image.id) {
                    Some((_, known)) => known.extend(names),
                    None => images.push((image, names)),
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

fn select_images(store: &DiskStore, text: &str) -> Result<Vec<NamedImage>, RuntimeError> {
    let last = text.rsplit('/').next().unwrap_or_default();
    let name = parse_image_name(text).ok();
    if let Some(name) = name.as_ref().filter(|_| !last.contains([':', '@'])) {
        let all = format!("{}:", name.repository());
        let named = |image: crate::StoredImage| {
            let names = image.references.iter().filter(|name| name.starts_with(&all));
            let names: Vec<String> = names.cloned().collect();
            (!names.is_empty()).then_some((image, names))
        };
        let found: Vec<NamedImage> = store.list().into_iter().filter_map(named).collect();
        if !found.is_empty() {
            return Ok(found);
        }
    }
    let missing =
        || RuntimeError::ImageMissing { reference: text.to_owned(), detail: String::new() };
    let image = store.find(text)?.ok_or_else(missing)?;
    let own = name.and_then(|name| name.tagged()).filter(|name| image.references.contains(name));
    Ok(vec![(image, own.into_iter().collect())])
}
