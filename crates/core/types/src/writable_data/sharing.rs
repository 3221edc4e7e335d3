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

    /// The data of all of the service's slots, each name once for each mount.
    #[must_use]
    pub fn all_writable_data(&self) -> Vec<WritableData> {
        let container = &self.task.container;
        let has_slots = container.mounts.iter().any(|mount| mount.source.contains(".Task.Slot"));
        let slots = match self.mode {
            ServiceMode::Replicated(count) if has_slots => count.clamp(1, SLOTS_COMPARED_MAX),
            _ => 1,
        };

        let mut seen = BTreeSet::new();
        let all = (1..=slots as u32).flat_map(|slot| container.writable_data(&self.name, slot));
        all.filter(|data| seen.insert((data.mount, data.name.clone()))).collect()
    }

    /// The mount through which a slot of the service writes to the data.
    #[must_use]
    pub fn mount_writing_to(&self, name: &DataName) -> Option<&Mount> {
        let data = self.all_writable_data().into_iter().find(|data| data.name == *name)?;
        self.task.container.mounts.get(data.mount as usize)
    }
}
