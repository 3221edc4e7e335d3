//! Parses an image's configuration, the JSON document whose digest is the image's ID.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

use crate::error::{RegistryError, invalid};
use crate::go_json;
use crate::is_digest;

/// The fields of an image's configuration that Shoal uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct ImageConfig {
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub architecture: String,
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub os: String,
    #[serde(default)]
    pub created: Option<String>,
    #[serde(default)]
    pub config: Option<ExecutionConfig>,
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub rootfs: RootFs,
}

/// The defaults for containers that are created from the image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecutionConfig {
    pub user: Option<String>,
    pub env: Option<Vec<String>>,
    pub entrypoint: Option<Vec<String>>,
    pub cmd: Option<Vec<String>>,
    pub working_dir: Option<String>,
    pub stop_signal: Option<String>,
    #[serde(deserialize_with = "go_json::without_nulls")]
    pub healthcheck: Option<types::Healthcheck>,
    /// The shell and its arguments for commands in shell form, such as `/bin/bash -c`.
    pub shell: Option<Vec<String>>,
    /// The paths of the image's `VOLUME` instructions. The values are empty.
    pub volumes: Option<BTreeMap<PathBuf, serde_json::Value>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct RootFs {
    #[serde(default, deserialize_with = "go_json::or_default")]
    pub diff_ids: Vec<String>,
}

impl ImageConfig {
    /// Parses a configuration, and checks the number of layers and their digests.
    pub fn parse(json: &[u8]) -> Result<Self, RegistryError> {
        let config = Self::parse_any_depth(json)?;
        if config.rootfs.diff_ids.len() > LAYERS_MAX {
            return Err(invalid("image configuration", format!("more than {LAYERS_MAX} layers")));
        }
        Ok(config)
    }

    /// Like [`Self::parse`], for an image that is being pulled or loaded. Docker and scanners read
    /// a field such as `user` as `User`, so an image with one would run differently here.
    pub fn parse_new(json: &[u8]) -> Result<Self, RegistryError> {
        let config = Self::parse(json)?;
        let top: serde_json::Value = serde_json::from_slice(json)
            .map_err(|error| invalid("image configuration", error.to_string()))?;

        check_spelling(&top, &["config", "rootfs"])?;
        check_spelling(&top["rootfs"], &["diff_ids"])?;
        check_spelling(&top["config"], &EXECUTION_FIELDS)?;
        check_spelling(&top["config"]["Healthcheck"], &["Test"])?;
        Ok(config)
    }

    /// Like [`Self::parse`], for layers that are never mounted together, as in a build cache.
    pub fn parse_any_depth(json: &[u8]) -> Result<Self, RegistryError> {
        let config: Self = serde_json::from_slice(json)
            .map_err(|error| invalid("image configuration", error.to_string()))?;
        if let Some(bad) = config.rootfs.diff_ids.iter().find(|id| !is_digest(id)) {
            return Err(invalid("image configuration", format!("{bad:?} is not a layer digest")));
        }
        Ok(config)
    }

    /// Returns the creation time in milliseconds, if it is present and valid.
    pub fn created_ms(&self) -> Option<u64> {
        base::time::parse_rfc3339_ns(self.created.as_deref()?).map(|ns| ns / 1_000_000)
    }
}

fn check_spelling(object: &serde_json::Value, fields: &[&str]) -> Result<(), RegistryError> {
    for (name, _) in object.as_object().into_iter().flatten() {
        let folded = name.to_uppercase().to_lowercase();
        let field = fields.iter().find(|field| field.eq_ignore_ascii_case(&folded));
        // Hand-written images have a lone `cmd` or `env`, but ignoring `user` would mean root.
        let matters =
            |field: &str| matches!(field, "config" | "User") || object.get(field).is_some();
        if let Some(field) = field.filter(|field| *field != name && matters(field)) {
            let problem = format!("the field {name:?} must be spelled {field:?}");
            return Err(invalid("image configuration", problem));
        }
    }
    Ok(())
}

/// The fields that decide what a container runs, and as whom.
const EXECUTION_FIELDS: [&str; 7] =
    ["User", "Env", "Entrypoint", "Cmd", "WorkingDir", "Healthcheck", "Shell"];

/// Docker's limit on the layers of an image, which overlayfs can still mount.
pub const LAYERS_MAX: usize = 127;

/// Returns the error message for a build that exceeds [`LAYERS_MAX`].
#[must_use]
pub fn too_many_layers() -> String {
    format!(
        "max depth exceeded: an image can have at most {LAYERS_MAX} layers: combine instructions"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_without_layers_may_list_them_as_null() {
        let config = ImageConfig::parse_new(br#"{"rootfs":{"diff_ids":null}}"#).unwrap();
        assert!(config.rootfs.diff_ids.is_empty());
    }

    #[test]
    fn null_is_read_as_an_empty_value() {
        let json = br#"{"os":null,"rootfs":null,"config":{"Healthcheck":{"Test":null}}}"#;
        let config = ImageConfig::parse_new(json).unwrap().config.unwrap();
        assert_eq!(config.healthcheck, Some(types::Healthcheck::default()));
    }

    #[test]
    fn a_new_image_cannot_spell_a_field_in_another_case() {
        for json in [
            r#"{"config":{"user":"1000"}}"#,
            r#"{"config":{"Cmd":["a"],"cmd":["b"]}}"#,
            r#"{"Config":{"User":"1"}}"#,
        ] {
            let error = ImageConfig::parse_new(json.as_bytes()).unwrap_err().to_string();
            assert!(error.contains("must be spelled"), "{error}");
            // An image that is already stored keeps working.
            ImageConfig::parse(json.as_bytes()).unwrap();
        }
        ImageConfig::parse_new(br#"{"config":{"cmd":["a"],"Labels":{"user":"a"}}}"#).unwrap();
    }
}
