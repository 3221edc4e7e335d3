//! The cluster record: its settings, CA and join tokens. Its secrets are never printed, not even by
//! `Debug`.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::{self, Debug, Formatter};

use base::{Millis, Timestamp};
use ipnet::Ipv6Net;

use crate::{
    CaRotation, ClusterId, ExternalCa, Labels, Node, NodeId, ObjectMeta, PortProtocol, limits,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSpec {
    pub labels: Labels,
    /// Old tasks kept per slot; negative: all.
    pub task_history_limit: i64,
    pub dispatcher_heartbeat: Millis,
    pub certificate_expiry: Millis,
    /// Log entries between two snapshots.
    pub snapshot_interval: u64,
    pub snapshots_kept: u64,
    /// From a node's last heartbeat until its tasks are replaced.
    pub down_grace: Millis,
    pub autolock: bool,
    /// Docker's number of entries to keep for slow followers. It is only displayed, since the store
    /// works that out itself.
    pub entries_kept: Option<u64>,
    /// Docker's counter that forces a CA rotation when it changes.
    pub force_rotate: u64,
    /// For services that set none. In an update, `None` keeps it and an empty one removes it.
    pub log_driver: Option<crate::LogDriver>,
    pub external_cas: Vec<ExternalCa>,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            labels: Labels::new(),
            task_history_limit: limits::TASK_HISTORY_DEFAULT,
            dispatcher_heartbeat: limits::HEARTBEAT_DEFAULT,
            certificate_expiry: limits::CERTIFICATE_EXPIRY_DEFAULT,
            snapshot_interval: limits::SNAPSHOT_INTERVAL_DEFAULT,
            snapshots_kept: 0,
            down_grace: limits::DOWN_GRACE_DEFAULT,
            autolock: false,
            entries_kept: None,
            force_rotate: 0,
            log_driver: None,
            external_cas: Vec::new(),
        }
    }
}

impl ClusterSpec {
    /// Whether workers may name images for other nodes, if an administrator has chosen.
    #[must_use]
    pub fn worker_images(&self) -> Option<bool> {
        self.labels.get(crate::labels::WORKER_IMAGES).map(|value| value != crate::OFF)
    }

    /// The heartbeat period, clamped to the supported range.
    #[must_use]
    pub fn heartbeat(&self) -> Millis {
        self.dispatcher_heartbeat.clamp(limits::HEARTBEAT_MIN, limits::HEARTBEAT_MAX)
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Cluster {
    pub id: ClusterId,
    pub meta: ObjectMeta,
    pub spec: ClusterSpec,
    pub ca_certificate: String,
    /// Secret. Empty if only an external CA has it.
    pub ca_key: String,
    /// Secret.
    pub worker_token: String,
    /// Secret.
    pub manager_token: String,
    /// Secret. Managers encrypt their keys with it. Empty if autolock is off.
    pub unlock_key: String,
    /// The trust digest that every node should report. Empty if the CA was never rotated.
    pub trust: String,
    /// Set while the CA is being rotated.
    pub ca_rotation: Option<Box<CaRotation>>,
    pub format_level: u32,
    /// Raised by a restore, so that nodes follow it though its index is lower.
    pub epoch: u64,
    pub data_path_port: u32,
    /// UDP ports of encrypted networks.
    pub encryption_ports: [u16; 2],
    /// The generation of WireGuard keys that nodes should have. Raised to rotate them; at least 1.
    pub network_key_generation: u32,
    pub address_pools: Vec<String>,
    pub address_pool_mask: u32,
    pub next_node_number: u32,
    /// The /48 that IPv6 subnets are allocated from. `None` in a cluster that was created without
    /// one.
    pub ula_prefix: Option<Ipv6Net>,
    /// Where the search for the next free VXLAN network identifier begins.
    pub next_vni: u32,
    /// Where the search for the next free dynamic port begins, by protocol.
    pub next_ports: BTreeMap<PortProtocol, u16>,
    /// The last restore from a file.
    pub restored: Option<RestoreInfo>,
    /// The last forced new cluster, unless a restore has followed it.
    pub forced: Option<ForcedInfo>,
    pub removals: std::sync::Arc<Removals>,
    /// The data of each node's unknown tasks. It is stored so that a new leader guards it at once.
    pub unknown_writers: BTreeMap<crate::NodeId, Vec<crate::writable_data::UnknownWriter>>,
    /// Password of the volumes' backups; empty until one is needed.
    pub backup_key: crate::RedactedString,
    /// Passwords that a user has replaced, and that older repositories may still need.
    pub former_backup_keys: Vec<crate::RedactedString>,
    pub backup_key_state: crate::BackupKeyState,
    /// The value of `trust` in the last one-off cluster backup, if there was one.
    pub exported_trust: Option<String>,
    /// The scheduled cluster backup.
    pub backup: Option<Box<crate::ClusterBackup>>,
    /// The plugins that nodes install, sorted by name.
    pub plugins: Vec<crate::ClusterPlugin>,
    /// The owners of the floating IPs, sorted by address.
    pub floating_ips: Vec<crate::floating_ip::FloatingIp>,
}

/// Identifies one Raft group in a cluster's life. A forced new cluster or a restore begins another,
/// which may lack entries of the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftGroupId {
    pub epoch: u64,
    /// Tells restores of the same backup apart, and is zero before the first restore.
    pub incarnation: u64,
}

/// A restore from a backup file. Afterwards, nodes may know more than the managers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreInfo {
    /// Drawn at random, never zero: two restores of one file have the same epoch.
    pub incarnation: u64,
    pub at: Timestamp,
    /// The first index after the restore, above all that the lost managers gave out.
    pub index: u64,
    /// Workers that have not yet reported which tasks they run.
    pub awaited: Vec<NodeId>,
    /// The incarnations that the cluster has been through, ending with this one. Empty if the
    /// restore was made below format level 5.
    pub lineage: Vec<u64>,
    /// The cluster is a test copy, which must not act in place of the real one.
    pub is_rehearsal: bool,
}

/// A `swarm init --force-new-cluster`. As after a restore, nodes may run tasks that the managers
/// don't know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForcedInfo {
    pub at: Timestamp,
    /// The first index of the new cluster, above all that the lost managers gave out.
    pub index: u64,
    /// Nodes that have not yet reported which tasks they run.
    pub awaited: Vec<NodeId>,
}

/// Deleted objects whose containers may still be running, oldest first. They tell an order that a
/// node has missed from a record that the managers have lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Removals {
    /// Tasks that were deleted although their node had not reported their end.
    pub tasks: VecDeque<crate::TaskId>,
    /// Any of these may have had tasks that the managers have lost.
    pub services: VecDeque<crate::ServiceId>,
    /// Nodes that were removed while they were up, and when.
    pub nodes: VecDeque<(crate::NodeId, Timestamp)>,
}

impl RestoreInfo {
    /// `true` while nodes are believed when they report something newer than the backup file.
    #[must_use]
    pub fn is_recent(&self, now: Timestamp) -> bool {
        now < self.at + limits::RESTORE_WINDOW
    }
}

impl Cluster {
    /// `true` if the node does not yet trust the CAs that it should.
    #[must_use]
    pub fn has_stale_trust(&self, node: &Node) -> bool {
        !self.trust.is_empty() && node.description.trust != self.trust
    }

    /// Names the part of the cluster that uses a UDP port on every node; `None` if the cluster does
    /// not use the port.
    #[must_use]
    pub fn owner_of_udp_port(&self, port: u16) -> Option<&'static str> {
        match port {
            0 => None,
            port if self.encryption_ports.contains(&port) => Some(ENCRYPTED_NETWORKS),
            port if u32::from(port) == self.data_path_port => Some(DATA_PATH),
            _ => None,
        }
    }
}

/// The owners of UDP ports.
const DATA_PATH: &str = "the cluster's data path";
const ENCRYPTED_NETWORKS: &str = "the cluster's encrypted networks";

impl Debug for Cluster {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("id", &self.id)
            .field("meta", &self.meta)
            .field("spec", &self.spec)
            .field("format_level", &self.format_level)
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}
