//! Docker's JSON for node and task resources, including named and counted generic resources.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{ResourceClaims, Resources};

use super::is_default;

/// CPU, memory and generic resources of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeResources {
    #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
    pub cpu_nanos: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub generic_resources: Vec<GenericResource>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GenericResource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named_resource_spec: Option<NamedResource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discrete_resource_spec: Option<DiscreteResource>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedResource {
    pub kind: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiscreteResource {
    pub kind: String,
    pub value: u64,
}

impl NodeResources {
    #[must_use]
    pub fn new(resources: &Resources, named: &ResourceClaims) -> Self {
        Self {
            cpu_nanos: resources.cpu_nanos,
            memory_bytes: resources.memory_bytes,
            generic_resources: generic(&resources.generic, named),
        }
    }
}

/// Kinds with names one by one, the others by their number.
#[must_use]
pub fn generic(counts: &BTreeMap<String, u64>, named: &ResourceClaims) -> Vec<GenericResource> {
    let names = named.iter().flat_map(|(kind, names)| {
        names.iter().map(|name| GenericResource {
            named_resource_spec: Some(NamedResource { kind: kind.clone(), value: name.clone() }),
            ..GenericResource::default()
        })
    });
    let counted = counts.iter().filter(|(kind, _)| !named.contains_key(*kind));
    let counted = counted.map(|(kind, value)| GenericResource {
        discrete_resource_spec: Some(DiscreteResource { kind: kind.clone(), value: *value }),
        ..GenericResource::default()
    });
    names.chain(counted).collect()
}
