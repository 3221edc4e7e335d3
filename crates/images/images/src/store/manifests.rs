//! Stores the manifests of pulled and pushed images, so that this node doesn't fetch them again,
//! and can prove to another node which image a registry's digest stands for.
//!
//! The files are a cache, and every reader checks their digests. A missing or damaged one only
//! costs a download, and means that the node is not a source for that digest.

use std::collections::BTreeSet;
use std::fs;

use registry::{ManifestChain, StoredDocuments, is_digest};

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

    /// Saves the manifests of a pulled variant next to those of the index's other variants. A proof
    /// is read from the front, so the variant that has the image's names comes first.
    pub(crate) fn save_variant_manifests(&self, chain: ManifestChain, has_names: bool) {
        let known = chain.digest().and_then(|digest| self.read_manifests(&digest));
        let known = known.filter(|known| known.digest() == chain.digest()).unwrap_or_default();
        let (mut all, rest) = if has_names { (chain, known) } else { (known, chain) };
        for document in rest.0 {
            if !all.0.contains(&document) {
                all.0.push(document);
            }
        }
        self.save_manifests(&all);
    }

    /// Returns the manifests behind `NAME@DIGEST`, if they are stored.
    pub(crate) fn manifests_of(&self, pinned: &str) -> Option<ManifestChain> {
        self.read_manifests(digest_in(pinned)?)
    }

    fn read_manifests(&self, digest: &str) -> Option<ManifestChain> {
        let name = Some(digest).filter(|digest| is_digest(digest))?;
        let bytes = fs::read(self.data_dir.join(MANIFESTS_DIR).join(name)).ok()?;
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

impl StoredDocuments for DiskStore {
    fn documents_for(&self, digest: &str) -> Vec<String> {
        // An image's ID is the digest of its configuration.
        let config = self.known().images.get(digest).map(|image| image.config_json.clone());
        config.into_iter().chain(self.read_manifests(digest).unwrap_or_default().0).collect()
    }
}

fn digest_in(pinned: &str) -> Option<&str> {
    pinned.split_once('@').map(|(_, digest)| digest).filter(|digest| is_digest(digest))
}

#[cfg(test)]
mod tests {
    use registry::digest_of;

    use super::*;

    #[test]
    fn the_manifests_of_all_pulled_variants_outlast_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = DiskStore::open(dir.path()).unwrap();
        for (manifest, has_names) in [("old", true), ("foreign", false), ("best", true)] {
            let chain = ManifestChain(vec!["index".into(), manifest.into()]);
            store.save_variant_manifests(chain, has_names);
        }
        drop(store);

        let store = DiskStore::open(dir.path()).unwrap();
        assert_eq!(store.documents_for(&digest_of(b"index")), ["index", "best", "old", "foreign"]);
        assert!(store.documents_for(&digest_of(b"other")).is_empty());
    }
}
