//! The list of the images that accompany cluster backups.
//!
//! Images are stored as encrypted *parts*: this catalog, and each compressed layer in pieces. A
//! layer is stored once, however many images and backups have it.

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;
use runtime::ImageOffer;
use serde::{Deserialize, Serialize};

/// The name of the catalog's own part.
pub(super) const CATALOG: &str = "catalog";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Catalog {
    /// By ID. A layer that was found damaged is missing from `layers`.
    pub(super) images: BTreeMap<String, CatalogImage>,
    /// The number of parts of each layer, by digest.
    pub(super) layers: BTreeMap<String, u32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CatalogImage {
    pub(super) offer: ImageOffer,
    /// The times of the first and the last backup that need it, in seconds as in their names.
    first_used: u64,
    last_used: u64,
}

impl Catalog {
    pub(super) fn add(&mut self, offer: ImageOffer, now: Timestamp) {
        let second = now.0 / 1_000;
        let image = CatalogImage { offer, first_used: second, last_used: second };
        self.images.entry(image.offer.id.clone()).or_insert(image);
    }

    /// Notes that the backup of `now` needs the image. Returns `true` if it is stored in full.
    pub(super) fn reuse(&mut self, id: &str, now: Timestamp) -> bool {
        let Some(image) = self.images.get_mut(id) else { return false };
        image.first_used = image.first_used.min(now.0 / 1_000);
        image.last_used = image.last_used.max(now.0 / 1_000);
        image.offer.layers.iter().all(|layer| self.layers.contains_key(&layer.digest))
    }

    /// Drops the images that none of the backups with these times needs, and their layers.
    pub(super) fn retain_for(&mut self, backups: &[Timestamp]) {
        self.images.retain(|_, image| {
            backups
                .iter()
                .any(|time| (image.first_used..=image.last_used).contains(&(time.0 / 1_000)))
        });
        let layers = self.images.values().flat_map(|image| &image.offer.layers);
        let used: BTreeSet<&String> = layers.map(|layer| &layer.digest).collect();
        self.layers.retain(|digest, _| used.contains(digest));
    }

    pub(super) fn parts_of(&self, digest: &str) -> Vec<String> {
        (0..self.layers.get(digest).copied().unwrap_or(0)).map(|at| part_name(digest, at)).collect()
    }
}

pub(super) fn part_name(digest: &str, number: u32) -> String {
    format!("{}-{number}", digest.replace(|c: char| !c.is_ascii_alphanumeric(), "-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_stays_for_as_long_as_any_backup_needs_it() {
        let mut catalog = Catalog::default();
        for (id, time) in [("old", 1_500), ("new", 5_500)] {
            let offer = serde_json::json!({
                "id": id, "references": [], "digests": [], "config_json": "",
                "layers": [{ "digest": "base", "bytes": 1 }, { "digest": id, "bytes": 1 }],
            });
            catalog.layers.extend([("base".into(), 1), (id.into(), 1)]);
            catalog.add(serde_json::from_value(offer).unwrap(), Timestamp(time));
        }
        assert!(catalog.reuse("old", Timestamp(3_500)));

        catalog.retain_for(&[Timestamp(3_000), Timestamp(5_000)]);
        assert!(catalog.layers.keys().eq(["base", "new", "old"]));
        catalog.retain_for(&[Timestamp(5_000)]);
        assert!(catalog.layers.keys().eq(["base", "new"]));

        catalog.layers.remove("base");
        assert!(!catalog.reuse("new", Timestamp(6_000)));
    }
}
