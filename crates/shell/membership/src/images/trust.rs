//! Keeps images from less trusted sources out of places where they would do harm.
//!
//! A copy of a worker's image carries its tag on this node only while the cluster's record gives it
//! that tag, and it is never the base of a build here. Images with a layer that an earlier release
//! accepted without checking are fetched again before they are used.

use ports::runtime::{ImageRecord, RegistryAuth, Runtime, RuntimeError};
use types::{ImageName, SharedImage};

use super::is_of_registry;
use crate::Node;

impl Node {
    /// The cluster's record for a reference, if a manager's authority is behind it.
    pub fn trusted_image(&self, reference: &str) -> Option<SharedImage> {
        self.shared_image(reference).filter(|record| !record.is_from_worker())
    }

    /// The worker's record that a service with this image would use if no registry has the name.
    pub async fn fallback_image(&self, reference: &str) -> Option<SharedImage> {
        let record = self.shared_image(reference).filter(SharedImage::is_from_worker)?;
        let local = self.runtime.find_image(reference).await.ok().flatten();
        let is_outranked = local.is_some_and(|local| {
            local.id != record.id && !self.has_name_from_peer(&local, &record.name)
        });
        (!is_outranked && !ImageName::is_written_with_registry(reference)).then_some(record)
    }

    /// `true` if the image has this whole name here only because a record of the cluster said so.
    pub(super) fn has_name_from_peer(&self, image: &ImageRecord, name: &str) -> bool {
        let key = (name.to_owned(), image.id.clone());
        !is_of_registry(image) && self.images.ledger.read().is_copy(&key)
    }

    /// `true` if the image came here under a worker's name, and nobody else vouches for it: not a
    /// registry, a manager, or a user of this node.
    pub(super) fn is_copy_from_worker(&self, image: &ImageRecord) -> bool {
        let ledger = self.images.ledger.read();
        let table = self.images.table.borrow();
        let all = table.iter().flat_map(|table| table.records.values());
        let records: Vec<&SharedImage> = all.filter(|record| record.id == image.id).collect();
        let is_from_worker = ledger.from_workers.contains(&image.id)
            || records.iter().any(|record| ledger.is_copy(&record.key()));
        is_from_worker
            && !is_of_registry(image)
            && records.iter().all(|record| record.is_from_worker())
            && ledger.own.values().all(|own| own.id != image.id)
    }

    /// Takes the tag from a copy of a worker's image, so that the caller goes on to the registry.
    pub(super) async fn untag_copy_from_worker(&self, reference: &str) -> Result<(), RuntimeError> {
        let tag = ImageName::parse(reference).ok().and_then(|name| name.tagged());
        // Without a table, the record may still be in force.
        let Some(tag) = tag.filter(|_| self.images.table.borrow().is_some()) else { return Ok(()) };
        match self.runtime.find_image(&tag).await? {
            Some(image)
                if self.has_name_from_peer(&image, &tag) && self.is_copy_from_worker(&image) =>
            {
                self.runtime.untag_image(&image.id, &tag).await
            }
            _ => Ok(()),
        }
    }

    /// `true` if this node has the image, and none of its layers is known to differ from it.
    pub(super) async fn has_sound_image(&self, reference: &str) -> Result<bool, RuntimeError> {
        match self.runtime.has_unverified_layer(reference).await {
            Err(RuntimeError::ImageMissing { .. }) => Ok(false),
            checked => checked.map(|is_unverified| !is_unverified),
        }
    }

    /// Fetches an image again if it has an unverified layer. If no source is left, the image stays
    /// in use: most such layers were only packed differently, and it may be the last copy.
    pub(super) async fn replace_unverified(&self, reference: &str, login: Option<RegistryAuth>) {
        let Ok(Some(image)) = self.runtime.find_image(reference).await else { return };
        if !self.runtime.has_unverified_layer(&image.id).await.unwrap_or(false) {
            return;
        }
        let replaced = match image.digests.iter().find(|pinned| !pinned.ends_with(&image.id)) {
            Some(pinned) if self.registry_has(pinned, login.clone()).await => {
                agent::pull(&self.runtime, pinned, login).await
            }
            pinned => self.fetch_image(pinned.unwrap_or(&image.id)).await,
        };
        if let Err(error) = replaced {
            tracing::warn!(
                image = reference,
                %error,
                "the image has a layer from another node that was never verified, and no source \
                 can replace it; pull, load or build the image again"
            );
        }
    }
}
