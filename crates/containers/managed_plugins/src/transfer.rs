//! Pulls and pushes a plugin's files, and reads them from the archive of `plugin create`.
//!
//! In a registry, a plugin is an image with one layer, whose configuration has its own media type.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use docker_api::object::ProgressLine;
use docker_api::object::plugin::{ManagedPlugin, PluginConfig, PluginRootfs};
use flate2::Compression;
use flate2::write::GzEncoder;
use images::chunks::{ChunkReader, feed};
use images::extract::unpack_archive;
use images::pack::{Subtree, write_subtree};
use interfaces::runtime::{BoxStream, RegistryAuth};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use registry::manifest::Descriptor;
use registry::{BlobContent, CHUNKS_MAX, DownloadError, RegistryClient, RegistrySession};
use ring::digest::{Context, SHA256};
use safefs::Root;
use serde_json::json;
use tokio::sync::mpsc;
use types::{ErrorCode, Fault, ImageName};

use crate::config;
use crate::errors::blocking;
use crate::install::Unpacked;
use crate::store::Staging;

/// Receives the lines that a client shows during a transfer. The default discards them.
#[derive(Clone, Debug, Default)]
pub struct Progress(pub Option<mpsc::Sender<ProgressLine>>);

/// A plugin whose manifest and configuration have been read from a registry.
pub(crate) struct RemotePlugin {
    pub(crate) name: ImageName,
    pub(crate) digest: String,
    pub(crate) config: PluginConfig,
    layer: Descriptor,
    session: RegistrySession,
}

/// A plugin's files as a compressed layer.
pub(crate) struct PackedLayer {
    content: BlobContent,
    digest: String,
    /// The digest of the uncompressed archive.
    diff_id: String,
}

impl Progress {
    /// If the client is slow, the update is dropped, and the next one makes up for it.
    fn layer(&self, digest: &str, status: &str, current: u64, total: u64) {
        let id = digest.trim_start_matches("sha256:").chars().take(12).collect();
        if let Some(sender) = &self.0 {
            let _ = sender.try_send(ProgressLine::for_layer(id, status.to_owned(), current, total));
        }
    }

    async fn status(&self, text: String) {
        if let Some(sender) = &self.0 {
            let _ = sender.send_timeout(ProgressLine::status(text), CLIENT_TIMEOUT).await;
        }
    }
}

impl RemotePlugin {
    /// Tries the registry's mirrors, and then the registry itself.
    pub(crate) async fn find(
        registry: &RegistryClient,
        reference: &str,
        login: Option<RegistryAuth>,
    ) -> Result<Self, Fault> {
        let name = ImageName::parse(reference)
            .map_err(|fault| Fault { field: "PLUGIN".into(), ..fault })?;
        for session in registry.mirror_sessions(&name, reference) {
            if let Ok(found) = Self::read(session, name.clone()).await {
                return Ok(found);
            }
        }
        Self::read(registry.session(&name, reference, login), name).await
    }

    async fn read(session: RegistrySession, name: ImageName) -> Result<Self, Fault> {
        let (manifest, digest, _) = session.manifest().await.or_fault(FaultStyle::Plugin)?;
        if manifest.config.media_type != CONFIG_TYPE {
            let fault = Fault::new(ErrorCode::Invalid, format!("{name} is an image, not a plugin"));
            return Err(fault.hint("to get an image, use `shoal pull`"));
        }
        let bytes = session.fetch_document(&manifest.config).await.or_fault(FaultStyle::Plugin)?;
        let config = config::parse(&bytes)?;
        let [layer] = <[Descriptor; 1]>::try_from(manifest.layers).map_err(|layers| {
            let message = format!("{name} has {} layers, but a plugin must have one", layers.len());
            Fault::new(ErrorCode::Invalid, message).hint("build it with `shoal plugin create`")
        })?;
        registry::check_descriptor(&layer).or_fault(FaultStyle::Plugin)?;
        Ok(Self { name, digest, config, layer, session })
    }

    pub(crate) async fn download(
        self,
        staging: Staging,
        progress: &Progress,
    ) -> Result<Unpacked, Fault> {
        let Self { name, digest, config, layer, session } = self;
        progress.status(format!("Pulling from {}", name.path)).await;
        let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
        let archive = staging.path(ARCHIVE);
        let path = archive.clone();
        let saved = blocking(move || save(ChunkReader::new(receiver), &path));
        let report =
            |current: u64| progress.layer(&layer.digest, "Downloading", current, layer.size);
        let actual = match tokio::join!(session.download(&layer, sender, &report), saved) {
            (Ok(()), saved) | (Err(DownloadError::ReceiverGone), saved @ Err(_)) => saved?,
            (Err(error), _) => {
                return Err(FaultStyle::Plugin.fault(registry::RegistryError::from(error)));
            }
        };
        if actual != layer.digest {
            let message = format!("digest mismatch: expected {}, got {actual}", layer.digest);
            return Err(Fault::new(ErrorCode::Internal, message));
        }
        progress.layer(&layer.digest, "Download complete", layer.size, layer.size);
        let rootfs = staging.path(ROOTFS);
        blocking(move || unpack(&archive, &rootfs)).await?;
        progress.status(format!("Digest: {digest}")).await;
        Ok(Unpacked { config, reference: name.to_string(), digest, staging })
    }
}

/// Unpacks the archive of `plugin create`.
pub(crate) async fn receive(
    staging: Staging,
    archive: BoxStream<io::Result<Bytes>>,
) -> Result<Unpacked, Fault> {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let file = staging.path(ARCHIVE);
    let files = staging.path("files");
    let rootfs = staging.path(ROOTFS);
    let unpacked = blocking(move || {
        save(ChunkReader::new(receiver), &file)?;
        unpack(&file, &files)?;
        let is_dir = fs::symlink_metadata(files.join(ROOTFS)).is_ok_and(|it| it.is_dir());
        let is_file = fs::symlink_metadata(files.join(CONFIG_FILE)).is_ok_and(|it| it.is_file());
        if !is_dir || !is_file {
            return Ok(None);
        }
        fs::rename(files.join(ROOTFS), rootfs)?;
        let mut bytes = Vec::new();
        File::open(files.join(CONFIG_FILE))?
            .take(registry::DOCUMENT_BYTES_MAX)
            .read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    });
    let ((), bytes) = tokio::join!(feed(archive, sender), unpacked);
    let incomplete = || {
        Fault::new(
            ErrorCode::Invalid,
            "the plugin needs the file config.json and the directory rootfs",
        )
    };
    let config = config::parse(&bytes?.ok_or_else(incomplete)?)?;
    Ok(Unpacked { config, reference: String::new(), digest: String::new(), staging })
}

pub(crate) async fn pack(staging: Staging, rootfs: PathBuf) -> Result<PackedLayer, Fault> {
    blocking(move || {
        // The open file outlives the staging directory.
        let file =
            File::options().read(true).write(true).create_new(true).open(staging.path(ARCHIVE))?;
        let compressed = Hashing::new(BufWriter::new(file));
        let mut plain = Hashing::new(GzEncoder::new(compressed, Compression::default()));
        write_subtree(Subtree::whole(Root::open(&rootfs)?), &mut plain)?;
        let (encoder, diff_id) = plain.finish();
        let (writer, digest) = encoder.finish()?.finish();
        let mut file = writer.into_inner()?;
        let size = file.stream_position()?;
        file.rewind()?;
        Ok(PackedLayer { content: BlobContent::File(Arc::new(file), size), digest, diff_id })
    })
    .await
}

pub(crate) async fn push(
    registry: &RegistryClient,
    plugin: &ManagedPlugin,
    layer: PackedLayer,
    login: Option<RegistryAuth>,
    progress: &Progress,
) -> Result<(), Fault> {
    let name = ImageName::parse(&plugin.name)?;
    progress.status(format!("The push refers to repository [{}]", name.repository())).await;
    let session = registry.session(&name, &plugin.name, login).for_pushing(std::iter::empty());
    let rootfs = PluginRootfs { r#type: "layers".into(), diff_ids: vec![layer.diff_id] };
    let config = json!(PluginConfig { rootfs: Some(rootfs), ..plugin.config.clone() }).to_string();
    let config_digest = registry::digest_of(config.as_bytes());
    let size = layer.content.size();
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": { "mediaType": CONFIG_TYPE, "size": config.len(), "digest": config_digest },
        "layers": [{ "mediaType": LAYER_TYPE, "size": size, "digest": layer.digest }],
    })
    .to_string();
    let tag = name.tag.as_deref().unwrap_or("latest");
    let pushed = async {
        let report = |current: u64| progress.layer(&layer.digest, "Pushing", current, size);
        if !session.has_blob(&layer.digest).await? {
            session.put_blob(&layer.digest, &layer.content, &report).await?;
        }
        progress.layer(&layer.digest, "Pushed", size, size);
        session.put_blob(&config_digest, &BlobContent::Memory(config.into()), &|_| {}).await?;
        session.put_manifest(tag, MANIFEST_TYPE, &manifest).await
    };
    pushed.await.or_fault(FaultStyle::Plugin)?;
    let digest = registry::digest_of(manifest.as_bytes());
    progress.status(format!("{tag}: digest: {digest} size: {}", manifest.len())).await;
    Ok(())
}

/// Writes an archive to a file, and returns its digest.
fn save(archive: impl Read, path: &Path) -> io::Result<String> {
    let mut file = Hashing::new(File::create_new(path)?);
    if io::copy(&mut archive.take(ARCHIVE_BYTES_MAX + 1), &mut file)? > ARCHIVE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the archive is larger than 8 GiB"));
    }
    Ok(file.finish().1)
}

fn unpack(archive: &Path, dir: &Path) -> io::Result<()> {
    fs::create_dir(dir)?;
    unpack_archive(archive, dir, None)
}

/// Computes the digest of everything that is written through it.
struct Hashing<W> {
    inner: W,
    context: Context,
}

impl<W> Hashing<W> {
    fn new(inner: W) -> Self {
        Self { inner, context: Context::new(&SHA256) }
    }

    fn finish(self) -> (W, String) {
        (self.inner, registry::format_digest(self.context.finish().as_ref()))
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.context.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The directory with a plugin's files, in a staging directory and in the archive of `create`.
pub(crate) const ROOTFS: &str = "rootfs";
const CONFIG_FILE: &str = "config.json";
const ARCHIVE: &str = "archive";
const ARCHIVE_BYTES_MAX: u64 = 8 << 30;
const CONFIG_TYPE: &str = "application/vnd.docker.plugin.v1+json";
const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";
const LAYER_TYPE: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
/// How long a line of progress waits for a client that is not reading.
const CLIENT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
