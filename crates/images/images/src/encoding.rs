//! Turns stored images into what registries and archives hold: compressed layers, manifests and
//! indexes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};

use registry::digest_of;
use serde_json::{Value, json};

use crate::digest::HashingSink;
use crate::disk_space::SpaceBudget;
use crate::platform;
use crate::store::DiskStore;
use crate::store::archives::RemoteBlob;

pub(crate) const CONFIG_MEDIA_TYPE: &str = "application/vnd.oci.image.config.v1+json";
pub(crate) const LAYER_MEDIA_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
const MANIFEST_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const INDEX_MEDIA_TYPE: &str = "application/vnd.oci.image.index.v1+json";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LayerCompression {
    None,
    /// Every client can read it.
    #[default]
    Gzip,
    Zstd,
}

/// How an image is written out.
#[derive(Clone, Debug, Default)]
pub struct Encoding {
    pub compression: LayerCompression,
    pub level: Option<u8>,
    /// Compress layers again even if the registry already has them in another format.
    pub is_forced: bool,
    pub manifest_annotations: BTreeMap<String, String>,
    pub index_annotations: BTreeMap<String, String>,
}

/// A configuration, a manifest or an index.
#[derive(Clone, Debug)]
pub(crate) struct Document {
    pub(crate) media_type: &'static str,
    pub(crate) digest: String,
    pub(crate) text: String,
}

impl Document {
    fn new(media_type: &'static str, text: String) -> Self {
        Self { media_type, digest: digest_of(text.as_bytes()), text }
    }

    pub(crate) fn descriptor(&self) -> Value {
        json!({ "mediaType": self.media_type, "digest": self.digest, "size": self.text.len() })
    }
}

/// The documents of one platform's image.
#[derive(Clone, Debug)]
pub(crate) struct ImageDocuments {
    pub(crate) config: Document,
    pub(crate) manifest: Document,
}

impl Encoding {
    pub(crate) fn layer_media_type(&self) -> String {
        match self.compression {
            LayerCompression::None => LAYER_MEDIA_TYPE.to_owned(),
            LayerCompression::Gzip => format!("{LAYER_MEDIA_TYPE}+gzip"),
            LayerCompression::Zstd => format!("{LAYER_MEDIA_TYPE}+zstd"),
        }
    }

    /// Writes a layer into `file`.
    pub(crate) fn write_layer(
        &self,
        store: &DiskStore,
        layer: &str,
        file: &File,
    ) -> io::Result<RemoteBlob> {
        let space = SpaceBudget::new(&store.layers_dir());
        let mut spool = Spool { file, digest: HashingSink::default(), space };
        let copy = |out: &mut dyn Write| {
            let mut out = BufWriter::new(out);
            store.write_archive(layer, &mut out)?;
            // Flushing the encoder too would change its output, and with it the digest.
            out.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
        };
        match self.compression {
            LayerCompression::None => copy(&mut spool)?,
            LayerCompression::Gzip => {
                let level = self.level.map(|level| flate2::Compression::new(level.min(9).into()));
                let mut gzip = flate2::write::GzEncoder::new(&mut spool, level.unwrap_or_default());
                copy(&mut gzip)?;
                gzip.finish()?;
            }
            LayerCompression::Zstd => {
                let mut zstd = zstd::Encoder::new(&mut spool, self.level.unwrap_or(0).into())?;
                copy(&mut zstd)?;
                zstd.finish()?;
            }
        }
        let (digest, size) = spool.digest.finish();
        let diff_id = store.archive_of(layer)?.digest;
        let media_type = self.layer_media_type();
        Ok(RemoteBlob { repository: String::new(), media_type, digest, size, diff_id })
    }

    /// Returns the documents of an image whose layers were written as these blobs.
    pub(crate) fn describe(
        &self,
        config_json: &str,
        blobs: &[RemoteBlob],
    ) -> io::Result<ImageDocuments> {
        let diff_ids = blobs.iter().map(|blob| blob.diff_id.as_str()).collect();
        let config = Document::new(CONFIG_MEDIA_TYPE, config_with_layers(config_json, diff_ids)?);
        let layer = |blob: &RemoteBlob| {
            let kind = oci_media_type(&blob.media_type);
            json!({ "mediaType": kind, "digest": blob.digest, "size": blob.size })
        };
        let manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST_MEDIA_TYPE, "config": config.descriptor(),
            "layers": blobs.iter().map(layer).collect::<Value>(),
        });
        let manifest = annotated(MANIFEST_MEDIA_TYPE, manifest, &self.manifest_annotations);
        Ok(ImageDocuments { config, manifest })
    }

    /// Returns the index of the variants. A single image needs none, unless it is to be annotated.
    pub(crate) fn index(&self, variants: &[ImageDocuments]) -> Option<Document> {
        if variants.len() == 1 && self.index_annotations.is_empty() {
            return None;
        }
        let entry = |variant: &ImageDocuments| {
            let platform = platform::of_config(&variant.config.text);
            let mut entry = variant.manifest.descriptor();
            entry["platform"] = json!({ "os": platform.os, "architecture": platform.architecture });
            if !platform.variant.is_empty() {
                entry["platform"]["variant"] = platform.variant.into();
            }
            entry
        };
        // The digest must not depend on which variant is native to the node that writes it.
        let mut entries: Vec<Value> = variants.iter().map(entry).collect();
        entries.sort_by_key(|entry| entry["platform"].to_string());
        let index =
            json!({ "schemaVersion": 2, "mediaType": INDEX_MEDIA_TYPE, "manifests": entries });
        Some(annotated(INDEX_MEDIA_TYPE, index, &self.index_annotations))
    }
}

fn annotated(kind: &'static str, mut value: Value, notes: &BTreeMap<String, String>) -> Document {
    if !notes.is_empty() {
        value["annotations"] = json!(notes);
    }
    Document::new(kind, value.to_string())
}

/// Returns the image's configuration with the digests of the layers as they are written here.
fn config_with_layers(config: &str, digests: Value) -> io::Result<String> {
    let mut document: Value = serde_json::from_str(config)?;
    let listed = &document["rootfs"]["diff_ids"];
    if *listed == digests || listed.is_null() && digests == json!([]) {
        return Ok(config.to_owned());
    }
    let fields = document.as_object_mut();
    let fields =
        fields.ok_or_else(|| io::Error::other("the image's configuration is not a JSON object"))?;
    fields.insert("rootfs".into(), json!({ "type": "layers", "diff_ids": digests }));
    Ok(document.to_string())
}

/// Returns the OCI name of a layer's media type, because some clients reject Docker's names in an
/// OCI manifest.
pub(crate) fn oci_media_type(media_type: &str) -> String {
    let compression = ["gzip", "zstd"].into_iter().find(|end| media_type.ends_with(end));
    compression
        .map_or_else(|| LAYER_MEDIA_TYPE.to_owned(), |end| format!("{LAYER_MEDIA_TYPE}+{end}"))
}

struct Spool<'a> {
    file: &'a File,
    digest: HashingSink,
    space: SpaceBudget,
}

impl Write for Spool<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.space.reserve(bytes.len() as u64)?;
        self.file.write_all(bytes)?;
        self.digest.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_keeps_all_but_its_layers() {
        let config = r#"{ "os":"linux", "rootfs": {"type":"layers","diff_ids":["a"]} }"#;
        assert_eq!(config_with_layers(config, json!(["a"])).unwrap(), config);
        let changed: Value =
            serde_json::from_str(&config_with_layers(config, json!(["b"])).unwrap()).unwrap();
        assert_eq!(changed["os"], "linux");
        assert_eq!(changed["rootfs"]["diff_ids"], json!(["b"]));
        assert!(config_with_layers("[]", json!(["b"])).is_err());
    }
}
