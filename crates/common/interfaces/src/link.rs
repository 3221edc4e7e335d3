//! The connection between an agent and the dispatcher, as a pair of bounded channels.
//!
//! A closed channel means that the session has ended.

use std::future::Future;
use std::sync::{Arc, OnceLock};

use tokio::sync::mpsc;

/// One end of a session.
#[derive(Debug)]
pub struct SessionLink<Tx, Rx> {
    pub tx: mpsc::Sender<Tx>,
    pub rx: mpsc::Receiver<Rx>,
}

impl<Tx, Rx> SessionLink<Tx, Rx> {
    /// Two connected ends, with room for `capacity` messages in each direction.
    #[must_use]
    pub fn pair(capacity: usize) -> (Self, SessionLink<Rx, Tx>) {
        let (tx, far_rx) = mpsc::channel(capacity);
        let (far_tx, rx) = mpsc::channel(capacity);
        (Self { tx, rx }, SessionLink { tx: far_tx, rx: far_rx })
    }
}

/// A node's end of a new session.
#[derive(Debug)]
pub struct DialledSession<Tx, Rx> {
    pub link: SessionLink<Tx, Rx>,
    /// A link for heartbeats alone. A leader before release 0.4 offers none, and would mark a
    /// node as down in the middle of an upgrade if it got none on `link`.
    pub heartbeats: Option<SessionLink<Tx, Rx>>,
    /// Set before `link` closes, if the connection has failed.
    pub failure: Arc<OnceLock<String>>,
}

/// Why a session could not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    /// This address doesn't respond. Try another manager.
    #[error("cannot reach {address}: {problem}")]
    Unreachable { address: String, problem: String },
    /// The manager has rejected this node permanently.
    #[error("refused by {address}: {problem}")]
    Refused { address: String, problem: String, cause: types::FaultCause },
}

/// How a node opens a session with a manager.
pub trait SessionDialer<Tx, Rx>: Send + Sync + 'static {
    fn dial(
        &self,
        address: &str,
    ) -> impl Future<Output = Result<DialledSession<Tx, Rx>, DialError>> + Send;

    /// Keeps idle connections to these managers, so that a failover needs no handshake.
    fn keep_connected(&self, _followers: &[&str]) {}

    /// Asks a manager for the leader's address. Returns `None` if it doesn't name one.
    fn find_leader(&self, _manager: &str) -> impl Future<Output = Option<String>> + Send {
        std::future::ready(None)
    }
}
