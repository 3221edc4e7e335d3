//! Writes images as a tar archive in the format of `docker save`, with both Docker's and OCI's
//! metadata.
//!
//! A layer's archive is the same every time. It is generated twice, first only for its digest and
//! length, so that it never has to be stored on disk. An image keeps its ID unless one of its
//! layers has to be repacked.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use serde_json::{Value, json};
use tar::Header;

use crate::StoredImage;
use crate::archive::{DOCKER_MANIFEST, OCI_INDEX, REF_NAME, blob_path};
use crate::encoding::{Document, Encoding, INDEX_MEDIA_TYPE, LAYER_MEDIA_TYPE};
use crate::store::archives::{LayerArchive, RemoteBlob};
use crate::store::{DiskStore, familiar_name};

/// The variants of an image, and the names that it has in the archive.
pub(crate) type NamedImage = (Vec<StoredImage>, Vec<String>);

/// A destination for the files of an OCI image layout.
pub(crate) trait LayoutWriter {
    fn add_layer(&mut self, store: &DiskStore, name: &str) -> io::Result<RemoteBlob>;
    fn add_file(&mut self, path: &str, bytes: &[u8]) -> io::Result<()>;
}

/// Writes images to `out`.
pub(crate) fn save(
    store: &DiskStore,
    images: &[NamedImage],
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut archive = ArchiveWriter { out, written: BTreeSet::new() };
    write_layout(store, images, &Encoding::default(), &mut archive)?;
    // Two empty blocks end the archive.
    archive.out.write_all(&[0; 2 * BLOCK])?;
    archive.out.flush()
}

/// Writes the files of the images, and returns the descriptor of each.
pub(crate) fn write_layout(
    store: &DiskStore,
    images: &[NamedImage],
    encoding: &Encoding,
    out: &mut dyn LayoutWriter,
) -> io::Result<Vec<Value>> {
    let mut layers: BTreeMap<&String, RemoteBlob> = BTreeMap::new();
    let mut documents: BTreeMap<String, String> = BTreeMap::new();
    let mut docker = Vec::new();
    let mut index = Vec::new();
    let mut descriptors = Vec::new();
    for (variants, names) in images {
        let mut described = Vec::new();
        for image in variants {
            let mut blobs = Vec::new();
            for name in &image.layers {
                if !layers.contains_key(name) {
                    layers.insert(name, out.add_layer(store, name)?);
                }
                blobs.push(layers[name].clone());
            }
            let own = encoding.describe(&image.config_json, &blobs)?;
            // Docker's format has one platform for each name.
            docker.extend(described.is_empty().then(|| docker_entry(&own.config, &blobs, names)));
            described.push(own);
        }
        let list = encoding.index(&described);
        let top = list.as_ref().or(described.first().map(|first| &first.manifest));
        let top = top.map(Document::descriptor).unwrap_or_default();
        index.extend(names.iter().map(|name| named(top.clone(), name)));
        index.extend(names.is_empty().then(|| top.clone()));
        descriptors.push(top);
        let all = described.into_iter().flat_map(|own| [own.config, own.manifest]).chain(list);
        documents.extend(all.map(|document| (document.digest, document.text)));
    }
    for (digest, text) in documents {
        out.add_file(&blob_path(&digest), text.as_bytes())?;
    }
    let index = json!({ "schemaVersion": 2, "mediaType": INDEX_MEDIA_TYPE, "manifests": index });
    out.add_file(OCI_INDEX, index.to_string().as_bytes())?;
    out.add_file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    out.add_file(DOCKER_MANIFEST, Value::from(docker).to_string().as_bytes())?;
    Ok(descriptors)
}

fn docker_entry(config: &Document, layers: &[RemoteBlob], names: &[String]) -> Value {
    json!({
        "Config": blob_path(&config.digest),
        "RepoTags": names.iter().map(|name| familiar_name(name)).collect::<Value>(),
        "Layers": layers.iter().map(|blob| blob_path(&blob.digest)).collect::<Value>(),
    })
}

fn named(mut descriptor: Value, name: &str) -> Value {
    let tag = name.rsplit_once(':').map_or("latest", |(_, tag)| tag);
    descriptor["annotations"] = json!({ "io.containerd.image.name": name, REF_NAME: tag });
    descriptor
}

/// Writes the outer archive.
struct ArchiveWriter<'a> {
    out: &'a mut dyn Write,
    written: BTreeSet<String>,
}

impl LayoutWriter for ArchiveWriter<'_> {
    fn add_layer(&mut self, store: &DiskStore, name: &str) -> io::Result<RemoteBlob> {
        let LayerArchive { digest, bytes: size, .. } = store.archive_of(name)?;
        if self.written.insert(digest.clone()) {
            self.begin_entry(&blob_path(&digest), size)?;
            store.write_archive(name, self.out)?;
            self.end_entry(size)?;
        }
        let media_type = LAYER_MEDIA_TYPE.to_owned();
        let diff_id = digest.clone();
        Ok(RemoteBlob { repository: String::new(), media_type, digest, size, diff_id })
    }

    fn add_file(&mut self, path: &str, bytes: &[u8]) -> io::Result<()> {
        let size = bytes.len() as u64;
        self.begin_entry(path, size)?;
        self.out.write_all(bytes)?;
        self.end_entry(size)
    }
}

impl ArchiveWriter<'_> {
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

const BLOCK: usize = 512;
