//! Sessions with the nodes: what they are told, what they report, whether they live.
//!
//! Owns: one session per node, the gathering of reports, heartbeat deadlines, log subscriptions.
//! Does not know: gRPC; a session is a pair of queues.
//! Invariant: only a leader has sessions; a manager that no longer leads sends its nodes away.

mod bounds;
mod hearing;
mod messages;
mod networks;
mod node_report;
mod paths;
mod report_batch;
mod run;
mod session;
mod silence;
mod survivors;
pub(crate) mod volume_orders;
mod volumes;

use std::collections::BTreeMap;

use interfaces::Link;
use pki::TlsConn;
use tokio::sync::{mpsc, oneshot, watch};
use types::{BadPath, NetworkCheck, NodeId, TaskId};
use wire::v1::{LogSubscription, ManagerMessage, NodeMessage};

use crate::calls::Calls;
use crate::options::INBOX_MAX;

pub(crate) use messages::manager_addresses as dispatcher_addresses;
pub use run::Dispatcher;

/// Message from others to the dispatcher's loop.
pub(crate) enum Message {
    Attach {
        node: NodeId,
        address: String,
        link: Link<ManagerMessage, NodeMessage>,
    },
    FromNode {
        node: NodeId,
        session: u64,
        message: Box<NodeMessage>,
        /// The message's part of the bytes that one session may have waiting.
        _share: tokio::sync::OwnedSemaphorePermit,
    },
    Detached {
        node: NodeId,
        session: u64,
    },
    Subscribe {
        wanted: Box<LogSubscription>,
        tasks: Vec<TaskId>,
        reached: oneshot::Sender<SubscribedNodes>,
    },
    Unsubscribe {
        id: base::Id,
    },
    Check(paths::Question),
    Dismiss(NodeId, TaskId),
    Call {
        call: wire::v1::Call,
        node: NodeId,
        told: oneshot::Sender<Result<(), &'static str>>,
    },
}

/// Result of a node's network check, or the reason why there is none.
pub(crate) type CheckResult = Result<NetworkCheck, String>;

/// Which nodes got a log subscription, and which could not be reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscribedNodes {
    pub nodes: Vec<NodeId>,
    pub away: Vec<NodeId>,
}

/// How others talk to the dispatcher.
#[derive(Clone, Debug)]
pub struct DispatcherHandle {
    inbox: mpsc::Sender<Message>,
    bad_paths: watch::Receiver<BadPaths>,
    greetings: watch::Receiver<Sessions>,
    pub(crate) volumes: watch::Sender<::volumes::Facts>,
    /// Tasks that a restore has left unknown, as their nodes last reported them.
    pub(crate) survivors: watch::Sender<BTreeMap<NodeId, Vec<dispatch::Survivor>>>,
    calls: Calls,
}

/// A node's session, and the level of the format that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionInfo {
    /// Another number is another session, which knows nothing of what was asked in the one before.
    pub session: u64,
    pub level: u32,
}

/// Of all nodes that have a session.
pub(crate) type Sessions = BTreeMap<NodeId, SessionInfo>;

/// The dispatcher's ends of what a handle has.
pub(crate) struct Ends {
    pub inbox: mpsc::Receiver<Message>,
    pub said: node_report::NodeReport,
}

/// Bad paths that each node reports; nodes that see none are left out.
pub(crate) type BadPaths = BTreeMap<NodeId, Vec<BadPath>>;

impl DispatcherHandle {
    pub(crate) fn new() -> (Self, Ends) {
        let (inbox, messages) = mpsc::channel(INBOX_MAX);
        let (said, bad_paths, greetings) = node_report::NodeReport::new();
        let ends = Ends { inbox: messages, said };
        (
            Self {
                inbox,
                bad_paths,
                greetings,
                volumes: watch::Sender::default(),
                survivors: watch::Sender::default(),
                calls: Calls::default(),
            },
            ends,
        )
    }

    pub(crate) fn greetings(&self) -> Sessions {
        self.greetings.borrow().clone()
    }

    /// Returns the level of the managers' format that each node with a session reads.
    pub(crate) fn levels(&self) -> BTreeMap<NodeId, u32> {
        self.greetings.borrow().iter().map(|(node, one)| (*node, one.level)).collect()
    }

    /// Gives a node's session to the dispatcher; waits while its inbox is full.
    pub async fn attach(
        &self,
        node: NodeId,
        address: String,
        link: Link<ManagerMessage, NodeMessage>,
    ) {
        // A dispatcher that has stopped drops the link, which ends the session.
        let _ = self.inbox.send(Message::Attach { node, address, link }).await;
    }

    /// Asks the nodes of `tasks` for their logs; lines come back through `PublishLogs`.
    pub async fn subscribe(&self, wanted: LogSubscription, tasks: Vec<TaskId>) -> SubscribedNodes {
        let (reached, answer) = oneshot::channel();
        let message = Message::Subscribe { wanted: Box::new(wanted), tasks, reached };
        let _ = self.inbox.send(message).await;
        answer.await.unwrap_or_default()
    }

    /// Where the connections of nodes that are called arrive.
    #[must_use]
    pub fn calls(&self) -> &Calls {
        &self.calls
    }

    /// Has a node open a connection, to answer requests about its containers.
    ///
    /// # Errors
    /// In words: why there is none.
    pub(crate) async fn call(&self, id: base::Id, node: NodeId) -> Result<TlsConn, &'static str> {
        self.call_for(id, node, None).await
    }

    /// The same on behalf of another node, if `peer` names one.
    pub(crate) async fn call_for(
        &self,
        id: base::Id,
        node: NodeId,
        peer: Option<wire::v1::PeerCall>,
    ) -> Result<TlsConn, &'static str> {
        let call = wire::v1::Call { id: wire::bytes_of(id), peer };
        let called = self.calls.expect(id, node)?;
        let (told, answer) = oneshot::channel();
        let _ = self.inbox.send(Message::Call { call, node, told }).await;
        answer.await.unwrap_or(Err("this manager does not lead any more"))?;
        called.answered().await.ok_or("it did not open a connection to the managers in time")
    }

    /// Has a node end a task that a restore has left unknown.
    pub(crate) async fn dismiss(&self, node: NodeId, task: TaskId) {
        let _ = self.inbox.send(Message::Dismiss(node, task)).await;
    }

    /// Ends a subscription on every node.
    pub async fn unsubscribe(&self, id: base::Id) {
        let _ = self.inbox.send(Message::Unsubscribe { id }).await;
    }
}
