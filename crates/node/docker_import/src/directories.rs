//! Finds the containers that reach a volume's files, however they mount them. All calls block.
//!
//! A bind mount, a volume with a `device` option, a symlink or a mount on the host can lead into
//! another volume. After an import, it would still lead to Docker's directory instead of the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use safefs::mount::{MountEntry, mount_table, origin_of};
use serde_json::Value as Json;
use swarm_import::json::{items, name_of, text};

use crate::dockerd;

/// The real directories of Docker's local volumes.
#[derive(Default)]
pub(crate) struct VolumeDirectories {
    by_name: BTreeMap<String, PathBuf>,
    /// The volumes that an import would copy, each with the origin of its directory.
    plain: BTreeMap<String, PathBuf>,
    mounts: Vec<MountEntry>,
}

impl VolumeDirectories {
    pub(crate) fn resolve(volumes: &[Json]) -> Self {
        let mut found = Self { mounts: mount_table().unwrap_or_default(), ..Self::default() };
        for volume in volumes.iter().filter(|volume| volume["Driver"] == "local") {
            let name = name_of(volume).to_owned();
            let path = volume["Options"]["device"].as_str().unwrap_or(text(&volume["Mountpoint"]));
            let Some(directory) = real_path(path) else { continue };
            if dockerd::is_plain(volume) {
                found.plain.insert(name.clone(), origin_of(&found.mounts, &directory));
            }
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

            let source = origin_of(&self.mounts, &source);
            let inside = self.plain.iter().filter(|(_, origin)| source.starts_with(origin));
            reached.extend(inside.map(|(other, _)| other.clone()).filter(|other| other != name));
        }
        reached
    }

    /// Returns a mount point below a volume's directory. A copy would part the files from it.
    pub(crate) fn mount_inside(&self, directory: &Path) -> Option<&Path> {
        let mut points = self.mounts.iter().map(|entry| entry.point.as_path());
        points.find(|point| point.starts_with(directory) && *point != directory)
    }

    /// Returns the sources of a container's bind mounts that have been removed since it started.
    pub(crate) fn missing_sources(&self, container: &Json) -> BTreeSet<String> {
        // Without resolved directories, the caller only wants the containers' names.
        let mounts = items(&container["Mounts"]).iter().filter(|_| !self.mounts.is_empty());
        let sources = mounts.filter(|it| it["Type"] == "bind").map(|it| text(&it["Source"]));
        let is_missing = |source: &&str| Path::new(source).try_exists().is_ok_and(|found| !found);
        sources.filter(is_missing).map(str::to_owned).collect()
    }
}

/// Returns `None` for a missing directory, and for a device such as `server:/export`.
fn real_path(path: &str) -> Option<PathBuf> {
    // CIFS shares begin with two slashes.
    let is_local = path.starts_with('/') && !path.starts_with("//");
    is_local.then(|| fs::canonicalize(path).ok())?
}
