//! Pulls an image from a registry or one of its mirrors.
//!
//! Missing layers are downloaded and unpacked in parallel. Every byte is verified against a digest
//! that leads back to the requested manifest.

use std::io::{self, Read};
use std::sync::Arc;

use futures::{FutureExt, StreamExt};
use interfaces::runtime::{BoxStream, ImageProgress, PullItem, RegistryAuth, RuntimeError};
use interfaces::runtime_errors::{blocking, refused};
use registry::ImageConfig;
use registry::RegistryClient;
use registry::digest_of;
use registry::manifest::Descriptor;
use registry::parse_image_name;
use registry::{CHUNKS_MAX, DownloadError, RegistrySession, check_descriptor};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use types::ImageName;

use crate::StoredImage;
use crate::chunks::ChunkReader;
use crate::digest::HashingReader;
use crate::gc::{pause_gc, request_gc};
use crate::pull_order::{FetchedLayer, PendingLayers};
use crate::store::DiskStore;
use crate::store::archives::RemoteBlob;
use crate::store::layers::{LayerPosition, SharedGcGuard, layer_positions};
use crate::{ImageStore, STREAM_ITEMS_MAX};

type Sender = mpsc::Sender<Result<PullItem, RuntimeError>>;

impl ImageStore {
    /// Pulls an image. The stream yields progress, and then the image's record or an error.
    /// Dropping it cancels the pull.
    pub fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> BoxStream<Result<PullItem, RuntimeError>> {
        let (sender, receiver) = mpsc::channel(STREAM_ITEMS_MAX);
        let inner = Arc::clone(&self.inner);
        let reference = reference.to_owned();
        tokio::spawn(async move {
            let result = {
                let held: SharedGcGuard = Arc::new(pause_gc(&inner).await);
                let pull = pull(&inner.disk, &reference, auth, &inner.registry, &sender, &held);
                // A panic must not look like a successful pull.
                let pull = std::panic::AssertUnwindSafe(pull).catch_unwind();
                let step = "cannot pull the image";
                tokio::select! {
                    biased;
                    // The caller has cancelled the pull.
                    () = sender.closed() => Err(refused(step, "it was cancelled")),
                    result = pull => result.unwrap_or_else(|_| {
                        Err(refused(step, "it was interrupted; see the daemon's log"))
                    }),
                }
            };
            let _ = sender.send(result.map(|image| PullItem::Done(image.to_record()))).await;
            request_gc(&inner);
        });
        Box::pin(ReceiverStream::new(receiver))
    }
}

/// Pulls `reference` for this machine and records it. A thread that is still unpacking after a
/// failure releases its clone of `held` when it finishes.
async fn pull(
    store: &Arc<DiskStore>,
    reference: &str,
    auth: Option<RegistryAuth>,
    registry: &RegistryClient,
    progress: &Sender,
    held: &SharedGcGuard,
) -> Result<StoredImage, RuntimeError> {
    let name = parse_image_name(reference)?;
    for session in registry.mirror_sessions(&name, reference) {
        match pull_from(store, &name, Arc::new(session), progress, held).await {
            Ok(image) => return Ok(image),
            Err(error) => tracing::warn!(%error, "cannot pull from a registry mirror"),
        }
    }
    let session = registry.session(&name, reference, auth);
    pull_from(store, &name, Arc::new(session), progress, held).await
}

async fn pull_from(
    store: &Arc<DiskStore>,
    name: &ImageName,
    session: Arc<RegistrySession>,
    progress: &Sender,
    held: &SharedGcGuard,
) -> Result<StoredImage, RuntimeError> {
    let (manifest, digest, chain) = session.manifest().await?;
    // The first progress item shows that the registry has the image.
    report_progress(progress, "manifest", "Pulling", 0, 0);
    let config_bytes = session.fetch_document(&manifest.config).await?;
    let config = ImageConfig::parse(&config_bytes)?;
    if config.rootfs.diff_ids.len() != manifest.layers.len() {
        return Err(refused(
            "cannot pull the image",
            "the manifest and the configuration list different layers",
        ));
    }
    let layers = manifest.layers.iter().cloned().zip(layer_positions(&config.rootfs.diff_ids));
    let missing = layers.clone().filter(|(_, position)| store.find_layer(position).is_none());
    store.check_disk_space(missing.map(|(layer, _)| layer.size).fold(0, u64::saturating_add))?;
    let downloads = layers.enumerate().map(|(at, (layer, position))| {
        let session = Arc::clone(&session);
        let store = Arc::clone(store);
        let progress = progress.clone();
        let held = Arc::clone(held);
        async move { (at, fetch_layer(session, store, layer, position, progress, held).await) }
    });
    let mut fetched = futures::stream::iter(downloads).buffer_unordered(CONCURRENT_DOWNLOADS);
    let mut stack = PendingLayers::new(Arc::clone(store));
    let mut read = Vec::new();
    while let Some((at, layer)) = fetched.next().await {
        let (layer, was_read) = layer?;
        read.extend(was_read.then_some(at));
        stack.add(at, layer).await?;
    }
    drop(fetched);
    let (layers, size_bytes) = stack.finish();
    for (at, Descriptor { media_type, digest, size, .. }) in manifest.layers.into_iter().enumerate()
    {
        // A manifest's claims about a blob that was not read are unverified.
        if read.contains(&at) || store.blobs_of(&layers[at]).iter().any(|b| b.digest == digest) {
            let repository = name.repository();
            let diff_id = config.rootfs.diff_ids[at].clone();
            store.remember_blob(
                &layers[at],
                RemoteBlob { repository, media_type, digest, size, diff_id },
            );
        }
    }
    let image = StoredImage {
        id: digest_of(&config_bytes),
        references: name.tagged().into_iter().collect(),
        digests: vec![format!("{}@{digest}", name.repository())],
        architecture: config.architecture.clone(),
        os: config.os.clone(),
        size_bytes,
        created_ms: config.created_ms(),
        config_json: String::from_utf8_lossy(&config_bytes).into_owned(),
        layers,
    };
    let store = Arc::clone(store);
    blocking("cannot record the image", move || {
        store.add_image(image).inspect(|_| store.save_manifests(&chain))
    })
    .await
}

/// Downloads and unpacks a layer unless the store has it, and returns whether it was downloaded.
async fn fetch_layer(
    session: Arc<RegistrySession>,
    store: Arc<DiskStore>,
    layer: Descriptor,
    position: LayerPosition,
    progress: Sender,
    held: SharedGcGuard,
) -> Result<(FetchedLayer, bool), RuntimeError> {
    check_descriptor(&layer)?;
    let short: String = layer.digest["sha256:".len()..].chars().take(12).collect();
    // Look for the layer only after taking its lock, so that a concurrent pull of the same layer is
    // waited for instead of repeated.
    let turn = store.lock_layer(&position).await;
    if let Some(kept) = store.find_layer(&position) {
        report_progress(&progress, &short, "Already exists", layer.size, layer.size);
        return Ok((FetchedLayer::Stored(kept), false));
    }
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let wanted = layer.digest.clone();
    let unpacked = tokio::task::spawn_blocking(move || {
        let mut reader = HashingReader::new(ChunkReader::new(receiver));
        // The digest is known only after the last byte, and the store requests it before
        // committing.
        let digest = std::cell::RefCell::new(None);
        let mut shared = SharedReader { reader: &mut reader, digest: &digest };
        let staged = store.unpack(&position, &mut shared, || match digest.borrow().as_deref() {
            Some(actual) if actual == wanted => Ok(()),
            Some(actual) => Err(refused(
                "cannot pull the image",
                format!("digest mismatch: expected {wanted}, got {actual}"),
            )),
            None => {
                Err(refused("cannot pull the image", format!("{wanted} was not read completely")))
            }
        })?;
        let staged = staged.hold(held);
        Ok(match store.store_if_independent(&position, staged)? {
            Ok(kept) => FetchedLayer::Stored(kept),
            Err(staged) => FetchedLayer::Staged { place: position, loose: Box::new(staged), turn },
        })
    });
    let total = layer.size;
    let report = |current| report_progress(&progress, &short, "Downloading", current, total);
    let download = session.download(&layer, sender, &report);
    let (downloaded, unpacked) = futures::join!(download, unpacked);
    let unpacked = unpacked
        .map_err(|_| refused("cannot unpack a layer", "the unpacking task stopped unexpectedly"))?;
    // A failed unpack also aborts the download, so report the unpack error first.
    match (downloaded, unpacked) {
        (Ok(()), result) => {
            if result.is_ok() {
                report_progress(&progress, &short, "Pull complete", total, total);
            }
            result.map(|layer| (layer, true))
        }
        (Err(DownloadError::ReceiverGone), Err(error)) => Err(error),
        (Err(error), _) => Err(error.into()),
    }
}

/// Publishes the digest once the end of the input has been read.
struct SharedReader<'a, R> {
    reader: &'a mut HashingReader<R>,
    digest: &'a std::cell::RefCell<Option<String>>,
}

impl<R: Read> Read for SharedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            *self.digest.borrow_mut() = Some(self.reader.current());
        }
        Ok(count)
    }
}

/// If the channel is full, the update is dropped, and the next one makes up for it.
fn report_progress(progress: &Sender, id: &str, status: &str, current: u64, total: u64) {
    let item = ImageProgress { id: id.to_owned(), status: status.to_owned(), current, total };
    let _ = progress.try_send(Ok(PullItem::Progress(item)));
}

/// Docker's default.
const CONCURRENT_DOWNLOADS: usize = 3;
