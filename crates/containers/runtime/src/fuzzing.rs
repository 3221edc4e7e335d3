//! What images are made of, for tests that feed it anything.
//!
//! Owns: the ways in. Does not know: how inputs are made.
//! Invariant: whatever the bytes are, an error or an image comes back, and nothing is written
//! outside the folder that was named.

use std::path::{Path, PathBuf};

use crate::image::ImageConfig;
use crate::image::archive;
use crate::image::extract::extract;
use crate::image::manifest::{Manifest, ManifestIndex, choose_platform};
use crate::image::reference::parse_wanted;
use crate::image::settle::settle;
use crate::image::store::ImageStore;
use crate::image::unpack::unpack_layer;
use crate::seccomp::Machine;
use crate::seccomp::profile::{Host, compile};

/// Bytes as a layer, unpacked into the empty folder `dest` and settled on `below`.
pub fn layer(bytes: &[u8], dest: &Path, below: &[PathBuf]) {
    // That garbage is refused is the rule.
    if let Ok(unpacked) = unpack_layer(bytes, dest) {
        drop(settle(dest, unpacked.needs, below));
    }
}

/// Bytes as the archive of `image load`, into an image store in `folder`.
pub fn image_archive(bytes: &[u8], folder: &Path) {
    let path = folder.join("archive.tar");
    std::fs::write(&path, bytes).expect("the folder can be written");
    let store = ImageStore::open(folder).expect("the store was left whole");
    drop(archive::load(&store, &path, &mut |_| {}));
}

/// Bytes as a vendor's file about devices.
pub fn cdi_file(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        drop(crate::cdi::parse(text));
    }
}

/// Bytes as the documents of an image.
pub fn image_documents(bytes: &[u8]) {
    if let Ok(config) = ImageConfig::parse(bytes) {
        let _ = config.created_ms();
    }
    drop(serde_json::from_slice::<Manifest>(bytes));
    if let Ok(index) = serde_json::from_slice::<ManifestIndex>(bytes) {
        let _ = choose_platform(&index.manifests).is_some_and(|entry| entry.is_index());
    }
}

/// Bytes as the Dockerfile lines of `commit --change`.
pub fn image_changes(bytes: &[u8]) {
    let changes = [String::from_utf8_lossy(bytes).into_owned()];
    drop(dockerfile::apply_changes(&mut serde_json::Map::new(), &changes));
}

/// A text as what a user names an image by.
pub fn image_wanted(text: &str) {
    drop(parse_wanted(text));
}

/// Bytes as an archive that is copied into the tree at `root`.
pub fn copied_in(bytes: &[u8], root: &Path) {
    let root = safefs::Root::open(root).expect("the folder is there");
    drop(extract(std::io::Cursor::new(bytes.to_vec()), &root, Path::new(""), None));
}

/// Bytes as a filter of system calls that a user wrote.
pub fn seccomp_profile(bytes: &[u8]) {
    for machine in [Machine::X86_64, Machine::Aarch64] {
        let host = Host { machine, capabilities: 0, kernel: (6, 1) };
        drop(compile(bytes, host));
    }
}
