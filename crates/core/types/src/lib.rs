//! The domain model: services, tasks, nodes, networks, volumes and the cluster, with their specs,
//! validation and limits.
//!
//! Storage and wire formats live in `wire`. A spec that has passed [`ServiceSpec::check`] needs no
//! further validation.

mod absent;
mod caller;
mod capability;
mod check;
mod cluster;
mod cluster_backup;
mod constraint;
mod container;
mod container_id;
mod data;
mod device;
mod duration;
mod encryption;
mod fault;
mod generic;
mod guest;
mod ids;
mod image_name;
mod json;
pub mod last_copy;
pub mod limits;
mod local_network;
mod log_address;
pub mod loss_bound;
mod network;
mod network_map;
mod node;
mod paths;
mod port_mapping;
mod random_name;
pub mod retained;
mod schedule;
mod security_options;
mod service;
mod shared_image;
mod size;
mod spec;
mod task;
mod volume;
mod volume_job;
mod volume_mounts;
pub mod volume_policy;
pub mod wishes;

pub use absent::Absent;
pub use caller::{Caller, Right, Role, Via};
pub use capability::{CAPABILITIES, Capability};
pub use check::{
    POOL_DEFAULT, POOL_MASK, check_address_pools, check_aliases, check_cluster_spec, check_data,
    check_labels, check_local_network_spec, check_network_spec, check_node_spec, check_udp_ports,
    check_volume_name, from_config,
};
pub use cluster::{Cluster, ClusterSpec, Restoration, Succession};
pub use cluster_backup::ClusterBackup;
pub use constraint::{Comparison, Constraint, ConstraintKey, Matchable, Operator};
pub use container::{
    BindOptions, ContainerSpec, DeviceMapping, DnsConfig, FileReference, Healthcheck, HostOptions,
    ImageOptions, Mount, MountKind, Privileges, Secret, Selinux, TmpfsOptions, Ulimit,
    VolumeDriver, VolumeOptions,
};
pub use container_id::{container_id, container_id_of, endpoint_id, task_of_container};
pub use data::{DataContent, DataFile, DataKind, DataSpec};
pub use device::DeviceRequest;
pub use duration::{go_duration, parse_decimal, parse_duration};
pub use encryption::{
    EncryptionBackend, NetworkKey, NetworkKeys, NodeEncryption, OwnEncryption, PeerEncryption,
    encryption_port,
};
pub use fault::{ErrorCode, Fault};
pub use generic::GenericResources;
pub use guest::{Guest, is_servable_name};
pub use ids::{ClusterId, DataId, NetworkId, NodeId, ServiceId, TaskId, VolumeId};
pub use image_name::ImageName;
pub use local_network::{LocalNetwork, local_option};
pub use log_address::{LogAddress, SHIPPING_DRIVERS};
pub use network::{
    Attachment, Connection, Endpoint, EndpointMode, Family, HostPort, IpamPool, Network,
    NetworkDriver, NetworkSpec, PortBinding, PortProtocol, PruneFilter, PublishMode, Subnet,
    TaskNetwork, VirtualAddress, nets_overlap,
};
pub use network_map::{
    EndpointPart, NetworkMapUpdate, NetworkPart, OwnPart, PeerPart, PortPart, ServicePart,
};
pub use node::{
    Availability, Condition, ConditionCode, DataPath, ManagerStatus, Node, NodeDescription,
    NodeRole, NodeSpec, NodeState, NodeStatus, Platform,
};
pub use paths::{BadPath, NetworkCheck, PathCheck, PathTrouble, TunnelCheck};
pub use port_mapping::{PortRange, PortRangeError, split_port_mapping};
pub use random_name::random_name;
pub use schedule::Schedule;
pub use service::{Balance, JobRun, Reason, Revision, Service, UpdateState, UpdateStatus};
pub use shared_image::{ImageKey, ImageOrigin, SharedImage};
pub use size::parse_size;
pub use spec::{
    EndpointSpec, FailureAction, LogDriver, NetworkAttachment, Placement, PortSpec, ReplicatedJob,
    Resources, RestartCondition, RestartPolicy, Runtime, ServiceMode, ServiceSpec, TaskResources,
    TaskSpec, UpdateConfig, UpdateOrder,
};
pub use task::{Claims, Slot, SlotKey, Tally, Task, TaskState, TaskStatus};
pub use volume::{
    ArrivalKind, LocalVolume, LossGuard, NodeVolumes, ReplicaReport, ReplicaState, Scrub, Volume,
    VolumeArrival, VolumePhase,
};
pub use volume_job::{
    Attempts, BackupState, EmptyStart, Findings, JobOutcome, PruneResult, RepositoryId,
    VerifyContainer, VerifyMount, VolumeAction, VolumeJob,
};
pub use volume_policy::{BackupKeep, BackupPolicy, VolumePolicy};

/// An object's creation time, last change and versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    pub created: base::Timestamp,
    pub updated: base::Timestamp,
    /// Raft index of the last change.
    pub version: u64,
    /// Raft index of the last change by a user: what API updates compare.
    pub spec_version: u64,
}

/// Labels, sorted by key.
pub type Labels = std::collections::BTreeMap<String, String>;

/// `true` if `labels` contains every wanted pair. An empty wanted value matches any value.
#[must_use]
pub fn has_labels(labels: &Labels, wanted: &Labels) -> bool {
    wanted
        .iter()
        .all(|(key, value)| labels.get(key).is_some_and(|found| value.is_empty() || found == value))
}
