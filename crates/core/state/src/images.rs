//! The table of shared images, which were built or loaded on nodes. A name has at most one current
//! record.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use types::replay::Gate;
use types::{
    ErrorCode, Fault, ImageKey, ImageName, MountKind, NodeId, NodeRole, SharedImage, limits,
};

use crate::apply::missing;
use crate::{ApplyError, Snapshot, StateEvent};

/// Longer than any name of an architecture.
const ARCHITECTURE_BYTES_MAX: usize = 32;

const NO_WORKER_IMAGES: &str =
    "this cluster does not accept images from workers: build or load it on a manager";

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

    /// Returns the current record for a fully qualified name.
    #[must_use]
    pub fn image_named(&self, name: &str) -> Option<&Arc<SharedImage>> {
        let later = self.images.0.range((name.to_owned(), String::new())..).map(|(_, image)| image);
        later.take_while(|image| image.name == name).find(|image| image.is_current)
    }

    /// The role that named an image. Records below format level 4 don't store it, so the node's
    /// role is used, and a builder counts as a manager.
    #[must_use]
    pub fn image_named_by(&self, image: &SharedImage) -> NodeRole {
        image.named_by.unwrap_or_else(|| match self.node(image.node) {
            Some(node) if node.spec.is_builder() => NodeRole::Manager,
            Some(node) => node.role,
            None => NodeRole::Worker,
        })
    }

    /// Explains why a worker may not give this whole name to an image, whoever holds it.
    #[must_use]
    pub fn why_worker_cannot_name(&self, name: &str) -> Option<&'static str> {
        let is_off_by_default =
            self.worker_images().is_none() && self.follows(Gate::WorkerImagesOff);
        if is_off_by_default { Some(NO_WORKER_IMAGES) } else { self.why_worker_cannot_keep(name) }
    }

    /// The default only refuses new names, so that those which the upgrade has approved stay.
    fn why_worker_cannot_keep(&self, name: &str) -> Option<&'static str> {
        if self.worker_images() == Some(false) {
            return Some(NO_WORKER_IMAGES);
        }
        let has_host = !ImageName::parse(name).is_ok_and(|name| name.has_default_registry());
        has_host.then_some("a worker cannot share a name that includes a registry host")
    }

    fn worker_images(&self) -> Option<bool> {
        self.cluster()?.spec.worker_images()
    }

    /// `true` if a service runs this image, or could be rolled back to it.
    #[must_use]
    pub fn is_image_named_by_service(&self, image: &SharedImage) -> bool {
        self.kept_images().any(|name| image.matches_reference(&name))
    }

    /// The images that services run or mount, or would after a rollback.
    pub fn kept_images(&self) -> impl Iterator<Item = ImageName> {
        let names = self.kept_specs().flat_map(|spec| {
            let container = &spec.task.container;
            let mounted = container.mounts.iter().filter(|mount| mount.kind == MountKind::Image);
            mounted.map(|mount| &mount.source).chain([&container.image])
        });
        names.filter_map(|name| ImageName::parse(name).ok())
    }

    /// When the default changes to off, a worker's name stays only if a service uses its image. For
    /// example, `my/app` keeps resolving for the service `web`, but its worker can't redefine it.
    pub(crate) fn end_unused_worker_names(&mut self, events: &mut Vec<StateEvent>) {
        if self.worker_images().is_some() {
            return;
        }
        let used: Vec<ImageName> = self.kept_images().collect();
        let table = self.images.clone();
        for image in table.0.values().filter(|image| image.is_current && image.is_from_worker()) {
            if !used.iter().any(|name| image.matches_reference(name)) {
                self.images.insert(SharedImage { is_current: false, ..(**image).clone() });
            }
        }
        if self.images != table {
            events.push(StateEvent::Images);
        }
    }

    /// Records who named each image, and ends the names that workers may not hold. Services that
    /// pin such an image keep it. Called whenever the format level or the settings change.
    pub(crate) fn enforce_image_trust(&mut self, events: &mut Vec<StateEvent>) {
        if !self.follows(Gate::ImageTrust) {
            return;
        }
        let table = self.images.clone();
        for image in table.0.values() {
            let namer = self.image_named_by(image);
            let is_banned =
                namer == NodeRole::Worker && self.why_worker_cannot_keep(&image.name).is_some();
            let is_current = image.is_current && !is_banned;
            if (Some(namer), is_current) != (image.named_by, image.is_current) {
                let named_by = Some(namer);
                self.images.insert(SharedImage { named_by, is_current, ..(**image).clone() });
            }
        }
        if self.images != table {
            events.push(StateEvent::Images);
        }
    }

    pub(crate) fn set_image(
        &mut self,
        image: &SharedImage,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let SharedImage { name, id, .. } = image;
        ImageName::parse(&format!("{name}@{id}")).map_err(ApplyError::Invalid)?;
        let whole = ImageName::parse(name).map_err(ApplyError::Invalid)?.tagged();
        if whole.as_ref() != Some(name) || image.architecture.len() > ARCHITECTURE_BYTES_MAX {
            return Err(ApplyError::Invalid(Fault::invalid(
                "image",
                "needs a fully qualified name and a known architecture",
            )));
        }
        // The setting may have changed since the leader checked the name.
        let is_worker_name = image.is_current && image.is_from_worker();
        let ban = match self.image_named(name).is_some_and(|known| known.id == *id) {
            true => self.why_worker_cannot_keep(name),
            false => self.why_worker_cannot_name(name),
        };
        if let Some(ban) = ban.filter(|_| is_worker_name) {
            return Err(ApplyError::Invalid(Fault::new(ErrorCode::Invalid, ban)));
        }
        if let Some(old) = self.image_named(name).filter(|_| image.is_current).cloned() {
            self.images.insert(SharedImage { is_current: false, ..(*old).clone() });
        }
        self.images.insert(image.clone());
        if self.images.0.len() > limits::SHARED_IMAGES_MAX {
            return Err(ApplyError::Full { what: "image names", max: limits::SHARED_IMAGES_MAX });
        }
        events.push(StateEvent::Images);
        Ok(())
    }

    pub(crate) fn set_image_replicas(
        &mut self,
        key: &ImageKey,
        keepers: &[NodeId],
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let image = self.images.0.get_mut(key).ok_or_else(|| missing("image", &key.0))?;
        Arc::make_mut(image).replicas = keepers.to_vec();
        events.push(StateEvent::Images);
        Ok(())
    }

    pub(crate) fn remove_image(
        &mut self,
        key: &ImageKey,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if self.images.0.remove(key).ok_or_else(|| missing("image", &key.0))?.is_current {
            return Err(ApplyError::OutOfDate { what: format!("image {}", key.0) });
        }
        events.push(StateEvent::Images);
        Ok(())
    }
}
