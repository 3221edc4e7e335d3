//! The in-memory state of one standalone container, and the requests waiting for its loop.
//!
//! The state changes only while the container's lock is held.

use std::sync::Arc;

use base::Timestamp;
use lifecycle::keep::Goal;
use runtime::{Attach, Reader, Writer};
use tokio::sync::{Mutex, Notify, oneshot, watch};
use tokio::time::Instant;
use types::Fault;

use crate::Settings;

pub struct Standalone {
    /// The runtime's id.
    pub id: String,
    state: watch::Sender<Snapshot>,
    /// One command or step at a time.
    pub(crate) turn: Mutex<Pending>,
    pub(crate) wake: Notify,
}

/// The state of a container at one moment.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    pub settings: Arc<Settings>,
    /// From its start until its end is stored and its network released.
    pub(crate) running: bool,
    /// It has a network namespace.
    pub(crate) attached: bool,
    /// Stopped for the shutdown of the machine.
    pub(crate) halted: bool,
    /// Result of the last attempt to remove it.
    pub(crate) removal: Option<Result<(), Fault>>,
}

/// Docker's states of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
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
pub(crate) struct Pending {
    /// Commands that wait for the result of the next start.
    pub(crate) starters: Vec<oneshot::Sender<Result<(), Fault>>>,
    /// Clients that attached before the start.
    pub(crate) clients: Vec<(Attach, oneshot::Sender<(Reader, Writer)>)>,
    pub(crate) stop: Option<StopOrder>,
    pub(crate) blocked_since: Option<Timestamp>,
}

/// A stop in progress.
pub(crate) struct StopOrder {
    /// `None` once it is sent.
    pub(crate) signal: Option<i32>,
    pub(crate) kill_at: Instant,
    /// `stop` or `restart`, which have an event that `kill` lacks.
    pub(crate) is_orderly: bool,
}

impl Standalone {
    pub(crate) fn new(id: &str, settings: Settings) -> Self {
        let state = Snapshot { settings: Arc::new(settings), ..Snapshot::default() };
        let state = watch::Sender::new(state);
        Self { id: id.to_owned(), state, turn: Mutex::default(), wake: Notify::new() }
    }

    pub fn snapshot(&self) -> Snapshot {
        self.state.borrow().clone()
    }

    pub fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.state.borrow().settings)
    }

    /// A copy of the settings, to be changed and stored.
    pub(crate) fn draft(&self) -> Settings {
        Settings::clone(&self.settings())
    }

    pub(crate) fn publish(&self, change: impl FnOnce(&mut Snapshot)) {
        self.state.send_modify(change);
    }

    /// Waits until `reached` holds, or a removal has its result.
    pub(crate) async fn until(&self, reached: impl Fn(&Snapshot) -> bool) -> Snapshot {
        let mut changes = self.state.subscribe();
        let found = changes.wait_for(|now| now.removal.is_some() || reached(now)).await;
        found.expect("the sender lives as long as the container").clone()
    }
}

impl Snapshot {
    /// Never `Paused`: only the kernel knows that.
    #[must_use]
    pub fn status(&self) -> Status {
        let record = &self.settings.record;
        match record.goal {
            _ if self.running => Status::Running,
            _ if matches!(self.removal, Some(Err(_))) => Status::Dead,
            goal if goal.is_removal() => Status::Removing,
            Goal::Running if !self.halted && (record.restarts > 0 || self.is_between_runs()) => {
                Status::Restarting
            }
            _ if record.exit.span.is_some() => Status::Exited,
            _ => Status::Created,
        }
    }

    fn is_between_runs(&self) -> bool {
        self.attached && self.settings.record.exit.span.is_some()
    }
}

impl Status {
    /// In the order of the variants.
    pub const NAMES: [&str; 7] =
        ["created", "running", "paused", "restarting", "removing", "exited", "dead"];

    #[must_use]
    pub const fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Docker's `State.Running`.
    #[must_use]
    pub const fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Paused | Self::Restarting)
    }
}
