//! Images from registries.
//!
//! Owns: the choice of a platform, and which layers are fetched.
//! Does not know: how a registry is asked, how layers are unpacked.
//! Invariant: every byte that ends up in an image was checked against a digest that goes back to
//! the manifest asked for.

use std::io::{self, Read};
use std::sync::Arc;

use futures::StreamExt;
use interfaces::runtime::{ImageProgress, PullItem, RegistryAuth, RuntimeError};
use interfaces::runtime_errors::{blocking, refused};
use tokio::sync::mpsc;
use types::ImageName;

use super::chunks::ChunkReader;
use super::digest::{HashingReader, digest_of};
use super::manifest::{Descriptor, Manifest, ManifestIndex, architecture, choose_platform};
use super::proof::ManifestChain;
use super::reference::parse_name;
use super::session::{CHUNKS_MAX, Download, Session, check_descriptor};
use super::stack::{FetchedLayer, Stack};
use super::store::ImageStore;
use super::store::archives::RemoteBlob;
use super::store::layers::{LayerPosition, SweepGuard, places};
use super::{ImageConfig, StoredImage};

type Sender = mpsc::Sender<Result<PullItem, RuntimeError>>;

/// Pulls `reference` for this machine and records it. Unpacking that goes on after a failure lets
/// go of `held` at its end.
pub(crate) async fn pull(
    store: &Arc<ImageStore>,
    reference: &str,
    auth: Option<RegistryAuth>,
    ways: &Ways<'_>,
    progress: &Sender,
    held: &SweepGuard,
) -> Result<StoredImage, RuntimeError> {
    let name = parse_name(reference)?;
    for session in ways.mirrors(&name, reference) {
        match pull_from(store, &name, Arc::new(session), progress, held).await {
            Ok(image) => return Ok(image),
            Err(error) => tracing::warn!(%error, "not pulled from a mirror"),
        }
    }
    let session = Session::new(&name, reference, auth, ways.insecure);
    pull_from(store, &name, Arc::new(session), progress, held).await
}

/// How registries are reached.
pub(crate) struct Ways<'a> {
    /// Those whose certificate may be anyone's, or that have none.
    pub(crate) insecure: &'a [String],
    /// Copies of docker.io, asked before it: `https://host[:port]`.
    pub(crate) mirrors: &'a [String],
}

impl Ways<'_> {
    pub(super) fn mirrors<'s>(
        &'s self,
        name: &'s ImageName,
        text: &'s str,
    ) -> impl Iterator<Item = Session> + 's {
        let mirrors = self.mirrors.iter().filter(|_| name.registry == "docker.io");
        mirrors.map(|mirror| Session::mirrored(name, text, mirror, self.insecure))
    }
}

async fn pull_from(
    store: &Arc<ImageStore>,
    name: &ImageName,
    session: Arc<Session>,
    progress: &Sender,
    held: &SweepGuard,
) -> Result<StoredImage, RuntimeError> {
    let (manifest, digest, chain) = session.manifest().await?;
    // The first item: the registry has the image.
    tell(progress, "manifest", "Pulling", 0, 0);
    let config_bytes = session.document(&manifest.config).await?;
    let config = ImageConfig::parse(&config_bytes)?;
    if config.rootfs.diff_ids.len() != manifest.layers.len() {
        return Err(refused("pull the image", "manifest and configuration differ in layers"));
    }
    let layers = manifest.layers.iter().cloned().zip(places(&config.rootfs.diff_ids));
    let missing = layers.clone().filter(|(_, place)| store.find_layer(place).is_none());
    store.check_room(missing.map(|(layer, _)| layer.size).fold(0, u64::saturating_add))?;
    let downloads = layers.enumerate().map(|(at, (layer, place))| {
        let (session, store) = (Arc::clone(&session), Arc::clone(store));
        let (progress, held) = (progress.clone(), Arc::clone(held));
        async move { (at, session.layer(store, layer, place, progress, held).await) }
    });
    let mut fetched = futures::stream::iter(downloads).buffer_unordered(LAYERS_AT_ONCE);
    let (mut stack, mut read) = (Stack::new(Arc::clone(store)), Vec::new());
    while let Some((at, layer)) = fetched.next().await {
        let (layer, was_read) = layer?;
        read.extend(was_read.then_some(at));
        stack.add(at, layer).await?;
    }
    drop(fetched);
    let (layers, size_bytes) = stack.finish();
    for (at, Descriptor { media_type, digest, size, .. }) in manifest.layers.into_iter().enumerate()
    {
        // A manifest may claim anything of a blob that was not read.
        if read.contains(&at) || store.blobs_of(&layers[at]).iter().any(|b| b.digest == digest) {
            let (repository, diff_id) = (name.repository(), config.rootfs.diff_ids[at].clone());
            store.note_blob(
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
    blocking("record the image", move || {
        store.add_image(image).inspect(|_| store.save_manifests(&chain))
    })
    .await
}

impl Session {
    /// The manifest for this machine, the digest of the one that was asked for, and the documents
    /// that lead from that digest to the manifest.
    pub(super) async fn manifest(&self) -> Result<(Manifest, String, ManifestChain), RuntimeError> {
        let (mut bytes, digest) = self.manifest_bytes(&self.reference).await?;
        if let Some(wanted) = self.digest()
            && wanted != digest
        {
            return Err(refused("pull the image", format!("{wanted} has content {digest}")));
        }
        let mut chain = ManifestChain::default();
        for _ in 0..=NESTING_MAX {
            chain.0.push(String::from_utf8_lossy(&bytes).into_owned());
            if !is_index(&bytes) {
                return Ok((self.parse(&bytes)?, digest, chain));
            }
            let index: ManifestIndex = self.parse(&bytes)?;
            let chosen =
                choose_platform(&index.manifests).ok_or_else(|| RuntimeError::ImageMissing {
                    reference: self.text.clone(),
                    detail: format!(": it has no variant for linux/{}", architecture()),
                })?;
            let (next, actual) = self.manifest_bytes(&chosen.digest).await?;
            if actual != chosen.digest {
                let problem = format!("{} has content {actual}", chosen.digest);
                return Err(refused("pull the image", problem));
            }
            bytes = next;
        }
        Err(refused("pull the image", "its indexes are nested too deep"))
    }

    /// Downloads and unpacks one layer, unless it is there; says whether it did.
    async fn layer(
        self: Arc<Self>,
        store: Arc<ImageStore>,
        layer: Descriptor,
        place: LayerPosition,
        progress: Sender,
        held: SweepGuard,
    ) -> Result<(FetchedLayer, bool), RuntimeError> {
        check_descriptor(&layer)?;
        let short: String = layer.digest["sha256:".len()..].chars().take(12).collect();
        let turn = store.layer_turn(&place).await;
        if let Some(kept) = store.find_layer(&place) {
            tell(&progress, &short, "Already exists", layer.size, layer.size);
            return Ok((FetchedLayer::Kept(kept), false));
        }
        let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
        let wanted = layer.digest.clone();
        let unpacked = tokio::task::spawn_blocking(move || {
            let mut reader = HashingReader::new(ChunkReader::new(receiver));
            // The digest is known only when all was read, and the store asks before it commits.
            let digest = std::cell::RefCell::new(None);
            let mut shared = SharedReader { reader: &mut reader, digest: &digest };
            let loose = store.unpack(&place, &mut shared, || match digest.borrow().as_deref() {
                Some(actual) if actual == wanted => Ok(()),
                Some(actual) => {
                    Err(refused("pull the image", format!("{wanted} has content {actual}")))
                }
                None => Err(refused("pull the image", format!("{wanted} was not read to its end"))),
            })?;
            let loose = loose.hold(held);
            Ok(match store.keep_alone(&place, loose)? {
                Ok(kept) => FetchedLayer::Kept(kept),
                Err(loose) => FetchedLayer::Loose { place, loose: Box::new(loose), turn },
            })
        });
        let total = layer.size;
        let download = self.download(&layer, sender, |current| {
            tell(&progress, &short, "Downloading", current, total);
        });
        let (downloaded, unpacked) = futures::join!(download, unpacked);
        let unpacked =
            unpacked.map_err(|_| refused("unpack a layer", "the unpacking task ended"))?;
        // When unpacking fails the download breaks off too, but the former is the reason.
        match (downloaded, unpacked) {
            (Ok(()), result) => {
                if result.is_ok() {
                    tell(&progress, &short, "Pull complete", total, total);
                }
                result.map(|layer| (layer, true))
            }
            (Err(Download::ReceiverGone), Err(error)) => Err(error),
            (Err(error), _) => Err(error.into()),
        }
    }
}

/// Leaves the digest where it can be seen once the end has been read.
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

pub(super) fn is_index(bytes: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(bytes)
        .is_ok_and(|value| value.get("manifests").is_some())
}

/// A full channel loses a step, which the next one makes up for.
fn tell(progress: &Sender, id: &str, status: &str, current: u64, total: u64) {
    let item = ImageProgress { id: id.to_owned(), status: status.to_owned(), current, total };
    let _ = progress.try_send(Ok(PullItem::Progress(item)));
}

/// Docker's number.
const LAYERS_AT_ONCE: usize = 3;

/// Indexes inside indexes.
const NESTING_MAX: u32 = 3;
