//! Finds the writable data among a container's mounts, and what identifies it on this node.
//!
//! The mounts come from the files that the shim runs the container from, which every release has
//! written.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{blocking, io_failed};
use local_volumes::host_directory;
use serde::Deserialize;
use shim::files;
use shim::launch::LaunchRecord;
use shim::oci::Mount;
use types::slot_data::DirectoryId;
use types::writable_data::{Claim, DataName, UnknownWriter};
use types::{Labels, TaskId};

use crate::Inner;
use crate::container::Container;

const STEP: &str = "cannot find the container's data";
/// A lookup can hang on a network share. The data is then known by its names alone.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Two mounts have the same data if they have any of these in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DataId {
    Name(DataName),
    /// It is the same through a symbolic link, a bind mount, or a volume that binds the directory.
    Inode {
        device: u64,
        inode: u64,
    },
}

/// Whether other nodes can write to the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// It is a volume in the node's own directory.
    Node,
    /// It is a directory on a local disk, which the host may export.
    Disk(DirectoryId),
    Plugin,
    /// It is on any file system that isn't known to be local.
    Share,
}

#[derive(Clone, Debug)]
pub(super) struct DataMount {
    /// The volume's name or the path, as the container's spec has it.
    pub(super) source: String,
    pub(super) name: DataName,
    pub(super) ids: Vec<DataId>,
    pub(super) volume_labels: Labels,
    pub(super) reach: Reach,
    /// `None` for a plugin's volume, which is only mounted during a run.
    directory: Option<PathBuf>,
}

impl DataMount {
    /// How the managers see a container with this claim and name that has the mount.
    pub(super) fn writers(
        &self,
        claim: &Claim,
        container: (&str, Option<TaskId>),
    ) -> impl Iterator<Item = UnknownWriter> {
        let names = self.names().cloned();
        let local_directory = match self.reach {
            Reach::Disk(identity) => Some(identity),
            Reach::Node | Reach::Plugin | Reach::Share => None,
        };
        names.filter_map(move |data| {
            let writer = UnknownWriter::of_claim(claim, container, &self.source, data)?;
            Some(UnknownWriter { local_directory, ..writer })
        })
    }

    fn names(&self) -> impl Iterator<Item = &DataName> {
        self.ids.iter().filter_map(|id| match id {
            DataId::Name(name) => Some(name),
            DataId::Inode { .. } => None,
        })
    }
}

#[derive(Deserialize)]
struct OciMounts {
    #[serde(default)]
    mounts: Vec<Mount>,
}

pub(super) async fn find(
    inner: &Arc<Inner>,
    container: &Arc<Container>,
) -> Result<Vec<DataMount>, RuntimeError> {
    if container.record.is_plugin() {
        return Ok(Vec::new());
    }
    let owner = Arc::clone(inner);
    let dir = container.dir.clone();
    let named = blocking(STEP, move || read(&owner, &dir)).await?;
    let found = futures::future::join_all(named.into_iter().map(identify)).await;
    Ok(found.into_iter().flatten().collect())
}

/// Adds the directory's inode, and checks for a local disk. Returns `None` for a file, a socket or
/// a missing path.
async fn identify(mut mount: DataMount) -> Option<DataMount> {
    let Some(path) = mount.directory.clone() else { return Some(mount) };
    let host_path = mount.names().find_map(|name| match name {
        DataName::Directory(path) => Some(PathBuf::from(path)),
        _ => None,
    });
    let lookup = tokio::task::spawn_blocking(move || {
        let local = host_path.and_then(|path| host_directory::identify(&path).ok()?);
        std::fs::metadata(path).map(|found| (found, local))
    });
    match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(Ok((found, _)))) if !found.is_dir() => return None,
        Ok(Ok(Ok((found, local)))) => {
            mount.ids.push(DataId::Inode { device: found.dev(), inode: found.ino() });
            mount.reach = local.map_or(mount.reach, Reach::Disk);
        }
        Ok(Ok(Err(error))) if error.kind() == std::io::ErrorKind::NotFound => {
            // The shim may still create a volume's subpath, when it fills the volume.
            return matches!(mount.name, DataName::Volume(_)).then_some(mount);
        }
        _ => tracing::warn!(data = %mount.name, "cannot look up a container's directory"),
    }
    Some(mount)
}

/// Blocks, but only on the node's own directories.
fn read(inner: &Inner, dir: &Path) -> Result<Vec<DataMount>, RuntimeError> {
    let step = io_failed(STEP, dir);
    let spec = std::fs::read(dir.join(files::SPEC)).map_err(&step)?;
    let spec: OciMounts = serde_json::from_slice(&spec).map_err(|error| step(error.into()))?;
    let is_writable_bind = |mount: &&Mount| {
        mount.kind == "bind"
            && mount.destination != Path::new("/dev/shm")
            && !mount.options.iter().any(|option| option == "ro" || option == "rro")
    };

    let mut found = Vec::new();
    for mount in spec.mounts.iter().filter(is_writable_bind) {
        let source = Path::new(&mount.source);
        if source.starts_with(dir.join("mounts")) {
            // The shim stages a volume's subpath, and a source with shared propagation, in there.
            let launch = safefs::read_record::<LaunchRecord>(&dir.join(files::LAUNCH));
            let more = launch.map_err(&step)?.map(|launch| launch.more).unwrap_or_default();
            for volume in more.volumes.iter().filter(|it| it.at == source) {
                found.extend(data_at(inner, &volume.path, &volume.subpath)?);
            }
            for shared in more.shared.iter().filter(|it| it.at == source) {
                found.extend(data_at(inner, &shared.source, Path::new(""))?);
            }
        } else if !source.starts_with(dir) {
            found.extend(data_at(inner, source, Path::new(""))?);
        }
    }
    Ok(found)
}

/// Returns `None` for an anonymous volume, or one in memory.
fn data_at(inner: &Inner, path: &Path, subpath: &Path) -> Result<Option<DataMount>, RuntimeError> {
    let directory = Some(path.components().chain(subpath.components()).collect());
    let name = inner.volumes.name_of(path).filter(|name| inner.volumes.path(name) == path);
    let Some(volume) = name.map(|name| inner.volumes.find(&name)).transpose()?.flatten() else {
        let source = path.display().to_string();
        let name = DataName::Directory(base::path::clean(&source));
        let ids = vec![DataId::Name(name.clone())];
        let volume_labels = Labels::new();
        let reach = Reach::Share;
        return Ok(Some(DataMount { source, name, ids, volume_labels, reach, directory }));
    };

    let is_local = volume.driver.is_empty();
    if volume.anonymous || is_local && DataName::is_memory(&volume.options) {
        return Ok(None);
    }
    let subpath = subpath.to_string_lossy();
    let name = DataName::of_volume(&volume.name, &subpath);
    let behind = DataName::behind_volume(&volume.options, &subpath).filter(|_| is_local);
    let reach = match behind {
        Some(_) => Reach::Share,
        None if is_local => Reach::Node,
        None => Reach::Plugin,
    };
    Ok(Some(DataMount {
        reach,
        ids: [name.clone()].into_iter().chain(behind).map(DataId::Name).collect(),
        source: volume.name,
        name,
        volume_labels: volume.labels,
        directory: directory.filter(|_| is_local),
    }))
}
