//! The dispatcher: keeps a session with each node, sends it assignments, and stores its reports.
//!
//! A session is a pair of channels, so this code runs over gRPC and in the simulation alike. Only
//! the leader has sessions, and it closes them when its term ends.

mod changes;
mod disconnections;
mod duplicates;
mod event_loop;
mod floating_ips;
mod flush;
mod heartbeats;
mod liveness;
mod load;
mod map_sender;
mod messages;
mod network_check;
mod networks;
mod pacing;
mod parking;
mod report_batch;
mod report_limits;
mod responder;
mod secret_calls;
mod secret_request;
mod secret_trials;
mod secret_values;
mod service_users;
mod session;
mod session_info;
mod session_reader;
mod silent_nodes;
mod subscriptions;
mod suspicion;
mod task_lane;
mod templates;
#[cfg(test)]
mod tests;
mod unknown_tasks;
mod update_queue;
mod volume_driver;
pub(crate) mod volume_orders;
mod volumes;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt as _;
use futures::stream::BoxStream;
use interfaces::{AnyClock, AnyStore, SessionLink};
use pki::TlsConn;
use plugin_client::PluginRegistry;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use types::{BadPath, NetworkCheck, NodeId, TaskId};
use wire::v1::{LogSubscription, ManagerMessage, NodeMessage, node_message};

use crate::callbacks::PendingCalls;
use crate::options::INBOX_MAX;

pub(crate) use disconnections::Disconnections;
pub use event_loop::Dispatcher;
pub(crate) use writers::RollCall;

/// The only message of a session with a manager that doesn't lead.
pub(crate) fn redirect(leadership: interfaces::Leadership) -> ManagerMessage {
    let leader = leadership.leader.map(|(_, address)| address).unwrap_or_default();
    messages::message(wire::v1::manager_message::Message::Redirect(wire::v1::Redirect { leader }))
}

/// The leader's end of a session. The node's messages come straight from its connection, because a
/// queue for them would take more memory than the rest of the session.
pub(crate) struct NodeLink {
    pub session: u64,
    pub tx: mpsc::Sender<ManagerMessage>,
    pub rx: BoxStream<'static, NodeMessage>,
}

/// A message to the dispatcher's loop.
pub(crate) enum DispatcherCommand {
    Attach {
        node: NodeId,
        address: String,
        link: NodeLink,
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
        wanted: NodeSubscriptions,
        reached: oneshot::Sender<SubscribedNodes>,
    },
    Unsubscribe {
        id: base::Id,
    },
    /// Advances the clock that measures silence. The sender waits for the time until the next tick.
    Tick(oneshot::Sender<base::Millis>),
    GiveUpAwaitedNodes(oneshot::Sender<Option<BTreeSet<NodeId>>>),
    Check(network_check::PendingCheck),
    Dismiss(NodeId, TaskId),
    SecretFetched(secret_calls::FetchTarget, secret_calls::FetchResult),
    /// Asks whether every node that isn't down has applied the network map up to this index.
    HasReached(u64, oneshot::Sender<bool>),
    ReportCopy {
        node: NodeId,
        address: String,
    },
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
    pub unreachable: Vec<NodeId>,
    /// No node was asked, because the leader is at its limit.
    pub is_refused: bool,
}

/// What each node is asked for. All have the same ID.
pub type NodeSubscriptions = std::collections::BTreeMap<NodeId, LogSubscription>;

/// How others talk to the dispatcher.
#[derive(Clone, Debug)]
pub struct DispatcherHandle {
    inbox: mpsc::Sender<DispatcherCommand>,
    bad_paths: watch::Receiver<BadPaths>,
    failed_requests: watch::Receiver<ProxyReports>,
    greetings: watch::Receiver<Sessions>,
    pub(crate) volumes: watch::Sender<::volumes::VolumeReports>,
    pub(crate) floating: watch::Sender<cluster::floating_ip::FloatingFacts>,
    /// Tasks that a restore has left unknown, as their nodes last reported them.
    pub(crate) unknown_tasks: watch::Sender<BTreeMap<NodeId, Vec<dispatch::UnknownTask>>>,
    pub(crate) roll_call: watch::Sender<RollCall>,
    pub(crate) disconnections: Arc<Disconnections>,
    pub(crate) load: Arc<load::SharedLoad>,
    pub(crate) plugins: PluginRegistry,
    pub(crate) web_plan: network_map::SharedWebPlan,
    /// When this leader's term began, on the monotonic clock. A pause doesn't change it.
    pub(crate) elected_at: watch::Sender<base::Millis>,
    /// Nodes whose grace period has passed, but which aren't marked as down yet.
    pub(crate) overdue_nodes: watch::Sender<BTreeSet<NodeId>>,
    pub(crate) releases: Arc<parking_lot::Mutex<cluster::Releases>>,
    responder: Arc<responder::HeartbeatResponder>,
    last_number: Arc<AtomicU64>,
    calls: PendingCalls,
}

/// A node's session, and the level of the format that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionInfo {
    /// A new number means a new session, which knows nothing of earlier requests.
    pub session: u64,
    pub level: u32,
}

/// The sessions of all connected nodes.
pub(crate) type Sessions = BTreeMap<NodeId, SessionInfo>;

/// The loop's ends of the handle's channels.
pub(crate) struct DispatcherChannels {
    pub inbox: mpsc::Receiver<DispatcherCommand>,
    pub published: session_info::SessionPublisher,
}

/// Bad paths that each node reports; nodes that see none are left out.
pub(crate) type BadPaths = BTreeMap<NodeId, Vec<BadPath>>;

/// The failed requests that each node's HTTP proxy reports.
pub(crate) type ProxyReports = BTreeMap<NodeId, Vec<types::web::FailedRequests>>;

impl DispatcherHandle {
    pub(crate) fn new(store: AnyStore, clock: AnyClock) -> (Self, DispatcherChannels) {
        let (inbox, messages) = mpsc::channel(INBOX_MAX);
        let (published, bad_paths, greetings) = session_info::SessionPublisher::new();
        let ends = DispatcherChannels { inbox: messages, published };
        (
            Self {
                inbox,
                bad_paths,
                failed_requests: ends.published.failed_requests.subscribe(),
                greetings,
                volumes: watch::Sender::default(),
                floating: watch::Sender::default(),
                unknown_tasks: watch::Sender::default(),
                roll_call: watch::Sender::default(),
                disconnections: Arc::default(),
                load: Arc::default(),
                plugins: PluginRegistry::default(),
                web_plan: network_map::SharedWebPlan::default(),
                elected_at: watch::Sender::default(),
                overdue_nodes: watch::Sender::default(),
                releases: Arc::default(),
                responder: Arc::new(responder::HeartbeatResponder::new(store, clock)),
                last_number: Arc::default(),
                calls: PendingCalls::default(),
            },
            ends,
        )
    }

    pub(crate) fn greetings(&self) -> Sessions {
        self.greetings.borrow().clone()
    }

    /// The format level that each connected node supports.
    pub(crate) fn format_levels(&self) -> BTreeMap<NodeId, u32> {
        self.greetings.borrow().iter().map(|(node, item)| (*node, item.level)).collect()
    }

    /// Returns a new number for a session or a probe.
    fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Gives a node's session to the dispatcher, and returns its number. Waits while the inbox is
    /// full.
    pub async fn attach(
        &self,
        node: NodeId,
        address: String,
        link: SessionLink<ManagerMessage, NodeMessage>,
    ) -> u64 {
        self.attach_stream(node, address, link.tx, ReceiverStream::new(link.rx).boxed()).await
    }

    pub(crate) async fn attach_stream(
        &self,
        node: NodeId,
        address: String,
        tx: mpsc::Sender<ManagerMessage>,
        rx: BoxStream<'static, NodeMessage>,
    ) -> u64 {
        let session = self.next_number();
        let link = NodeLink { session, tx, rx };
        // A dispatcher that has stopped drops the link, which ends the session.
        let _ = self.inbox.send(DispatcherCommand::Attach { node, address, link }).await;
        session
    }

    /// Takes a message from a session's stream of heartbeats, and returns the reply, if any.
    #[must_use]
    pub fn answer_heartbeat(
        &self,
        node: NodeId,
        session: u64,
        message: NodeMessage,
    ) -> Option<ManagerMessage> {
        let node_message::Message::Heartbeat(beat) = message.message? else { return None };
        self.responder.answer(node, session, beat)
    }

    /// Returns once the dispatcher has stopped.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let inbox = self.inbox.clone();
        async move { inbox.closed().await }
    }

    /// Stops waiting for silent nodes, and returns them. Returns `None` on a follower.
    pub(crate) async fn give_up_awaited_nodes(&self) -> Option<BTreeSet<NodeId>> {
        let (reply, response) = oneshot::channel();
        let _ = self.inbox.send(DispatcherCommand::GiveUpAwaitedNodes(reply)).await;
        response.await.ok().flatten()
    }

    /// Asks nodes for logs; lines come back through `PublishLogs`.
    pub async fn subscribe(&self, wanted: NodeSubscriptions) -> SubscribedNodes {
        let (reached, response) = oneshot::channel();
        let message = DispatcherCommand::Subscribe { wanted, reached };
        let _ = self.inbox.send(message).await;
        response.await.unwrap_or_default()
    }

    /// Where the connections of nodes that are called arrive.
    #[must_use]
    pub fn calls(&self) -> &PendingCalls {
        &self.calls
    }

    /// Returns `true` if every node that isn't down has applied the network map up to `index`.
    pub(crate) async fn has_reached(&self, index: u64) -> bool {
        let (reply, response) = oneshot::channel();
        let _ = self.inbox.send(DispatcherCommand::HasReached(index, reply)).await;
        response.await.unwrap_or(false)
    }

    /// Asks a node to open a connection for requests about its containers. The error is a message
    /// for the user.
    pub(crate) async fn call(&self, id: base::Id, node: NodeId) -> Result<TlsConn, &'static str> {
        self.call_for(id, node, None).await
    }

    /// Like [`Self::call`], on behalf of another node if `peer` is set.
    pub(crate) async fn call_for(
        &self,
        id: base::Id,
        node: NodeId,
        peer: Option<wire::v1::PeerCall>,
    ) -> Result<TlsConn, &'static str> {
        let call = wire::v1::Call { id: wire::id_bytes(id), peer };
        let called = self.calls.register(id, node)?;
        let (reported, response) = oneshot::channel();
        let _ = self.inbox.send(DispatcherCommand::Call { call, node, told: reported }).await;
        response.await.unwrap_or(Err("this manager is no longer the leader"))?;
        called.wait_for_connection().await.ok_or("it did not connect to the managers in time")
    }

    /// Tells a node to remove a task that a restored backup doesn't contain.
    pub(crate) async fn remove_unknown_task(&self, node: NodeId, task: TaskId) {
        let _ = self.inbox.send(DispatcherCommand::Dismiss(node, task)).await;
    }

    /// Tells a node that a rejected copy of it is still running at `address`.
    pub(crate) async fn report_copy(&self, node: NodeId, address: String) {
        let _ = self.inbox.send(DispatcherCommand::ReportCopy { node, address }).await;
    }

    /// Ends a subscription on every node.
    pub async fn unsubscribe(&self, id: base::Id) {
        let _ = self.inbox.send(DispatcherCommand::Unsubscribe { id }).await;
    }
}
