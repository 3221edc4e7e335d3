//! Exports the results of builds, which need not be recorded as images: into an OCI image layout on
//! disk, or with clamped timestamps.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use interfaces::runtime::BoxStream;
use serde_json::Value;

use crate::archive::{DOCKER_MANIFEST, OCI_INDEX, blob_path};
use crate::chunks::stream_from_writer;
use crate::error::{ImageError, blocking, failed};
use crate::gc::pause_gc;
use crate::save::{LayoutWriter, write_layout};
use crate::store::DiskStore;
use crate::store::archives::RemoteBlob;
use crate::store::layers::layer_positions;
use crate::{BuildLayer, Encoding, ImageStore, LayerStack, ScratchDir, StoredImage, commit, pack};

const BLOBS_DIR: &str = "blobs/sha256";
const STEP: &str = "cannot export the image";

/// One platform's image, whose layers are pinned.
#[derive(Clone, Debug)]
pub struct StackImage {
    pub config_json: String,
    pub stack: LayerStack,
}

/// A temporary OCI image layout that holds one image.
#[derive(Debug)]
pub struct Layout {
    pub dir: ScratchDir,
    /// The descriptor of the image's manifest or index.
    pub descriptor: Value,
}

impl Layout {
    /// Streams the layout as a tar archive, which is the same every time.
    pub fn archive(&self) -> io::Result<BoxStream<io::Result<Bytes>>> {
        let dir = self.dir.path().to_owned();
        let mut paths = Vec::from([OCI_INDEX, "oci-layout", DOCKER_MANIFEST].map(PathBuf::from));
        for blob in fs::read_dir(dir.join(BLOBS_DIR))? {
            paths.push(Path::new(BLOBS_DIR).join(blob?.file_name()));
        }
        paths.sort();
        Ok(stream_from_writer(Box::new(move |out| {
            let mut archive = ::tar::Builder::new(out);
            archive.mode(::tar::HeaderMode::Deterministic);
            paths
                .iter()
                .try_for_each(|path| archive.append_path_with_name(dir.join(path), path))?;
            archive.into_inner()?.flush()
        })))
    }
}

impl ImageStore {
    /// Writes the variants of one image into a new layout.
    pub async fn write_layout(
        &self,
        variants: Vec<StackImage>,
        names: Vec<String>,
        encoding: Encoding,
    ) -> Result<Layout, ImageError> {
        let images = [(self.records_of(&variants)?, names)];
        let dir = self.scratch()?;
        let store = Arc::clone(&self.inner.disk);
        blocking(STEP, move || {
            let mut out = DirectoryWriter { dir: dir.path(), encoding: &encoding };
            let written = fs::create_dir_all(dir.path().join(BLOBS_DIR))
                .and_then(|()| write_layout(&store, &images, &encoding, &mut out));
            drop(variants);
            let descriptor = written.map_err(|error| failed(STEP, &error))?.remove(0);
            Ok(Layout { dir, descriptor })
        })
        .await
    }

    pub(crate) fn records_of(&self, all: &[StackImage]) -> Result<Vec<StoredImage>, ImageError> {
        all.iter().map(|image| self.image_of(image.config_json.clone(), &image.stack)).collect()
    }

    /// Returns a copy of the stack in which no file above the lowest `kept` layers is newer than
    /// `seconds` after the epoch.
    pub async fn clamp_times(
        &self,
        stack: LayerStack,
        kept: usize,
        seconds: i64,
    ) -> Result<LayerStack, ImageError> {
        let held = pause_gc(&self.inner).await;
        let store = Arc::clone(&self.inner.disk);
        let (layers, _held) = blocking(STEP, move || {
            let mut layers: Vec<BuildLayer> = stack.layers().iter().take(kept).cloned().collect();
            for layer in stack.layers().iter().skip(kept) {
                let files = store.files_dir(&layer.name);
                let (staged, diff_id) = commit::repack(&store, |out| {
                    pack::write_layer_with_times_until(&files, seconds, out)
                })?;
                let mut diff_ids: Vec<String> =
                    layers.iter().map(|it| it.diff_id.clone()).collect();
                diff_ids.push(diff_id.clone());
                let position = layer_positions(&diff_ids).remove(layers.len());
                let below: Vec<String> = layers.iter().map(|it| it.name.clone()).collect();
                let name = store.store_on(&position, staged, &below)?.name;
                layers.push(BuildLayer { name, diff_id });
            }
            Ok((layers, held))
        })
        .await?;
        self.pin_held(layers)
    }
}

struct DirectoryWriter<'a> {
    dir: &'a Path,
    encoding: &'a Encoding,
}

impl LayoutWriter for DirectoryWriter<'_> {
    fn add_layer(&mut self, store: &DiskStore, name: &str) -> io::Result<RemoteBlob> {
        let path = self.dir.join("layer");
        let blob = self.encoding.write_layer(store, name, &File::create(&path)?)?;
        fs::rename(path, self.dir.join(blob_path(&blob.digest)))?;
        Ok(blob)
    }

    fn add_file(&mut self, path: &str, bytes: &[u8]) -> io::Result<()> {
        fs::write(self.dir.join(path), bytes)
    }
}
