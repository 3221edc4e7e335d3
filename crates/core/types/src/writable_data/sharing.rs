//! What the user has declared about sharing, stored with the service when it is given the data.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{DataName, WritableData};
use crate::{Mount, MountKind, ServiceMode, ServiceSpec};

/// Slots whose templated sources are compared with other services' data.
const SLOTS_COMPARED_MAX: u64 = 1_000;

/// By the mounts' sources, as the spec has them.
pub type DataSharing = BTreeMap<String, Sharing>;

/// The writers that may use one mount's data at the same time as its service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Sharing {
    pub origin: SharingOrigin,
    pub audience: Audience,
    /// The other services in the same files that mount the data, and those that had it already.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub peers: BTreeSet<String>,
}

/// How a service got its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SharingOrigin {
    /// Nothing was recorded: it got the data below format level 8, or from Docker Compose.
    #[default]
    Unstated = 0,
    /// A request for this service alone, as `service create` and Docker's CLI send them.
    Command = 1,
    /// A deploy of Compose files.
    Files = 2,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Audience {
    #[default]
    Peers = 0,
    /// Also every writer outside the service's own stack or project.
    Outsiders = 1,
}

impl ServiceSpec {
    /// The declaration for a mount of this spec, or of an earlier version of it.
    #[must_use]
    pub fn sharing_of(&self, mount: &Mount) -> Sharing {
        self.data_sharing.get(&mount.source).cloned().unwrap_or_else(|| {
            // A stored path doesn't show whether its file had it as an absolute one.
            let is_own = mount.kind == MountKind::Bind || mount.is_stacks_own_volume();
            let is_private = is_own && self.stack().is_some();
            let audience = if is_private { Audience::Peers } else { Audience::Outsiders };
            Sharing { audience, ..Sharing::default() }
        })
    }

    /// `true` if the service has no replicas, and so only its files connect it with these peers.
    #[must_use]
    pub fn is_only_listed_with_peers(&self, sharing: &Sharing) -> bool {
        sharing.origin == SharingOrigin::Files && self.mode == ServiceMode::Replicated(0)
    }

    /// The data of all of the service's slots, each name once for each mount.
    #[must_use]
    pub fn all_writable_data(&self) -> Vec<WritableData> {
        let mut all = Vec::new();
        for (index, mount) in (0_u32..).zip(&self.task.container.mounts) {
            let may_span_nodes = mount.may_span_nodes();
            let names = self.data_names(mount).into_iter();
            all.extend(names.map(|name| WritableData { name, mount: index, may_span_nodes }));
        }
        all
    }

    /// The names of the mount's writable data, for all of the service's slots.
    #[must_use]
    pub fn data_names(&self, mount: &Mount) -> BTreeSet<DataName> {
        let slots = match self.mode {
            _ if !mount.may_be_writable_data() => 0,
            ServiceMode::Replicated(count) if mount.source.contains(".Task.Slot") => {
                count.clamp(1, SLOTS_COMPARED_MAX) as u32
            }
            _ => 1,
        };
        (1..=slots).flat_map(|slot| mount.data_names(&self.name, slot)).collect()
    }

    /// The mount through which a slot of the service writes to the data.
    #[must_use]
    pub fn mount_writing_to(&self, name: &DataName) -> Option<&Mount> {
        self.task.container.mounts.iter().find(|mount| self.data_names(mount).contains(name))
    }
}
