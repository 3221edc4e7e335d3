//! The requests that the command sends to a node, and the node's description of its Docker daemon.
//!
//! Requests name Docker's objects, never a path.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use types::Labels;

use crate::Side;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub enum NodeRequest {
    /// Returns the [`NodeInventory`].
    Inventory,
    /// Returns the IDs of Shoal's tasks that have an anonymous volume.
    FindAnonymousData,
    /// Returns each running [`DockerContainer`], without resolving its mounts.
    Containers,
    /// The node reads a secret from a running task, and the leader stores it with this spec.
    CopySecret {
        id: String,
        spec: Json,
    },
    LoadImage(String),
    /// Loads Docker's image with this ID, and gives it a name.
    LoadImageAs {
        id: String,
        name: String,
    },
    PullImage(String),
    /// Creates a volume with the mount options of Docker's volume of the same name.
    DefineVolume(String),
    SyncVolume(SyncRequest),
    /// Fails if this cluster's copy has been removed or replaced.
    CheckVolume(VolumeRequest, Side),
    /// Sets Shoal's copy aside, after the service has returned to Swarm.
    RetireVolume(VolumeRequest),
    /// Makes Shoal's copy an ordinary volume.
    ReleaseVolume(VolumeRequest),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeRequest {
    pub name: String,
    /// The ID of the import's config.
    pub import: String,
    /// The number of the command. A node rejects the requests of earlier commands.
    pub run: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SyncRequest {
    pub volume: VolumeRequest,
    pub to: Side,
    /// The writers have stopped, so the copy is completed and put in place.
    pub is_final: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeInventory {
    /// The ID of this host in the Swarm.
    pub swarm_node: String,
    pub docker_root: String,
    pub shoal_socket: String,
    pub docker_free_bytes: u64,
    pub shoal_free_bytes: u64,
    /// Docker runs with `userns-remap`, so its files have shifted owners. `None` if the node runs
    /// a release that doesn't report this.
    pub remaps_users: Option<bool>,
    pub volumes: BTreeMap<String, DockerVolume>,
    pub shoal_volumes: BTreeSet<String>,
    /// Docker's running containers.
    pub containers: Vec<DockerContainer>,
    /// The IDs of the secrets that can be read here.
    pub secrets: BTreeSet<String>,
    /// The IDs of Docker's images, by tag, by ID and by `@DIGEST`.
    pub images: BTreeMap<String, String>,
}

impl NodeInventory {
    /// `true` if the node's release leaves out facts that a plan needs: `userns-remap`, the
    /// options and directories of volumes, and the IDs of images.
    #[must_use]
    pub const fn is_incomplete(&self) -> bool {
        self.remaps_users.is_none()
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerVolume {
    pub is_from_plugin: bool,
    /// It mounts a network share, a device or another directory.
    pub has_options: bool,
    /// `None` if the node runs a release that doesn't report them.
    pub options: Option<Labels>,
    /// The directory with its files, without symlinks. It is empty for a network share.
    pub directory: String,
    /// A file system is mounted on its directory.
    pub has_own_disk: bool,
    pub bytes: u64,
    /// The reason why its files can't be copied.
    pub copy_obstacle: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerContainer {
    pub name: String,
    /// The name of its service; empty for a standalone container.
    pub service: String,
    /// The volumes that it mounts, by name or through their directories.
    pub volumes: BTreeSet<String>,
    /// The volumes that it mounts through their directories.
    pub reached_volumes: BTreeSet<String>,
    /// The sources of its bind mounts that no longer exist.
    pub missing_sources: BTreeSet<String>,
    pub networks: BTreeSet<String>,
}
