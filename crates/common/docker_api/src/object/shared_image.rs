//! The cluster's record of an image that a node has built or loaded.

use serde::{Deserialize, Serialize};
use types::ImageOrigin;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SharedImageSummary {
    pub id: String,
    pub origin: Option<ImageOrigin>,
    /// The IDs of the nodes that keep a replica.
    pub keepers: Vec<String>,
    /// The ID of the node that has built or loaded it.
    pub node: String,
    /// That node's role at the time.
    pub named_by: Option<String>,
}
