//! The leader's orders to a node about its cluster volumes, and the node's reports.
//!
//! Both always carry the full state, so either side can restart at any time.

use std::collections::BTreeMap;

use super::{
    CsiAccessMode, CsiTopology, MAP_BYTES_MAX, NODE_ID_BYTES_MAX, VOLUMES_PER_NODE_MAX, error_text,
    map_bytes,
};
use crate::{Labels, RedactedString, TaskId, VolumeId, is_same_plugin, limits};

/// The contents of a volume's secrets, by the driver's keys.
pub type CsiSecrets = BTreeMap<String, RedactedString>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsiOrders {
    /// Identifies the cluster's last restore, and is zero if there was none.
    pub restore: u64,
    /// The node unmounts every volume that is not listed.
    pub volumes: Vec<CsiOrder>,
}

/// The order for one attachment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiOrder {
    pub volume: VolumeId,
    pub name: String,
    pub serial: u64,
    /// If this is `false`, the node unmounts the volume and confirms that.
    pub is_wanted: bool,
    /// Each task that may use the volume, with the index of its mount.
    pub claims: Vec<(TaskId, u32)>,
    /// `None` for an attachment from before a restore, which may no longer exist. The node then
    /// keeps a mount that it has, but makes no new one.
    pub request: Option<CsiMountRequest>,
}

/// The arguments for staging and publishing a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsiMountRequest {
    pub driver: String,
    pub handle: String,
    pub access_mode: CsiAccessMode,
    pub is_read_only: bool,
    pub volume_context: Labels,
    pub publish_context: Labels,
    pub secrets: CsiSecrets,
}

/// The part of a node's description that is about CSI.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsiReport {
    pub drivers: Vec<CsiDriverInfo>,
    pub mounts: Vec<CsiMountReport>,
    /// Repeats [`CsiOrders::restore`], which shows that the report is newer than the backup.
    pub restore: u64,
}

/// A driver's response to `NodeGetInfo`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsiDriverInfo {
    pub plugin: String,
    pub node_id: String,
    /// Zero means no limit.
    pub volumes_max: u64,
    pub topology: CsiTopology,
    /// The store keeps the entry of a driver that has stopped, so that no other node can take over
    /// its ID meanwhile.
    pub is_stopped: bool,
    /// The Raft index at which the node first reported this ID. `apply` sets it.
    pub since: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsiMountReport {
    pub volume: VolumeId,
    /// The attachment that the report is about.
    pub serial: u64,
    pub state: CsiMountState,
    pub error: Option<String>,
}

/// The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CsiMountState {
    /// The volume is staged or mounted, or it may be.
    Mounted = 1,
    /// The last attempt to mount it failed, and was undone.
    Failed = 2,
    /// The node has seen the order to unmount it, and has done so.
    Released = 3,
}

impl CsiMountState {
    pub const ALL: [Self; 3] = [Self::Mounted, Self::Failed, Self::Released];
}

impl CsiReport {
    #[must_use]
    pub fn driver(&self, plugin: &str) -> Option<&CsiDriverInfo> {
        self.drivers.iter().find(|driver| is_same_plugin(&driver.plugin, plugin))
    }

    #[must_use]
    pub fn mount(&self, volume: VolumeId) -> Option<&CsiMountReport> {
        self.mounts.iter().find(|mount| mount.volume == volume)
    }

    /// Returns the report as it is stored at `index`, in place of `old`. Workers are not trusted,
    /// so it is cut to size, and their values for `since` are ignored.
    #[must_use]
    pub fn stored_after(mut self, old: &Self, index: u64) -> Self {
        // A daemon that has just restarted doesn't know about the restore yet.
        self.restore = self.restore.max(old.restore);

        self.drivers.retain(CsiDriverInfo::is_valid);
        self.drivers.truncate(limits::PLUGINS_MAX);
        for driver in &mut self.drivers {
            let known = old.driver(&driver.plugin).filter(|it| it.node_id == driver.node_id);
            driver.since = known.map_or(index, |known| known.since);
        }

        for known in &old.drivers {
            if self.driver(&known.plugin).is_none() && self.drivers.len() < limits::PLUGINS_MAX {
                self.drivers.push(CsiDriverInfo { is_stopped: true, ..known.clone() });
            }
        }

        // Mounts that are being released come on top of those that the scheduler allows.
        self.mounts.truncate(2 * VOLUMES_PER_NODE_MAX);
        for mount in &mut self.mounts {
            mount.error = mount.error.as_deref().map(error_text);
        }
        self
    }
}

impl CsiDriverInfo {
    #[must_use]
    pub fn is_valid(&self) -> bool {
        crate::validate_plugin_name("", &self.plugin).is_ok()
            && (1..=NODE_ID_BYTES_MAX).contains(&self.node_id.len())
            && !self.node_id.contains(char::is_control)
            && map_bytes(&self.topology.segments) <= MAP_BYTES_MAX
    }
}
