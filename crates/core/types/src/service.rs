//! A service's stored record: its spec, revisions, update status, and the reasons why it has not
//! converged.
//!
//! Revisions are immutable. Changing the task template creates a new one.

use std::sync::Arc;

use base::Timestamp;

use crate::constraint::Constraint;
use crate::{
    Node, ObjectMeta, PortSpec, ReasonCode, ServiceEndpoint, ServiceId, ServiceSpec, TaskSpec,
    UpdateCause, VirtualAddress, legacy_text,
};

#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    pub id: ServiceId,
    pub meta: ObjectMeta,
    pub spec: Arc<ServiceSpec>,
    /// The spec before the last change by a user.
    pub previous: Option<Arc<ServiceSpec>>,
    /// Raft index of the change that made the current template.
    pub revision: u64,
    pub update: Option<UpdateStatus>,
    /// Why it is not as wanted; one per decider, sorted by its name.
    pub reasons: Vec<ServiceReason>,
    /// Virtual addresses and ports allocated to the service; `None`: nothing yet, or nothing is
    /// wanted.
    pub endpoint: Option<Arc<ServiceEndpoint>>,
    /// A job's last run. `None` if it has not run yet.
    pub run: Option<JobRun>,
    /// Tasks that are to move to less crowded nodes.
    pub rebalance: Option<Rebalance>,
    /// Only recorded for a stack's services.
    pub bind_sources: crate::BindSources,
    pub delivery: crate::delivery::DeliveryState,
}

/// One run of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRun {
    /// The template that its tasks have, which is no other run's.
    pub revision: u64,
    pub started: Timestamp,
    /// When it completed. Zero if it is still running or was abandoned.
    pub ended: Timestamp,
    /// Tasks that were successful, counted when it ended: later some are removed.
    pub completed: u64,
    /// When the run before it completed, or zero if that one didn't. Needs format level 8.
    pub previous_ended: Timestamp,
}

impl JobRun {
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.ended > Timestamp::ZERO
    }
}

/// A rebalancing that was requested or is under way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rebalance {
    /// How many more tasks may be moved, which guarantees that rebalancing ends.
    pub moves: u32,
    pub since: Timestamp,
}

impl Service {
    pub fn virtual_addresses(&self) -> impl Iterator<Item = &VirtualAddress> {
        self.endpoint.iter().flat_map(|endpoint| &endpoint.vips)
    }
}

/// One version of a service's template, shared by all tasks that run it.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision {
    pub service: ServiceId,
    pub number: u64,
    pub spec: Arc<TaskSpec>,
    /// Ports that each of its tasks publishes for itself.
    pub host_ports: Arc<[PortSpec]>,
    /// Its tasks have an address on the ingress network.
    pub mesh: bool,
    /// The service's ports when a newer revision replaced this one. Until then it is empty, because
    /// mesh ports change without a new revision.
    pub last_ports: Arc<[PortSpec]>,
    /// The cluster's log driver when this revision was created, if `spec` sets none. It is kept
    /// apart so that it never makes tasks outdated, and tokens can't read its options.
    pub default_log_driver: Option<crate::LogDriver>,
    /// The constraints of `spec`, parsed once because every placement needs them.
    constraints: Arc<[Constraint]>,
}

impl Revision {
    /// Skips invalid constraints. Spec validation has already rejected them.
    #[must_use]
    pub fn new(service: ServiceId, number: u64, spec: Arc<TaskSpec>) -> Self {
        let parse = |text: &String| Constraint::parse(text).ok();
        let constraints = spec.placement.constraints.iter().filter_map(parse).collect();
        Self {
            service,
            number,
            spec,
            host_ports: Arc::default(),
            mesh: false,
            last_ports: Arc::default(),
            default_log_driver: None,
            constraints,
        }
    }

    /// Returns the template as nodes run it.
    #[must_use]
    pub fn spec_with_defaults(&self) -> Arc<TaskSpec> {
        let mut spec = Arc::clone(&self.spec);
        if self.default_log_driver.is_some() {
            Arc::make_mut(&mut spec).log_driver.clone_from(&self.default_log_driver);
        }
        spec
    }

    /// Sets the ports that the revision's tasks publish.
    #[must_use]
    pub fn with_ports(mut self, host_ports: Vec<PortSpec>, mesh: bool) -> Self {
        self.host_ports = host_ports.into();
        self.mesh = mesh;
        self
    }

    /// Builds the revision for a service's current spec.
    #[must_use]
    pub fn from_service_spec(service: ServiceId, number: u64, spec: &ServiceSpec) -> Self {
        Self::new(service, number, Arc::new(spec.task.clone()))
            .with_ports(spec.host_ports().cloned().collect(), spec.needs_ingress())
    }

    /// `true` if its tasks need addresses before they can be scheduled.
    #[must_use]
    pub fn needs_network(&self) -> bool {
        self.mesh || !self.spec.networks.is_empty()
    }

    /// `true` if tasks of both revisions publish the same ports: a task that changes from one to
    /// the other need not be replaced for that.
    #[must_use]
    pub fn has_same_ports(&self, other: &Self) -> bool {
        let sorted = |ports: &[PortSpec]| {
            let mut ports = ports.to_vec();
            ports.sort();
            ports
        };
        self.mesh == other.mesh && sorted(&self.host_ports) == sorted(&other.host_ports)
    }

    /// `true` if a task of this revision on `node` is what `new` asks for: a changed placement
    /// alone concerns only tasks that it moves.
    #[must_use]
    pub fn satisfies(&self, new: &Self, node: Option<&Node>) -> bool {
        self.has_same_ports(new)
            && self.spec.satisfies(&new.spec)
            && node.is_some_and(|node| new.allows(node))
    }

    /// `true` if `node` satisfies the hard constraints, such as those on labels.
    #[must_use]
    pub fn constraints_match(&self, node: &Node) -> bool {
        self.hard_constraints().all(|constraint| constraint.matches(node))
    }

    /// The constraints that a node must satisfy.
    pub fn hard_constraints(&self) -> impl Iterator<Item = &Constraint> {
        self.constraints.iter().filter(|constraint| !constraint.soft)
    }

    /// The constraints that only apply if some node satisfies them.
    pub fn soft_constraints(&self) -> impl Iterator<Item = &Constraint> {
        self.constraints.iter().filter(|constraint| constraint.soft)
    }

    /// `true` if a constraint depends on where other services run.
    #[must_use]
    pub fn depends_on_other_services(&self) -> bool {
        self.constraints.iter().any(Constraint::refers_to_services)
    }

    /// `true` if the revision runs on the platform of `node`.
    #[must_use]
    pub fn supports_platform(&self, node: &Node) -> bool {
        let wanted = &self.spec.placement.platforms;
        wanted.is_empty() || wanted.iter().any(|item| node.description.platform.matches(item))
    }

    /// `true` if `node` can give the revision's containers a sandbox that suits them.
    #[must_use]
    pub fn supports_sandbox(&self, node: &Node) -> bool {
        self.spec.container.suits_sandbox_of(&node.description)
    }

    /// `true` if a task may be on `node`, as far as constraints, platform and sandbox go.
    #[must_use]
    pub fn allows(&self, node: &Node) -> bool {
        self.constraints_match(node) && self.supports_platform(node) && self.supports_sandbox(node)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateState {
    Updating = 1,
    Paused = 2,
    Completed = 3,
    RollbackStarted = 4,
    RollbackPaused = 5,
    RollbackCompleted = 6,
}

impl UpdateState {
    const ALL: [Self; 6] = [
        Self::Updating,
        Self::Paused,
        Self::Completed,
        Self::RollbackStarted,
        Self::RollbackPaused,
        Self::RollbackCompleted,
    ];

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.name() == name)
    }

    /// `true` if only a user can resume the update.
    #[must_use]
    pub const fn is_paused(self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }

    #[must_use]
    pub const fn is_in_progress(self) -> bool {
        matches!(self, Self::Updating | Self::RollbackStarted)
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Updating => "updating",
            Self::Paused => "paused",
            Self::Completed => "completed",
            Self::RollbackStarted => "rollback_started",
            Self::RollbackPaused => "rollback_paused",
            Self::RollbackCompleted => "rollback_completed",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateStatus {
    pub state: UpdateState,
    pub started: Timestamp,
    pub completed: Timestamp,
    pub message: String,
    /// `None` if an older format stored the status. Decisions use [`Self::detail`].
    pub stated_detail: Option<UpdateDetail>,
}

/// The facts that an update's message is composed of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateDetail {
    pub cause: UpdateCause,
    /// The message without the notes on a full disk or a completed rollback.
    pub summary: String,
    /// The remaining tasks are bound to nodes whose disks are full.
    pub waits_for_disk: bool,
}

impl UpdateStatus {
    #[must_use]
    pub fn new(
        state: UpdateState,
        started: Timestamp,
        cause: UpdateCause,
        message: impl Into<String>,
    ) -> Self {
        let message = message.into();
        let detail = UpdateDetail { cause, summary: message.clone(), waits_for_disk: false };
        Self { state, started, completed: Timestamp::ZERO, message, stated_detail: Some(detail) }
    }

    #[must_use]
    pub fn detail(&self) -> UpdateDetail {
        let stated = self.stated_detail.clone();
        stated.unwrap_or_else(|| legacy_text::update_detail(self.state, &self.message))
    }

    /// `true` if the update has completed although its version failed, as `failure_action:
    /// continue` allows. This is only recorded from format level 7 on.
    #[must_use]
    pub fn has_completed_with_failure(&self) -> bool {
        let is_failure = |detail: &UpdateDetail| detail.cause == UpdateCause::TasksFailed;
        self.state == UpdateState::Completed && self.stated_detail.as_ref().is_some_and(is_failure)
    }

    /// `true` if the update failed and is being rolled back, or has been.
    #[must_use]
    pub fn is_automatic_rollback(&self) -> bool {
        matches!(self.state, UpdateState::RollbackStarted | UpdateState::RollbackCompleted)
            && self.detail().cause == UpdateCause::TasksFailed
    }
}

/// One decider's explanation of why a service has not converged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceReason {
    pub decider: String,
    pub code: ReasonCode,
    pub message: String,
    /// How many tasks it concerns.
    pub count: u64,
    pub since: Timestamp,
}
