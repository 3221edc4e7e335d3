//! Parses an image's configuration, the JSON document whose digest is the image's ID.

use std::collections::BTreeMap;
use std::path::PathBuf;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::invalid;
use serde::Deserialize;

use crate::is_digest;

/// The fields of an image's configuration that Shoal uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct ImageConfig {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default)]
    pub created: Option<String>,
    #[serde(default)]
    pub config: Option<ExecutionConfig>,
    #[serde(default)]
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
    pub healthcheck: Option<types::Healthcheck>,
    /// The shell and its arguments for commands in shell form, such as `/bin/bash -c`.
    pub shell: Option<Vec<String>>,
    /// The paths of the image's `VOLUME` instructions. The values are empty.
    pub volumes: Option<BTreeMap<PathBuf, serde_json::Value>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct RootFs {
    #[serde(default)]
    pub diff_ids: Vec<String>,
}

impl ImageConfig {
    /// Parses a configuration, and checks the number of layers and their digests.
    pub fn parse(json: &[u8]) -> Result<Self, RuntimeError> {
        let config = Self::parse_any_depth(json)?;
        if config.rootfs.diff_ids.len() > LAYERS_MAX {
            return Err(invalid("image configuration", format!("more than {LAYERS_MAX} layers")));
        }
        Ok(config)
    }

    /// Like [`Self::parse`], for layers that are never mounted together, as in a build cache.
    pub fn parse_any_depth(json: &[u8]) -> Result<Self, RuntimeError> {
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

/// Docker's limit on the layers of an image, which overlayfs can still mount.
pub const LAYERS_MAX: usize = 127;
