//! Pulls an image from a registry or one of its mirrors.
//!
//! Missing layers are downloaded and unpacked in parallel. Every byte is verified against a digest
//! that leads back to the requested manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::Arc;

use futures::{FutureExt, StreamExt};
use interfaces::runtime::{BoxStream, ImageProgress, PullItem, RegistryAuth};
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
use crate::error::{ImageError, blocking, refused};
use crate::gc::{pause_gc, request_gc};
use crate::platform::{self, ImagePlatform};
use crate::pull_order::{FetchedLayer, PendingLayers};
use crate::store::DiskStore;
use crate::store::archives::RemoteBlob;
use crate::store::layers::{LayerPosition, SharedGcGuard, layer_positions};
use crate::{BuildLayer, ImageStore, Inner, LayerStack, STREAM_ITEMS_MAX};

type Sender = mpsc::Sender<Result<PullItem, ImageError>>;

impl ImageStore {
    /// Pulls an image. The stream yields progress, and then the image's record or an error.
    /// Dropping it cancels the pull.
    pub fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> BoxStream<Result<PullItem, ImageError>> {
        self.pull_variant(reference, None, auth)
    }

    /// Like [`Self::pull_image`], but fails unless the image is for `platform`. Variants that are
    /// pulled from the same index are kept side by side.
    pub fn pull_variant(
        &self,
        reference: &str,
        platform: Option<ImagePlatform>,
        auth: Option<RegistryAuth>,
    ) -> BoxStream<Result<PullItem, ImageError>> {
        let (sender, receiver) = mpsc::channel(STREAM_ITEMS_MAX);
        let inner = Arc::clone(&self.inner);
        let reference = reference.to_owned();
        tokio::spawn(async move {
            let result = {
                let held: SharedGcGuard = Arc::new(pause_gc(&inner).await);
                let pull = pull(&inner, &reference, platform.as_ref(), auth, &sender, &held);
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

    /// Lists the tags of a repository in its registry.
    pub async fn remote_tags(
        &self,
        repository: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<BTreeSet<String>, ImageError> {
        let list = |session: Arc<RegistrySession>| async move { Ok(session.tags().await?) };
        from_any_source(&self.inner.registry, repository, None, auth, list).await
    }

    /// Pulls layers of the image `id` without recording it or moving its name. `indexes` selects
    /// them, lowest first.
    pub async fn pull_layers(
        &self,
        (reference, id): (&str, &str),
        platform: &ImagePlatform,
        indexes: &[usize],
        auth: Option<RegistryAuth>,
    ) -> Result<LayerStack, ImageError> {
        let inner = &self.inner;
        let held: SharedGcGuard = Arc::new(pause_gc(inner).await);
        request_gc(inner);
        let name = parse_image_name(reference)?;
        let (progress, _) = mpsc::channel(1);
        let attempt = |session: Arc<RegistrySession>| async {
            let (manifest, _, _) = session.manifest().await?;
            if manifest.config.digest != id {
                return Err(refused(STEP, format!("{reference} changed during the build")));
            }
            let config = session.fetch_document(&manifest.config).await?;
            let diff_ids = ImageConfig::parse_any_depth(&config)?.rootfs.diff_ids;
            let layer =
                |at: &usize| manifest.layers.get(*at).cloned().zip(diff_ids.get(*at).cloned());
            let wanted: Option<(Vec<_>, Vec<_>)> = indexes.iter().map(layer).collect();
            let (blobs, diff_ids) = wanted.ok_or_else(|| refused(STEP, DIFFERENT_LAYERS))?;
            let (names, _) =
                fetch_layers(&inner.disk, &name, session, (blobs, &diff_ids), &progress, &held)
                    .await?;
            let layers = names.into_iter().zip(diff_ids);
            self.pin_held(layers.map(|(name, diff_id)| BuildLayer { name, diff_id }).collect())
        };
        from_any_source(&inner.registry, reference, Some(platform), auth, attempt).await
    }
}

const STEP: &str = "cannot pull the image";
const DIFFERENT_LAYERS: &str = "the manifest and the configuration list different layers";

/// Tries the registry's mirrors, and then the registry itself.
async fn from_any_source<T, F: Future<Output = Result<T, ImageError>>>(
    registry: &RegistryClient,
    reference: &str,
    platform: Option<&ImagePlatform>,
    auth: Option<RegistryAuth>,
    attempt: impl Fn(Arc<RegistrySession>) -> F,
) -> Result<T, ImageError> {
    let name = parse_image_name(reference)?;
    let platform = platform.map(platform::for_registry);
    for session in registry.mirror_sessions(&name, reference) {
        match attempt(Arc::new(session.for_platform(platform.clone()))).await {
            Ok(result) => return Ok(result),
            Err(error) => tracing::warn!(%error, "cannot pull from a registry mirror"),
        }
    }
    attempt(Arc::new(registry.session(&name, reference, auth).for_platform(platform))).await
}

/// Pulls `reference` and records it. A thread that is still unpacking after a failure releases its
/// clone of `held` when it finishes.
async fn pull(
    inner: &Inner,
    reference: &str,
    platform: Option<&ImagePlatform>,
    auth: Option<RegistryAuth>,
    progress: &Sender,
    held: &SharedGcGuard,
) -> Result<StoredImage, ImageError> {
    let name = parse_image_name(reference)?;
    let attempt = |session| pull_from(&inner.disk, &name, platform, session, progress, held);
    from_any_source(&inner.registry, reference, platform, auth, attempt).await
}

async fn pull_from(
    store: &Arc<DiskStore>,
    name: &ImageName,
    wanted: Option<&ImagePlatform>,
    session: Arc<RegistrySession>,
    progress: &Sender,
    held: &SharedGcGuard,
) -> Result<StoredImage, ImageError> {
    let (manifest, digest, chain) = session.manifest().await?;
    // The first progress item shows that the registry has the image.
    report_progress(progress, "manifest", "Pulling", 0, 0);
    let config_bytes = session.fetch_document(&manifest.config).await?;
    let config = ImageConfig::parse_new(&config_bytes)?;
    let config_json = String::from_utf8_lossy(&config_bytes).into_owned();
    let actual = platform::of_config(&config_json);
    if let Some(wanted) = wanted.filter(|wanted| !wanted.matches_ignoring_variant(&actual)) {
        let problem = format!("{name} does not provide the specified platform ({wanted})");
        return Err(refused(STEP, format!("{problem}: it is for {actual}")));
    }
    if config.rootfs.diff_ids.len() != manifest.layers.len() {
        return Err(refused(STEP, DIFFERENT_LAYERS));
    }
    let blobs = (manifest.layers, &config.rootfs.diff_ids[..]);
    let (layers, size_bytes) = fetch_layers(store, name, session, blobs, progress, held).await?;
    let image = StoredImage {
        id: digest_of(&config_bytes),
        references: name.tagged().into_iter().collect(),
        digests: vec![format!("{}@{digest}", name.repository())],
        architecture: config.architecture.clone(),
        os: config.os.clone(),
        size_bytes,
        created_ms: config.created_ms(),
        config_json,
        layers,
        variants: BTreeMap::new(),
    };
    let store = Arc::clone(store);
    blocking("cannot record the image", move || {
        let named = store.add_pulled_variant(image.clone())?;
        let has_names = named.id == image.id;
        store.save_variant_manifests(chain, has_names);
        Ok(if has_names { named } else { image })
    })
    .await
}

/// Downloads the layers that the store lacks. Returns the names of all of them, and their size.
async fn fetch_layers(
    store: &Arc<DiskStore>,
    name: &ImageName,
    session: Arc<RegistrySession>,
    (blobs, diff_ids): (Vec<Descriptor>, &[String]),
    progress: &Sender,
    held: &SharedGcGuard,
) -> Result<(Vec<String>, u64), ImageError> {
    let layers = blobs.iter().cloned().zip(layer_positions(diff_ids));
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
    for (at, Descriptor { media_type, digest, size, .. }) in blobs.into_iter().enumerate() {
        // A manifest's claims about a blob that was not read are unverified.
        if read.contains(&at) || store.blobs_of(&layers[at]).iter().any(|b| b.digest == digest) {
            let repository = name.repository();
            let diff_id = diff_ids[at].clone();
            store.remember_blob(
                &layers[at],
                RemoteBlob { repository, media_type, digest, size, diff_id },
            );
        }
    }
    Ok((layers, size_bytes))
}

/// Downloads and unpacks a layer unless the store has it, and returns whether it was downloaded.
async fn fetch_layer(
    session: Arc<RegistrySession>,
    store: Arc<DiskStore>,
    layer: Descriptor,
    position: LayerPosition,
    progress: Sender,
    held: SharedGcGuard,
) -> Result<(FetchedLayer, bool), ImageError> {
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
        (Err(error), _) => Err(ImageError::Registry(error.into())),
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
