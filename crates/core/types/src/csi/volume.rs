//! The stored record of a cluster volume.
//!
//! The record names each driver call before the leader makes it, so that the next leader repeats a
//! call whose result was lost.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

use super::spec::too_long;
use super::{CsiSpec, CsiTopology, MAP_BYTES_MAX, NAME_LABEL, TEXT_BYTES_MAX, map_bytes};
use crate::{Availability, Fault, Labels, NodeId, TaskId, VolumeId, VolumePolicy};

/// What a user asks for, in the JSON form of Docker's `POST /volumes/create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiVolumeRequest {
    pub name: String,
    pub driver: String,
    #[serde(rename = "DriverOpts")]
    pub options: Labels,
    pub labels: Labels,
    #[serde(rename = "ClusterVolumeSpec")]
    pub spec: CsiSpec,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiVolume {
    pub id: VolumeId,
    /// Counts the writes to the record. A write must name the version that it has read.
    pub version: u64,
    /// Counts the changes by users. `volume update` compares it.
    pub spec_version: u64,
    pub created: Timestamp,
    pub updated: Timestamp,
    pub request: CsiVolumeRequest,
    pub phase: CsiPhase,
    /// `None` until the driver has created the volume.
    pub disk: Option<CsiDisk>,
    /// Why the last `CreateVolume` or `DeleteVolume` failed.
    pub error: Option<String>,
    pub claims: Vec<CsiClaim>,
    pub attachments: BTreeMap<NodeId, CsiAttachment>,
}

/// The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CsiPhase {
    Creating = 1,
    /// The driver has refused to create the volume, so the call is not repeated.
    Rejected = 2,
    Ready = 3,
    /// A user has run `volume rm`.
    Deleting = 4,
}

/// The driver's description of a volume that it has created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsiDisk {
    /// The driver's ID for the volume.
    pub handle: String,
    pub capacity_bytes: u64,
    pub context: Labels,
    /// Where nodes can reach it. If the list is empty, they can everywhere.
    pub topology: Vec<CsiTopology>,
    /// The driver has `PUBLISH_UNPUBLISH_VOLUME`, so detaching cuts a node off from the volume.
    pub is_detachable: bool,
}

/// Reserves a volume for one mount of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CsiClaim {
    pub task: TaskId,
    pub node: NodeId,
    /// The index of the mount in the task's spec.
    pub mount: u32,
    pub is_writer: bool,
    /// How long after its node is marked as down the task has certainly stopped. `None` without
    /// `--isolation-stop`.
    pub lease: Option<Millis>,
}

/// A volume's connection to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiAttachment {
    /// The Raft index at which it was decided. A mount belongs to one attachment, and is never
    /// reused for a later one, because another node may have written in between.
    pub serial: u64,
    /// The driver's ID for the node.
    pub driver_node: String,
    pub state: CsiAttachmentState,
    pub is_read_only: bool,
    /// The result of `ControllerPublishVolume`, which the node passes to the driver.
    pub context: Labels,
    /// The longest lease among its last claims, or `None` if any of them had none.
    pub lease: Option<Millis>,
    /// Why the last call to attach or detach failed.
    pub error: Option<String>,
}

/// An attachment only moves forward through these states. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CsiAttachmentState {
    Attaching = 1,
    Attached = 2,
    /// The leader is waiting for the node to confirm that it has unmounted the volume.
    Unmounting = 3,
    Detaching = 4,
}

impl CsiPhase {
    pub const ALL: [Self; 4] = [Self::Creating, Self::Rejected, Self::Ready, Self::Deleting];
}

impl CsiAttachmentState {
    pub const ALL: [Self; 4] = [Self::Attaching, Self::Attached, Self::Unmounting, Self::Detaching];

    /// Docker's name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Attaching => "pending-publish",
            Self::Attached => "published",
            Self::Unmounting => "pending-node-unpublish",
            Self::Detaching => "pending-controller-unpublish",
        }
    }
}

impl CsiVolumeRequest {
    pub fn validate(&self) -> Result<(), Fault> {
        if self.name.is_empty() {
            return Err(Fault::invalid("VOLUME", "a cluster volume needs a name"));
        }
        crate::validate_volume_name("VOLUME", &self.name)?;
        if crate::volume_plugin(&self.driver).is_none() {
            let message = "a cluster volume needs a CSI plugin: specify its name";
            return Err(Fault::invalid("--driver", message));
        }
        crate::validate_plugin_name("--driver", &self.driver)?;
        if self.options.len() > MAP_BYTES_MAX || map_bytes(&self.options) > MAP_BYTES_MAX {
            return Err(too_long("--opt", MAP_BYTES_MAX));
        }

        crate::validate_labels("--label", &self.labels)?;
        if let Some(label) = VolumePolicy::parse(&self.labels)?.protection() {
            let message = "not supported for a cluster volume, whose driver stores the data";
            return Err(Fault::invalid(label, message));
        }
        let is_valid = |name: &String| {
            (1..=TEXT_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
        };
        if !self.labels.get(NAME_LABEL).is_none_or(is_valid) {
            let message =
                format!("must be 1 to {TEXT_BYTES_MAX} bytes, without control characters");
            return Err(Fault::invalid(NAME_LABEL, message));
        }

        self.spec.validate()
    }
}

impl CsiVolume {
    #[must_use]
    pub fn new(id: VolumeId, request: CsiVolumeRequest, now: Timestamp) -> Self {
        Self {
            id,
            version: 0,
            spec_version: 1,
            created: now,
            updated: now,
            request,
            phase: CsiPhase::Creating,
            disk: None,
            error: None,
            claims: Vec::new(),
            attachments: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.request.name
    }

    #[must_use]
    pub fn driver(&self) -> &str {
        crate::short_plugin_name(&self.request.driver)
    }

    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.request.spec.availability == Availability::Drain
    }

    /// The name for `CreateVolume`. That call is idempotent by name, so without the ID two clusters
    /// could end up sharing a disk.
    #[must_use]
    pub fn name_for_driver(&self) -> String {
        let own = || format!("{:.NAME_PREFIX_CHARS$}-{}", self.name(), self.id);
        self.request.labels.get(NAME_LABEL).cloned().unwrap_or_else(own)
    }

    pub fn claims_on(&self, node: NodeId) -> impl Iterator<Item = &CsiClaim> {
        self.claims.iter().filter(move |claim| claim.node == node)
    }

    /// The nodes that have a claim or an attachment.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.claims.iter().map(|claim| claim.node).chain(self.attachments.keys().copied()).collect()
    }

    /// How long after `node` went down the volume may be detached without it. `None` if only a user
    /// can know that this is safe.
    #[must_use]
    pub fn failover_delay(&self, node: NodeId) -> Option<Millis> {
        self.lease_on(node).filter(|_| self.disk.as_ref().is_some_and(|disk| disk.is_detachable))
    }

    /// The time that the last of the volume's tasks on `node` needs to stop by itself.
    #[must_use]
    pub fn lease_on(&self, node: NodeId) -> Option<Millis> {
        if self.claims_on(node).next().is_none() {
            return self.attachments.get(&node)?.lease;
        }
        self.claims_on(node).try_fold(Millis::ZERO, |longest, it| Some(longest.max(it.lease?)))
    }
}

/// With the ID, the name then fits the 63 characters that many clouds allow.
const NAME_PREFIX_CHARS: usize = 30;
