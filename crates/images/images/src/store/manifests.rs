//! Stores the manifests of pulled and pushed images, so that this node can prove to another one
//! which image a registry's digest stands for.
//!
//! The files are a cache. A missing or damaged one only means that the node is not a source for
//! that digest, because the receiver checks every byte.

use std::collections::BTreeSet;
use std::fs;

use registry::ManifestChain;
use registry::is_digest;

use super::DiskStore;
use crate::StoredImage;

const MANIFESTS_DIR: &str = "manifests";

impl DiskStore {
    pub(crate) fn save_manifests(&self, chain: &ManifestChain) {
        let Some(digest) = chain.digest() else { return };
        let dir = self.data_dir.join(MANIFESTS_DIR);
        let saved = super::create_dir(&dir)
            .and_then(|()| fs::write(dir.join(&digest), serde_json::to_vec(chain)?));
        if let Err(error) = saved {
            tracing::warn!(digest, %error, "cannot save the manifest; other nodes cannot fetch \
                this digest from here");
        }
    }

    /// Returns the manifests behind `NAME@DIGEST`, if they are stored.
    pub(crate) fn manifests_of(&self, pinned: &str) -> Option<ManifestChain> {
        let digest = digest_in(pinned)?;
        let bytes = fs::read(self.data_dir.join(MANIFESTS_DIR).join(digest)).ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    /// Deletes the manifests that none of `images` refers to.
    pub(super) fn remove_unused_manifests<'a>(
        &self,
        images: impl Iterator<Item = &'a StoredImage>,
    ) {
        let Ok(entries) = fs::read_dir(self.data_dir.join(MANIFESTS_DIR)) else { return };
        let live: BTreeSet<&str> =
            images.flat_map(|image| &image.digests).filter_map(|name| digest_in(name)).collect();
        for entry in entries.flatten() {
            if entry.file_name().to_str().is_none_or(|name| !live.contains(name)) {
                // If this fails, the next GC tries again.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

fn digest_in(pinned: &str) -> Option<&str> {
    pinned.split_once('@').map(|(_, digest)| digest).filter(|digest| is_digest(digest))
}
