//! Proves which image a registry's digest stands for, without asking the registry.
//!
//! The digest is the hash of a manifest or an index. An index names a manifest by its hash, and a
//! manifest names the configuration, whose hash is the image's ID. Whoever has these documents can
//! follow the hashes, so it doesn't matter who sent them.

use serde::{Deserialize, Serialize};

use crate::digest::digest_of;
use crate::manifest::{Manifest, ManifestIndex};
use crate::platform::runnable_entries;

/// The documents from a digest down to one platform's manifest, exactly as the registry sent them.
/// The manifests of other platforms may follow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestChain(pub Vec<String>);

impl ManifestChain {
    /// The digest that the chain starts from.
    pub fn digest(&self) -> Option<String> {
        self.0.first().map(|document| digest_of(document.as_bytes()))
    }

    /// Returns the number of platforms in the index that the chain starts from, if it has one.
    pub fn platform_count(&self) -> Option<usize> {
        let index: ManifestIndex = serde_json::from_str(self.0.first()?).ok()?;
        let platforms = index.manifests.into_iter().filter_map(|entry| entry.platform);
        // Attestations are listed with the platform `unknown/unknown`.
        Some(platforms.filter(|platform| platform.os != "unknown").count())
    }

    /// `true` if a pull of `digest` on this machine would give the image `id`, or a newer variant
    /// of it. A node with an older CPU is therefore a source too.
    pub fn proves(&self, digest: &str, id: &str) -> bool {
        let mut expected = vec![digest.to_owned()];
        for document in &self.0 {
            let bytes = document.as_bytes();
            if !expected.contains(&digest_of(bytes)) {
                return false;
            }
            if !super::manifest::is_index(bytes) {
                let manifest = serde_json::from_slice::<Manifest>(bytes);
                return manifest.is_ok_and(|manifest| manifest.config.digest == id);
            }
            let Ok(index) = serde_json::from_slice::<ManifestIndex>(bytes) else { return false };
            let runnable = runnable_entries(&index.manifests);
            expected = runnable.into_iter().map(|entry| entry.digest.clone()).collect();
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::platform::architecture;

    fn manifest(id: &str) -> String {
        json!({ "config": { "mediaType": "", "digest": id, "size": 1 }, "layers": [] }).to_string()
    }

    #[test]
    fn a_chain_proves_only_the_image_of_this_platform() {
        let own = manifest("own");
        let other = manifest("other");
        let entry = |manifest: &str, architecture: &str| {
            json!({
                "mediaType": "", "digest": digest_of(manifest.as_bytes()), "size": 1,
                "platform": { "os": "linux", "architecture": architecture },
            })
        };
        let entries = [entry(&other, "s390x"), entry(&own, architecture())];
        let index = json!({ "manifests": entries }).to_string();
        for (top, documents, id, holds) in [
            (&own, vec![&own], "own", true),
            (&index, vec![&index, &own], "own", true),
            (&own, vec![&own], "other", false),
            (&own, vec![&other], "other", false),
            (&own, vec![&own, &other], "other", false),
            (&index, vec![&index, &other], "other", false),
            (&index, vec![&index], "own", false),
            (&own, vec![], "own", false),
        ] {
            let chain = ManifestChain(documents.into_iter().cloned().collect());
            assert_eq!(chain.proves(&digest_of(top.as_bytes()), id), holds, "{chain:?} {id}");
        }
    }
}
