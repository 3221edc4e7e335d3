//! The request and the response of `POST /shoal/placement/check`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{Labels, ServiceSpec};

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlacementRequest {
    /// The labels to add first, by the node's ID.
    pub node_labels: BTreeMap<String, Labels>,
    /// The new services, in the order in which they would start.
    pub services: Vec<ServiceToPlace>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceToPlace {
    /// It refers to networks and secrets by name.
    pub spec: ServiceSpec,
    /// The number of tasks that must find a node.
    pub tasks: u32,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlacementCheck {
    /// The reason for each service that wouldn't get all of its tasks, by name.
    pub unplaced: BTreeMap<String, String>,
}
