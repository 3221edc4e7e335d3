//! Parses manifests and indexes in both the OCI and the Docker format.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use crate::error::{RegistryError, invalid};
use crate::go_json;

/// Points at a blob or another manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub media_type: String,
    pub digest: String,
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub size: u64,
    #[serde(default)]
    pub platform: Option<Platform>,
    #[serde(default, deserialize_with = "go_json::string_map")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Platform {
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub architecture: String,
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub os: String,
    #[serde(default)]
    pub variant: Option<String>,
}

/// The configuration and layers of one image.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Manifest {
    pub config: Descriptor,
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub layers: Vec<Descriptor>,
}

/// The variants of an image for several platforms.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ManifestIndex {
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub manifests: Vec<Descriptor>,
}

impl Descriptor {
    pub fn is_index(&self) -> bool {
        self.media_type.contains("image.index") || self.media_type.contains("manifest.list")
    }
}

/// Returns `true` if a document is an index rather than a single manifest.
pub fn is_index(bytes: &[u8]) -> bool {
    serde_json::from_slice::<Value>(bytes).is_ok_and(|value| !value["manifests"].is_null())
}

/// Rejects a manifest or index that another program could read as a different image.
pub fn check_unambiguous(bytes: &[u8]) -> Result<(), RegistryError> {
    let document: Value = serde_json::from_slice(bytes)
        .map_err(|error| invalid("image manifest", error.to_string()))?;
    let mut waiting = vec![&document];
    while let Some(value) = waiting.pop() {
        waiting.extend(value.as_array().into_iter().flatten());

        let mut names = BTreeSet::new();
        let mut used = BTreeSet::new();
        for (name, value) in value.as_object().into_iter().flatten() {
            // Go matches field names without regard to case, even for letters such as the long s.
            let folded = name.to_uppercase().to_lowercase();
            used.extend((!value.is_null()).then(|| folded.clone()));
            if !names.insert(folded) {
                return Err(invalid("image manifest", format!("the field {name:?} is repeated")));
            }
            waiting.extend((name != "annotations").then_some(value));
        }
        if used.contains("manifests") && (used.contains("layers") || used.contains("config")) {
            return Err(invalid("image manifest", "it is both an index and a single manifest"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_is_read_as_an_empty_value() {
        let descriptor = r#"{"digest": "a", "mediaType": null, "size": null, "annotations": null}"#;
        let text = format!(r#"{{"config": {descriptor}, "layers": null, "manifests": null}}"#);
        check_unambiguous(text.as_bytes()).unwrap();
        assert!(!is_index(text.as_bytes()));
        assert_eq!(serde_json::from_str::<Manifest>(&text).unwrap().layers, []);

        let entry = r#"{"digest": "a", "platform": {"os": null}, "annotations": {"a": null}}"#;
        let text = format!(r#"{{"manifests": [{entry}], "layers": null}}"#);
        check_unambiguous(text.as_bytes()).unwrap();
        serde_json::from_str::<ManifestIndex>(&text).unwrap();
    }
}
