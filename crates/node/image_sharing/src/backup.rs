//! Gets shared images ready for a cluster backup, and takes them back in after a restore.

use std::io;

use bytes::Bytes;
use interfaces::runtime::{BoxStream, ContainerBackend, RuntimeError};
use runtime::ImageOffer;
use types::SharedImage;

use crate::ImageSharing;

impl ImageSharing {
    /// Fetches the record's variant `id` if necessary, verifies it, and describes it without names.
    /// Returns `None` for a registry's image that a worker has passed off as its own.
    pub async fn offer_for_backup(
        &self,
        record: &SharedImage,
        id: &str,
    ) -> Result<Option<ImageOffer>, RuntimeError> {
        self.fetch_shared(&SharedImage { id: id.to_owned(), ..record.clone() }).await?;

        // After a restore, every node could fetch it, although it may have needed a login.
        let local = self.runtime.find_image(id).await?;
        if record.is_from_worker() && local.is_some_and(|it| it.id != id || !self.is_shared(&it)) {
            return Ok(None);
        }

        self.runtime.images().verify_image(id).await?;
        let offer = self.runtime.images().offer_image(id).await?;
        Ok(Some(ImageOffer {
            references: Vec::new(),
            digests: Vec::new(),
            manifests: Vec::new(),
            ..offer
        }))
    }

    /// Stores a variant of the record's image as if it came from another node. `fetch` returns the
    /// layer with the given index.
    pub async fn restore_image(
        &self,
        record: &SharedImage,
        mut offer: ImageOffer,
        mut fetch: impl FnMut(usize) -> BoxStream<io::Result<Bytes>> + Send,
    ) -> Result<(), RuntimeError> {
        // A worker's name is applied only on use, and this host may have a newer build.
        let takes_name = record.is_current
            && !record.is_from_worker()
            && record.clone().for_platform(&self.platform).id == offer.id
            && self.runtime.find_image(&record.name).await?.is_none();
        offer.references = Vec::from_iter(takes_name.then(|| record.name.clone()));

        self.note_received(&SharedImage { id: offer.id.clone(), ..record.clone() }).await?;
        let fetch = move |index| std::future::ready(Ok(fetch(index)));
        Ok(self.runtime.images().receive_image(offer, fetch).await.map(drop)?)
    }
}
