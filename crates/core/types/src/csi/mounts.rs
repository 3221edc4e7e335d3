//! Reads and validates the mounts of type `cluster`.

use super::CsiVolume;
use crate::volume_mounts::expand_source;
use crate::{ContainerSpec, Fault, Mount, MountKind, Slot, validate_volume_name};

/// The volumes that a mount can get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CsiSource {
    Volume(String),
    Group(String),
}

impl CsiSource {
    /// Returns `None` if the source has a placeholder that is not known before scheduling.
    #[must_use]
    pub fn of(mount: &Mount, service: &str, slot: Slot) -> Option<Self> {
        let source = expand_source(&mount.source, service, slot.number())?;
        Some(match source.strip_prefix("group:") {
            Some(group) => Self::Group(group.to_owned()),
            None => Self::Volume(source),
        })
    }

    #[must_use]
    pub fn matches(&self, volume: &CsiVolume) -> bool {
        match self {
            Self::Volume(name) => volume.name() == name,
            Self::Group(group) => volume.request.spec.group == *group,
        }
    }
}

impl ContainerSpec {
    /// The mounts of cluster volumes, each with its index among all mounts.
    pub fn csi_mounts(&self) -> impl Iterator<Item = (u32, &Mount)> {
        (0..).zip(&self.mounts).filter(|(_, mount)| mount.kind == MountKind::Cluster)
    }

    #[must_use]
    pub fn has_csi_mounts(&self) -> bool {
        self.csi_mounts().next().is_some()
    }
}

impl Mount {
    pub(crate) fn validate_csi_source(&self) -> Result<(), Fault> {
        let wrong = |message: &str| Err(Fault::invalid("--mount", message));
        match CsiSource::of(self, "service", Slot::Replica(1)) {
            _ if self.source.is_empty() => {
                wrong("specify the volume: type=cluster,source=VOLUME,target=PATH")
            }
            Some(CsiSource::Volume(name)) => validate_volume_name("--mount", &name),
            Some(CsiSource::Group(group)) if group.is_empty() => {
                wrong("specify the group: source=group:NAME")
            }
            Some(CsiSource::Group(_)) => Ok(()),
            None => {
                wrong("the only placeholders for a cluster volume are .Service.Name and .Task.Slot")
            }
        }
    }
}
