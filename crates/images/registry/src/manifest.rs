//! Parses manifests and indexes in both the OCI and the Docker format.
//!
//! It also picks the entry of an index that can run on this machine.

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

/// Returns the best entry for this machine, skipping attestations and other platforms.
pub fn choose_platform(entries: &[Descriptor]) -> Option<&Descriptor> {
    choose(entries, architecture(), variant())
}

/// Like [`choose_platform`], for the given platform if there is one.
pub fn choose_for<'a>(
    entries: &'a [Descriptor],
    platform: Option<&Platform>,
) -> Option<&'a Descriptor> {
    let Some(platform) = platform else { return choose_platform(entries) };
    let usual = (platform.architecture == "arm64").then_some("v8");
    choose(entries, &platform.architecture, platform.variant.as_deref().or(usual))
}

fn choose<'a>(
    entries: &'a [Descriptor],
    architecture: &str,
    variant: Option<&str>,
) -> Option<&'a Descriptor> {
    // Lower is better: the exact variant, then none, then older ones that this machine also runs.
    let rank = |entry: &Descriptor| -> Option<u32> {
        let Some(platform) = &entry.platform else { return Some(100) };
        if platform.os != "linux" || platform.architecture != architecture {
            return None;
        }
        match (platform.variant.as_deref(), variant) {
            (None | Some(""), _) => Some(1),
            (Some(theirs), Some(ours)) if theirs == ours => Some(0),
            (Some(theirs), ours) => {
                let theirs = variant_level(theirs)?;
                let ours = variant_level(ours.unwrap_or("v1"))?;
                (theirs <= ours).then(|| 2 + ours - theirs)
            }
        }
    };
    let ranked = entries.iter().filter_map(|entry| rank(entry).map(|rank| (rank, entry)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, entry)| entry)
}

/// Parses a variant such as `v7` into 7.
fn variant_level(variant: &str) -> Option<u32> {
    variant.strip_prefix('v')?.parse().ok()
}

/// Returns this machine's architecture as images name it, such as `amd64`.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

fn variant() -> Option<&'static str> {
    match std::env::consts::ARCH {
        "aarch64" => Some("v8"),
        "arm" => Some("v7"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str) -> Descriptor {
        let mut parts = name.split('/');
        let mut next = || parts.next().unwrap_or_default().to_owned();
        let platform = Platform {
            os: next(),
            architecture: next(),
            variant: Some(next()).filter(|variant| !variant.is_empty()),
        };
        Descriptor { digest: name.into(), platform: Some(platform), ..Descriptor::default() }
    }

    #[test]
    fn the_best_platform_is_chosen() {
        for (entries, architecture, variant, chosen) in [
            (vec!["linux/arm64/v8", "linux/amd64"], "amd64", None, Some("linux/amd64")),
            (vec!["unknown/unknown", "linux/amd64"], "amd64", None, Some("linux/amd64")),
            (vec!["windows/amd64"], "amd64", None, None),
            (vec!["linux/amd64/v3", "linux/amd64"], "amd64", None, Some("linux/amd64")),
            (vec!["linux/amd64/v3"], "amd64", None, None),
            (vec!["linux/arm64", "linux/arm64/v8"], "arm64", Some("v8"), Some("linux/arm64/v8")),
            (
                vec!["linux/arm/v5", "linux/arm/v6", "linux/arm/v8"],
                "arm",
                Some("v7"),
                Some("linux/arm/v6"),
            ),
        ] {
            let entries: Vec<Descriptor> = entries.into_iter().map(entry).collect();
            let found = choose(&entries, architecture, variant).map(|d| d.digest.as_str());
            assert_eq!(found, chosen, "{entries:?}");
        }
    }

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
