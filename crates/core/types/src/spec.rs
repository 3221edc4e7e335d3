//! The service spec, with every field of Swarm's. Defaults are Docker's.
//!
//! Validation rejects the fields that this version doesn't support.

use std::collections::BTreeMap;
use std::net::IpAddr;

use base::Nanos;
use serde::{Deserialize, Serialize};

use crate::json::{self, is_default};
use crate::omitted::TaskTemplateJson;
use crate::writable_data::DataSharing;
use crate::{
    ContainerSpec, EndpointMode, IpFamily, Labels, NetworkId, OmittedFields, Platform,
    PortProtocol, PublishMode, Slot, limits,
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSpec {
    pub name: String,
    pub labels: Labels,
    #[serde(rename = "TaskTemplate")]
    pub task: TaskSpec,
    pub mode: ServiceMode,
    #[serde(rename = "UpdateConfig", skip_serializing_if = "Option::is_none")]
    pub update: Option<UpdateConfig>,
    /// Its order is never `Auto`: see [`UpdateConfig::without_auto`].
    #[serde(rename = "RollbackConfig", skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "json::rollback_config")]
    pub rollback: Option<UpdateConfig>,
    #[serde(rename = "EndpointSpec", skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<EndpointSpec>,
    /// The leader completes this, so a client may leave it out.
    #[serde(skip_serializing_if = "DataSharing::is_empty")]
    pub data_sharing: DataSharing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "json::ServiceModeJson", into = "json::ServiceModeJson")]
pub enum ServiceMode {
    /// That many slots, numbered from 1.
    Replicated(u64),
    /// One task on every eligible node.
    Global,
    ReplicatedJob(ReplicatedJob),
    GlobalJob,
}

impl Default for ServiceMode {
    fn default() -> Self {
        Self::Replicated(1)
    }
}

impl ServiceMode {
    /// `true` if its tasks run to completion.
    #[must_use]
    pub const fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob(_) | Self::GlobalJob)
    }

    /// `true` if it runs one task per node.
    #[must_use]
    pub const fn is_global(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }

    /// Docker's name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Replicated(_) => "replicated",
            Self::Global => "global",
            Self::ReplicatedJob(_) => "replicated-job",
            Self::GlobalJob => "global-job",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicatedJob {
    pub max_concurrent: u64,
    pub total_completions: u64,
}

/// The template of a service's tasks. Changing it replaces them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "TaskTemplateJson", into = "TaskTemplateJson")]
pub struct TaskSpec {
    pub container: ContainerSpec,
    pub resources: TaskResources,
    pub restart: RestartPolicy,
    pub placement: Placement,
    pub networks: Vec<NetworkAttachment>,
    pub log_driver: Option<LogDriver>,
    /// Raised by `--force`: replaces the tasks though nothing else changed.
    pub force_update: u64,
    pub runtime: TaskRuntime,
    /// Which of these fields the user omitted.
    pub absent: OmittedFields,
}

/// The runtime that executes a task. Docker also has plugin runtimes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TaskRuntime {
    #[default]
    Container,
}

impl TaskRuntime {
    /// Docker's name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Container => "container",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        matches!(name, "" | "container").then_some(Self::Container)
    }
}

/// Limits of the resources that a task may use, and reservations that are kept for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskResources {
    pub limits: Resources,
    pub reservations: Resources,
    pub swap_bytes: Option<i64>,
    pub memory_swappiness: Option<i64>,
}

impl TaskSpec {
    #[must_use]
    pub fn is_on_network(&self, id: crate::NetworkId) -> bool {
        self.networks.iter().any(|attached| attached.network() == Some(id))
    }

    /// `true` if a task created from this spec also fulfils `new`, provided that it may stay on its
    /// node. Placement and restart rules only concern the managers, and aliases and virtual
    /// addresses belong to the service.
    #[must_use]
    pub fn satisfies(&self, new: &Self) -> bool {
        // This is the usual case during an update, and needs no copies.
        let digests = [self, new].map(|it| it.container.image.split('@').nth(1));
        if self.force_update != new.force_update || digests[0] != digests[1] {
            return false;
        }

        let new = &new.normalized();
        let mut same = Self {
            placement: new.placement.clone(),
            restart: new.restart.clone(),
            ..self.normalized()
        };
        // Credentials are only used for pulls, and some expire within hours.
        same.container.registry_auth.clone_from(&new.container.registry_auth);
        for (old, new) in same.networks.iter_mut().zip(&new.networks) {
            if old.target == new.target {
                old.aliases = new.aliases.clone();
                old.vips = new.vips.clone();
            }
        }
        same == *new
    }
}

/// Resource amounts. Zero means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Resources {
    /// Billionths of a core.
    #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
    pub cpu_nanos: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub pids: u64,
    #[serde(
        rename = "GenericResources",
        with = "json::generic_resources",
        skip_serializing_if = "is_default"
    )]
    pub generic: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestartCondition {
    None = 1,
    OnFailure = 2,
    #[default]
    Any = 3,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    pub delay: Nanos,
    /// Per slot; zero: no limit.
    pub max_attempts: u64,
    /// Zero: the whole history counts.
    pub window: Nanos,
}

impl RestartCondition {
    /// Docker's name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::OnFailure => "on-failure",
            Self::Any => "any",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "any" => Some(Self::Any),
            "on-failure" => Some(Self::OnFailure),
            "none" => Some(Self::None),
            _ => None,
        }
    }
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: limits::RESTART_DELAY_DEFAULT.into(),
            max_attempts: 0,
            window: Nanos::ZERO,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Placement {
    #[serde(skip_serializing_if = "is_default")]
    pub constraints: Vec<String>,
    /// Descriptors such as `node.labels.zone`, in order.
    #[serde(
        rename = "Preferences",
        with = "json::preferences",
        skip_serializing_if = "is_default"
    )]
    pub spread: Vec<String>,
    /// Per node; zero: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_replicas: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub platforms: Vec<Platform>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogDriver {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    /// As a user writes it: name or id. Stored it is the id's text.
    pub target: String,
    /// Further names of the service on this network.
    #[serde(skip_serializing_if = "is_default")]
    pub aliases: Vec<String>,
    #[serde(rename = "DriverOpts", skip_serializing_if = "is_default")]
    pub driver_options: BTreeMap<String, String>,
    /// Fixed addresses: the i-th of a family belongs to slot i.
    #[serde(skip_serializing_if = "is_default")]
    pub addresses: Vec<IpAddr>,
    /// Fixed virtual addresses, at most one of each family.
    #[serde(rename = "VirtualIPs", skip_serializing_if = "is_default")]
    pub vips: Vec<IpAddr>,
}

impl NetworkAttachment {
    /// The network's ID. Stored specs always refer to networks by ID.
    #[must_use]
    pub fn network(&self) -> Option<NetworkId> {
        self.target.parse().ok()
    }

    /// The address that belongs to a slot.
    #[must_use]
    pub fn address_of(&self, slot: Slot, family: IpFamily) -> Option<IpAddr> {
        let Slot::Replica(number) = slot else { return None };
        let nth = usize::try_from(number).ok()?.checked_sub(1)?;
        self.addresses.iter().copied().filter(|at| IpFamily::of(*at) == family).nth(nth)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FailureAction {
    #[default]
    Pause = 1,
    Continue = 2,
    Rollback = 3,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UpdateOrder {
    /// Updates stop first. A drain starts first, unless the task has writable data to itself.
    #[default]
    Auto,
    StopFirst,
    StartFirst,
}

impl FailureAction {
    /// Docker's name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Continue => "continue",
            Self::Rollback => "rollback",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "pause" => Some(Self::Pause),
            "continue" => Some(Self::Continue),
            "rollback" => Some(Self::Rollback),
            _ => None,
        }
    }
}

impl UpdateOrder {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::StopFirst => "stop-first",
            Self::StartFirst => "start-first",
        }
    }

    /// An empty name selects the default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "auto" => Some(Self::Auto),
            "stop-first" => Some(Self::StopFirst),
            "start-first" => Some(Self::StartFirst),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateConfig {
    /// Zero: all at once.
    pub parallelism: u64,
    #[serde(with = "json::nanos", skip_serializing_if = "is_default")]
    pub delay: Nanos,
    pub failure_action: FailureAction,
    #[serde(with = "json::nanos", skip_serializing_if = "is_default")]
    pub monitor: Nanos,
    /// 0 to 1.
    pub max_failure_ratio: f64,
    /// Docker has no `auto`, and leaves the default out.
    #[serde(skip_serializing_if = "is_default")]
    pub order: UpdateOrder,
    /// A flag that format 7 may store beside an order other than `Auto`. It has no meaning, but all
    /// managers must store and compare the same spec.
    #[serde(skip)]
    pub stored_order_flag: Option<bool>,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Nanos::ZERO,
            failure_action: FailureAction::Pause,
            monitor: limits::UPDATE_MONITOR_DEFAULT.into(),
            max_failure_ratio: 0.0,
            order: UpdateOrder::Auto,
            stored_order_flag: None,
        }
    }
}

impl UpdateConfig {
    /// Returns the settings as an update or a rollback applies them. For those, `auto` always means
    /// stop-first.
    #[must_use]
    pub fn without_auto(self) -> Self {
        match self.order {
            UpdateOrder::Auto => Self { order: UpdateOrder::StopFirst, ..self },
            UpdateOrder::StopFirst | UpdateOrder::StartFirst => self,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSpec {
    pub mode: EndpointMode,
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<PortSpec>,
}

/// A port that a service publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortSpec {
    /// May be empty; one that has a name is found by SRV queries.
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub protocol: PortProtocol,
    #[serde(rename = "TargetPort")]
    pub target: u16,
    /// Zero: one is chosen; by the cluster for the mesh, else by each node.
    #[serde(rename = "PublishedPort", skip_serializing_if = "is_default")]
    pub published: u16,
    #[serde(rename = "PublishMode")]
    pub mode: PublishMode,
    /// Address or interface that it is bound to on each node; empty: all.
    #[serde(rename = "HostAddress", skip_serializing_if = "is_default")]
    pub host: String,
}

impl ServiceSpec {
    #[must_use]
    pub fn endpoint_mode(&self) -> EndpointMode {
        self.endpoint.as_ref().map(|endpoint| endpoint.mode).unwrap_or_default()
    }

    /// Returns the ports that the service publishes, as the spec asks for them.
    #[must_use]
    pub fn ports(&self) -> &[PortSpec] {
        self.endpoint.as_ref().map_or(&[], |endpoint| &endpoint.ports)
    }

    fn ports_of(&self, mode: PublishMode) -> impl Iterator<Item = &PortSpec> {
        self.ports().iter().filter(move |port| port.mode == mode)
    }

    /// Ports that each task publishes for itself.
    pub fn host_ports(&self) -> impl Iterator<Item = &PortSpec> {
        self.ports_of(PublishMode::Host)
    }

    /// Ports that every node publishes.
    pub fn mesh_ports(&self) -> impl Iterator<Item = &PortSpec> {
        self.ports_of(PublishMode::Ingress)
    }

    /// Its tasks need an address on the ingress network.
    #[must_use]
    pub fn needs_ingress(&self) -> bool {
        self.mesh_ports().next().is_some()
    }

    /// The networks that it is on, in the order of its tasks' interfaces; those that are not known
    /// by id are left out.
    pub fn networks(&self) -> impl Iterator<Item = (NetworkId, &NetworkAttachment)> {
        self.task.networks.iter().filter_map(|item| Some((item.network()?, item)))
    }
}
