//! Frees a filling disk by removing the images that this node fetched for tasks, oldest first.
//!
//! An image only goes if it can be fetched again and the leader confirms that no service needs it.
//! In case of doubt it stays.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use interfaces::Clock as _;
use interfaces::runtime::{ImageRecord, RegistryAuth};
use runtime::DiskUsage;
use tokio::time::{Instant, timeout};
use types::{ErrorCode, ImageName};
use wire::v1::ImageNames;
use wire::v1::image_report::Report;

use crate::ImageSharing;
use crate::ledger::FetchedImage;
use crate::names::REPORT_TIMEOUT;
use crate::removal_rules::{
    EvictionPacing, EvictionStep, ImageNeed, decide_eviction, eviction_rank,
};

const CHECK_PERIOD: Duration = Duration::from_secs(5);
/// Eviction continues until the disk is this many percentage points below the threshold.
const TARGET_MARGIN: u8 = 5;
/// More registries than any cluster uses.
const LOGINS_MAX: usize = 256;

impl ImageSharing {
    /// Evicts images whenever the disk of `dir` is fuller than `threshold` percent. It runs until
    /// it is dropped.
    pub async fn run_eviction(&self, dir: &Path, threshold: u8) {
        let is_above = |percent: u8| DiskUsage::of(dir).is_ok_and(|disk| disk.percent > percent);
        let mut pacing = EvictionPacing::default();
        let mut tried_at = Instant::now();
        loop {
            clock::next_tick(CHECK_PERIOD).await;
            if !is_above(threshold) {
                continue;
            }
            let runtime = self.runtime.clone();
            let target = threshold.saturating_sub(TARGET_MARGIN);
            let _ = tokio::task::spawn_blocking(move || runtime.trim_former_logs(target)).await;

            let candidates = self.eviction_candidates();
            let ids: BTreeSet<String> = candidates.iter().map(|image| image.id.clone()).collect();
            if !pacing.admit(ids, tried_at.elapsed()) {
                continue;
            }
            for image in candidates {
                if !is_above(target) {
                    break;
                }
                self.evict(&image).await;
            }
            tried_at = Instant::now();
        }
    }

    /// The images that were fetched for tasks, that no container uses, and that no user has named.
    fn eviction_candidates(&self) -> Vec<ImageRecord> {
        let ledger = self.ledger.read();
        let fetched: Vec<String> = ledger.fetched.keys().cloned().collect();
        let unused = self.runtime.images().unused_images(&fetched, true);
        let mut images = self.runtime.images().list();
        let rank = |image: &ImageRecord| eviction_rank(&ledger, &image.id, &image.references);
        images.retain(|image| unused.contains(&image.id) && rank(image).is_some());
        images.sort_by_key(rank);
        images
    }

    async fn evict(&self, image: &ImageRecord) {
        let need = self.image_need(image).await;
        let may_prune = match decide_eviction(self.image_role(&image.id, &self.replicas()), need) {
            EvictionStep::Keep => false,
            EvictionStep::Prune => true,
            EvictionStep::PruneIfInRegistry => self.is_in_registry(image).await,
        };
        if !may_prune {
            return;
        }

        match self.prune_images(std::slice::from_ref(&image.id), true).await {
            Ok((_, 0)) => {}
            Ok((_, bytes)) => {
                let name = image.references.first().or(image.digests.first());
                tracing::info!(
                    image = image.id,
                    name,
                    bytes,
                    "removed an unused image to free space"
                );
                // The next measurement must see the space, or more images would go than needed.
                let images = self.runtime.images().clone();
                let _ = tokio::task::spawn_blocking(move || images.collect_garbage()).await;
            }
            Err(error) => tracing::warn!(image = image.id, %error, "cannot remove an unused image"),
        }
    }

    /// Asks the leader whether a service runs the image or could be rolled back to it.
    pub(crate) async fn image_need(&self, image: &ImageRecord) -> ImageNeed {
        let names = image.references.iter().chain(&image.digests).cloned().collect();
        let report = Report::Unneeded(ImageNames { id: image.id.clone(), names });
        match timeout(REPORT_TIMEOUT, self.cluster.report_image(report)).await {
            Ok(Ok(())) => ImageNeed::Unneeded,
            Ok(Err(fault)) if fault.code == ErrorCode::Conflict => ImageNeed::Needed,
            _ => ImageNeed::Unknown,
        }
    }

    /// Asks by digest, because a tag may have moved on to another image.
    async fn is_in_registry(&self, image: &ImageRecord) -> bool {
        for pinned in &image.digests {
            let Ok(name) = ImageName::parse(pinned) else { continue };
            let login = self.logins.lock().await.get(&name.registry).cloned();
            if self.registry_has(pinned, login).await {
                return true;
            }
        }
        false
    }

    /// Keeps a task's registry credentials in memory, to ask that registry about old images.
    pub(crate) async fn remember_login(&self, reference: &str, login: Option<&RegistryAuth>) {
        let (Ok(name), Some(login)) = (ImageName::parse(reference), login) else { return };
        let mut logins = self.logins.lock().await;
        if logins.len() >= LOGINS_MAX {
            logins.pop_first();
        }
        logins.insert(name.registry, login.clone());
    }

    /// Notes that a task's image is new on this node, if it is not among the IDs in `before`.
    pub(crate) async fn note_fetched(&self, reference: &str, before: &BTreeSet<String>) {
        let Ok(Some(image)) = self.runtime.images().find(reference) else { return };
        let at = clock::SystemClock.now().0;
        let present = self.image_ids();
        let noted = self.ledger.change(|ledger| {
            ledger.fetched.retain(|id, _| present.contains(id));
            if !before.contains(&image.id) {
                let names = image.references.iter().cloned().collect();
                ledger.fetched.insert(image.id.clone(), FetchedImage { at, names });
            } else if let Some(known) = ledger.fetched.get_mut(&image.id) {
                known.names.extend(ImageName::parse(reference).ok().and_then(|name| name.tagged()));
            }
        });
        if let Err(error) = noted.await {
            tracing::warn!(%error, "cannot record that an image was fetched for a task");
        }
    }

    pub(crate) fn image_ids(&self) -> BTreeSet<String> {
        self.runtime.images().list().into_iter().map(|image| image.id).collect()
    }

    /// Exempts an image from eviction, because a user has pulled or loaded it.
    pub async fn keep_image(&self, id: &str) {
        if let Err(error) = self.ledger.change(|ledger| drop(ledger.fetched.remove(id))).await {
            tracing::warn!(image = id, %error, "cannot record that a user asked for an image");
        }
    }
}
