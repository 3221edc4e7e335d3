//! Sends images to other nodes, and verifies the images that they send.
//!
//! The receiver trusts nothing that the sender says. The configuration must match the image's ID,
//! each layer must match its `diff_id`, and a registry's digest needs the manifests behind it. An
//! image is recorded only after all of its layers have arrived.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use interfaces::runtime::{BoxStream, ImageRecord, RegistryAuth};
use registry::ImageConfig;
use registry::ManifestChain;
use registry::digest_of;
use registry::parse_image_name;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::chunks::ChunkReader;
use crate::chunks::feed;
use crate::chunks::stream_from_writer;
use crate::error::{ImageError, blocking, failed, invalid, refused};
use crate::gc::{pause_gc, request_gc};
use crate::store::layers::{LayerPosition, SharedGcGuard, StoredLayer, layer_positions};
use crate::{BuildLayer, ImageStore, LayerStack, StoredImage};

/// Describes an image to another node, without its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageOffer {
    pub id: String,
    /// Its fully qualified names with a tag.
    pub references: Vec<String>,
    /// Its fully qualified names with a digest.
    pub digests: Vec<String>,
    pub config_json: String,
    /// Lowest first.
    pub layers: Vec<OfferedLayer>,
    /// Proofs for `digests`. Releases before format 4 send none.
    #[serde(default)]
    pub manifests: Vec<ManifestChain>,
}

/// The uncompressed archive of a layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedLayer {
    /// Differs from the layer's `diff_id` if the sender cannot reproduce the original archive.
    pub digest: String,
    pub bytes: u64,
}

/// Fetches the compressed archive of the layer with the given index from another node.
pub type FetchLayer<'a> =
    Box<dyn FnMut(usize) -> BoxFuture<'a, io::Result<BoxStream<io::Result<Bytes>>>> + Send + 'a>;

impl ImageOffer {
    /// Returns `true` if the offer proves that `pinned`, a name with a digest, refers to this
    /// image.
    #[must_use]
    pub fn proves(&self, pinned: &str) -> bool {
        pinned.split_once('@').is_some_and(|(_, digest)| {
            digest == self.id || self.manifests.iter().any(|chain| chain.proves(digest, &self.id))
        })
    }

    fn validate(&self) -> Result<ImageConfig, ImageError> {
        let actual = digest_of(self.config_json.as_bytes());
        if actual != self.id {
            return Err(refused(
                RECEIVE_STEP,
                format!("digest mismatch: expected {}, got {actual}", self.id),
            ));
        }
        let config = ImageConfig::parse(self.config_json.as_bytes())?;
        // A manifest would pass as the configuration of an image without layers, and its hash, the
        // registry's digest, as that image's ID.
        let document = serde_json::from_str::<serde_json::Value>(&self.config_json);
        if !document.is_ok_and(|document| document["rootfs"].is_object()) {
            return Err(refused(
                RECEIVE_STEP,
                format!("{} is not an image configuration", self.id),
            ));
        }
        if let Some(pinned) = self.digests.iter().find(|pinned| !self.proves(pinned)) {
            return Err(refused(
                RECEIVE_STEP,
                format!("no manifest proves that {pinned} is this image"),
            ));
        }
        if config.rootfs.diff_ids.len() != self.layers.len() {
            return Err(refused(
                RECEIVE_STEP,
                "the offer and the configuration list different layers",
            ));
        }
        let mut names = self.references.iter().chain(&self.digests);
        names.try_for_each(|name| parse_image_name(name).map(drop))?;
        Ok(config)
    }
}

impl ImageStore {
    /// Describes an image for another node. This reads each layer the first time that it is
    /// offered.
    pub fn offer_image<'a>(
        &'a self,
        reference: &'a str,
    ) -> BoxFuture<'a, Result<ImageOffer, ImageError>> {
        Box::pin(async move {
            let kept = pause_gc(&self.inner).await;
            let image = self.inner.image(reference)?;
            let store = Arc::clone(&self.inner.disk);
            let step = "cannot describe the image";
            blocking(step, move || {
                let _kept = kept;
                let StoredImage { id, references, digests, config_json, layers, .. } = image;
                let offered = |name: &String| {
                    let archive = store.archive_of(name).map_err(|error| failed(step, &error))?;
                    Ok(OfferedLayer { digest: archive.digest, bytes: archive.bytes })
                };
                let layers = layers.iter().map(offered).collect::<Result<_, ImageError>>()?;
                let manifests =
                    digests.iter().filter_map(|name| store.manifests_of(name)).collect();
                Ok(ImageOffer { id, references, digests, config_json, layers, manifests })
            })
            .await
        })
    }

    /// Reads all layers of an image, and fails if one no longer matches its `diff_id`.
    pub fn verify_image<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, Result<(), ImageError>> {
        Box::pin(async move {
            let kept = pause_gc(&self.inner).await;
            let image = self.inner.image(reference)?;
            let store = Arc::clone(&self.inner.disk);
            let step = "cannot verify the image";
            blocking(step, move || {
                let _kept = kept;
                let diff_ids = ImageConfig::parse(image.config_json.as_bytes())?.rootfs.diff_ids;
                for (layer, diff_id) in image.layers.iter().zip(diff_ids) {
                    let archive =
                        store.measure_again(layer).map_err(|error| failed(step, &error))?;
                    if archive.digest != diff_id {
                        let problem = format!("cannot reproduce layer {diff_id}");
                        return Err(ImageError::Unreproducible { step, problem });
                    }
                }
                Ok(())
            })
            .await
        })
    }

    /// Streams the compressed archive of an image's layer. `index` counts from the bottom.
    pub fn send_layer<'a>(
        &'a self,
        image: &'a str,
        index: usize,
    ) -> BoxFuture<'a, Result<BoxStream<io::Result<Bytes>>, ImageError>> {
        Box::pin(async move {
            let kept = pause_gc(&self.inner).await;
            let missing = || invalid("layer", format!("{image} has no layer {index}"));
            let stored = self.inner.image(image)?;
            let diff_ids = ImageConfig::parse(stored.config_json.as_bytes())?.rootfs.diff_ids;
            let layer = stored.layers.into_iter().zip(diff_ids).nth(index);
            let (name, diff_id) = layer.ok_or_else(missing)?;
            let store = Arc::clone(&self.inner.disk);
            Ok(stream_from_writer(Box::new(move |out| {
                let _kept = kept;
                // A receiver of an earlier release would accept a layer that differs.
                if store.archive_of(&name)?.digest != diff_id {
                    return Err(io::Error::other(format!("cannot reproduce layer {diff_id}")));
                }
                let mut packed = zstd::Encoder::new(out, 1)?;
                store.write_archive(&name, &mut packed)?;
                packed.finish().map(drop)
            })))
        })
    }

    /// Returns the indexes of the layers that [`Self::receive_image`] would fetch now.
    pub fn missing_layers(&self, offer: &ImageOffer) -> Result<Vec<usize>, ImageError> {
        let positions = layer_positions(&offer.validate()?.rootfs.diff_ids);
        let is_missing = |at: &usize| self.inner.disk.find_layer(&positions[*at]).is_none();
        Ok((0..positions.len()).filter(is_missing).collect())
    }

    /// Records the image under the offer's names. `fetch` returns what [`Self::send_layer`]
    /// produced on the other node. It is called only for missing layers, lowest first.
    pub fn receive_image<'a, F>(
        &'a self,
        offer: ImageOffer,
        mut fetch: impl FnMut(usize) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<ImageRecord, ImageError>>
    where
        F: Future<Output = io::Result<BoxStream<io::Result<Bytes>>>> + Send + 'a,
    {
        self.receive_image_boxed(offer, Box::new(move |index| Box::pin(fetch(index))))
    }

    /// This is not generic, so that it is compiled here and not in every caller's crate.
    fn receive_image_boxed<'a>(
        &'a self,
        offer: ImageOffer,
        mut fetch: FetchLayer<'a>,
    ) -> BoxFuture<'a, Result<ImageRecord, ImageError>> {
        Box::pin(async move {
            let config = offer.validate()?;
            let store = Arc::clone(&self.inner.disk);
            let held: SharedGcGuard = Arc::new(pause_gc(&self.inner).await);
            // Request a GC on every exit path. It runs once the guard is dropped.
            request_gc(&self.inner);
            // Only missing layers are checked, since those that the store has are never fetched.
            let missing = self.missing_layers(&offer)?;
            let diff_ids = &config.rootfs.diff_ids;
            if let Some(at) = missing.iter().find(|at| offer.layers[**at].digest != diff_ids[**at])
            {
                let problem = format!(
                    "that node cannot reproduce layer {}: pull or load the image there again, or \
                     save and load it, which gives it a new ID",
                    diff_ids[*at]
                );
                return Err(ImageError::Unreproducible { step: RECEIVE_STEP, problem });
            }
            let sizes = missing.iter().map(|at| offer.layers[*at].bytes);
            store.check_disk_space(sizes.fold(0, u64::saturating_add))?;
            let layers = self.receive_missing(diff_ids, &mut fetch, &held).await?;
            let is_used = |chain: &&ManifestChain| {
                let digest = chain.digest().unwrap_or_default();
                offer.digests.iter().any(|pinned| pinned.ends_with(&digest))
                    && chain.proves(&digest, &offer.id)
            };
            let manifests: Vec<ManifestChain> =
                offer.manifests.iter().filter(is_used).cloned().collect();
            let image = StoredImage {
                variants: BTreeMap::new(),
                id: offer.id,
                references: offer.references,
                digests: offer.digests,
                created_ms: config.created_ms(),
                architecture: config.architecture,
                os: config.os,
                size_bytes: store.size_of(&layers),
                config_json: offer.config_json,
                layers,
            };
            blocking(RECEIVE_STEP, move || {
                let _held = held;
                let added = store.add_image(image)?;
                manifests.iter().for_each(|chain| store.save_manifests(chain));
                Ok(added.to_record())
            })
            .await
        })
    }

    /// Stores layers without recording an image. `fetch` returns a layer's archive, which may be
    /// compressed. It is called only for missing layers, lowest first.
    pub async fn receive_layers(
        &self,
        diff_ids: &[String],
        mut fetch: FetchLayer<'_>,
    ) -> Result<LayerStack, ImageError> {
        let held: SharedGcGuard = Arc::new(pause_gc(&self.inner).await);
        request_gc(&self.inner);
        let names = self.receive_missing(diff_ids, &mut fetch, &held).await?;
        let layers = names.into_iter().zip(diff_ids.iter().cloned());
        self.pin_held(layers.map(|(name, diff_id)| BuildLayer { name, diff_id }).collect())
    }

    /// Returns the names of all layers in the store.
    async fn receive_missing(
        &self,
        diff_ids: &[String],
        fetch: &mut FetchLayer<'_>,
        held: &SharedGcGuard,
    ) -> Result<Vec<String>, ImageError> {
        let store = &self.inner.disk;
        let mut layers = Vec::new();
        for (at, position) in layer_positions(diff_ids).into_iter().enumerate() {
            let _guard = store.lock_layer(&position).await;
            let layer = match store.find_layer(&position) {
                Some(layer) => layer,
                None => {
                    let archive = fetch(at).await.map_err(|error| failed(RECEIVE_STEP, &error))?;
                    self.receive_layer(archive, position, &layers, held).await?
                }
            };
            layers.push(layer.name);
        }
        Ok(layers)
    }

    async fn receive_layer(
        &self,
        archive: BoxStream<io::Result<Bytes>>,
        position: LayerPosition,
        below: &[String],
        held: &SharedGcGuard,
    ) -> Result<StoredLayer, ImageError> {
        let store = Arc::clone(&self.inner.disk);
        let held = Arc::clone(held);
        let below = below.to_vec();
        let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
        let kept = blocking(RECEIVE_STEP, move || {
            let staged = store.unpack(&position, &mut ChunkReader::new(receiver), || Ok(()))?;
            let alone = store.store_if_independent(&position, staged.hold(held))?;
            alone.or_else(|staged| store.store_on(&position, staged, &below))
        });
        tokio::join!(feed(archive, sender), kept).1
    }

    /// `true` if the image has a layer that an earlier release accepted from another node although
    /// it did not match the image. Fetching or pulling the image again replaces the layer.
    pub fn has_unverified_layer<'a>(
        &'a self,
        image: &'a str,
    ) -> BoxFuture<'a, Result<bool, ImageError>> {
        Box::pin(async move {
            let image = self.inner.image(image)?;
            let store = Arc::clone(&self.inner.disk);
            blocking("cannot check the image", move || Ok(store.has_unverified_layer(&image))).await
        })
    }

    /// Returns `true` if `pinned`, a name with a registry's digest, really refers to the image
    /// `id`. Earlier releases trusted another node about that and kept no manifest, so the registry
    /// is queried once.
    pub fn confirm_digest<'a>(
        &'a self,
        pinned: &'a str,
        id: &'a str,
        auth: Option<RegistryAuth>,
    ) -> BoxFuture<'a, Result<bool, ImageError>> {
        Box::pin(async move {
            let store = &self.inner.disk;
            let digest = pinned.split_once('@').map_or("", |(_, digest)| digest);
            if store.manifests_of(pinned).is_some_and(|chain| chain.proves(digest, id)) {
                return Ok(true);
            }
            let chain = self.inner.registry.fetch_manifests(pinned, auth).await?;
            store.save_manifests(&chain);
            Ok(chain.proves(digest, id))
        })
    }

    /// Removes a fully qualified tag from the image with this ID. The image stays, even if it has
    /// no name left.
    pub fn untag_image<'a>(
        &'a self,
        id: &'a str,
        tag: &'a str,
    ) -> BoxFuture<'a, Result<(), ImageError>> {
        Box::pin(async move {
            let id = id.to_owned();
            let tag = tag.to_owned();
            let store = Arc::clone(&self.inner.disk);
            blocking("cannot untag the image", move || store.untag(&id, &tag)).await
        })
    }

    /// Adds `pinned`, a name with a digest, to an image.
    pub fn add_image_digest<'a>(
        &'a self,
        image: &'a str,
        pinned: &'a str,
    ) -> BoxFuture<'a, Result<(), ImageError>> {
        Box::pin(async move {
            let plain = || invalid("image", format!("`{pinned}` has no digest"));
            let pinned = parse_image_name(pinned)?.pinned().ok_or_else(plain)?;
            let found = self.inner.image(image)?;
            let store = Arc::clone(&self.inner.disk);
            if found.digests.contains(&pinned) {
                return Ok(());
            }
            // Leave out its tags, as one may move to another image meanwhile.
            let named = StoredImage { references: Vec::new(), digests: vec![pinned], ..found };
            blocking("cannot tag the image", move || store.add_image(named).map(drop)).await
        })
    }
}

const RECEIVE_STEP: &str = "cannot receive the image from another node";

/// How many received chunks may wait to be unpacked.
const CHUNKS_MAX: usize = 4;
