//! Images on their way between nodes.
//!
//! Owns: the description of an image, the stream of a layer, and the checks of both on arrival.
//! Does not know: nodes, connections, who may have an image.
//! Invariant: an image arrives with the ID that it had, and only after all its layers.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use ports::runtime::{BoxStream, ImageRecord, RuntimeError};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::ContainerRuntime;
use crate::copy::feed;
use crate::fail::{blocking, failed, invalid, refused};
use crate::image::chunks::ChunkReader;
use crate::image::digest::digest_of;
use crate::image::reference::parse_name;
use crate::image::store::layers::{LayerPosition, StoredLayer, SweepGuard, places};
use crate::image::{ImageConfig, StoredImage};
use crate::save::pieces;
use crate::sweep::{keep_layers, sweep_later};

/// Everything of an image but the files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageOffer {
    pub id: String,
    /// Whole names with a tag.
    pub references: Vec<String>,
    /// Whole names with a digest.
    pub digests: Vec<String>,
    pub config_json: String,
    /// Lowest first.
    pub layers: Vec<OfferedLayer>,
}

/// The uncompressed archive of a layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedLayer {
    /// The configuration's, unless the node has to pack the layer anew.
    pub digest: String,
    pub bytes: u64,
}

impl ImageOffer {
    fn config(&self) -> Result<ImageConfig, RuntimeError> {
        let actual = digest_of(self.config_json.as_bytes());
        if actual != self.id {
            return Err(refused(TAKE, format!("{} has content {actual}", self.id)));
        }
        let config = ImageConfig::parse(self.config_json.as_bytes())?;
        if config.rootfs.diff_ids.len() != self.layers.len() {
            return Err(refused(TAKE, "offer and configuration differ in layers"));
        }
        let mut names = self.references.iter().chain(&self.digests);
        names.try_for_each(|name| parse_name(name).map(drop))?;
        Ok(config)
    }
}

impl ContainerRuntime {
    /// Describes an image for another node. Each layer is read for it once in its life.
    pub async fn offer_image(&self, reference: &str) -> Result<ImageOffer, RuntimeError> {
        let kept = keep_layers(&self.inner).await;
        let (image, store) = (self.inner.image(reference)?, Arc::clone(&self.inner.store));
        let step = "describe the image";
        blocking(step, move || {
            let _kept = kept;
            let StoredImage { id, references, digests, config_json, layers, .. } = image;
            let offered = |name: &String| {
                let archive = store.archive_of(name).map_err(|error| failed(step, &error))?;
                Ok(OfferedLayer { digest: archive.digest, bytes: archive.bytes })
            };
            let layers = layers.iter().map(offered).collect::<Result<_, RuntimeError>>()?;
            Ok(ImageOffer { id, references, digests, config_json, layers })
        })
        .await
    }

    /// The compressed archive of an image's layer, counted from below.
    pub async fn send_layer(
        &self,
        image: &str,
        index: usize,
    ) -> Result<BoxStream<io::Result<Bytes>>, RuntimeError> {
        let kept = keep_layers(&self.inner).await;
        let missing = || invalid("layer", format!("{image} has no layer {index}"));
        let name = self.inner.image(image)?.layers.get(index).cloned().ok_or_else(missing)?;
        let store = Arc::clone(&self.inner.store);
        Ok(Box::pin(pieces(Box::new(move |out| {
            let _kept = kept;
            let mut packed = zstd::Encoder::new(out, 1)?;
            store.write_archive(&name, &mut packed)?;
            packed.finish().map(drop)
        }))))
    }

    /// Numbers of the layers that [`Self::take_image`] would fetch now.
    pub fn missing_layers(&self, offer: &ImageOffer) -> Result<Vec<usize>, RuntimeError> {
        let places = places(&offer.config()?.rootfs.diff_ids);
        let is_missing = |at: &usize| self.inner.store.find_layer(&places[*at]).is_none();
        Ok((0..places.len()).filter(is_missing).collect())
    }

    /// Records the image under the offer's names. `fetch` gives what [`Self::send_layer`] gave on
    /// the other node; it is called for missing layers only, lowest first.
    pub async fn take_image<F>(
        &self,
        offer: ImageOffer,
        mut fetch: impl FnMut(usize) -> F,
    ) -> Result<ImageRecord, RuntimeError>
    where
        F: Future<Output = io::Result<BoxStream<io::Result<Bytes>>>>,
    {
        let (config, store) = (offer.config()?, Arc::clone(&self.inner.store));
        let held: SweepGuard = Arc::new(keep_layers(&self.inner).await);
        // Due when the guard goes, however this ends.
        sweep_later(&self.inner);
        let missing = self.missing_layers(&offer)?.into_iter().map(|at| offer.layers[at].bytes);
        store.check_room(missing.fold(0, u64::saturating_add))?;
        let mut layers = Vec::new();
        for (at, place) in places(&config.rootfs.diff_ids).into_iter().enumerate() {
            let _turn = store.layer_turn(&place).await;
            let layer = match store.find_layer(&place) {
                Some(layer) => layer,
                None => {
                    let archive = fetch(at).await.map_err(|error| failed(TAKE, &error))?;
                    self.take_layer(archive, &offer.layers[at], place, &layers, &held).await?
                }
            };
            layers.push(layer.name);
        }
        let image = StoredImage {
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
        blocking(TAKE, move || {
            let _held = held;
            Ok(store.add_image(image)?.record())
        })
        .await
    }

    async fn take_layer(
        &self,
        archive: BoxStream<io::Result<Bytes>>,
        offered: &OfferedLayer,
        place: LayerPosition,
        below: &[String],
        held: &SweepGuard,
    ) -> Result<StoredLayer, RuntimeError> {
        let (store, held) = (Arc::clone(&self.inner.store), Arc::clone(held));
        let (wanted, below) = (offered.digest.clone(), below.to_vec());
        let (sender, receiver) = mpsc::channel(PIECES_MAX);
        let kept = blocking(TAKE, move || {
            let (loose, actual) = store.unpack_any(&mut ChunkReader::new(receiver))?;
            let loose = loose.hold(held);
            if actual == place.diff_id {
                let alone = store.keep_alone(&place, loose)?;
                return alone.or_else(|loose| store.keep_on(&place, loose, &below));
            }
            if actual != wanted {
                return Err(refused(TAKE, format!("layer {wanted} has content {actual}")));
            }
            // Packed anew, it holds what it took from those below, and fits on no others.
            store.keep_on(&place, loose, &below)
        });
        tokio::join!(feed(archive, sender), kept).1
    }

    /// Lets `pinned`, a name with a digest, mean this image.
    pub async fn add_image_digest(&self, image: &str, pinned: &str) -> Result<(), RuntimeError> {
        let plain = || invalid("image", format!("`{pinned}` has no digest"));
        let pinned = parse_name(pinned)?.pinned().ok_or_else(plain)?;
        let (found, store) = (self.inner.image(image)?, Arc::clone(&self.inner.store));
        if found.digests.contains(&pinned) {
            return Ok(());
        }
        // Without its tags: one may go to another image meanwhile.
        let named = StoredImage { references: Vec::new(), digests: vec![pinned], ..found };
        blocking("name the image", move || store.add_image(named).map(drop)).await
    }
}

const TAKE: &str = "take the image from another node";

/// Between the connection and the unpacking.
const PIECES_MAX: usize = 4;
