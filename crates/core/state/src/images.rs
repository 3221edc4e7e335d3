//! Images that were built or loaded on nodes.
//!
//! Owns: reading and changing their table. Does not know: which nodes should keep them.
//! Invariant: a name has at most one current record.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use types::{Fault, ImageKey, ImageName, NodeId, SharedImage, limits};

use crate::apply::{Refusal, missing};
use crate::{Event, Snapshot};

/// Longer than any name of an architecture.
const ARCHITECTURE_BYTES_MAX: usize = 32;

/// All records. A clone is cheap, and so is the comparison with one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ImageTable(OrdMap<ImageKey, Arc<SharedImage>>);

impl ImageTable {
    pub(crate) fn insert(&mut self, image: SharedImage) {
        self.0.insert(image.key(), Arc::new(image));
    }

    /// Records that differ from those of an older table; `None` for one that has gone.
    pub fn changes_since<'a>(
        &'a self,
        older: &'a Self,
    ) -> impl Iterator<Item = (&'a ImageKey, Option<&'a SharedImage>)> {
        older.0.diff(&self.0).map(|item| match item {
            DiffItem::Add(key, image) | DiffItem::Update { new: (key, image), .. } => {
                (key, Some(&**image))
            }
            DiffItem::Remove(key, _) => (key, None),
        })
    }
}

impl Snapshot {
    pub fn images(&self) -> impl Iterator<Item = &Arc<SharedImage>> {
        self.images.0.values()
    }

    #[must_use]
    pub fn image_table(&self) -> &ImageTable {
        &self.images
    }

    /// The current record of a whole name.
    #[must_use]
    pub fn image_named(&self, name: &str) -> Option<&Arc<SharedImage>> {
        let later = self.images.0.range((name.to_owned(), String::new())..).map(|(_, image)| image);
        later.take_while(|image| image.name == name).find(|image| image.is_current)
    }

    pub(crate) fn set_image(
        &mut self,
        image: &SharedImage,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        let SharedImage { name, id, .. } = image;
        ImageName::parse(&format!("{name}@{id}")).map_err(Refusal::Invalid)?;
        let whole = ImageName::parse(name).map_err(Refusal::Invalid)?.tagged();
        if whole.as_ref() != Some(name) || image.architecture.len() > ARCHITECTURE_BYTES_MAX {
            return Err(Refusal::Invalid(Fault::invalid(
                "image",
                "needs a whole name and a known architecture",
            )));
        }
        if let Some(old) = self.image_named(name).filter(|_| image.is_current).cloned() {
            self.images.insert(SharedImage { is_current: false, ..(*old).clone() });
        }
        self.images.insert(image.clone());
        if self.images.0.len() > limits::SHARED_IMAGES_MAX {
            return Err(Refusal::Full { what: "names of images", max: limits::SHARED_IMAGES_MAX });
        }
        events.push(Event::Images);
        Ok(())
    }

    pub(crate) fn keep_image(
        &mut self,
        key: &ImageKey,
        keepers: &[NodeId],
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        let image = self.images.0.get_mut(key).ok_or_else(|| missing("image", &key.0))?;
        Arc::make_mut(image).keepers = keepers.to_vec();
        events.push(Event::Images);
        Ok(())
    }

    pub(crate) fn remove_image(
        &mut self,
        key: &ImageKey,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        if self.images.0.remove(key).ok_or_else(|| missing("image", &key.0))?.is_current {
            return Err(Refusal::OutOfDate { what: format!("image {}", key.0) });
        }
        events.push(Event::Images);
        Ok(())
    }
}
