//! Pushes an image to a registry.
//!
//! A layer is uploaded only if the registry neither has it nor can mount it from another
//! repository. The tag is written last, once the repository has everything that the manifest refers
//! to.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use interfaces::runtime::{BoxStream, ImageProgress, RegistryAuth};
use registry::parse_image_name;
use registry::{BlobContent, ManifestChain, PUSH_STEP, RegistrySession};
use serde_json::Value;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use types::ImageName;

use crate::encoding::{Document, ImageDocuments, oci_media_type};
use crate::error::{ImageError, blocking, failed, invalid, io_failed};
use crate::gc::pause_gc;
use crate::platform::{self, ImagePlatform};
use crate::store::archives::RemoteBlob;
use crate::store::{DiskStore, familiar_name};
use crate::{Encoding, ImageStore, StackImage, StoredImage};

/// An update on the progress of a push.
#[derive(Clone, Debug)]
pub enum PushItem {
    Progress(ImageProgress),
    Warning(String),
    /// The tag has been written. `digest` and `size` are those of its manifest.
    Pushed {
        tag: String,
        digest: String,
        size: u64,
    },
}

type Sender = mpsc::Sender<Result<PushItem, ImageError>>;

impl ImageStore {
    /// Pushes the image with this name, and fails if there is none. A name without a tag pushes all
    /// local tags of its repository. With `platforms`, only those variants are pushed. Dropping the
    /// stream cancels the push.
    pub fn push_image(
        &self,
        reference: &str,
        platforms: Vec<ImagePlatform>,
        auth: Option<RegistryAuth>,
    ) -> Result<BoxStream<Result<PushItem, ImageError>>, ImageError> {
        let names = self.matching_tags(reference)?;
        names.iter().try_for_each(|name| self.inner.variants_for(name, &platforms).map(drop))?;
        let this = self.clone();
        let (sender, receiver) = mpsc::channel(ITEMS_MAX);
        tokio::spawn(async move {
            for name in names {
                let pushed = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    pushed = this.push_tag(&name, &platforms, auth.clone(), &sender) => pushed,
                };
                let has_failed = pushed.is_err();
                if sender.send(pushed).await.is_err() || has_failed {
                    return;
                }
            }
        });
        Ok(Box::pin(ReceiverStream::new(receiver)))
    }

    /// Returns the local tags that [`Self::push_image`] pushes for this reference.
    pub fn matching_tags(&self, reference: &str) -> Result<BTreeSet<String>, ImageError> {
        let name = parse_image_name(reference)?;
        let digest = || invalid("tag", format!("`{reference}` has a digest: push a tag instead"));
        let tagged = name.tagged().ok_or_else(digest)?;
        let has_tag = reference.rsplit('/').next().is_some_and(|last| last.contains(':'));
        let any = format!("{}:", name.repository());
        let is_meant = |own: &String| if has_tag { *own == tagged } else { own.starts_with(&any) };
        let all = self.inner.disk.list().into_iter().flat_map(|image| image.references);
        let names: BTreeSet<String> = all.filter(is_meant).collect();
        if names.is_empty() {
            let reference = reference.to_owned();
            return Err(ImageError::Missing { reference, detail: String::new() });
        }
        Ok(names)
    }

    async fn push_tag(
        &self,
        text: &str,
        platforms: &[ImagePlatform],
        auth: Option<RegistryAuth>,
        progress: &Sender,
    ) -> Result<PushItem, ImageError> {
        let _kept = pause_gc(&self.inner).await;
        let name = parse_image_name(text)?;
        let variants = self.inner.variants_for(text, platforms)?;
        let pinned = variants.iter().flat_map(|image| &image.digests);
        let listed = pinned.filter_map(|it| self.inner.disk.manifests_of(it)?.platform_count());
        if let Some(all) = listed.max().filter(|all| platforms.is_empty() && *all > variants.len())
        {
            let own = variants.len();
            let warning = format!(
                "pushing only {own} of this image's {all} platforms: to include another, fetch it \
                 first with `pull --platform`"
            );
            let _ = progress.send(Ok(PushItem::Warning(warning))).await;
        }
        let top =
            self.push_variants(&variants, &name, &Encoding::default(), auth, progress).await?;
        let tag = name.tag.unwrap_or_default();
        Ok(PushItem::Pushed { tag, digest: top.digest, size: top.text.len() as u64 })
    }

    /// Pushes the result of a build, and returns the descriptor of its manifest or index. A name
    /// without a tag leaves the registry's tags alone.
    pub async fn push_stacks(
        &self,
        variants: &[StackImage],
        name: &ImageName,
        encoding: &Encoding,
        auth: Option<RegistryAuth>,
    ) -> Result<Value, ImageError> {
        let (progress, _) = mpsc::channel(1);
        let images = self.records_of(variants)?;
        Ok(self.push_variants(&images, name, encoding, auth, &progress).await?.descriptor())
    }

    /// Returns the manifest or index. If the images are recorded, they get its digest as a name.
    async fn push_variants(
        &self,
        variants: &[StoredImage],
        name: &ImageName,
        encoding: &Encoding,
        auth: Option<RegistryAuth>,
        progress: &Sender,
    ) -> Result<Document, ImageError> {
        let store = &self.inner.disk;
        let layers = variants.iter().flat_map(|image| &image.layers);
        let known: Vec<_> = layers.flat_map(|layer| store.blobs_of(layer)).collect();
        let sources: BTreeSet<&str> =
            known.iter().filter_map(|item| mount_source(name, item)).collect();
        let session = self.inner.registry.session(name, familiar_name(&name.to_string()), auth);
        let session = session.for_pushing(sources.into_iter().take(SOURCES_MAX));
        let uploads = &self.inner.uploads;
        let push = Push { store, uploads, name, session, encoding, progress };
        let mut described = Vec::new();
        for image in variants {
            described.push(push.push_blobs(image).await?);
        }
        let index = encoding.index(&described);
        for ImageDocuments { manifest, .. } in described.iter().filter(|_| index.is_some()) {
            push.put(&manifest.digest, manifest).await?;
        }
        let native = platform::choose_for_host(&described, |own| &own.config.text);
        let manifest = &native.unwrap_or(&described[0]).manifest;
        let top = index.as_ref().unwrap_or(manifest).clone();
        push.put(name.tag.as_ref().unwrap_or(&top.digest), &top).await?;

        let chain = index.iter().chain([manifest]).map(|document| document.text.clone());
        let chain = ManifestChain(chain.collect());
        let pinned = format!("{}@{}", name.repository(), top.digest);
        let store = Arc::clone(store);
        let variants = variants.to_vec();
        blocking(PUSH_STEP, move || {
            if variants.iter().all(|image| matches!(store.find(&image.id), Ok(Some(_)))) {
                store.add_variants(variants, Vec::new(), vec![pinned])?;
                store.save_manifests(&chain);
            }
            Ok(top)
        })
        .await
    }
}

/// Returns the path of the blob's repository if it is another repository of the same registry.
fn mount_source<'a>(name: &ImageName, blob: &'a RemoteBlob) -> Option<&'a str> {
    let (registry, path) = blob.repository.split_once('/')?;
    (registry == name.registry && path != name.path).then_some(path)
}

struct Push<'a> {
    store: &'a Arc<DiskStore>,
    uploads: &'a interfaces::KeyedLocks,
    name: &'a ImageName,
    session: RegistrySession,
    encoding: &'a Encoding,
    progress: &'a Sender,
}

impl Push<'_> {
    /// Registries that store blobs as files can mix up simultaneous uploads of the same content.
    async fn lock(&self, content: &str) -> OwnedMutexGuard<()> {
        self.uploads.lock(&format!("{} {content}", self.name.registry)).await
    }

    /// Pushes everything that the image's manifest refers to.
    async fn push_blobs(&self, image: &StoredImage) -> Result<ImageDocuments, ImageError> {
        let config: Value = serde_json::from_str(&image.config_json).unwrap_or_default();
        let diff_ids = config["rootfs"]["diff_ids"].as_array().into_iter().flatten();
        let mut layers = Vec::new();
        for (layer, diff_id) in image.layers.iter().zip(diff_ids.filter_map(Value::as_str)) {
            let _ = self.progress.send(Ok(progress_item(diff_id, "Preparing", 0, 0))).await;
            layers.push(self.push_layer(layer, diff_id));
        }
        let blobs: Vec<RemoteBlob> =
            futures::stream::iter(layers).buffered(CONCURRENT_UPLOADS).try_collect().await?;
        let described = self.encoding.describe(&image.config_json, &blobs);
        let described = described.map_err(|error| failed(PUSH_STEP, &error))?;
        let Document { digest, text, .. } = &described.config;
        let _turn = self.lock(digest).await;
        if !self.session.has_blob(digest).await? {
            self.session
                .put_blob(digest, &BlobContent::Memory(text.clone().into()), &|_| ())
                .await?;
        }
        Ok(described)
    }

    async fn put(&self, reference: &str, document: &Document) -> Result<(), ImageError> {
        let _turn = self.lock(&document.digest).await;
        Ok(self.session.put_manifest(reference, document.media_type, &document.text).await?)
    }

    async fn push_layer(&self, layer: &str, diff_id: &str) -> Result<RemoteBlob, ImageError> {
        let turn = self.lock(diff_id).await;
        let (blob, status) = match self.find_existing(layer).await? {
            Some(found) => found,
            None => self.upload(layer, diff_id).await?,
        };
        let blob = RemoteBlob { repository: self.name.repository(), ..blob };
        self.store.remember_blob(layer, blob.clone());
        // A client that has stopped reading must not hold up other pushes.
        drop(turn);

        let _ = self.progress.send(Ok(progress_item(diff_id, &status, 0, 0))).await;
        Ok(blob)
    }

    /// Looks in the registry for each blob as which the layer was pulled or pushed before.
    async fn find_existing(&self, layer: &str) -> Result<Option<(RemoteBlob, String)>, ImageError> {
        let mut known = self.store.blobs_of(layer);
        let wanted = self.encoding.layer_media_type();
        known.retain(|blob| !self.encoding.is_forced || oci_media_type(&blob.media_type) == wanted);
        let mut requested = BTreeSet::new();
        for blob in &known {
            if requested.insert(&blob.digest) && self.session.has_blob(&blob.digest).await? {
                return Ok(Some((blob.clone(), EXISTS.into())));
            }
        }
        for blob in &known {
            if let Some(from) = mount_source(self.name, blob)
                && self.session.mount_blob(&blob.digest, from).await
            {
                return Ok(Some((blob.clone(), format!("Mounted from {from}"))));
            }
        }
        Ok(None)
    }

    async fn upload(&self, layer: &str, id: &str) -> Result<(RemoteBlob, String), ImageError> {
        let store = Arc::clone(self.store);
        let layer = layer.to_owned();
        let encoding = self.encoding.clone();
        let (blob, file) = blocking(PUSH_STEP, move || compress(&store, &layer, &encoding)).await?;
        // Another node produces the same bytes for the same layer, and may have pushed them.
        if self.session.has_blob(&blob.digest).await? {
            return Ok((blob, EXISTS.into()));
        }
        // A full channel drops a progress update, which the next one supersedes.
        let tell =
            |sent| drop(self.progress.try_send(Ok(progress_item(id, "Pushing", sent, blob.size))));
        let content = BlobContent::File(Arc::new(file), blob.size);
        self.session.put_blob(&blob.digest, &content, &tell).await?;
        Ok((blob, "Pushed".into()))
    }
}

/// Compresses a layer into an unnamed temporary file.
fn compress(
    store: &DiskStore,
    layer: &str,
    encoding: &Encoding,
) -> Result<(RemoteBlob, File), ImageError> {
    let dir = store.ingest_path()?;
    let write = || {
        let file = File::create_new(dir.join("blob"));
        safefs::remove(&dir)?;
        let file = file?;
        Ok((encoding.write_layer(store, layer, &file)?, file))
    };
    write().map_err(io_failed("cannot compress a layer", &dir))
}

fn progress_item(diff_id: &str, status: &str, current: u64, total: u64) -> PushItem {
    let id = diff_id.trim_start_matches("sha256:").chars().take(12).collect();
    PushItem::Progress(ImageProgress { id, status: status.to_owned(), current, total })
}

const EXISTS: &str = "Layer already exists";

/// Docker's default.
const CONCURRENT_UPLOADS: usize = 5;

/// How many other repositories a token may name. It has to fit into a header.
const SOURCES_MAX: usize = 8;

/// How many progress items may wait for a slow reader.
const ITEMS_MAX: usize = 256;
