//! Port to the replicated state.
//!
//! Owns: proposing, reading, watching, leadership and membership.
//! Does not know: Raft. Invariant: what `propose` acknowledged is never lost.

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;

use state::{Member, Proposal, Refusal, Snapshot};
use tokio::sync::watch;

use crate::{Cursor, Latencies};

/// Result of a proposal that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Raft index of the entry.
    pub index: u64,
    /// One per atom, in order.
    pub results: Vec<Result<(), Refusal>>,
}

/// Leader of the managers, and its term.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// This manager leads and has applied everything that was committed before it did.
    pub is_leader: bool,
    /// Raft number and address of the leader, when there is one.
    pub leader: Option<(u64, String)>,
}

impl Leadership {
    /// The term in which this manager leads. A leader's memory holds for one term: a loop that was
    /// held up may never see that another manager has led in between.
    #[must_use]
    pub fn led_term(&self) -> Option<u64> {
        self.is_leader.then_some(self.term)
    }
}

/// Why a proposal was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Ask the leader.
    #[error("this manager is not the leader")]
    NotLeader { leader: Option<String> },
    /// Too few managers answer.
    #[error("the managers have no quorum")]
    NoQuorum,
    #[error("proposal of {bytes} bytes is too large, at most {max} are allowed")]
    TooLarge { bytes: usize, max: usize },
    #[error("no space left below {path}: {missing_bytes} bytes are missing")]
    NoSpace { path: PathBuf, missing_bytes: u64 },
    /// Timeout: it is unknown if the proposal will be applied.
    #[error("no quorum of the managers answered in time: whether it was stored is not known")]
    TimedOut,
    /// The store has stopped; the daemon's log says why.
    #[error("the store has stopped: {reason}")]
    Stopped { reason: String },
}

/// The replicated state, as one manager sees it.
pub trait Store: Clone + Send + Sync + 'static {
    /// The last applied state.
    fn snapshot(&self) -> Snapshot;

    /// `true` if the snapshot has everything that this manager ever showed. An incomplete one
    /// answers no question by itself: objects that it lacks would look as if they did not exist.
    fn is_whole(&self) -> bool;

    /// Replicates and applies; returns once this manager has applied it. On the leader only.
    fn propose(
        &self,
        proposal: Proposal,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send {
        self.propose_in(None, proposal)
    }

    /// The same for a decision that rests on the leader's memory of `term`: in any other term it is
    /// refused with [`ProposeError::NotLeader`], also if this manager leads again.
    fn propose_in(
        &self,
        term: Option<u64>,
        proposal: Proposal,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send;

    /// Waits until the snapshot holds everything acknowledged before the call. On the leader only.
    fn read_barrier(&self) -> impl Future<Output = Result<(), ProposeError>> + Send;

    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Events from now on.
    fn watch(&self) -> Cursor;

    /// This manager's own Raft number.
    fn raft_id(&self) -> u64;

    /// Times that the store's work takes, and those that others measure.
    fn latencies(&self) -> Arc<Latencies>;

    /// The members, as the leader sees them; empty on others.
    fn members(&self) -> Vec<Member>;

    fn add_learner(
        &self,
        raft_id: u64,
        node: types::NodeId,
        address: String,
    ) -> impl Future<Output = Result<(), ProposeError>> + Send;

    fn promote(&self, raft_id: u64) -> impl Future<Output = Result<(), ProposeError>> + Send;

    fn remove(&self, raft_id: u64) -> impl Future<Output = Result<(), ProposeError>> + Send;

    fn transfer_leadership(&self, to: u64)
    -> impl Future<Output = Result<(), ProposeError>> + Send;
}
