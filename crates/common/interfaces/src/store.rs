//! The interface to the replicated store: proposals, reads, watches, leadership and membership.
//!
//! A proposal that was acknowledged is never lost.

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;

use base::Millis;
use state::{ApplyError, Proposal, RaftMember, Snapshot};
use tokio::sync::watch;

use crate::{ChangeCursor, Latencies};

/// Result of a proposal that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedProposal {
    /// Raft index of the entry.
    pub index: u64,
    /// One result per change set, in order.
    pub results: Vec<Result<(), ApplyError>>,
}

/// Leader of the managers, and its term.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// This manager leads, has applied everything that was committed before it did, and may act.
    pub is_leader: bool,
    /// It would lead, but must change nothing while [`Snapshot::awaits_upgrade`].
    pub awaits_upgrade: bool,
    /// The leader's Raft ID and address, if there is a leader.
    pub leader: Option<(u64, String)>,
}

impl Leadership {
    /// `true` if this manager answers as the leader, even if it may change nothing yet.
    #[must_use]
    pub fn is_elected(&self) -> bool {
        self.is_leader || self.awaits_upgrade
    }

    /// The term that this manager leads, if any. Leader state is only valid for one term, because a
    /// delayed loop may never notice that another manager led in between.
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
    #[error("proposal of {bytes} bytes is too large: the limit is {max}")]
    TooLarge { bytes: usize, max: usize },
    #[error("no space left in {path}: {missing_bytes} more bytes are needed")]
    NoSpace { path: PathBuf, missing_bytes: u64 },
    /// See [`Snapshot::awaits_upgrade`].
    #[error("this manager changes nothing until all nodes have been upgraded")]
    AwaitsUpgrade,
    /// Timeout: it is unknown if the proposal will be applied.
    #[error(
        "timed out waiting for a quorum of managers: the change may or may not have been stored"
    )]
    TimedOut,
    /// The store has stopped; the daemon's log says why.
    #[error("the store has stopped: {reason}")]
    Stopped { reason: String },
}

/// The replicated state, as one manager sees it.
pub trait Store: Clone + Send + Sync + 'static {
    /// The last applied state.
    fn snapshot(&self) -> Snapshot;

    /// `true` if the snapshot includes everything that this manager has ever served. Until then it
    /// must not answer reads by itself, since missing objects would appear not to exist.
    fn is_caught_up(&self) -> bool;

    /// Replicates and applies; returns once this manager has applied it. On the leader only.
    fn propose(
        &self,
        proposal: Proposal,
    ) -> impl Future<Output = Result<AppliedProposal, ProposeError>> + Send {
        self.propose_in_term(None, proposal)
    }

    /// Like [`Self::propose`], for a decision based on leader state from `term`. In any other term
    /// it fails with [`ProposeError::NotLeader`], even if this manager leads again.
    fn propose_in_term(
        &self,
        term: Option<u64>,
        proposal: Proposal,
    ) -> impl Future<Output = Result<AppliedProposal, ProposeError>> + Send;

    /// Waits until the snapshot holds everything acknowledged before the call. On the leader only.
    fn read_barrier(&self) -> impl Future<Output = Result<(), ProposeError>> + Send;

    /// The time since a quorum last confirmed this manager as the leader of `term`. It waits for
    /// nothing, so it also works while the disk hangs. `None` if it doesn't lead in that term.
    fn confirmation_age(&self, term: u64) -> Option<Millis>;

    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Subscribes to events from now on.
    fn watch(&self) -> ChangeCursor;

    /// `true` if a leader has just told this manager that it hands over, so it is still running.
    fn has_seen_handover(&self) -> bool {
        false
    }

    /// This manager's Raft ID.
    fn raft_id(&self) -> u64;

    /// This manager's latency histograms.
    fn latencies(&self) -> Arc<Latencies>;

    /// The members, as the leader sees them; empty on others.
    fn members(&self) -> Vec<RaftMember>;

    /// The digest of the log entry at `index`, if this manager has applied it and still has it.
    fn entry_digest(&self, index: u64) -> Option<[u8; 32]>;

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
