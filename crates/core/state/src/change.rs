//! The changes that can be made to the state, and which component may make each.
//!
//! Every field has exactly one writer.

use std::sync::Arc;

use base::Timestamp;
use types::delivery::{HoldStep, ScaleState};
use types::{
    CaRotation, Cluster, ClusterSpec, ExternalEndpoint, ImageKey, JobRun, ManagerStatus,
    NetworkConnection, NetworkId, NetworkSpec, Node, NodeDescription, NodeId, NodeRole, NodeSpec,
    NodeStatus, Rebalance, RestartHistory, SecretOrConfigId, SecretOrConfigKind,
    SecretOrConfigSpec, ServiceEndpoint, ServiceId, ServiceReason, ServiceSpec, SharedImage,
    SlotKey, Subnet, TaskId, TaskNetwork, TaskState, TaskStatus, UpdateStatus,
};

use crate::{AlertChange, Transition};

/// One change. Task changes take lists, so that changing thousands of tasks stays compact.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    CreateCluster(Box<Cluster>),
    UpdateCluster {
        expect: u64,
        spec: Box<ClusterSpec>,
    },
    /// Further pools, behind those that the cluster has.
    AddAddressPools(Vec<String>),
    /// Starts the WireGuard key generation after this one.
    RotateNetworkKey {
        expect: u32,
    },
    /// From here on, the log may contain entries that older managers can't read.
    RaiseFormatLevel(u32),
    SetJoinTokens {
        worker: String,
        manager: String,
    },
    /// Empty: managers are not locked any more.
    SetUnlockKey(String),
    /// Starts a CA rotation, replacing any that is under way.
    BeginCaRotation(Box<CaRotation>),
    /// Every node reports `trust`, which ends the rotation, or the phase of a staged one.
    FinishCaRotation {
        trust: String,
    },
    CreateNode(Box<Node>),
    UpdateNode {
        id: NodeId,
        expect: u64,
        spec: NodeSpec,
    },
    DescribeNode {
        id: NodeId,
        description: Box<NodeDescription>,
    },
    SetNodeStatus {
        id: NodeId,
        status: NodeStatus,
    },
    SetNodeRole {
        id: NodeId,
        role: NodeRole,
    },
    SetNodeManager {
        id: NodeId,
        manager: Option<ManagerStatus>,
    },
    SetNodeNumber {
        id: NodeId,
        number: u32,
    },
    SetNodeCertificate {
        id: NodeId,
        expires: Timestamp,
    },
    RemoveNode(NodeId),
    CreateService {
        id: ServiceId,
        spec: Arc<ServiceSpec>,
    },
    UpdateService {
        id: ServiceId,
        expect: u64,
        spec: Arc<ServiceSpec>,
    },
    RemoveService(ServiceId),
    SetUpdateStatus {
        id: ServiceId,
        /// The version of the spec that it was decided for; 0 (format 1): any.
        expect: u64,
        status: Option<UpdateStatus>,
    },
    /// Returns to the spec before the last change by a user.
    RollBack {
        id: ServiceId,
        expect: u64,
        status: UpdateStatus,
        /// `true` if the spec that was in force is discarded, so that it is not rolled back to.
        forget: bool,
    },
    /// Returns to a version in the service's history. From level 4 on.
    RestoreVersion {
        id: ServiceId,
        expect: u64,
        number: u64,
        status: UpdateStatus,
    },
    /// Gives a service the spec and the files of one of its stack's earlier releases. With an
    /// `expect` of 0, it creates the service again. From level 8 on.
    RestoreService {
        id: ServiceId,
        expect: u64,
        spec: Arc<ServiceSpec>,
        files: types::FileRevisions,
        status: UpdateStatus,
    },
    /// Stores a rollout decision. It follows the change that has caused it, if any. From level 6
    /// on.
    SetRollout(Box<Transition>),
    /// Moves a held update on. From level 6 on, the leader turns the steps that change its phase
    /// into [`Self::SetRollout`].
    StepHold {
        id: ServiceId,
        /// The hold's index when the step was decided.
        expect: u64,
        step: HoldStep,
    },
    /// Sets the autoscaled count and the sleep state. From level 5 on.
    SetScale {
        id: ServiceId,
        /// The version of the spec that it was decided for.
        expect: u64,
        scale: ScaleState,
    },
    /// A job runs again, with the template that it has now.
    RunJob(ServiceId),
    SetJobRun {
        id: ServiceId,
        run: JobRun,
    },
    SetRebalance {
        id: ServiceId,
        balance: Option<Rebalance>,
    },
    SetReason {
        service: ServiceId,
        decider: String,
        reason: Option<ServiceReason>,
    },
    /// Creates one task for every slot in the inclusive ranges and for every node, with IDs
    /// generated from `seed` in that order.
    CreateTasks {
        service: ServiceId,
        revision: u64,
        seed: u128,
        desired: TaskState,
        slots: Vec<(u32, u32)>,
        nodes: Vec<NodeId>,
    },
    /// New → Pending.
    AdmitTasks(Vec<TaskId>),
    /// Pending → Assigned.
    AssignTasks(Vec<(TaskId, NodeId)>),
    /// Raises the desired state. A higher one is left alone.
    SetDesiredState {
        desired: TaskState,
        tasks: Vec<TaskId>,
    },
    /// Task states that the nodes report. A report is ignored if it is older than the known state,
    /// or if its task is gone.
    ReportTasks(Vec<(TaskId, TaskStatus)>),
    RemoveTasks(Vec<TaskId>),
    SetRestartHistory {
        service: ServiceId,
        slot: SlotKey,
        tally: Option<RestartHistory>,
    },
    CreateNetwork {
        id: NetworkId,
        spec: Arc<NetworkSpec>,
    },
    RemoveNetwork(NetworkId),
    /// Gives a network its identifier, MTU and subnets; later a further subnet behind those it has.
    AllocateNetwork {
        id: NetworkId,
        vni: u32,
        mtu: u32,
        subnets: Vec<Subnet>,
    },
    SetEndpoint {
        service: ServiceId,
        endpoint: Option<Arc<ServiceEndpoint>>,
    },
    /// New → Pending, with the tasks' network attachments.
    AttachTasks(Vec<(TaskId, TaskNetwork)>),
    /// Connects a running task to another network.
    ConnectTask {
        task: TaskId,
        connection: Box<NetworkConnection>,
    },
    CreateSecretOrConfig {
        id: SecretOrConfigId,
        kind: SecretOrConfigKind,
        spec: Arc<SecretOrConfigSpec>,
    },
    UpdateSecretOrConfig {
        id: SecretOrConfigId,
        expect: u64,
        spec: Arc<SecretOrConfigSpec>,
    },
    RemoveSecretOrConfig(SecretOrConfigId),
    /// Replaces an external endpoint, or removes it if it has no connections. From format level 3
    /// on.
    SetExternalEndpoint(Box<ExternalEndpoint>),
    /// Stores a record; a current one takes the name from the others. From level 3 on.
    SetImage(Box<SharedImage>),
    SetImageReplicas {
        key: ImageKey,
        keepers: Vec<NodeId>,
    },
    /// Removes a record, unless it has become current again.
    RemoveImage(ImageKey),
    /// Replaces the record of that key and version; version 0 makes one. From level 3 on.
    SetVolume(Box<types::Volume>),
    RemoveVolume {
        key: String,
        version: u64,
    },
    /// Has no effect once there is one.
    SetBackupKey(types::RedactedString),
    /// A user has the password of the volumes' backups, or brings another. From level 8 on.
    SaveBackupKey(Option<types::RedactedString>),
    /// A user has stored a one-off cluster backup with this trust digest. From level 8 on.
    RecordExport {
        trust: String,
    },
    /// Replaces the owners of all floating IPs. From level 5 on.
    SetFloatingIps(Vec<types::floating_ip::FloatingIp>),
    /// Replaces the scheduled cluster backup. With `expect`, it has no effect unless the present
    /// one was configured at that time. From level 4 on.
    SetClusterBackup {
        expect: Option<Timestamp>,
        backup: Option<Box<types::ClusterBackup>>,
    },
    /// Takes in a task that began after the file of a restore. Its service takes over a newer
    /// template, and more replicas.
    AdoptTask {
        task: Box<types::Task>,
        spec: Arc<types::TaskSpec>,
    },
    /// A restore stops waiting for this node. The addresses of its unknown tasks are quarantined,
    /// and their data is recorded in place of the last list.
    SettleNode {
        id: NodeId,
        in_use: Vec<types::Attachment>,
        writers: Vec<types::writable_data::UnknownWriter>,
    },
    /// Undoes `ConnectTask`.
    DisconnectTask {
        task: TaskId,
        network: NetworkId,
    },
    /// From level 4 on.
    Alert(AlertChange),
    /// Adds, replaces or removes a cluster plugin, provided that its revision is still `expect`.
    /// That is empty for a new plugin. From level 4 on.
    SetClusterPlugin {
        name: String,
        expect: String,
        plugin: Option<Box<types::ClusterPlugin>>,
    },
    /// Adds or replaces a record. From level 4 on.
    SetRecord(Arc<types::Record>),
    RemoveRecord(types::RecordKey),
}

/// The component that made a change set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeAuthor {
    /// A user, through the control API; and joining, through the certificate service.
    Api = 1,
    Allocator = 2,
    Orchestrator = 3,
    Scheduler = 4,
    /// The dispatcher: liveness, and what the nodes report.
    Dispatch = 5,
    /// Roles, membership, certificates and alerts.
    Cluster = 6,
}

impl ChangeAuthor {
    pub const ALL: [Self; 6] = [
        Self::Api,
        Self::Allocator,
        Self::Orchestrator,
        Self::Scheduler,
        Self::Dispatch,
        Self::Cluster,
    ];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Allocator => "allocator",
            Self::Orchestrator => "orchestrator",
            Self::Scheduler => "scheduler",
            Self::Dispatch => "dispatch",
            Self::Cluster => "cluster",
        }
    }

    #[must_use]
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|author| *author as u32 == number)
    }

    /// Enforces that each field has one writer.
    #[must_use]
    pub fn may_make(self, change: &Change) -> bool {
        let is_api = self == Self::Api;
        match change {
            Change::CreateCluster(_)
            | Change::UpdateCluster { .. }
            | Change::AddAddressPools(_)
            | Change::RotateNetworkKey { .. }
            | Change::SetJoinTokens { .. }
            | Change::SetUnlockKey(_)
            | Change::SetClusterBackup { .. }
            | Change::SaveBackupKey(_)
            | Change::RecordExport { .. }
            | Change::SetClusterPlugin { .. }
            | Change::BeginCaRotation(_)
            | Change::CreateNode(_)
            | Change::UpdateNode { .. }
            | Change::RemoveNode(_)
            | Change::CreateService { .. }
            | Change::UpdateService { .. }
            | Change::RemoveService(_)
            | Change::RestoreVersion { .. }
            | Change::RestoreService { .. }
            | Change::CreateNetwork { .. }
            | Change::RemoveNetwork(_)
            | Change::CreateSecretOrConfig { .. }
            | Change::UpdateSecretOrConfig { .. }
            | Change::SetImage(_)
            | Change::Alert(AlertChange::Add(_) | AlertChange::Remove(_))
            | Change::RemoveSecretOrConfig(_) => is_api,
            Change::SetNodeNumber { .. }
            | Change::AdmitTasks(_)
            | Change::AllocateNetwork { .. }
            | Change::SetEndpoint { .. }
            | Change::AttachTasks(_)
            | Change::ConnectTask { .. }
            | Change::SetExternalEndpoint(_)
            | Change::DisconnectTask { .. } => self == Self::Allocator,
            Change::RollBack { .. }
            | Change::StepHold { .. }
            | Change::SetRollout(_)
            | Change::SetRebalance { .. }
            | Change::RunJob(_) => is_api || self == Self::Orchestrator,
            Change::SetUpdateStatus { .. }
            | Change::SetJobRun { .. }
            | Change::SetScale { .. }
            | Change::CreateTasks { .. }
            | Change::SetDesiredState { .. }
            | Change::RemoveTasks(_)
            | Change::SetRestartHistory { .. } => self == Self::Orchestrator,
            Change::AdoptTask { .. } | Change::SetVolume(_) => is_api || self == Self::Dispatch,
            Change::AssignTasks(_) => self == Self::Scheduler,
            Change::DescribeNode { .. }
            | Change::SetNodeStatus { .. }
            | Change::SetImageReplicas { .. }
            | Change::RemoveImage(_)
            | Change::RemoveVolume { .. }
            | Change::SetBackupKey(_)
            | Change::SettleNode { .. }
            | Change::ReportTasks(_) => self == Self::Dispatch,
            Change::RaiseFormatLevel(_)
            | Change::FinishCaRotation { .. }
            | Change::SetFloatingIps(_)
            | Change::Alert(AlertChange::Queue { .. } | AlertChange::Dequeue { .. })
            | Change::SetNodeRole { .. }
            | Change::SetNodeManager { .. }
            | Change::SetNodeCertificate { .. } => self == Self::Cluster,
            Change::SetRecord(_) | Change::RemoveRecord(_) => is_api || self == Self::Cluster,
            Change::SetReason { decider, .. } => decider == self.name(),
        }
    }
}

/// Changes that are applied together or not at all.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangeSet {
    pub author: ChangeAuthor,
    pub changes: Vec<Change>,
}

impl ChangeSet {
    #[must_use]
    pub fn one(author: ChangeAuthor, change: Change) -> Self {
        Self { author, changes: vec![change] }
    }
}

/// The content of one Raft log entry: change sets, and the time at which they were decided.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Proposal {
    pub time: Timestamp,
    pub change_sets: Vec<ChangeSet>,
    /// Name of the caller who requested the changes. Empty for the cluster's own changes. Needs
    /// format level 3.
    pub caller: String,
    /// Shared by the requests of one `stack deploy`. Needs format level 4.
    pub deploy: String,
    /// The address from which the caller has used a token. Needs format level 8.
    pub client: String,
}

impl Proposal {
    /// `true` if it does nothing but raise the format level.
    #[must_use]
    pub fn only_raises_format_level(&self) -> bool {
        let mut changes = self.change_sets.iter().flat_map(|set| &set.changes);
        changes.all(|change| matches!(change, Change::RaiseFormatLevel(_)))
    }

    /// Creates a proposal without a caller.
    #[must_use]
    pub fn new(time: Timestamp, change_sets: Vec<ChangeSet>) -> Self {
        Self { time, change_sets, ..Self::default() }
    }
}
