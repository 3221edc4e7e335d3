//! The options of a cluster volume, in the JSON form of Docker's `ClusterVolumeSpec`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{MAP_BYTES_MAX, TEXT_BYTES_MAX, TOPOLOGIES_MAX, map_bytes};
use crate::json::is_default;
use crate::{Availability, Fault, Labels};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiSpec {
    /// A mount of `group:NAME` gets any available volume of that group.
    #[serde(skip_serializing_if = "is_default")]
    pub group: String,
    pub access_mode: CsiAccessMode,
    #[serde(rename = "AccessibilityRequirements", skip_serializing_if = "is_default")]
    pub topology: CsiTopologyRequirement,
    #[serde(rename = "CapacityRange")]
    pub capacity: CsiCapacity,
    #[serde(skip_serializing_if = "is_default")]
    pub secrets: Vec<CsiSecret>,
    pub availability: Availability,
}

/// How tasks may use a volume. Exactly one of `mount` and `block` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiAccessMode {
    pub scope: CsiScope,
    pub sharing: CsiSharing,
    #[serde(rename = "MountVolume", skip_serializing_if = "Option::is_none")]
    pub mount: Option<CsiMountOptions>,
    #[serde(rename = "BlockVolume", skip_serializing_if = "Option::is_none")]
    pub block: Option<CsiBlockOptions>,
}

/// How many nodes may use a volume at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CsiScope {
    #[default]
    Single,
    Multi,
}

/// Which tasks may use a volume at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CsiSharing {
    #[default]
    None,
    ReadOnly,
    OneWriter,
    All,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiMountOptions {
    #[serde(skip_serializing_if = "is_default")]
    pub fs_type: String,
    #[serde(skip_serializing_if = "is_default")]
    pub mount_flags: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CsiBlockOptions {}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiTopologyRequirement {
    #[serde(skip_serializing_if = "is_default")]
    pub requisite: Vec<CsiTopology>,
    #[serde(skip_serializing_if = "is_default")]
    pub preferred: Vec<CsiTopology>,
}

/// A location in the driver's terms, such as a region and a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiTopology {
    pub segments: Labels,
}

/// Zero leaves a bound to the driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiCapacity {
    pub required_bytes: u64,
    pub limit_bytes: u64,
}

/// A secret that the driver gets under `key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiSecret {
    pub key: String,
    /// A request may have the secret's ID here. A stored volume has its name.
    pub secret: String,
}

impl CsiScope {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Single => "single",
            Self::Multi => "multi",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "single" => Some(Self::Single),
            "multi" => Some(Self::Multi),
            _ => None,
        }
    }
}

impl CsiSharing {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::ReadOnly => "readonly",
            Self::OneWriter => "onewriter",
            Self::All => "all",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "none" => Some(Self::None),
            "readonly" => Some(Self::ReadOnly),
            "onewriter" => Some(Self::OneWriter),
            "all" => Some(Self::All),
            _ => None,
        }
    }

    /// `true` if two tasks may not use the volume together. Each flag says whether one of them
    /// writes.
    #[must_use]
    pub const fn excludes(self, first_writes: bool, second_writes: bool) -> bool {
        match self {
            Self::None => true,
            Self::OneWriter => first_writes && second_writes,
            Self::ReadOnly | Self::All => false,
        }
    }
}

impl CsiAccessMode {
    /// `true` if the volume is never attached to two nodes at once.
    #[must_use]
    pub fn is_single_node(&self) -> bool {
        self.scope == CsiScope::Single || self.sharing == CsiSharing::None
    }
}

impl CsiTopology {
    /// `true` if a node at `location` is inside this one. CSI's keys ignore case.
    #[must_use]
    pub fn contains(&self, location: &Self) -> bool {
        self.segments.iter().all(|(key, value)| {
            location.segments.iter().any(|it| it.0.eq_ignore_ascii_case(key) && it.1 == value)
        })
    }
}

impl CsiSpec {
    pub(super) fn validate(&self) -> Result<(), Fault> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        let is_name = |text: &str| text.len() <= TEXT_BYTES_MAX && text.bytes().all(is_plain);
        let rule = format!("use at most {TEXT_BYTES_MAX} letters, digits, `_`, `.` and `-`");
        if !is_name(&self.group) {
            return Err(Fault::invalid("--group", rule));
        }

        let mut keys = BTreeSet::new();
        for CsiSecret { key, .. } in &self.secrets {
            if key.is_empty() || !is_name(key) {
                return Err(Fault::invalid("--secret", format!("invalid key {key:.80?}: {rule}")));
            }
            if !keys.insert(key) {
                return Err(Fault::invalid("--secret", format!("the key {key} is used twice")));
            }
        }

        self.access_mode.validate()?;
        self.capacity.validate()?;
        self.topology.validate()
    }
}

impl CsiAccessMode {
    fn validate(&self) -> Result<(), Fault> {
        if self.mount.is_some() == self.block.is_some() {
            return Err(Fault::invalid("--type", "specify either mount or block"));
        }

        let Some(options) = &self.mount else { return Ok(()) };
        if options.fs_type.len() > TEXT_BYTES_MAX {
            return Err(too_long("MountVolume.FsType", TEXT_BYTES_MAX));
        }
        if options.mount_flags.iter().map(|flag| flag.len() + 1).sum::<usize>() > MAP_BYTES_MAX {
            return Err(too_long("MountVolume.MountFlags", MAP_BYTES_MAX));
        }
        Ok(())
    }
}

impl CsiCapacity {
    fn validate(self) -> Result<(), Fault> {
        let bounds =
            [("--required-bytes", self.required_bytes), ("--limit-bytes", self.limit_bytes)];
        if let Some((field, _)) = bounds.iter().find(|(_, bytes)| i64::try_from(*bytes).is_err()) {
            return Err(Fault::invalid(*field, "must be less than 8 EiB"));
        }
        if self.limit_bytes != 0 && self.limit_bytes < self.required_bytes {
            return Err(Fault::invalid("--limit-bytes", "must be at least --required-bytes"));
        }
        Ok(())
    }
}

impl CsiTopologyRequirement {
    fn validate(&self) -> Result<(), Fault> {
        let lists =
            [("--topology-required", &self.requisite), ("--topology-preferred", &self.preferred)];
        for (field, list) in lists {
            if list.len() > TOPOLOGIES_MAX {
                return Err(Fault::invalid(field, format!("at most {TOPOLOGIES_MAX} are allowed")));
            }
            for CsiTopology { segments } in list {
                if segments.is_empty()
                    || segments.iter().any(|it| it.0.is_empty() || it.1.is_empty())
                {
                    return Err(Fault::invalid(field, "use KEY=VALUE pairs, such as zone=a"));
                }
                if map_bytes(segments) > MAP_BYTES_MAX {
                    return Err(too_long(field, MAP_BYTES_MAX));
                }
            }
        }

        let is_allowed =
            |it: &CsiTopology| self.requisite.is_empty() || self.requisite.contains(it);
        if !self.preferred.iter().all(is_allowed) {
            let message = "each preferred topology must also be in --topology-required";
            return Err(Fault::invalid("--topology-preferred", message));
        }
        Ok(())
    }
}

pub(super) fn too_long(field: &str, bytes_max: usize) -> Fault {
    Fault::invalid(field, format!("must be at most {bytes_max} bytes"))
}
