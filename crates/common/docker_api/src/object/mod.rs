//! The JSON objects of the API, shared by the daemon and its clients.
//!
//! Shoal only adds fields. None of Docker's fields has a different meaning.

mod cluster_backup;
mod container;
pub mod create;
pub mod csi;
mod delivery;
mod deploy;
mod event;
mod git_follow;
mod history;
mod image;
mod info;
mod log;
mod monitoring;
mod network;
mod network_check;
mod network_options;
mod node;
mod node_operation;
mod overview;
mod placement;
pub mod plugin;
mod preview;
mod progress;
mod resource;
mod secret_or_config;
mod service;
mod shared_image;
mod sign_in;
mod stack;
pub mod stats;
mod swarm;
mod task;
mod volume;
mod web;

use base::Timestamp;
use serde::{Deserialize, Serialize};

pub use cluster_backup::{
    ReportedTemplate, RestoredCluster, ScheduledBackup, UnknownTask, UnknownTasks, UnknownTemplates,
};
pub use container::{ContainerState, ContainerSummary, HostSummary, add_settings};
pub use delivery::{Decision, Delivery, HoldStatus, JudgedTraffic, ScaleStatus};
pub use deploy::{AcceptedDeploy, DeployReport, DeployRequest, DeploySteps};
pub use event::{Actor, Event};
pub use git_follow::{CommitJob, FollowStatus, SyncState};
pub use history::{
    DEPLOY_HEADER, FileRevision, RollbackEffect, ServiceHistory, ServiceVersion, StackRollback,
};
pub use image::{
    Descriptor, Distribution, History, Image, ImageSummary, ProgressLine, RootFs, familiar_name,
};
pub use info::{Component, Info, LocalSwarm, Peer, Platform, Plugins, Version};
pub use log::{log_attributes, log_details};
pub use monitoring::{
    AlertRequest, AlertSummary, DrainStatus, Explanation, ObjectDiagnosis, Problem,
};
pub use network::{
    ConfigFrom, Connect, Disconnect, EndpointConfig, FixedAddresses, Ipam, IpamConfig, Network,
    NetworkContainerInfo, NetworkPeer, NetworkRequest, NetworkService, NetworkTask, PeerKeys,
    TunnelStatus,
};
pub use network_check::{CheckLine, CheckProgress, CheckedPath};
pub use node::{
    CertificateInfo, Engine, Node, NodeDescription, NodeManager, NodeStatus, Plugin, keys_of,
};
pub use node_operation::{
    DataDisk, DiskUsageTotals, NodeAddress, NodeDiskUsage, PrunedSpace, StoppedNode,
};
pub use overview::{
    Overview, OverviewCaller, OverviewCondition, OverviewFile, OverviewNetwork, OverviewNode,
    OverviewReason, OverviewService, OverviewTask,
};
pub use placement::{PlacementCheck, PlacementRequest, ServiceToPlace};
pub use preview::{PREVIEW_ROOT, PlannedAction, PlannedChange, Preview};
pub use progress::{Rebalance, ServiceProgress, SlotProgress, TaskExit};
pub use resource::{GenericResource, NodeResources, generic};
pub use secret_or_config::{
    ContentComparison, Driver, SecretOrConfigObject, SecretOrConfigRequest,
};
pub use service::{
    Endpoint, JobStatus, Reason, Service, ServiceStatus, ShownSpec, UpdateStatus, VirtualIp,
    with_defaults,
};
pub use shared_image::SharedImageSummary;
pub use sign_in::{
    AuditResponse, CreatedSession, ProviderObject, SessionSummary, SignInPage, SignInProof,
    SignInRuleObject, SignInStart,
};
pub use stack::{
    DeployedSpecs, ServiceChanges, Stack, StackAction, StackCheck, StackDeployRequest, StackFiles,
    StackHealth, StackHistoryEntry, StackRollbackPreview, StackStatus, StoredInputs,
};
pub use swarm::{
    FloatingIpInfo, FloatingIpState, InitRequest, JoinRequest, JoinTokens, KeyLag,
    KeyRotationStatus, Swarm, SwarmSpec, UnlockKey, shown_pem,
};
pub use task::{AttachedNetwork, Attachment, ContainerStatus, PortStatus, Task, TaskStatus};
pub use types::{container_id, container_id_for_name, task_of_container};
pub use volume::{
    BackupKey, BackupTargetObject, ClusterBackupStatus, ClusterVolume, FollowedVolume, NodeVolume,
    NodeVolumeTask, UNREADABLE_HEADER, VolumeBackup, VolumeOutcome, VolumesByNode,
};
pub use web::{
    CreatedToken, Grant, NameTraffic, TokenRequest, TokenSummary, WebCa, WebImport, WebKeys,
    WebPorts, WebRouteSummary, WebStats,
};

/// The version of an object, which an update must specify.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ObjectVersion {
    pub index: u64,
}

/// Response with the id of a new object; networks spell the field `Id`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Created {
    #[serde(rename = "ID", alias = "Id")]
    pub id: String,
    #[serde(rename = "Warnings", skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<String>>,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Times are RFC 3339.
pub(crate) mod time {
    use std::borrow::Cow;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::Timestamp;

    pub(crate) fn serialize<S: Serializer>(
        at: &Timestamp,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(at)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Timestamp, D::Error> {
        let text = Cow::<'de, str>::deserialize(deserializer)?;
        let ns = base::time::parse_rfc3339_ns(&text);
        let ns = ns.ok_or_else(|| D::Error::custom(format!("\"{text}\" is not a valid time")))?;
        Ok(Timestamp(ns / 1_000_000))
    }
}

/// Begins the warning in `/info` that says why a node has no session with a manager.
pub const DISCONNECTED: &str = "This node cannot reach a leader";
