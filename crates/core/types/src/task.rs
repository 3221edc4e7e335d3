//! A task: one attempt to run a container in one slot of a service.
//!
//! Task states are ordered, and the observed state never moves backwards.

use std::sync::Arc;

use base::Timestamp;

use crate::slot_data::Binding;
use crate::{Attachment, HostPort, NodeId, ObjectMeta, ServiceId, TaskCause, TaskId, TaskNetwork};

/// Numbered as in Swarm, so that later states compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u16)]
pub enum TaskState {
    #[default]
    New = 1,
    Pending = 64,
    Assigned = 192,
    Accepted = 256,
    Preparing = 320,
    Ready = 384,
    Starting = 448,
    Running = 512,
    Complete = 576,
    Shutdown = 640,
    Failed = 704,
    Rejected = 768,
    /// Desired only: delete when stopped.
    Remove = 800,
    Orphaned = 832,
}

impl TaskState {
    pub const ALL: [Self; 14] = [
        Self::New,
        Self::Pending,
        Self::Assigned,
        Self::Accepted,
        Self::Preparing,
        Self::Ready,
        Self::Starting,
        Self::Running,
        Self::Complete,
        Self::Shutdown,
        Self::Failed,
        Self::Rejected,
        Self::Remove,
        Self::Orphaned,
    ];

    /// `true` if the container has exited or will never run.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// Docker's lower-case name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }

    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|state| *state as i32 == number)
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.name() == name)
    }
}

/// The position in its service that a task fills.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// A slot of a replicated service, numbered from 1.
    Replica(u32),
    /// A slot of a global service, identified by its node.
    Node,
}

impl Slot {
    /// The stored and wire form. Zero for a global task.
    #[must_use]
    pub const fn number(self) -> u32 {
        match self {
            Self::Replica(number) => number,
            Self::Node => 0,
        }
    }

    #[must_use]
    pub const fn from_number(number: u32) -> Self {
        match number {
            0 => Self::Node,
            number => Self::Replica(number),
        }
    }
}

/// Identifies a slot within its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotKey {
    Replica(u32),
    Node(NodeId),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskStatus {
    pub state: TaskState,
    /// When the state was reached, by the reporter's clock. For an unhealthy task, this is when its
    /// check failed, also after it has exited.
    pub at: Timestamp,
    pub message: Option<Arc<str>>,
    pub error: Option<Arc<str>>,
    /// `None` if an older node sent the status, or an older format stored it. Decisions use
    /// [`Self::cause`].
    pub stated_cause: Option<TaskCause>,
    /// Zero: no process.
    pub pid: u32,
    pub exit_code: Option<i32>,
    /// Killed by the OOM killer.
    pub oom: bool,
    /// Ports of its node that lead to it, the chosen ones filled in; `None`: no port.
    pub ports: Option<Arc<Vec<HostPort>>>,
    /// When it started running, kept after it exits. Zero if it never ran, or ran before this was
    /// recorded. `apply` sets it, whatever a report says.
    pub ran_since: Timestamp,
    /// The indexes of the bind mounts whose sources the node lacked before it created the
    /// container. `None` if there are no bind mounts, or the node has not looked.
    pub missing_binds: Option<Arc<Vec<u32>>>,
    /// The indexes of the writable bind mounts whose sources are files or sockets, and so no data.
    /// `None` if there are none, or the node has not looked.
    pub file_binds: Option<Arc<Vec<u32>>>,
    /// The data that ties the task's slot to its node. `None` if there is none.
    pub written: Option<Arc<Vec<Binding>>>,
    /// It has exited, and its node has seen all of its TCP connections close.
    pub has_closed_connections: bool,
    /// The published or proxied ports without a listener. An older node doesn't name them.
    pub silent_ports: Option<Arc<Vec<u16>>>,
}

impl TaskStatus {
    /// Leaves out what a manager at this format level would reject, or store differently.
    #[must_use]
    pub fn storable_at(mut self, level: u32) -> Self {
        if !crate::Feature::DataSharing.is_in(level) {
            self.file_binds = None;
            if matches!(self.stated_cause, Some(TaskCause::AwaitsWriter | TaskCause::DataHeld)) {
                self.stated_cause = Some(TaskCause::Other);
            }
        }
        if !crate::Feature::SlotData.is_in(level) {
            self.written = None;
            if self.stated_cause == Some(TaskCause::WithoutData) {
                self.stated_cause = Some(TaskCause::InvalidMount);
            }
        }
        self
    }

    #[must_use]
    pub fn written(&self) -> &[Binding] {
        self.written.as_deref().map_or(&[], Vec::as_slice)
    }

    /// `true` if the task failed by itself, rather than being stopped or losing its node.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.state, TaskState::Failed | TaskState::Rejected)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    pub id: TaskId,
    pub meta: ObjectMeta,
    pub service: ServiceId,
    /// The revision of its service's template that it runs.
    pub revision: u64,
    pub slot: Slot,
    pub node: Option<NodeId>,
    pub desired: TaskState,
    pub status: TaskStatus,
    /// Network attachments that the task was given when it was admitted; most tasks of large
    /// services have none.
    pub network: Option<Box<TaskNetwork>>,
    /// Resources with names that are its own on its node, by their kind.
    pub claims: Option<Box<ResourceClaims>>,
}

/// Named generic resources by kind, such as a node's GPUs.
pub type ResourceClaims = std::collections::BTreeMap<String, Vec<String>>;

impl Task {
    /// Returns the network attachments that the task holds: none once it has ended.
    pub fn held_network(&self) -> impl Iterator<Item = &Attachment> {
        let network = self.network.as_deref().filter(|_| !self.status.state.is_terminal());
        network.into_iter().flat_map(TaskNetwork::all)
    }

    /// `None` only for a global task without a node, which never occurs.
    #[must_use]
    pub fn slot_key(&self) -> Option<SlotKey> {
        match self.slot {
            Slot::Replica(number) => Some(SlotKey::Replica(number)),
            Slot::Node => self.node.map(SlotKey::Node),
        }
    }

    /// `true` if the task should run and has not exited.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.desired <= TaskState::Running && !self.status.state.is_terminal()
    }

    /// `true` if the task uses or will use its node's resources. A global task is created with its
    /// node, but only counts once the scheduler has found that it fits.
    #[must_use]
    pub fn holds_resources(&self) -> bool {
        let state = self.status.state;
        self.node.is_some() && state >= TaskState::Assigned && !state.is_terminal()
    }
}

/// The restart history of a slot. It is stored so that a new leader continues the back-off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestartHistory {
    /// The revision that these restarts belong to. A new revision resets the history.
    pub revision: u64,
    /// Restarts in a row without a stable run: sets the back-off.
    pub attempts: u32,
    /// When the last restarts were decided, oldest first, at most `limits::RESTART_TIMES_MAX`.
    pub times: Vec<Timestamp>,
    /// The replacement may start from then on.
    pub resume_at: Timestamp,
    /// The last exit was a periodic run. Needs format level 8.
    pub is_periodic: bool,
}
