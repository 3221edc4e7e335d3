//! Shares built and loaded images between the nodes of a cluster, without a registry.
//!
//! This module decides where an image reference resolves: the local store, a registry or another
//! node. A name that a manager has built never comes from a registry, and a worker's image is used
//! only if no registry has that name.

mod backup;
mod eviction;
mod ledger;
mod names;
mod prune;
mod removal_rules;
mod replicas;
mod transfer;
mod trust;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use interfaces::images::{ImageLinks, SharedImages};
use interfaces::membership::{MembershipView, NoCluster};
use interfaces::runtime::{ContainerBackend, ImageRecord, RegistryAuth, RuntimeError};
use peers::Peers;
use runtime::ContainerRuntime;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::timeout;
use types::{ErrorCode, Fault, ImageName, ImageOrigin, Platform, SharedImage};
use wire::v1::image_report::Report;

use ledger::LedgerFile;

/// If another node has the image, a registry that takes this long counts as unreachable.
pub const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The call to the leader that image sharing needs.
pub trait ImageReporter: MembershipView {
    /// Tells the leader what has happened to an image on this node.
    fn report_image(&self, report: Report) -> BoxFuture<'_, Result<(), Fault>>;
}

impl ImageReporter for NoCluster {
    fn report_image(&self, _: Report) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(std::future::ready(Err(no_leader())))
    }
}

/// The error for a report that cannot be sent right now.
#[must_use]
pub fn no_leader() -> Fault {
    Fault::new(ErrorCode::Unavailable, "no leader is reachable")
}

/// This node's part in sharing images with the rest of the cluster.
pub struct ImageSharing {
    runtime: ContainerRuntime,
    cluster: Arc<dyn ImageReporter>,
    peers: Arc<Peers>,
    /// This host's platform, as the node reports it to the managers.
    platform: Platform,
    /// The cluster's image records; `None` until the managers have sent them.
    table: watch::Sender<Option<SharedImages>>,
    ledger: LedgerFile,
    /// Keeps reports about names in their order.
    announcing: Mutex<()>,
    /// Whether this node was a manager when it last sent its reports.
    was_manager: AtomicBool,
    fetches: Mutex<BTreeMap<String, Weak<Mutex<()>>>>,
    checks: Mutex<trust::Checks>,
    /// The credentials that tasks last used, by registry.
    logins: Mutex<BTreeMap<String, RegistryAuth>>,
    sent_bytes: AtomicU64,
    received_bytes: Arc<AtomicU64>,
}

impl ImageSharing {
    #[must_use]
    pub fn open(
        data_dir: &Path,
        platform: Platform,
        runtime: ContainerRuntime,
        cluster: Arc<dyn ImageReporter>,
        peers: Arc<Peers>,
    ) -> Self {
        Self {
            runtime,
            cluster,
            peers,
            platform,
            table: watch::Sender::default(),
            ledger: LedgerFile::open(data_dir),
            announcing: Mutex::default(),
            was_manager: AtomicBool::new(false),
            fetches: Mutex::default(),
            checks: Mutex::default(),
            logins: Mutex::default(),
            sent_bytes: AtomicU64::new(0),
            received_bytes: Arc::default(),
        }
    }

    /// `true` if other nodes may request the image by its ID. Any node can create a record with any
    /// ID, so a record alone does not expose an image that may have needed a login.
    pub fn is_shared(&self, image: &ImageRecord) -> bool {
        let ledger = self.ledger.read();
        let is_local =
            |image: &ImageRecord| !is_from_registry(image) && !ledger.pulled.contains(&image.id);
        // A variant has no digest of its own, so it counts as pulled if its index does.
        let holders = self.runtime.images().holders_of(&image.id);
        let is_in_shared_index =
            |holder: &ImageRecord| is_local(holder) || ledger.knows(&holder.id);
        ledger.knows(&image.id)
            || holders.iter().any(is_in_shared_index)
            || holders.is_empty() && is_local(image)
    }

    /// Drops the cluster's records when this node leaves the cluster.
    pub fn forget_cluster(&self) {
        self.table.send_replace(None);
    }

    /// Also `true` for a member that is starting, is locked or has failed to start.
    #[must_use]
    pub fn is_in_cluster(&self) -> bool {
        let info = self.cluster.info_now();
        info.is_none_or(|info| info.member || info.locked || !info.error.is_empty())
    }

    /// Allows one fetch of an image at a time.
    async fn lock_image(&self, image: &str) -> OwnedMutexGuard<()> {
        let mut fetches = self.fetches.lock().await;
        fetches.retain(|_, guard| guard.strong_count() > 0);
        let guard = fetches.get(image).and_then(Weak::upgrade).unwrap_or_default();
        fetches.insert(image.to_owned(), Arc::downgrade(&guard));
        drop(fetches);
        guard.lock_owned().await
    }
}

/// `true` if the image has a registry's digest, and not just its own ID as a pin.
#[must_use]
pub fn is_from_registry(image: &ImageRecord) -> bool {
    image.digests.iter().any(|pinned| !pinned.ends_with(&image.id))
}

impl ImageSharing {
    /// Bytes of layers that were sent to other nodes, and received from them.
    pub fn image_traffic(&self) -> (u64, u64) {
        let Self { sent_bytes, received_bytes, .. } = self;
        (sent_bytes.load(Ordering::Relaxed), received_bytes.load(Ordering::Relaxed))
    }

    /// Returns the cluster's record for a reference, unless this node has changed the name since.
    pub fn shared_image(&self, reference: &str) -> Option<SharedImage> {
        let name = ImageName::parse(reference).ok()?;
        let record = self.table.borrow().as_ref()?.resolve(&name)?.clone();
        (name.digest.is_some() || !self.ledger.read().overrules(&record)).then_some(record)
    }

    fn runnable_image(&self, reference: &str) -> Option<SharedImage> {
        self.shared_image(reference).filter(|record| record.runs_on(&self.platform))
    }

    /// Returns the reference under which this node stores an image. A digest that pins a shared
    /// multi-platform image becomes the ID of this node's variant.
    pub fn local_reference(&self, reference: &str) -> String {
        let record = || self.runnable_image(reference).filter(|record| record.index.is_some());
        match reference.split_once('@').and_then(|(name, _)| Some((name, record()?))) {
            Some((name, record)) => format!("{name}@{}", record.id),
            None => reference.to_owned(),
        }
    }

    /// Fetches the image if the reference means one that was built or loaded on another node.
    /// Everything else is left to the client, which pulls with its user's login.
    pub async fn provide_image(&self, reference: &str) -> Result<(), Fault> {
        let provided = self.provide_shared(reference, None).await;
        provided.map(drop).map_err(|error| Fault::new(ErrorCode::Unavailable, error.to_string()))
    }

    /// As [`Self::provide_image`], for a build. It never fetches a worker's image, and returns the
    /// image on this node that the build may use.
    pub async fn provide_for_build(&self, reference: &str) -> Result<Option<ImageRecord>, Fault> {
        let provided = async {
            match self.runnable_image(reference) {
                Some(record) if record.is_from_worker() => {
                    self.replace_unverified(reference, None).await
                }
                _ => drop(self.provide_shared(reference, None).await?),
            }
            self.runtime.find_image(reference).await
        };
        let local = provided.await;
        let local = local.map_err(|error| Fault::new(ErrorCode::Unavailable, error.to_string()))?;
        Ok(local.filter(|image| !self.is_copy_from_worker(image)))
    }

    /// Returns `false` if the reference is not a shared image.
    async fn provide_shared(
        &self,
        reference: &str,
        login: Option<RegistryAuth>,
    ) -> Result<bool, RuntimeError> {
        let is_shared = self.follow_record(reference, login.clone()).await?;
        self.replace_unverified(reference, login).await;
        Ok(is_shared)
    }

    /// Points the reference at the image in the cluster's record, if that record takes precedence.
    async fn follow_record(
        &self,
        reference: &str,
        login: Option<RegistryAuth>,
    ) -> Result<bool, RuntimeError> {
        let record = match self.runnable_image(reference) {
            Some(record) if self.record_wins(&record, reference, login).await? => record,
            _ => return self.untag_copy_from_worker(reference).await.map(|()| false),
        };
        let reference = &self.local_reference(reference);
        // A pinned name must be stored, so that it still resolves after the tag has moved on.
        let pinned = ImageName::parse(reference).ok().and_then(|name| name.pinned());
        let is_in_place = |local: ImageRecord| {
            local.id == record.id && pinned.is_none_or(|pinned| local.digests.contains(&pinned))
        };
        if self.runtime.find_image(reference).await?.is_some_and(is_in_place) {
            return Ok(true);
        }
        self.fetch_shared(&record).await?;
        match reference.contains('@') {
            true => Ok(self
                .runtime
                .images()
                .add_image_digest(&record.id, reference)
                .await
                .map(|()| true)?),
            false => self.take_name(&record).await.map(|()| true),
        }
    }

    /// `true` if the cluster's record wins over this node's own image and over the registry's.
    async fn record_wins(
        &self,
        record: &SharedImage,
        reference: &str,
        login: Option<RegistryAuth>,
    ) -> Result<bool, RuntimeError> {
        let local = self.runtime.find_image(&self.local_reference(reference)).await?;
        let is_here = local.as_ref().is_some_and(|local| local.id == record.id);
        let is_pinned = reference.contains('@');
        if !record.is_from_worker() {
            if is_here || is_pinned || record.origin == ImageOrigin::Built {
                return Ok(true);
            }
            let is_pulled = local.as_ref().is_some_and(is_from_registry);
            return Ok(!is_pulled && !self.registry_has(reference, login).await);
        }
        match local {
            Some(_) if is_pinned => Ok(is_here),
            Some(local) if !self.has_name_from_peer(&local, &record.name) => Ok(is_here),
            _ if !is_pinned && ImageName::has_explicit_registry(reference) => Ok(false),
            _ => Ok(!self.registry_has(reference, login).await),
        }
    }

    async fn registry_has(&self, reference: &str, login: Option<RegistryAuth>) -> bool {
        matches!(
            timeout(REGISTRY_TIMEOUT, self.runtime.images().registry().look_up(reference, login))
                .await,
            Ok(Ok(_))
        )
    }

    async fn provide_for_task(
        &self,
        reference: &str,
        login: Option<RegistryAuth>,
    ) -> Result<String, RuntimeError> {
        self.remember_login(reference, login.as_ref()).await;
        let local = self.local_reference(reference);
        let found = |it: &Self| it.runtime.images().find(&local).ok().flatten().map(|it| it.id);
        let known = found(self);
        let before = self.image_ids();
        self.fetch_for_task(reference, login).await?;
        if found(self) != known {
            self.note_fetched(&local, &before).await;
        }
        Ok(local)
    }

    async fn fetch_for_task(
        &self,
        reference: &str,
        login: Option<RegistryAuth>,
    ) -> Result<(), RuntimeError> {
        let is_from_worker =
            || self.shared_image(reference).is_some_and(|item| item.is_from_worker());
        match self.provide_shared(reference, login.clone()).await {
            Ok(true) => Ok(()),
            Ok(false) => self.pull_for_task(reference, login).await,
            // A worker can record any ID, also a registry's digest that it has no image of.
            Err(error) if reference.contains('@') && is_from_worker() => {
                self.pull_for_task(reference, login).await.or(Err(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Fetches an image that the cluster has no record of, from its registry or else from a node.
    async fn pull_for_task(
        &self,
        reference: &str,
        login: Option<RegistryAuth>,
    ) -> Result<(), RuntimeError> {
        let name = ImageName::parse(reference)
            .map_or_else(|_| reference.to_owned(), |name| name.to_string());
        if let Some(local) = self.runtime.find_image(reference).await? {
            let is_foreign =
                is_from_registry(&local) && !runtime::platform::runs_here(&local.config_json);
            // After a name is withdrawn, its copy stays for as long as a container uses it.
            let is_stale = self.table.borrow().is_some()
                && !is_from_registry(&local)
                && self.ledger.read().received.contains(&(name.clone(), local.id));
            return match is_stale && self.registry_has(reference, login.clone()).await {
                true => interfaces::images::pull(&self.runtime, reference, login).await,
                false if is_foreign => {
                    // If the registry has nothing better, the node may be able to run it anyway.
                    let _ = interfaces::images::pull(&self.runtime, reference, login).await;
                    Ok(())
                }
                false => Ok(()),
            };
        }
        // A pull retries for a long time, which is pointless if only a node has the image.
        if self.peer_has(&name).await
            && !self.registry_has(reference, login.clone()).await
            && self.fetch_image(&name).await.is_ok()
        {
            return Ok(());
        }
        match interfaces::images::pull(&self.runtime, reference, login).await {
            Err(error) if self.peer_has(&name).await => {
                self.fetch_image(&name).await.or(Err(error))
            }
            pulled => pulled,
        }
    }

    pub fn agent_links(self: &Arc<Self>) -> ImageLinks {
        let sharing = Arc::clone(self);
        ImageLinks {
            table: self.table.clone(),
            platform: self.platform.clone(),
            provider: Arc::new(move |reference, login| {
                let sharing = Arc::clone(&sharing);
                Box::pin(async move { sharing.provide_for_task(&reference, login).await })
            }),
        }
    }
}
