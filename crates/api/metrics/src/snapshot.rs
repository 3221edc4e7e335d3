//! The values that a scrape reports. An unknown value is left out, never reported as zero.

use std::collections::BTreeMap;
use std::time::SystemTime;

use types::{ClusterId, EncryptionBackend, NodeId, NodeState, TaskState};

/// Everything that a node reports in one scrape.
#[derive(Clone, Debug, Default)]
pub struct MetricsSnapshot {
    pub build: BuildMetrics,
    /// `None` outside of a cluster, and while the membership changes.
    pub member: Option<MemberMetrics>,
    /// Only a manager has them, from its own copy of the cluster's state.
    pub manager: Option<ManagerMetrics>,
    /// `None`: it could not be asked in time.
    pub encryption: Option<EncryptionMetrics>,
    pub names: Vec<NameMetrics>,
    /// The bytes that this node has relayed between sites. `None` if there is only one site.
    pub relayed_bytes: Option<u64>,
    pub services: ServiceUsage,
}

/// What the tasks on this node use, by the name of their service.
#[derive(Clone, Debug, Default)]
pub struct ServiceUsage {
    pub cpu_ns: BTreeMap<String, u64>,
    pub memory_bytes: BTreeMap<String, u64>,
    pub oom_kills: BTreeMap<String, u64>,
}

/// The requests that this node's proxy has answered for one host name.
#[derive(Clone, Debug, Default)]
pub struct NameMetrics {
    pub name: String,
    /// The number of responses with a status of 1xx, 2xx, 3xx, 4xx and 5xx.
    pub responses: [u64; 5],
    pub latency: Latency,
}

/// The version of the binary.
#[derive(Clone, Copy, Debug, Default)]
pub struct BuildMetrics {
    pub version: &'static str,
    pub commit: &'static str,
}

/// A member of a cluster.
#[derive(Clone, Debug)]
pub struct MemberMetrics {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub manager: bool,
    /// Bytes of layers that went to other nodes, and that came from them.
    pub image_bytes: (u64, u64),
}

/// The cluster as a manager sees it.
#[derive(Clone, Debug, Default)]
pub struct ManagerMetrics {
    pub leader: bool,
    pub nodes: BTreeMap<NodeState, u64>,
    pub tasks: BTreeMap<TaskState, u64>,
    pub services: u64,
    pub networks: u64,
    pub secrets: u64,
    pub configs: u64,
    pub log_sync: Latency,
    pub commit: Latency,
    pub placement: Latency,
    pub assignment: Latency,
    /// Only the leader knows them.
    pub volumes: Vec<VolumeMetrics>,
    /// Milliseconds since the last scheduled cluster backup succeeded.
    pub cluster_backup_age: Option<u64>,
    /// The number of problems of each kind. A follower only knows whether there is a leader.
    pub problem_counts: BTreeMap<&'static str, u64>,
    /// The same by kind, type of object and object.
    pub problems: BTreeMap<(&'static str, &'static str, String), u64>,
    /// The running and the desired tasks of each service, by name. Only the leader reports them.
    pub service_tasks: BTreeMap<String, (u64, u64)>,
    /// The crashes of each service's current version, likewise.
    pub service_crashes: BTreeMap<String, u64>,
    /// The crashes of all versions.
    pub service_restarts: BTreeMap<String, u64>,
}

/// A volume of the cluster. Times are milliseconds.
#[derive(Clone, Debug, Default)]
pub struct VolumeMetrics {
    pub name: String,
    pub node: String,
    pub copy_age: Option<u64>,
    pub backup_age: Option<u64>,
    pub verify_age: Option<u64>,
    pub pause: Option<u64>,
    pub sync_bytes: Option<u64>,
    /// Bound of the writes that its last failover lost.
    pub loss: Option<u64>,
    /// `volume ls` shows a status for it.
    pub has_status: bool,
}

/// A latency histogram since the manager started.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Latency {
    /// By upper bound in seconds; the last one is infinite.
    pub buckets: Vec<(f64, u64)>,
    /// All of them together, in seconds.
    pub sum: f64,
}

/// A node's WireGuard state.
#[derive(Clone, Debug, Default)]
pub struct EncryptionMetrics {
    /// Backend that encrypts, the kernel or user space; `None` before it was ever needed.
    pub backend: Option<EncryptionBackend>,
    /// The newest generation of keys that is used towards every peer; `None`: there is no key.
    pub generation: Option<u32>,
    /// One per key generation that this node has.
    pub tunnels: Vec<TunnelMetrics>,
    /// Packets of encrypted networks that came to the host unencrypted, and were dropped.
    pub clear_received: u64,
    /// Likewise for packets that would have left the host.
    pub clear_sent: u64,
    /// Packets that came through the tunnel with the identifier of a network that their sender is
    /// not on, and were dropped.
    pub wrong_vni: u64,
}

/// One device.
#[derive(Clone, Debug, Default)]
pub struct TunnelMetrics {
    pub generation: u32,
    pub works: bool,
    pub peers: Vec<PeerMetrics>,
    /// All drops by cause, with and without a peer.
    pub drops: BTreeMap<String, u64>,
}

/// One peer of a device.
#[derive(Clone, Debug)]
pub struct PeerMetrics {
    pub node: NodeId,
    pub hostname: String,
    /// Traffic to the peer goes through this device.
    pub in_use: bool,
    /// `None`: there was none.
    pub last_handshake: Option<SystemTime>,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub drops: BTreeMap<String, u64>,
}
