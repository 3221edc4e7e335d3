//! Finds the containers that reach a volume's files, however they mount them. All calls block.
//!
//! A bind mount, a volume with a `device` option or a symlink can lead into another volume. After
//! an import, it would still lead to Docker's directory instead of the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use serde_json::Value as Json;
use swarm_import::json::{items, name_of, text};

use crate::dockerd;

/// The real directories of Docker's local volumes.
#[derive(Default)]
pub(crate) struct VolumeDirectories {
    by_name: BTreeMap<String, PathBuf>,
    /// The volumes that an import would copy.
    plain: BTreeSet<String>,
}

impl VolumeDirectories {
    pub(crate) fn resolve(volumes: &[Json]) -> Self {
        let mut found = Self::default();
        for volume in volumes.iter().filter(|volume| volume["Driver"] == "local") {
            let name = name_of(volume).to_owned();
            let path = volume["Options"]["device"].as_str().unwrap_or(text(&volume["Mountpoint"]));
            let Some(directory) = real_path(path) else { continue };
            found.plain.extend(dockerd::is_plain(volume).then(|| name.clone()));
            found.by_name.insert(name, directory);
        }
        found
    }

    pub(crate) fn get(&self, volume: &str) -> Option<&PathBuf> {
        self.by_name.get(volume)
    }

    /// Returns the volumes that a container reaches through a mount with another name, or none.
    pub(crate) fn reached_by(&self, container: &Json) -> BTreeSet<String> {
        let mut reached = BTreeSet::new();
        for mount in items(&container["Mounts"]).iter().filter(|_| !self.plain.is_empty()) {
            let name = text(&mount["Name"]);
            let source = self.get(name).cloned().or_else(|| real_path(text(&mount["Source"])));
            let Some(source) = source else { continue };

            let others = self.plain.iter().filter(|other| *other != name);
            reached.extend(others.filter(|it| source.starts_with(&self.by_name[*it])).cloned());
        }
        reached
    }
}

/// Returns `None` for a missing directory, and for a device such as `server:/export`.
fn real_path(path: &str) -> Option<PathBuf> {
    // CIFS shares begin with two slashes.
    let is_local = path.starts_with('/') && !path.starts_with("//");
    is_local.then(|| fs::canonicalize(path).ok())?
}
