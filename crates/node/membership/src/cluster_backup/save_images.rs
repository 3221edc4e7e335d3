//! Adds the cluster's built and loaded images to a backup, one part at a time.
//!
//! An image that only other nodes have is first fetched into this node's store, which verifies it.
//! An image that cannot be had is reported, and never keeps the state from being backed up.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::Timestamp;
use bytes::Bytes;
use futures::StreamExt;
use interfaces::runtime::BoxStream;
use manager::ClusterRequest;
use pki::DataKey;
use runtime::ImageOffer;
use state::Snapshot;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use types::{Fault, SharedImage};

use super::catalog::{CATALOG, Catalog, part_name};
use super::image_directory::ImageDirectory;
use super::{
    BackupContents, CLIENT_STALL_TIMEOUT, MissingImages, archive, blocking, export_state, seal,
};
use crate::Membership;
use crate::restore::parse_key;

/// Small enough for one request over a slow link.
const PART_BYTES: usize = 8 << 20;
/// For all images together, so that no node can hold up the backup of the state for longer.
const FETCH_LIMIT: Duration = Duration::from_secs(1_800);

/// A one-off backup.
pub struct BackupStream {
    pub file: BoxStream<io::Result<Bytes>>,
    /// Names the images that the file lacks.
    pub warning: Option<String>,
}

/// The images that a backup has to write.
#[derive(Default)]
struct GatheredImages {
    offers: Vec<ImageOffer>,
    /// The IDs of those that were fetched only for the backup.
    borrowed: Vec<String>,
    missing: MissingImages,
}

enum PartSink {
    Directory(ImageDirectory),
    Archive(mpsc::Sender<io::Result<Bytes>>, DataKey),
}

impl Membership {
    /// Returns an encrypted backup of the cluster. This manager must be the leader.
    pub async fn export_cluster(
        self: &Arc<Self>,
        cluster: &ClusterRequest,
        key: &str,
        contents: BackupContents,
    ) -> Result<BackupStream, Fault> {
        cluster.check_not_rehearsal("backups")?;
        let key = parse_key(key)?;
        let now = cluster.api.now();
        let (view, state) = export_state(&cluster.api, &key, now).await?;
        let mut catalog = Catalog::default();
        let mut images = GatheredImages::default();
        let mut warning = None;
        if contents == BackupContents::WithImages && view.images().next().is_some() {
            let deadline = Instant::now() + FETCH_LIMIT;
            for (record, id) in distinct_images(&view) {
                self.gather_image(record, id, deadline, &mut images).await;
            }
            warning = images.missing.describe("the backup lacks");
        }
        if images.offers.is_empty() {
            return Ok(BackupStream {
                file: futures::stream::iter([Ok(state.into())]).boxed(),
                warning,
            });
        }

        // The task ends as soon as the client stops reading.
        let (sender, mut receiver) = mpsc::channel(1);
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let sink = PartSink::Archive(sender.clone(), key);
            let written = this.write_images(&images, &mut catalog, &sink, now).await;
            let written = async {
                written?;
                sink.put_catalog(&catalog).await
            }
            .await;
            this.release_images(&images).await;
            if let Err(error) = written {
                tracing::warn!(%error, "cannot add the images to a cluster backup");
                let _ = sender.send(Err(error)).await;
            }
        });
        let parts = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
        let file = futures::stream::iter([Ok(archive::opening(&state))]).chain(parts).boxed();
        Ok(BackupStream { file, warning })
    }

    /// Brings the directory up to date for the scheduled backup of `view` at `now`.
    pub(super) async fn save_images(
        &self,
        view: &Snapshot,
        directory: ImageDirectory,
        now: Timestamp,
        is_read_back_due: bool,
    ) -> io::Result<MissingImages> {
        let ids: Vec<String> =
            view.images().flat_map(|it| it.image_ids()).map(str::to_owned).collect();
        if ids.is_empty() {
            return Ok(MissingImages::default());
        }
        let sink = PartSink::Directory(directory.clone());
        // Each read has its own time limit, and there may be any number of them.
        let checked = tokio::task::spawn_blocking(move || directory.check(&ids, is_read_back_due));
        let mut catalog = checked.await??;

        // This node holds only one borrowed image at a time, so that they can't fill its disk.
        let mut deadline = Instant::now() + FETCH_LIMIT;
        let mut missing = MissingImages::default();
        let mut written = Ok(());
        for (record, id) in distinct_images(view) {
            if catalog.reuse(id, now) || written.is_err() {
                continue;
            }
            let mut image = GatheredImages { missing, ..GatheredImages::default() };
            self.gather_image(record, id, deadline, &mut image).await;
            let fetched = Instant::now();
            written = self.write_images(&image, &mut catalog, &sink, now).await;
            deadline += fetched.elapsed();
            self.release_images(&image).await;
            missing = image.missing;
        }

        // After a failure, the next attempt continues with the layers that have arrived.
        let listed = sink.put_catalog(&catalog).await;
        written.and(listed).map(|()| missing)
    }

    async fn gather_image(
        &self,
        record: &SharedImage,
        id: &str,
        deadline: Instant,
        gathered: &mut GatheredImages,
    ) {
        gathered.borrowed.extend((!self.has_image(id)).then(|| id.to_owned()));
        match timeout_at(deadline, self.parts.image_sharing.offer_for_backup(record, id)).await {
            Ok(Ok(offer)) => gathered.offers.extend(offer),
            Ok(Err(error)) => gathered.missing.add(&record.name, &error),
            Err(_) => gathered.missing.add(&record.name, &"fetching took too long"),
        }
    }

    pub(super) fn has_image(&self, id: &str) -> bool {
        matches!(self.parts.runtime.images().find(id), Ok(Some(_)))
    }

    async fn write_images(
        &self,
        images: &GatheredImages,
        catalog: &mut Catalog,
        sink: &PartSink,
        now: Timestamp,
    ) -> io::Result<()> {
        for offer in &images.offers {
            for (index, layer) in offer.layers.iter().enumerate() {
                if !catalog.layers.contains_key(&layer.digest) {
                    let content = self.parts.runtime.images().send_layer(&offer.id, index).await;
                    let parts =
                        sink.put_layer(&layer.digest, content.map_err(io::Error::other)?).await?;
                    catalog.layers.insert(layer.digest.clone(), parts);
                }
            }
            catalog.add(offer.clone(), now);
        }
        Ok(())
    }

    /// Pruning keeps an image that has meanwhile become a replica, or that a container uses.
    async fn release_images(&self, images: &GatheredImages) {
        if !images.borrowed.is_empty()
            && let Err(error) = self.parts.image_sharing.prune_images(&images.borrowed, false).await
        {
            tracing::warn!(%error, "cannot remove the images that were fetched for a backup");
        }
    }
}

/// Each image ID with one of its records. Those of workers come last, so that they can't use up the
/// time that the managers' images need.
fn distinct_images(view: &Snapshot) -> Vec<(&SharedImage, &str)> {
    let mut records: Vec<&SharedImage> = view.images().map(|record| &**record).collect();
    records.sort_by_key(|record| record.is_from_worker());

    let mut seen = BTreeSet::new();
    let all = records.into_iter().flat_map(|it| it.image_ids().map(move |id| (it, id)));
    all.filter(|(_, id)| seen.insert(*id)).collect()
}

impl PartSink {
    async fn put_catalog(&self, catalog: &Catalog) -> io::Result<()> {
        self.put(CATALOG.into(), serde_json::to_vec(catalog)?).await
    }

    /// Returns the number of parts.
    async fn put_layer(
        &self,
        digest: &str,
        mut content: BoxStream<io::Result<Bytes>>,
    ) -> io::Result<u32> {
        let mut part = Vec::new();
        let mut number = 0;
        while let Some(piece) = content.next().await.transpose()? {
            part.extend_from_slice(&piece);
            while part.len() > PART_BYTES {
                let rest = part.split_off(PART_BYTES);
                self.put(part_name(digest, number), std::mem::replace(&mut part, rest)).await?;
                number += 1;
            }
        }
        self.put(part_name(digest, number), part).await?;
        Ok(number + 1)
    }

    async fn put(&self, name: String, plain: Vec<u8>) -> io::Result<()> {
        match self {
            Self::Directory(directory) => {
                let directory = directory.clone();
                blocking(move || directory.write(&name, &plain)).await
            }
            Self::Archive(sender, key) => {
                let key = key.clone();
                let frame =
                    blocking(move || Ok(archive::frame(&name, &seal(&key, &name, &plain)?)))
                        .await?;
                let sent = timeout(CLIENT_STALL_TIMEOUT, sender.send(Ok(frame))).await?;
                sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
            }
        }
    }
}
