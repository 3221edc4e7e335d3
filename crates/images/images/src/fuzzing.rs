//! Entry points for fuzzing the parsers of layers, archives and image documents.
//!
//! Whatever the input is, each one must return normally and write only below the given directory.

use std::path::{Path, PathBuf};

use registry::ImageConfig;
use registry::manifest::{Manifest, ManifestIndex};
use registry::platform::choose_entry;

use crate::apply::apply_layer;
use crate::archive;
use crate::extract::extract;
use crate::reference::parse_reference;
use crate::store::DiskStore;
use crate::unpack::unpack_layer;

/// Unpacks the bytes as a layer into the empty directory `dest`, and applies it on top of `below`.
pub fn layer(bytes: &[u8], dest: &Path, below: &[PathBuf]) {
    // Most garbage is rejected, which is fine.
    if let Ok(unpacked) = unpack_layer(bytes, dest) {
        drop(apply_layer(dest, unpacked.needs, below));
    }
}

/// Loads the bytes as an image archive into a store in `dir`.
pub fn image_archive(bytes: &[u8], dir: &Path) {
    let path = dir.join("archive.tar");
    std::fs::write(&path, bytes).expect("the folder can be written");
    let store = DiskStore::open(dir).expect("the store was left whole");
    drop(archive::load(&store, &path, &[], &mut |_| {}));
}

/// Parses the bytes as a configuration, a manifest and an index.
pub fn image_documents(bytes: &[u8]) {
    if let Ok(config) = ImageConfig::parse(bytes) {
        let _ = config.created_ms();
    }
    drop(serde_json::from_slice::<Manifest>(bytes));
    if let Ok(index) = serde_json::from_slice::<ManifestIndex>(bytes) {
        let _ = choose_entry(&index.manifests, None).is_some_and(|entry| entry.is_index());
    }
}

/// Applies the bytes as the Dockerfile instructions of `commit --change`.
pub fn image_changes(bytes: &[u8]) {
    let changes = [String::from_utf8_lossy(bytes).into_owned()];
    drop(dockerfile::apply_changes(&mut serde_json::Map::new(), &changes));
}

/// Parses the text as an image's name or ID.
pub fn image_reference(text: &str) {
    drop(parse_reference(text));
}

/// Extracts the bytes as an archive into the tree at `root`.
pub fn extract_archive(bytes: &[u8], root: &Path) {
    let root = safefs::Root::open(root).expect("the folder is there");
    drop(extract(std::io::Cursor::new(bytes.to_vec()), &root, Path::new(""), None, <_>::default()));
}
