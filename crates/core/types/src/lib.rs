//! The domain model: services, tasks, nodes, networks, volumes and the cluster, with their specs,
//! validation and limits.
//!
//! Storage and wire formats live in `wire`. A spec that has passed [`ServiceSpec::validate`] needs
//! no further validation.

mod alert;
pub mod audit;
pub mod backup_target;
mod bind_source;
mod caller;
mod capability;
mod cause;
mod cluster;
mod cluster_backup;
mod cluster_ca;
mod constraint;
mod container;
mod container_id;
mod crashes;
pub mod csi;
pub mod daemon;
pub mod delivery;
mod device;
mod diagnosis;
mod duration;
mod encryption;
mod external_endpoint;
mod fault;
mod feature;
pub mod floating_ip;
pub mod foreign_text;
mod generic_resources;
pub mod git_follow;
mod grants;
mod history;
mod ids;
mod image_index;
mod image_name;
mod interface_options;
mod json;
pub mod labels;
pub mod last_copy;
pub mod legacy_text;
pub mod limits;
pub mod lineage;
mod local_network;
mod log_address;
pub mod loss_bound;
mod network;
mod network_check;
mod network_map;
mod node;
mod normal_form;
mod omitted;
pub mod one_off;
mod plugin;
pub mod port_access;
mod port_mapping;
pub mod public_spec;
mod random_name;
mod reason_code;
mod record;
pub mod replay;
pub mod request_log;
pub mod retained;
pub mod sandbox;
mod schedule;
mod secret_or_config;
mod security_options;
mod service;
mod shared_image;
pub mod sign_in;
mod signal;
pub mod site;
mod size;
pub mod slot_data;
mod spec;
mod spec_changes;
pub mod stack;
mod switch;
mod task;
pub mod task_errors;
mod time_text;
mod validate;
mod volume;
mod volume_health;
mod volume_job;
mod volume_mounts;
pub mod volume_policy;
pub mod web;
pub mod writable_data;

pub use alert::{Alert, AlertFormat, AlertMessage, AlertProblem, AlertTarget};
pub use bind_source::{BindSource, BindSources};
pub use caller::{Caller, CallerTransport, Permission};
pub use capability::{CAPABILITIES, Capability};
pub use cause::{FaultCause, RetainCause, TaskCause, UpdateCause};
pub use cluster::{Cluster, ClusterSpec, ForcedInfo, RaftGroupId, Removals, RestoreInfo};
pub use cluster_backup::{BackupKeyState, ClusterBackup};
pub use cluster_ca::{CaPhase, CaRotation, ExternalCa, OutgoingCa};
pub use constraint::{
    Constraint, ConstraintComparison, ConstraintKey, ConstraintOperator, NodeAttributes,
};
pub use container::{
    BindOptions, ContainerSpec, DeviceMapping, DnsConfig, FileReference, Healthcheck, HostOptions,
    ImageOptions, Mount, MountKind, Privileges, RedactedString, Selinux, TmpfsOptions, Ulimit,
    VolumeDriver, VolumeOptions,
};
pub use container_id::{
    container_id, container_id_for_name, endpoint_id, short_container_id, task_of_container,
};
pub use crashes::Crashes;
pub use device::DeviceRequest;
pub use diagnosis::{Diagnosis, NextStep};
pub use duration::{format_go_duration, parse_decimal, parse_duration, parse_go_duration};
pub use encryption::{
    EncryptionBackend, LocalEncryption, NetworkKey, NetworkKeys, NodeEncryption, PeerEncryption,
    encryption_port,
};
pub use external_endpoint::{ExternalEndpoint, is_valid_endpoint_name};
pub use fault::{ErrorCode, Fault, RejectedObject};
pub use feature::Feature;
pub use generic_resources::GenericResources;
pub use grants::{Grants, StackScope};
pub use history::{
    DeployMark, FOLLOW_TAG_CALLER, FileRevisions, ServiceHistory, ServiceVersion, VersionCause,
};
pub use ids::{ClusterId, NetworkId, NodeId, SecretOrConfigId, ServiceId, TaskId, VolumeId};
pub use image_index::{ImageIndex, ImageVariant};
pub use image_name::ImageName;
pub use interface_options::InterfaceOptions;
pub use local_network::{GatewayMode, LocalNetwork, local_option};
pub use log_address::LogAddress;
pub use network::{
    Attachment, EndpointMode, HostPort, IpFamily, IpamPool, Network, NetworkConnection,
    NetworkDriver, NetworkSpec, PortBinding, PortProtocol, PruneFilter, PublishMode,
    ServiceEndpoint, Subnet, TaskNetwork, VirtualAddress, nets_overlap,
};
pub use network_check::{BadPath, BrokenPath, NetworkCheck, PathCheck, PathProblem, TunnelCheck};
pub use network_map::{
    EndpointPart, LocalNodePart, NetworkMapUpdate, NetworkPart, PeerPart, PortPart, ServicePart,
};
pub use node::{
    Availability, ConditionCode, DataPath, ManagerStatus, Node, NodeCondition, NodeDescription,
    NodeRole, NodeSpec, NodeState, NodeStatus, Platform,
};
pub use omitted::OmittedFields;
pub use plugin::{
    ClusterPlugin, NetworkPlugins, PluginKind, PluginPrivilege, PluginRef, is_same_plugin,
    short_plugin_name, validate_plugin_name, volume_plugin,
};
pub use port_mapping::{PortRange, PortRangeError, split_port_mapping};
pub use random_name::random_name;
pub use reason_code::ReasonCode;
pub use record::{
    AcmeAccount, AcmeOrder, ApiToken, FollowedTag, FormerLogs, IssuedPair, Record, RecordKey,
    RecordKind, WebCa, WebCertificate,
};
pub use schedule::Schedule;
pub use secret_or_config::{
    SecretDriver, SecretOrConfig, SecretOrConfigKind, SecretOrConfigSpec, SensitiveBytes,
};
pub use service::{
    JobRun, Rebalance, Revision, Service, ServiceReason, UpdateDetail, UpdateState, UpdateStatus,
};
pub use shared_image::{ImageKey, ImageOrigin, SharedImage};
pub use signal::signal_number;
pub use size::{format_memory, format_size, parse_size, small_size_hint};
pub use spec::{
    EndpointSpec, FailureAction, LogDriver, NetworkAttachment, Placement, PortSpec, ReplicatedJob,
    Resources, RestartCondition, RestartPolicy, ServiceMode, ServiceSpec, TaskResources,
    TaskRuntime, TaskSpec, UpdateConfig, UpdateOrder,
};
pub use spec_changes::{SpecWithFiles, describe_runtime_changes, describe_version_changes};
pub use switch::{OFF, parse_switch};
pub use task::{ResourceClaims, RestartHistory, Slot, SlotKey, Task, TaskState, TaskStatus};
pub use time_text::parse_time;
pub use validate::{
    POOL_DEFAULT, POOL_MASK, merge_config_network, network_name_taken, validate_address_pools,
    validate_aliases, validate_cluster_spec, validate_labels, validate_local_network_spec,
    validate_network_spec, validate_node_spec, validate_secret_or_config, validate_secret_value,
    validate_udp_ports, validate_volume_name,
};
pub use volume::{
    DiskActivity, HandoverKind, LocalVolume, LossGuard, NodeVolumes, ReplicaReport, ReplicaState,
    ScrubStatus, Volume, VolumeHandover, VolumePhase, WriterState,
};
pub use volume_health::{FailoverRisk, LossCause, VolumeCondition, WriteLoss};
pub use volume_job::{
    AttemptHistory, BackupState, EmptyStart, JobFindings, JobOutcome, PruneResult, RepositoryId,
    VerifyContainer, VerifyMount, VolumeAction, VolumeJob,
};
pub use volume_mounts::is_external_volume;
pub use volume_policy::{BackupPolicy, BackupRetention, VolumePolicy};

/// An object's creation time, last change and versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectMeta {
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
