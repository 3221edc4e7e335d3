//! Keeps this node's image replicas in line with the cluster's records.
//!
//! Only images that came from another node are removed, and never while a container uses them.

use std::time::Duration;

use interfaces::runtime::{ContainerBackend, RuntimeError};
use types::{ErrorCode, Fault, ImageKey, ImageOrigin, SharedImage};

use crate::ImageSharing;
use crate::is_from_registry;
use crate::ledger::Claim;

/// How often to retry a replica that could not be fetched or removed.
const POLL_PERIOD: Duration = Duration::from_secs(5);

impl ImageSharing {
    /// Runs until it is dropped. A long fetch delays neither reports nor removals.
    pub async fn run(&self) {
        tokio::join!(
            self.with_each_table(|| self.remove_stale_copies()),
            self.with_each_table(|| self.fetch_replicas())
        );
    }

    async fn with_each_table<F: Future<Output = ()>>(&self, work: impl Fn() -> F) {
        let mut table = self.table.subscribe();
        loop {
            table.mark_unchanged();
            work().await;
            tokio::select! {
                biased;
                Ok(()) = table.changed() => {}
                () = clock::next_tick(POLL_PERIOD) => {}
            }
        }
    }

    /// Returns the records that this node holds a replica for, other than its own names.
    pub fn replicas(&self) -> Vec<SharedImage> {
        let Some(node) = self.cluster.info_now().and_then(|facts| facts.node) else {
            return Vec::new();
        };
        let ledger = self.ledger.read();
        let table = self.table.borrow();
        let is_own = |record: &SharedImage| {
            // Another node's image may have the same variant for this node, but differ in the rest.
            (record.index.is_none() || record.node == node)
                && ledger.own.get(&record.name).is_some_and(|own| record.has_image(&own.id))
        };
        let records = table.iter().flat_map(|table| table.records.values());
        records
            .filter(|record| {
                record.replicas.contains(&node) && !is_own(record) && !ledger.is_ending(record)
            })
            .cloned()
            .collect()
    }

    async fn fetch_replicas(&self) {
        for record in self.replicas() {
            if let Err(error) = self.fetch_replica(&record).await {
                tracing::debug!(image = record.name, %error, "cannot replicate an image yet");
            }
        }
    }

    /// Fetches the variants of a shared multi-platform image that this node lacks, so that `tag`,
    /// `save` and `push` keep the image whole.
    pub async fn complete_variants(&self, reference: &str) -> Result<(), Fault> {
        let images = self.runtime.images();
        let local = images.variants(reference).unwrap_or_default();
        let record = self.shared_image(reference).filter(|record| record.index.is_some());
        let (Some(record), [only]) = (record, &local[..]) else { return Ok(()) };
        if !record.has_image(&only.id) || !only.references.contains(&record.name) {
            return Ok(());
        }
        let completed = async {
            self.fetch_other_variants(&record).await?;
            let ids = record.image_ids().map(str::to_owned).collect();
            images.group_variants(record.name.clone(), ids).await.map_err(RuntimeError::from)
        };
        completed.await.map_err(|error| {
            let message = format!("cannot get all platforms of {reference}: {error}");
            Fault::new(ErrorCode::Unavailable, message)
        })
    }

    async fn fetch_other_variants(&self, record: &SharedImage) -> Result<(), RuntimeError> {
        for id in record.image_ids().filter(|id| *id != record.id) {
            self.fetch_shared(&SharedImage { id: id.to_owned(), ..record.clone() }).await?;
        }
        Ok(())
    }

    /// A replica stores the variants for all platforms, so that the image survives its origin.
    async fn fetch_replica(&self, record: &SharedImage) -> Result<(), RuntimeError> {
        self.fetch_other_variants(record).await?;
        // A user may be assigning its name to another image here right now.
        if matches!(self.runtime.find_image(&record.id).await, Ok(Some(_))) {
            return Ok(());
        }
        self.fetch_shared(record).await?;
        // A name that ranks below the registry's is applied only when it is used.
        if record.origin == ImageOrigin::Built && !record.is_from_worker() {
            self.take_name(record).await?;
        }
        Ok(())
    }

    pub(crate) async fn fetch_shared(&self, record: &SharedImage) -> Result<(), RuntimeError> {
        if self.runtime.find_image(&record.id).await?.is_some() {
            return Ok(());
        }
        // Record it before in case of a crash, and again after in case the record was removed.
        self.note_received(record).await?;
        self.fetch_image(&record.id).await?;
        self.note_received(record).await
    }

    pub(crate) async fn note_received(&self, record: &SharedImage) -> Result<(), RuntimeError> {
        let noted = self.ledger.change(|ledger| {
            // A user may have loaded the same image here meanwhile. It then doesn't count as a
            // copy.
            if ledger.own.get(&record.name).is_none_or(|own| own.id != record.id) {
                ledger.received.insert(record.key());
                ledger.from_workers.extend(record.is_from_worker().then(|| record.id.clone()));
            }
        });
        noted.await
    }

    /// Tags this node's copy with the record's name, if that name is still current.
    pub(crate) async fn take_name(&self, record: &SharedImage) -> Result<(), RuntimeError> {
        let is_current = self.runnable_image(&record.name).is_some_and(|now| now.id == record.id);
        let Some(image) = self.runtime.find_image(&record.id).await? else { return Ok(()) };
        if !is_current || image.references.contains(&record.name) {
            return Ok(());
        }
        if self.is_shared(&image) {
            self.note_received(record).await?;
        }
        Ok(self.runtime.images().tag_image(&record.id, &record.name).await.map(drop)?)
    }

    async fn remove_stale_copies(&self) {
        let epoch = self.table.borrow().as_ref().map(|table| table.epoch);
        if let Err(fault) = self.announce().await {
            return tracing::debug!(%fault, "cannot report image names; retrying later");
        }
        // The ledger has entered the epoch that was read before, and perhaps no later one.
        let has_ended = |key: &ImageKey| {
            let table = self.table.borrow();
            table
                .as_ref()
                .is_some_and(|table| Some(table.epoch) == epoch && table.find(key).is_none())
        };
        self.untag_ended_names().await;
        let mut gone = Vec::new();
        for key in self.ledger.read().received.iter().filter(|key| has_ended(key)) {
            match self.remove_copy(key).await {
                Ok(true) => gone.push(key.clone()),
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(image = key.0, %error, "cannot remove an image replica yet")
                }
            }
        }
        let noted = self.ledger.change(|ledger| {
            ledger.received.retain(|key| !gone.contains(key));
            ledger.own.retain(|name, own| {
                own.claim != Claim::Announced
                    || ledger.local.contains_key(name)
                    || !has_ended(&(name.clone(), own.id.clone()))
            });
        });
        if let Err(error) = noted.await {
            tracing::warn!(%error, "cannot update the records of removed image replicas");
        }
    }

    /// A copy may outlive its name, for a container or a pinned service. If a worker gave the name,
    /// the copy must not keep answering to it.
    async fn untag_ended_names(&self) {
        let ledger = self.ledger.read();
        for (name, id) in ledger.received.iter().filter(|key| ledger.from_workers.contains(&key.1))
        {
            let is_tagged =
                matches!(self.runtime.find_image(name).await, Ok(Some(image)) if image.id == *id);
            if is_tagged
                && self.shared_image(name).is_none_or(|record| record.id != *id)
                && let Err(error) = self.untag_copy_from_worker(name).await
            {
                tracing::warn!(image = name, %error, "cannot untag the copy of a worker's image");
            }
        }
    }

    /// Returns `false` if another record still needs the image.
    async fn remove_copy(&self, (name, id): &ImageKey) -> Result<bool, RuntimeError> {
        let image = self.runtime.find_image(id).await?;
        let Some(image) = image.filter(|image| !is_from_registry(image)) else { return Ok(true) };
        let has_other_names = image.references.iter().any(|other| other != name);
        let is_needed =
            self.table.borrow().iter().any(|table| table.with_image(id).next().is_some());
        let reference = match (image.references.contains(name), has_other_names) {
            (false, true) => return Ok(true),
            (_, false) if is_needed => return Ok(false),
            (true, _) => name,
            (false, false) => id,
        };
        self.runtime.remove_image(reference, false).await.map(|_| true)
    }
}
