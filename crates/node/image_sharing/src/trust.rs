//! Keeps images from less trusted sources out of places where they would do harm.
//!
//! A copy of a worker's image carries its tag on this node only while the cluster's record gives it
//! that tag, and it is never the base of a build here. Images with a layer that an earlier release
//! accepted without checking are fetched again before they are used.

use std::collections::BTreeMap;
use std::time::Duration;

use interfaces::runtime::{ContainerBackend, ImageRecord, RegistryAuth, RuntimeError};
use runtime::ImageError;
use tokio::time::{Instant, timeout};
use types::{ImageName, SharedImage};

use crate::ImageSharing;
use crate::{REGISTRY_TIMEOUT, is_from_registry};

impl ImageSharing {
    /// The cluster's record for a reference, if a manager vouches for it.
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
        (!is_outranked && !ImageName::has_explicit_registry(reference)).then_some(record)
    }

    /// A warning for a user who is about to run this node's copy of another worker's image.
    pub async fn worker_image_warning(&self, reference: &str) -> Option<String> {
        let record = self.shared_image(reference)?;
        let image = self.runtime.find_image(&self.local_reference(reference)).await.ok()??;
        let worker = match self.cluster.cluster_state() {
            Some(state) => state.node_name(record.node),
            None => record.node.to_string(),
        };
        self.is_copy_from_worker(&image)
            .then(|| format!("image {reference} comes from worker {worker}"))
    }

    /// `true` if the image has this full name here only because of a cluster record.
    pub(crate) fn has_name_from_peer(&self, image: &ImageRecord, name: &str) -> bool {
        let key = (name.to_owned(), image.id.clone());
        !is_from_registry(image) && self.ledger.read().is_copy(&key)
    }

    /// `true` if the image came here under a worker's name, and nobody else vouches for it: not a
    /// registry, a manager, or a user of this node.
    pub(crate) fn is_copy_from_worker(&self, image: &ImageRecord) -> bool {
        let ledger = self.ledger.read();
        let table = self.table.borrow();
        let records: Vec<&SharedImage> =
            table.iter().flat_map(|table| table.with_image(&image.id)).collect();
        let is_from_worker = ledger.from_workers.contains(&image.id)
            || records.iter().any(|record| ledger.is_copy(&record.key()));
        is_from_worker
            && !is_from_registry(image)
            && records.iter().all(|record| record.is_from_worker())
            && ledger.own.values().all(|own| own.id != image.id)
    }

    /// Untags a copy of a worker's image, so that the caller asks the registry next.
    pub(crate) async fn untag_copy_from_worker(&self, reference: &str) -> Result<(), RuntimeError> {
        let tag = ImageName::parse(reference).ok().and_then(|name| name.tagged());
        // Without a table, the record may still be in force.
        let Some(tag) = tag.filter(|_| self.table.borrow().is_some()) else { return Ok(()) };
        match self.runtime.find_image(&tag).await? {
            Some(image)
                if self.has_name_from_peer(&image, &tag) && self.is_copy_from_worker(&image) =>
            {
                Ok(self.runtime.images().untag_image(&image.id, &tag).await?)
            }
            _ => Ok(()),
        }
    }

    /// `true` if this node has the image, and none of its layers is known to differ from it.
    pub(crate) async fn has_verified_image(&self, reference: &str) -> Result<bool, RuntimeError> {
        match self.runtime.images().has_unverified_layer(reference).await {
            Err(ImageError::Missing { .. }) => Ok(false),
            checked => Ok(!checked?),
        }
    }

    /// Checks an image that an earlier release may have accepted from another node unverified, and
    /// fetches it again if it differs. The outcome is remembered, because this runs before every
    /// use.
    pub(crate) async fn replace_unverified(&self, reference: &str, login: Option<RegistryAuth>) {
        let Ok(Some(image)) = self.runtime.find_image(reference).await else { return };
        let name = ImageName::parse(reference).ok().and_then(|name| name.pinned());
        let pinned = name.filter(|pinned| !pinned.ends_with(&image.id));
        let key = pinned.clone().unwrap_or_else(|| image.id.clone());
        // A second caller waits here, so that it doesn't use the image meanwhile.
        let _guard = self.lock_image(&format!("check {key}")).await;
        if !self.checks.lock().await.is_due(&key) {
            return;
        }
        let mut is_settled = self.replace_layers(&image, login.clone()).await;
        if let Some(pinned) = &pinned {
            is_settled &= self.replace_if_forged(pinned, &image.id, login).await;
        }
        self.checks.lock().await.note(key, is_settled);
    }

    /// `false` if the image keeps an unverified layer. It then stays in use: most such layers were
    /// only packed differently, and it may be the last copy.
    async fn replace_layers(&self, image: &ImageRecord, login: Option<RegistryAuth>) -> bool {
        if !self.runtime.images().has_unverified_layer(&image.id).await.unwrap_or(false) {
            return true;
        }
        let replaced = match image.digests.iter().find(|pinned| !pinned.ends_with(&image.id)) {
            Some(pinned) if self.registry_has(pinned, login.clone()).await => {
                interfaces::images::pull(&self.runtime, pinned, login).await
            }
            pinned => self.fetch_image(pinned.unwrap_or(&image.id)).await,
        };
        if let Err(error) = &replaced {
            tracing::warn!(
                image = image.id,
                %error,
                "the image has a layer from another node that was never verified, and no source \
                 can replace it; pull, load or build the image again"
            );
        }
        replaced.is_ok()
    }

    /// `false` if the registry can't say, or can't replace the image.
    async fn replace_if_forged(&self, pinned: &str, id: &str, login: Option<RegistryAuth>) -> bool {
        match timeout(
            REGISTRY_TIMEOUT,
            self.runtime.images().confirm_digest(pinned, id, login.clone()),
        )
        .await
        {
            Ok(Ok(true)) => true,
            Ok(Ok(false)) => {
                tracing::warn!(
                    image = pinned,
                    id,
                    "the digest refers to a different image; pulling it"
                );
                interfaces::images::pull(&self.runtime, pinned, login).await.is_ok()
            }
            Ok(Err(_)) | Err(_) => false,
        }
    }
}

/// When to check each image or digest again. `None` means not until the daemon restarts.
#[derive(Default)]
pub(crate) struct Checks(BTreeMap<String, Option<Instant>>);

impl Checks {
    fn is_due(&self, key: &str) -> bool {
        self.0.get(key).is_none_or(|next| next.is_some_and(|next| next <= Instant::now()))
    }

    fn note(&mut self, key: String, is_settled: bool) {
        if self.0.len() >= CHECKS_MAX {
            self.0.clear();
        }
        self.0.insert(key, (!is_settled).then(|| Instant::now() + RETRY_PERIOD));
    }
}

/// Between two attempts to verify or replace one image.
const RETRY_PERIOD: Duration = Duration::from_secs(600);
/// Far more images than a node has at one time.
const CHECKS_MAX: usize = 10_000;
