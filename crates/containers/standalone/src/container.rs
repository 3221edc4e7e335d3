//! The in-memory state of one standalone container, and the requests waiting for its loop.
//!
//! The state changes only while the container's lock is held.

use std::sync::Arc;

use base::Timestamp;
use lifecycle::standalone::ContainerGoal;
use runtime::{AttachOptions, InputWriter, OutputReader};
use tokio::sync::{Mutex, Notify, oneshot, watch};
use tokio::time::Instant;
use types::Fault;

use crate::ContainerSettings;

pub struct StandaloneContainer {
    /// ID that the runtime uses.
    pub id: String,
    state: watch::Sender<ContainerSnapshot>,
    /// Held by one command or reconciliation step at a time.
    pub(crate) pending: Mutex<PendingRequests>,
    pub(crate) wake: Notify,
}

/// The state of a container at one moment.
#[derive(Clone, Debug, Default)]
pub struct ContainerSnapshot {
    pub settings: Arc<ContainerSettings>,
    /// Set from the start until the exit is stored and the network is released.
    pub(crate) running: bool,
    /// The container has a network namespace.
    pub(crate) attached: bool,
    /// The container was stopped for a host shutdown.
    pub(crate) halted: bool,
    /// When a user last started it, which claims its ports. A restart policy claims none.
    pub(crate) started_by_user: base::Timestamp,
    /// Result of the last removal attempt.
    pub(crate) removal: Option<Result<(), Fault>>,
}

/// Container status, as Docker defines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerStatus {
    Created,
    Running,
    Paused,
    Restarting,
    Removing,
    Exited,
    Dead,
}

/// Requests that wait for the loop. They are not stored, so a restart drops them.
#[derive(Default)]
pub(crate) struct PendingRequests {
    /// Commands that wait for the result of the next start.
    pub(crate) starters: Vec<oneshot::Sender<Result<(), Fault>>>,
    /// Clients that attached before the start.
    pub(crate) clients: Vec<(AttachOptions, oneshot::Sender<(OutputReader, InputWriter)>)>,
    pub(crate) stop: Option<StopRequest>,
    pub(crate) blocked_since: Option<Timestamp>,
}

/// A stop in progress.
pub(crate) struct StopRequest {
    /// `None` once the signal has been sent.
    pub(crate) signal: Option<i32>,
    pub(crate) kill_at: Instant,
    /// Set for `stop` and `restart`, which emit an event that `kill` does not.
    pub(crate) is_orderly: bool,
}

impl StandaloneContainer {
    pub(crate) fn new(id: &str, settings: ContainerSettings) -> Self {
        let state =
            ContainerSnapshot { settings: Arc::new(settings), ..ContainerSnapshot::default() };
        let state = watch::Sender::new(state);
        Self { id: id.to_owned(), state, pending: Mutex::default(), wake: Notify::new() }
    }

    pub fn snapshot(&self) -> ContainerSnapshot {
        self.state.borrow().clone()
    }

    pub fn settings(&self) -> Arc<ContainerSettings> {
        Arc::clone(&self.state.borrow().settings)
    }

    /// Returns a copy of the settings to modify and store.
    pub(crate) fn draft(&self) -> ContainerSettings {
        ContainerSettings::clone(&self.settings())
    }

    pub(crate) fn publish(&self, change: impl FnOnce(&mut ContainerSnapshot)) {
        self.state.send_modify(change);
    }

    /// Waits until `reached` returns `true` or a removal finishes.
    pub(crate) async fn wait_until(
        &self,
        reached: impl Fn(&ContainerSnapshot) -> bool,
    ) -> ContainerSnapshot {
        let mut changes = self.state.subscribe();
        let found = changes.wait_for(|now| now.removal.is_some() || reached(now)).await;
        found.expect("the sender lives as long as the container").clone()
    }
}

impl ContainerSnapshot {
    /// Returns the status. Never returns `Paused`, which only the kernel knows.
    #[must_use]
    pub fn status(&self) -> ContainerStatus {
        let record = &self.settings.record;
        match record.goal {
            _ if self.running => ContainerStatus::Running,
            _ if matches!(self.removal, Some(Err(_))) => ContainerStatus::Dead,
            goal if goal.is_removal() => ContainerStatus::Removing,
            ContainerGoal::Running
                if !self.halted && (record.restarts > 0 || self.is_between_runs()) =>
            {
                ContainerStatus::Restarting
            }
            _ if record.exit.span.is_some() => ContainerStatus::Exited,
            _ => ContainerStatus::Created,
        }
    }

    fn is_between_runs(&self) -> bool {
        self.attached && self.settings.record.exit.span.is_some()
    }
}

impl ContainerStatus {
    /// Status names, in the order of the variants.
    pub const NAMES: [&str; 7] =
        ["created", "running", "paused", "restarting", "removing", "exited", "dead"];

    #[must_use]
    pub const fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Returns the value of Docker's `State.Running`.
    #[must_use]
    pub const fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Paused | Self::Restarting)
    }
}
