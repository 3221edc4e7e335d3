//! Transfers one image from one node to another.
//!
//! The sender makes an offer. For each missing layer, the receiver sends its number and the sender
//! responds with its chunks, followed by an empty one. The receiver accepts only the image that it
//! requested, and no additional names.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use interfaces::peers::PeerStream;
use interfaces::runtime::{ImageRecord, RuntimeError, StepCause};
use interfaces::runtime_errors::is_disk_full;
use peers::PeerLink;
use peers::protocol::{read_frame, write_frame};
use runtime::{ImageError, ImageOffer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use streams::Watched;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use types::NodeId;
use wire::v1::PeerRequest;
use wire::v1::image_report::Report;

use crate::ImageSharing;

/// As long as a pull may take. It covers queueing, and the receiver's work between two layers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Time for a sender to read the image's layers once. The receiver then tries another node.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The receiver gives up on a sender that is silent for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often an empty frame signals that the offer is still being prepared.
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(5);
/// Counts sender and leader failures. With the pauses, it outlasts an election.
const FAILURES_MAX: u32 = 10;
const FAILURE_PAUSE: Duration = Duration::from_millis(500);
/// Sent instead of a layer number, to have the sender verify its copy. Format 3 nodes hang up.
const VERIFY: u32 = u32::MAX;
/// The largest configuration, escaped once more.
const FRAME_BYTES_MAX: usize = 20 * 1024 * 1024;

impl ImageSharing {
    pub(crate) async fn peer_has(&self, image: &str) -> bool {
        let request =
            PeerRequest { image: image.to_owned(), probe: true, ..PeerRequest::default() };
        let is_known = self.table.borrow().is_some();
        is_known
            && self
                .peers
                .request(None, &request)
                .await
                .is_ok_and(|(reply, _)| reply.problem.is_empty())
    }

    /// Fetches an image by ID or full reference from the nodes that the leader names.
    pub(crate) async fn fetch_image(&self, image: &str) -> Result<(), RuntimeError> {
        let _guard = self.lock_image(image).await;
        let mut request = PeerRequest { image: image.to_owned(), ..PeerRequest::default() };
        let started = Instant::now();
        let mut failures = 0;
        let mut last = None::<io::Error>;
        while failures < FAILURES_MAX && started.elapsed() < TRANSFER_TIMEOUT {
            if self.has_verified_image(image).await? {
                return Ok(());
            }
            let fetched = match self.peers.request(None, &request).await {
                Ok((reply, _)) if reply.again => continue,
                Ok((reply, _)) if reply.node.is_empty() => {
                    last.get_or_insert(io::Error::other(reply.problem));
                    break;
                }
                Ok((reply, stream)) => {
                    request.avoid.push(reply.node.clone());
                    async {
                        self.receive_image(image, self.peers.connect(reply, stream).await?).await
                    }
                    .await
                }
                Err(error) => {
                    tokio::time::sleep(FAILURE_PAUSE).await;
                    Err(error)
                }
            };
            let Err(error) = fetched else { return Ok(()) };
            tracing::debug!(image, %error, "cannot fetch the image yet");
            failures += 1;
            // A corruption error is more useful than a later node's "not found".
            if !matches!(
                last.as_ref().and_then(image_error),
                Some(ImageError::Unreproducible { .. })
            ) {
                last = Some(error);
            }
        }
        let last = last.unwrap_or_else(|| io::Error::other("the nodes that have it are busy"));
        Err(fetch_failed(image, &last))
    }

    /// Fetches the image with this ID from the node that has built it for this manager.
    pub async fn fetch_from_builder(&self, builder: NodeId, id: &str) -> io::Result<()> {
        let node = wire::id_bytes(builder.0);
        let request = PeerRequest { image: id.to_owned(), node, ..PeerRequest::default() };
        let _guard = self.lock_image(id).await;
        if self.has_verified_image(id).await.map_err(io::Error::other)? {
            return Ok(());
        }
        let (reply, stream) = self.peers.request(None, &request).await?;
        self.receive_image(id, self.peers.connect(reply, stream).await?).await
    }

    /// Asks a replica of the image `id` to read its copy, and succeeds if that is intact.
    pub(crate) async fn verify_copy_on(&self, replica: NodeId, id: &str) -> io::Result<()> {
        let node = wire::id_bytes(replica.0);
        let request = PeerRequest { image: id.to_owned(), node, ..PeerRequest::default() };
        let (reply, stream) = self.peers.request(None, &request).await?;
        let mut link = self.peers.connect(reply, stream).await?;
        let verified = async {
            read_result::<ImageOffer>(&mut link.stream).await?;
            link.stream.write_u32(VERIFY).await?;
            link.stream.flush().await?;
            read_result::<()>(&mut link.stream).await
        };
        timeout(OFFER_TIMEOUT, verified).await?
    }

    async fn receive_image(&self, image: &str, mut link: PeerLink) -> io::Result<()> {
        let offer = timeout(OFFER_TIMEOUT, read_result::<ImageOffer>(&mut link.stream)).await??;
        let link = Arc::new(Mutex::new(link));
        let count = &self.received_bytes;
        let fetch = |layer: usize| request_layer(Arc::clone(&link), layer, Arc::clone(count));
        let was_pulled = offer.digests.iter().any(|pinned| !pinned.ends_with(&offer.id));
        let offer = restrict_offer(offer, image)?;
        // Without a digest it would pass for a built image, which any node may ask for.
        if was_pulled && offer.digests.is_empty() && offer.id != image {
            let noted = self.ledger.change(|ledger| _ = ledger.pulled.insert(offer.id.clone()));
            noted.await.map_err(io::Error::other)?;
        }
        self.runtime.images().receive_image(offer, fetch).await.map_err(io::Error::other)?;
        tracing::info!(image, "image fetched from another node");
        // Report before the link closes, so that the next node in line can fetch from this one.
        if let Err(fault) = self.cluster.report_image(Report::Fetched(image.to_owned())).await {
            tracing::debug!(image, %fault, "cannot report the fetched image to the leader yet");
        }
        Ok(())
    }

    /// Serves a node that the leader has allowed this image.
    pub async fn send_image(&self, image: &str, stream: &mut PeerStream) -> io::Result<()> {
        let offer = send_result(stream, self.make_offer(image)).await?;
        while let (Ok(layer), Ok(offer)) =
            (timeout(TRANSFER_TIMEOUT, stream.read_u32()).await?, &offer)
        {
            if layer == VERIFY {
                return send_result(stream, self.runtime.images().verify_image(&offer.id))
                    .await
                    .map(drop);
            }
            let pieces = self.runtime.images().send_layer(&offer.id, layer as usize).await;
            let mut pieces = pieces.map_err(io::Error::other)?;
            while let Some(piece) = pieces.next().await.transpose()? {
                if !piece.is_empty() {
                    send(stream, &piece).await?;
                    self.sent_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
                }
            }
            send(stream, &[]).await?;
        }
        Ok(())
    }

    async fn make_offer(&self, image: &str) -> Result<ImageOffer, ImageError> {
        let may_send = |found: &ImageRecord| match found.id == image {
            true => self.is_shared(found),
            // The store also finds a pulled image by the digest of its manifest, which any worker
            // could pass off as the ID of a shared image.
            false if image.starts_with("sha256:") => false,
            // The receiver trusts a tag because this node sent it.
            false => image.contains('@') || !self.is_copy_from_worker(found),
        };
        match self.runtime.images().find(image)? {
            Some(found) if may_send(&found) => self.runtime.images().offer_image(&found.id).await,
            _ => Err(ImageError::Missing { reference: image.to_owned(), detail: String::new() }),
        }
    }
}

fn image_error(error: &io::Error) -> Option<&ImageError> {
    error.get_ref()?.downcast_ref()
}

fn fetch_failed(image: &str, error: &io::Error) -> RuntimeError {
    let step = "cannot fetch the image from another node";
    let problem = format!("{image}: {error}");
    let is_store_full = matches!(
        image_error(error),
        Some(ImageError::NoSpace { .. } | ImageError::DiskFull { .. })
    );
    match is_store_full || is_disk_full(error) {
        true => RuntimeError::Classified { step, problem, cause: StepCause::DiskFull },
        false => RuntimeError::Failed { step, problem },
    }
}

async fn send(stream: &mut PeerStream, bytes: &[u8]) -> io::Result<()> {
    write_frame(&mut Watched::new(stream, IDLE_TIMEOUT), bytes).await
}

async fn receive(stream: &mut PeerStream) -> io::Result<Vec<u8>> {
    read_frame(&mut Watched::new(stream, IDLE_TIMEOUT), FRAME_BYTES_MAX).await
}

/// Sends keepalives until `work` finishes, and then its result as one frame.
async fn send_result<T: Serialize>(
    stream: &mut PeerStream,
    work: impl Future<Output = Result<T, ImageError>>,
) -> io::Result<Result<T, String>> {
    let mut work = std::pin::pin!(work);
    let result = loop {
        match timeout(KEEPALIVE_PERIOD, &mut work).await {
            Ok(result) => break result.map_err(|error| error.to_string()),
            Err(_) => send(stream, &[]).await?,
        }
    };
    let frame = serde_json::to_vec(&result)?;
    send(stream, &frame).await.map(|()| result)
}

async fn read_result<T: DeserializeOwned>(stream: &mut PeerStream) -> io::Result<T> {
    loop {
        let frame = receive(stream).await?;
        if !frame.is_empty() {
            return serde_json::from_slice::<Result<_, String>>(&frame)?.map_err(io::Error::other);
        }
    }
}

/// Restricts the offer to the requested name, and the digests in that repository that it can prove.
fn restrict_offer(mut offer: ImageOffer, image: &str) -> io::Result<ImageOffer> {
    if !offer.references.iter().chain(&offer.digests).chain([&offer.id]).any(|name| name == image)
        || image.starts_with("sha256:") && offer.id != image
    {
        return Err(io::Error::other(format!("the node offers {} instead", offer.id)));
    }
    let repository = |name: &str| types::ImageName::parse(name).ok().map(|name| name.repository());
    offer.references.retain(|name| name == image);
    let is_kept = |name: &&String| repository(name) == repository(image) && offer.proves(name);
    offer.digests = offer.digests.iter().filter(is_kept).cloned().collect();
    if image.contains('@') && !offer.digests.iter().any(|name| name == image) {
        return Err(io::Error::other("the node has no manifest that proves this digest"));
    }
    Ok(offer)
}

async fn request_layer(
    link: Arc<Mutex<PeerLink>>,
    layer: usize,
    count: Arc<AtomicU64>,
) -> io::Result<interfaces::runtime::BoxStream<io::Result<bytes::Bytes>>> {
    let mut link = link.lock_owned().await;
    link.stream.write_u32(u32::try_from(layer).map_err(io::Error::other)?).await?;
    link.stream.flush().await?;
    let first = receive(&mut link.stream).await?;
    // Read one chunk ahead, so that a reader that stops at the archive's end leaves no frame
    // unread.
    let pieces =
        futures::stream::try_unfold((link, first, count), |(mut link, piece, count)| async move {
            if piece.is_empty() {
                return Ok(None);
            }
            count.fetch_add(piece.len() as u64, Ordering::Relaxed);
            let next = receive(&mut link.stream).await?;
            Ok(Some((piece.into(), (link, next, count))))
        });
    Ok(Box::pin(pieces))
}
