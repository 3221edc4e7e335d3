//! Pushes an image to a registry.
//!
//! A layer is uploaded only if the registry neither has it nor can mount it from another
//! repository. The tag is written last, once the repository has everything that the manifest refers
//! to.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use interfaces::runtime::{BoxStream, ImageProgress, RegistryAuth, RuntimeError};
use interfaces::runtime_errors::{blocking, failed, invalid, io_failed};
use registry::ImageConfig;
use registry::ManifestChain;
use registry::RegistrySession;
use registry::digest_of;
use registry::parse_image_name;
use registry::{BlobContent, PUSH_STEP};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use types::ImageName;

use crate::ImageStore;
use crate::StoredImage;
use crate::digest::HashingSink;
use crate::disk_space::SpaceBudget;
use crate::gc::pause_gc;
use crate::save::{CONFIG_MEDIA_TYPE, LAYER_MEDIA_TYPE, MANIFEST_MEDIA_TYPE, config_with_layers};
use crate::store::archives::RemoteBlob;
use crate::store::{DiskStore, familiar_name};

/// An update on the progress of a push.
#[derive(Clone, Debug)]
pub enum PushItem {
    Progress(ImageProgress),
    /// The tag has been written. `digest` and `size` are those of its manifest.
    Pushed {
        tag: String,
        digest: String,
        size: u64,
    },
}

type Sender = mpsc::Sender<Result<PushItem, RuntimeError>>;

impl ImageStore {
    /// Pushes the image with this name, and fails if there is none. A name without a tag pushes all
    /// local tags of its repository. Dropping the stream cancels the push.
    pub fn push_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<BoxStream<Result<PushItem, RuntimeError>>, RuntimeError> {
        let names = self.matching_tags(reference)?;
        let this = self.clone();
        let (sender, receiver) = mpsc::channel(ITEMS_MAX);
        tokio::spawn(async move {
            for name in names {
                let pushed = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    pushed = this.push_tag(&name, auth.clone(), &sender) => pushed,
                };
                let has_failed = pushed.is_err();
                if sender.send(pushed).await.is_err() || has_failed {
                    return;
                }
            }
        });
        Ok(Box::pin(ReceiverStream::new(receiver)))
    }

    fn matching_tags(&self, reference: &str) -> Result<BTreeSet<String>, RuntimeError> {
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
            return Err(RuntimeError::ImageMissing { reference, detail: String::new() });
        }
        Ok(names)
    }

    async fn push_tag(
        &self,
        text: &str,
        auth: Option<RegistryAuth>,
        progress: &Sender,
    ) -> Result<PushItem, RuntimeError> {
        let _kept = pause_gc(&self.inner).await;
        let name = parse_image_name(text)?;
        let image = self.inner.image(text)?;
        let store = &self.inner.disk;
        let known: Vec<_> = image.layers.iter().flat_map(|layer| store.blobs_of(layer)).collect();
        let sources: BTreeSet<&str> =
            known.iter().filter_map(|item| mount_source(&name, item)).collect();
        let session = self.inner.registry.session(&name, familiar_name(text), auth);
        let session = session.for_pushing(sources.into_iter().take(SOURCES_MAX));
        let manifest = Push { store, name: &name, session, progress }.push_image(&image).await?;
        let digest = digest_of(manifest.as_bytes());
        match self.add_image_digest(&image.id, &format!("{}@{digest}", name.repository())).await {
            // The image was removed locally meanwhile.
            Ok(()) | Err(RuntimeError::ImageMissing { .. }) => {}
            Err(error) => return Err(error),
        }
        store.save_manifests(&ManifestChain(vec![manifest.clone()]));
        let tag = name.tag.unwrap_or_default();
        Ok(PushItem::Pushed { tag, digest, size: manifest.len() as u64 })
    }
}

/// Returns the path of the blob's repository if it is another repository of the same registry.
fn mount_source<'a>(name: &ImageName, blob: &'a RemoteBlob) -> Option<&'a str> {
    let (registry, path) = blob.repository.split_once('/')?;
    (registry == name.registry && path != name.path).then_some(path)
}

struct Push<'a> {
    store: &'a Arc<DiskStore>,
    name: &'a ImageName,
    session: RegistrySession,
    progress: &'a Sender,
}

impl Push<'_> {
    /// Pushes the image and returns its manifest.
    async fn push_image(&self, image: &StoredImage) -> Result<String, RuntimeError> {
        let diff_ids = ImageConfig::parse(image.config_json.as_bytes())?.rootfs.diff_ids;
        let mut layers = Vec::new();
        for (layer, diff_id) in image.layers.iter().zip(&diff_ids) {
            let _ = self.progress.send(Ok(progress_item(diff_id, "Preparing", 0, 0))).await;
            layers.push(self.push_layer(layer, diff_id));
        }
        let blobs: Vec<RemoteBlob> =
            futures::stream::iter(layers).buffered(CONCURRENT_UPLOADS).try_collect().await?;
        let diff_ids = blobs.iter().map(|blob| blob.diff_id.as_str()).collect();
        let config =
            config_with_layers(&image.config_json, diff_ids).map_err(|e| failed(PUSH_STEP, &e))?;
        let digest = digest_of(config.as_bytes());
        let size = config.len();
        if !self.session.has_blob(&digest).await? {
            self.session.put_blob(&digest, &BlobContent::Memory(config.into()), &|_| ()).await?;
        }
        let described = |blob: &RemoteBlob| {
            let kind = oci_media_type(&blob.media_type);
            json!({ "mediaType": kind, "digest": blob.digest, "size": blob.size })
        };
        let manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST_MEDIA_TYPE,
            "config": { "mediaType": CONFIG_MEDIA_TYPE, "digest": digest, "size": size },
            "layers": blobs.iter().map(described).collect::<Vec<_>>(),
        })
        .to_string();
        self.session.put_manifest(MANIFEST_MEDIA_TYPE, &manifest).await?;
        Ok(manifest)
    }

    async fn push_layer(&self, layer: &str, diff_id: &str) -> Result<RemoteBlob, RuntimeError> {
        let (blob, status) = match self.find_existing(layer).await? {
            Some(found) => found,
            None => self.upload(layer, diff_id).await?,
        };
        let blob = RemoteBlob { repository: self.name.repository(), ..blob };
        self.store.remember_blob(layer, blob.clone());
        let _ = self.progress.send(Ok(progress_item(diff_id, &status, 0, 0))).await;
        Ok(blob)
    }

    /// Looks in the registry for each blob as which the layer was pulled or pushed before.
    async fn find_existing(
        &self,
        layer: &str,
    ) -> Result<Option<(RemoteBlob, String)>, RuntimeError> {
        let known = self.store.blobs_of(layer);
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

    async fn upload(&self, layer: &str, id: &str) -> Result<(RemoteBlob, String), RuntimeError> {
        let store = Arc::clone(self.store);
        let layer = layer.to_owned();
        let (blob, file) = blocking(PUSH_STEP, move || compress(&store, &layer)).await?;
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

/// Compresses a layer into an unnamed temporary file. It uses gzip, which every client can read.
fn compress(store: &DiskStore, layer: &str) -> Result<(RemoteBlob, File), RuntimeError> {
    let dir = store.ingest_path()?;
    let write = || {
        let file = File::create_new(dir.join("blob"));
        safefs::remove(&dir)?;
        let space = SpaceBudget::new(&store.layers_dir());
        let spool = Spool { file: file?, digest: HashingSink::default(), space };
        let mut packed = BufWriter::new(flate2::write::GzEncoder::new(spool, Default::default()));
        store.write_archive(layer, &mut packed)?;
        let spool = packed.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?;
        let (digest, size) = spool.digest.finish();
        let diff_id = store.archive_of(layer)?.digest;
        let repository = String::new();
        let media_type = oci_media_type("gzip");
        Ok((RemoteBlob { repository, media_type, digest, size, diff_id }, spool.file))
    };
    write().map_err(io_failed("cannot compress a layer", &dir))
}

struct Spool {
    file: File,
    digest: HashingSink,
    space: SpaceBudget,
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.space.reserve(bytes.len() as u64)?;
        self.file.write_all(bytes)?;
        self.digest.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the OCI name of a layer's media type, because some clients reject Docker's names in an
/// OCI manifest.
fn oci_media_type(media_type: &str) -> String {
    let compression = ["gzip", "zstd"].into_iter().find(|end| media_type.ends_with(end));
    compression
        .map_or_else(|| LAYER_MEDIA_TYPE.to_owned(), |end| format!("{LAYER_MEDIA_TYPE}+{end}"))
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
