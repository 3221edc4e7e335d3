//! Parses an image's configuration, the JSON document whose digest is the image's ID.

use std::collections::BTreeMap;
use std::path::PathBuf;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::invalid;
use serde::Deserialize;

use crate::is_digest;

/// Fields of an image's configuration that the runtime needs.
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

/// Defaults for containers of this image.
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
    /// Shell that runs commands given as one text, with its arguments: `/bin/bash -c`, for example.
    pub shell: Option<Vec<String>>,
    /// Directories for data; the values are empty.
    pub volumes: Option<BTreeMap<PathBuf, serde_json::Value>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct RootFs {
    #[serde(default)]
    pub diff_ids: Vec<String>,
}

impl ImageConfig {
    /// Reads and checks a configuration; layers must be well-formed digests.
    pub fn parse(json: &[u8]) -> Result<Self, RuntimeError> {
        let config: Self = serde_json::from_slice(json)
            .map_err(|error| invalid("image configuration", error.to_string()))?;
        if config.rootfs.diff_ids.len() > LAYERS_MAX {
            return Err(invalid("image configuration", format!("more than {LAYERS_MAX} layers")));
        }
        if let Some(bad) = config.rootfs.diff_ids.iter().find(|id| !is_digest(id)) {
            return Err(invalid("image configuration", format!("{bad:?} is not a layer's digest")));
        }
        Ok(config)
    }

    /// Creation time in milliseconds, when it is given and readable.
    pub fn created_ms(&self) -> Option<u64> {
        base::time::parse_rfc3339_ns(self.created.as_deref()?).map(|ns| ns / 1_000_000)
    }
}

/// More lower directories than this overlayfs does not take; docker's limit.
pub const LAYERS_MAX: usize = 127;
