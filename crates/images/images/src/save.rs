//! Writes images as a tar archive in the format of `docker save`, with both Docker's and OCI's
//! metadata.
//!
//! A layer's archive is the same every time. It is generated twice, first only for its digest and
//! length, so that it never has to be stored on disk. An image keeps its ID unless one of its
//! layers has to be repacked.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use registry::digest_of;
use serde_json::{Value, json};
use tar::Header;

use crate::StoredImage;
use crate::archive::{DOCKER_MANIFEST, OCI_INDEX, REF_NAME, blob_path};
use crate::store::archives::LayerArchive;
use crate::store::{DiskStore, familiar_name};

/// An image, and the names that it has in the archive.
pub(crate) type NamedImage = (StoredImage, Vec<String>);

/// Writes images to `out`.
pub(crate) fn save(
    store: &DiskStore,
    images: &[NamedImage],
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut archive = ArchiveWriter { out, written: BTreeSet::new() };
    let mut layers: BTreeMap<&String, Blob> = BTreeMap::new();
    let mut docker = Vec::new();
    let mut index = Vec::new();
    for (image, names) in images {
        let mut own = Vec::new();
        for name in &image.layers {
            let blob = match layers.get(name) {
                Some(known) => known.clone(),
                None => archive.add_layer(store, name)?,
            };
            layers.insert(name, blob.clone());
            own.push(blob);
        }
        let digests = own.iter().map(|blob| blob.digest.as_str()).collect();
        let config = archive.add_document(
            CONFIG_MEDIA_TYPE,
            config_with_layers(&image.config_json, digests)?.as_bytes(),
        )?;
        docker.push(json!({
            "Config": blob_path(&config.digest),
            "RepoTags": names.iter().map(|name| familiar_name(name)).collect::<Vec<_>>(),
            "Layers": own.iter().map(|blob| blob_path(&blob.digest)).collect::<Vec<_>>(),
        }));
        let manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST_MEDIA_TYPE, "config": config.descriptor(),
            "layers": own.iter().map(Blob::descriptor).collect::<Vec<_>>(),
        });
        let manifest =
            archive.add_document(MANIFEST_MEDIA_TYPE, manifest.to_string().as_bytes())?;
        index.extend(names.iter().map(|name| manifest.named_descriptor(name)));
        if names.is_empty() {
            index.push(manifest.descriptor());
        }
    }
    let index = json!({ "schemaVersion": 2, "mediaType": INDEX_MEDIA_TYPE, "manifests": index });
    archive.add_file(OCI_INDEX, index.to_string().as_bytes())?;
    archive.add_file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    archive.add_file(DOCKER_MANIFEST, Value::from(docker).to_string().as_bytes())?;
    // Two empty blocks end the archive.
    archive.out.write_all(&[0; 2 * BLOCK])?;
    archive.out.flush()
}

/// Returns the image's configuration with the digests of the layers as they are written here.
pub(crate) fn config_with_layers(config: &str, digests: Value) -> io::Result<String> {
    let mut document: Value = serde_json::from_str(config)?;
    if document["rootfs"]["diff_ids"] == digests {
        return Ok(config.to_owned());
    }
    let fields = document.as_object_mut();
    let fields =
        fields.ok_or_else(|| io::Error::other("the image's configuration is not a JSON object"))?;
    fields.insert("rootfs".into(), json!({ "type": "layers", "diff_ids": digests }));
    Ok(document.to_string())
}

/// A file in the archive that is addressed by its digest.
#[derive(Clone, Debug)]
struct Blob {
    kind: &'static str,
    digest: String,
    size: u64,
}

impl Blob {
    fn descriptor(&self) -> Value {
        json!({ "mediaType": self.kind, "digest": self.digest, "size": self.size })
    }

    fn named_descriptor(&self, name: &str) -> Value {
        let tag = name.rsplit_once(':').map_or("latest", |(_, tag)| tag);
        let mut described = self.descriptor();
        described["annotations"] = json!({ "io.containerd.image.name": name, REF_NAME: tag });
        described
    }
}

/// Writes the outer archive.
struct ArchiveWriter<'a> {
    out: &'a mut dyn Write,
    written: BTreeSet<String>,
}

impl ArchiveWriter<'_> {
    fn add_layer(&mut self, store: &DiskStore, name: &str) -> io::Result<Blob> {
        let LayerArchive { digest, bytes: size, .. } = store.archive_of(name)?;
        let blob = Blob { kind: LAYER_MEDIA_TYPE, digest, size };
        if self.written.insert(blob.digest.clone()) {
            self.begin_entry(&blob_path(&blob.digest), size)?;
            store.write_archive(name, self.out)?;
            self.end_entry(size)?;
        }
        Ok(blob)
    }

    fn add_document(&mut self, kind: &'static str, bytes: &[u8]) -> io::Result<Blob> {
        let blob = Blob { kind, digest: digest_of(bytes), size: bytes.len() as u64 };
        if self.written.insert(blob.digest.clone()) {
            self.add_file(&blob_path(&blob.digest), bytes)?;
        }
        Ok(blob)
    }

    fn add_file(&mut self, path: &str, bytes: &[u8]) -> io::Result<()> {
        let size = bytes.len() as u64;
        self.begin_entry(path, size)?;
        self.out.write_all(bytes)?;
        self.end_entry(size)
    }

    fn begin_entry(&mut self, path: &str, size: u64) -> io::Result<()> {
        let mut header = Header::new_ustar();
        header.set_path(path)?;
        header.set_size(size);
        header.set_mode(0o644);
        header.set_cksum();
        self.out.write_all(header.as_bytes())
    }

    fn end_entry(&mut self, size: u64) -> io::Result<()> {
        let over = (size % BLOCK as u64) as usize;
        let rest = if over == 0 { 0 } else { BLOCK - over };
        self.out.write_all(&[0; BLOCK][..rest])
    }
}

pub(crate) const CONFIG_MEDIA_TYPE: &str = "application/vnd.oci.image.config.v1+json";
pub(crate) const LAYER_MEDIA_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
pub(crate) const MANIFEST_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX_MEDIA_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const BLOCK: usize = 512;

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
