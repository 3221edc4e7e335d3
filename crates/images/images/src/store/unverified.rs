//! Finds layers that format 3 accepted from another node although they did not match the image.
//!
//! Such a layer never satisfies a pull, because layers have other names now. But the images that
//! were recorded with it still use it until they are fetched again.

use registry::ImageConfig;

use super::DiskStore;
use super::layers::layer_positions;
use crate::StoredImage;
use crate::outline::{OUTLINE_FILE, recorded_digest};

impl DiskStore {
    /// `true` if one of the image's layers was unpacked from an archive with another digest than
    /// its `diff_id`. Reads only the outlines of layers that an earlier release named.
    pub(crate) fn has_unverified_layer(&self, image: &StoredImage) -> bool {
        let Ok(config) = ImageConfig::parse(image.config_json.as_bytes()) else { return false };
        layer_positions(&config.rootfs.diff_ids).iter().zip(&image.layers).any(|(place, layer)| {
            // Every layer that came from another node has an outline.
            place.names().all(|name| name != layer)
                && recorded_digest(&self.layer_dir(layer).join(OUTLINE_FILE))
                    .is_ok_and(|digest| digest != place.diff_id)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::layers::LayerPosition;
    use super::*;
    use registry::digest_of;

    fn layer(text: &str) -> Vec<u8> {
        let mut layer = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_ustar();
        header.set_mode(0o644);
        header.set_size(text.len() as u64);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        layer.append_data(&mut header, "file", text.as_bytes()).unwrap();
        layer.into_inner().unwrap()
    }

    #[test]
    fn a_layer_that_format_3_accepted_satisfies_no_pull_and_is_found_if_it_differs() {
        let diff_id = digest_of(&layer("true"));
        for (content, is_unverified) in [("true", false), ("forged", true)] {
            let dir = tempfile::tempdir().unwrap();
            let store = DiskStore::open(dir.path()).unwrap();
            let (loose, _) = store.unpack_any(&mut layer(content).as_slice()).unwrap();
            let old = store.store_on(&LayerPosition::of_format_3(&diff_id), loose, &[]).unwrap();
            let image = StoredImage {
                variants: std::collections::BTreeMap::new(),
                id: digest_of(b"image"),
                references: Vec::new(),
                digests: Vec::new(),
                architecture: "amd64".into(),
                os: "linux".into(),
                size_bytes: 0,
                created_ms: None,
                config_json: format!(r#"{{"rootfs":{{"diff_ids":["{diff_id}"]}}}}"#),
                layers: vec![old.name],
            };
            assert_eq!(store.has_unverified_layer(&image), is_unverified, "{content}");
            assert_eq!(store.find_layer(&layer_positions(std::slice::from_ref(&diff_id))[0]), None);
        }
    }
}
