//! The cluster API as typed Rust calls, independent of HTTP and gRPC.
//!
//! A write only succeeds once it is replicated.

mod checks;
mod cluster_backup;
pub mod containers;
mod data_files;
mod events;
mod explain;
pub mod find;
mod follow;
mod lines;
mod logs;
mod networks;
mod node_calls;
mod nodes;
mod services;
mod settings;
mod survivors;
pub mod tasks;
mod volumes;

use std::sync::{Arc, Mutex, PoisonError};

use base::{Id, IdSource, Millis, Timestamp};
use futures::future::BoxFuture;
use interfaces::store::Store;
use interfaces::{AnyClock, AnyStore, Clock, Latencies};
use pki::NodeTls;
use state::{Author, Change, ChangeSet, Proposal, Snapshot};
use tokio::sync::watch;
use types::{Caller, Condition, Fault};

use crate::dispatcher::DispatcherHandle;
use crate::leader::{Leader, fault_of_proposal, not_leader};

pub use checks::{CheckItem, CheckStream, CheckedPath};
pub use events::{Event, EventLog, EventStream};
pub use logs::{LogBroker, LogItem, LogRequest, LogStream, TaskLine};
pub use networks::{NetworkPeer, data_path_address, with_prefix};
pub use nodes::NodeFacts;
pub use services::{completed, counts};
pub use settings::{JoinTokens, fresh_unlock_key, replace_join_tokens, settings_of};
pub use survivors::fingerprint;

pub use ::volumes::JobRequest;

/// The cluster API of one manager. Clones share their state.
#[derive(Clone)]
pub struct ClusterApi {
    pub(crate) store: AnyStore,
    pub(crate) clock: AnyClock,
    ids: Arc<Mutex<IdSource>>,
    leader: Leader,
    pub(crate) dispatcher: DispatcherHandle,
    broker: LogBroker,
    /// Problems that this manager has detected locally.
    conditions: watch::Receiver<Vec<Condition>>,
    events: EventLog,
}

/// One API request, with its caller and the snapshot it is answered from.
pub struct Turn {
    pub api: ClusterApi,
    /// The state that the request is answered from.
    pub view: Snapshot,
    pub caller: Caller,
    older: Option<Arc<dyn OlderLeader>>,
}

/// A leader of the first release, which only accepts writes and node queries through its own gRPC
/// API.
pub trait OlderLeader: Send + Sync {
    /// Asks the leader to make the changes. Returns the ID of an object that it created.
    fn write(&self, changes: Vec<Change>) -> BoxFuture<'_, Result<Option<Id>, Fault>>;

    fn logs(&self, request: LogRequest) -> BoxFuture<'_, Result<LogStream, Fault>>;

    fn check_networks(
        &self,
        names: Vec<String>,
        only_bad: bool,
    ) -> BoxFuture<'_, Result<CheckStream, Fault>>;
}

/// How up to date a read is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Freshness {
    /// The leader answers, and a quorum has confirmed that it leads.
    pub leader_known: bool,
    /// Age of the state, when it may be old.
    pub behind: Millis,
}

impl Freshness {
    pub const CURRENT: Self = Self { leader_known: true, behind: Millis::ZERO };
}

impl ClusterApi {
    pub fn new(
        (store, clock): (AnyStore, AnyClock),
        ids: IdSource,
        tls: Arc<NodeTls>,
        dispatcher: DispatcherHandle,
        broker: LogBroker,
        conditions: watch::Receiver<Vec<Condition>>,
    ) -> Result<Self, pki::TlsError> {
        let leader = Leader::new(store.clone(), tls)?;
        let (ids, events) = (Arc::new(Mutex::new(ids)), EventLog::default());
        Ok(Self { store, clock, ids, leader, dispatcher, broker, conditions, events })
    }

    /// The cluster's event log. The code that starts the manager must run it.
    #[must_use]
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    #[must_use]
    pub fn leader(&self) -> &Leader {
        &self.leader
    }

    /// This manager's copy of the state.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.store.snapshot()
    }

    /// This manager's latency histograms.
    #[must_use]
    pub fn latencies(&self) -> Arc<Latencies> {
        self.store.latencies()
    }

    /// `true` if this manager is the leader.
    #[must_use]
    pub fn is_led_here(&self) -> bool {
        self.store.leadership().borrow().is_leader
    }

    /// `true` if this manager's copy has everything that it ever served.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.store.is_whole()
    }

    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    pub fn mint(&self) -> Id {
        self.ids.lock().unwrap_or_else(PoisonError::into_inner).mint()
    }

    /// Returns the state for a read: confirmed by a quorum on the leader, otherwise the local copy.
    /// Fails on a follower that has not caught up.
    pub async fn read(&self) -> Result<(Snapshot, Freshness), Fault> {
        let leads = self.is_led_here();
        let confirmed = leads && self.store.read_barrier().await.is_ok();
        if !leads && !self.store.is_whole() {
            let hint = "this manager's own copy of the state is not complete";
            return Err(not_leader(None).hint(hint));
        }
        let view = self.store.snapshot();
        let behind = if confirmed { Millis::ZERO } else { self.clock.now().since(view.time()) };
        // A follower only answers if the leader can't be reached.
        Ok((view, Freshness { leader_known: leads, behind }))
    }

    /// Starts a request by `caller` on this snapshot.
    #[must_use]
    pub fn turn(&self, view: Snapshot, caller: Caller) -> Turn {
        Turn { api: self.clone(), view, caller, older: None }
    }
}

impl Turn {
    /// Sends writes and node queries through a leader of the first release.
    #[must_use]
    pub fn through(self, older: Arc<dyn OlderLeader>) -> Self {
        Self { older: Some(older), ..self }
    }

    /// Proposes a user's change and waits until it is applied. Returns the new object's ID if a
    /// legacy leader chose a different one.
    async fn write(&self, changes: Vec<Change>) -> Result<Option<Id>, Fault> {
        if let Some(older) = &self.older {
            return older.write(changes).await;
        }
        let atoms = vec![ChangeSet { author: Author::Api, changes }];
        let mut proposal = Proposal::new(self.api.clock.now(), atoms);
        if self.view.format_level() >= CALLER_LEVEL {
            proposal.caller.clone_from(&self.caller.name);
        }
        let applied = self.api.store.propose(proposal).await;
        let applied = applied.map_err(|error| fault_of_proposal(&error))?;
        match applied.results.into_iter().next() {
            Some(Err(refusal)) => Err(refusal.to_fault()),
            _ => Ok(None),
        }
    }
}

/// The first format level whose log records callers.
const CALLER_LEVEL: u32 = 3;
