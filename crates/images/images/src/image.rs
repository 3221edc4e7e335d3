//! The record of an image, as `images.redb` stores it.

use std::collections::BTreeMap;

use base::Timestamp;
use interfaces::runtime::ImageRecord;
use serde::{Deserialize, Serialize};

/// An image as it is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredImage {
    pub id: String,
    pub references: Vec<String>,
    pub digests: Vec<String>,
    pub architecture: String,
    pub os: String,
    pub size_bytes: u64,
    pub created_ms: Option<u64>,
    pub config_json: String,
    /// The names of its layers in the store, lowest first. Earlier releases named each layer by the
    /// digest of its archive, and those names stay valid until the image is pulled or loaded again.
    pub layers: Vec<String>,
    /// For each of its names that stands for a multi-platform image, the IDs of the other variants.
    /// A multi-platform image without a name has the empty key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variants: BTreeMap<String, Vec<String>>,
}

impl StoredImage {
    pub fn to_record(&self) -> ImageRecord {
        ImageRecord {
            id: self.id.clone(),
            references: self.references.clone(),
            digests: self.digests.clone(),
            architecture: self.architecture.clone(),
            os: self.os.clone(),
            size_bytes: self.size_bytes,
            created: self.created_ms.map(Timestamp),
            config_json: self.config_json.clone(),
        }
    }
}
