//! Opens sessions and log uploads to a manager over gRPC.
//!
//! When either direction of a session ends, both of its queues close. A node also stays connected
//! to the followers, so that thousands of nodes can move to a new leader without a TLS handshake.

use std::collections::BTreeMap;
use std::convert::identity;
use std::error::Error;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use interfaces::{DialError, DialledSession, SessionDialer, SessionLink};
use parking_lot::Mutex;
use pki::{NodeTls, TlsDialer};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use wire::v1::dispatcher_client::DispatcherClient;
use wire::v1::manager_message::Message;
use wire::v1::{LogsPublish, ManagerMessage, ManagersRequest, NodeMessage};

use crate::connections::{KEEP_TIME, SpareConnections};
use crate::heartbeats;
use crate::logs::LogUplink;

/// Capacity of the message queue in each direction.
const QUEUE_MAX: usize = 256;
/// Enough for every follower of five managers.
const FOLLOWERS_MAX: usize = 4;
/// The handshakes with the followers wait until the node has received its tasks.
const FOLLOWER_DELAY: Duration = Duration::from_secs(2);
/// A request at least this often keeps a connection, and opens it again after a follower's restart.
const FOLLOWER_PERIOD_MAX: Duration = Duration::from_secs(KEEP_TIME.as_secs() * 2 / 3);

/// Dials managers with this node's certificate.
#[derive(Clone)]
pub struct GrpcDialer {
    connector: Connector,
    /// The task that keeps the connection to each follower.
    followers: Arc<Mutex<BTreeMap<String, JoinSet<()>>>>,
}

#[derive(Clone)]
struct Connector {
    tls: Arc<NodeTls>,
    spares: SpareConnections,
}

impl GrpcDialer {
    #[must_use]
    pub fn new(tls: Arc<NodeTls>) -> Self {
        let connector = Connector { tls, spares: SpareConnections::default() };
        Self { connector, followers: Arc::default() }
    }
}

impl Connector {
    /// `route` may restrict how the manager is reached.
    fn connect(
        &self,
        address: &str,
        route: fn(TlsDialer) -> TlsDialer,
    ) -> impl Future<Output = Result<Channel, String>> + use<> {
        let tls = Arc::clone(&self.tls);
        let endpoint = pki::endpoint(address).map_err(|error| error.to_string());
        async move {
            let connector = pki::connector(&tls, pki::ExpectedPeer::default())
                .map_err(|error| error.to_string())?;
            let channel = endpoint?.connect_with_connector(route(connector)).await;
            channel.map_err(|error| base::chain(&error).to_string())
        }
    }

    fn credentials(&self) -> String {
        format!("{} {}", self.tls.identity().serial, self.tls.trust_digest())
    }

    async fn spare_client(&self, address: &str) -> Result<DispatcherClient<Channel>, DialError> {
        let connect = self.connect(address, identity);
        let channel = self.spares.get(address, self.credentials(), connect).await;
        channel
            .map(client)
            .map_err(|problem| DialError::Unreachable { address: address.to_owned(), problem })
    }

    async fn stay_connected(self, follower: String) {
        // The period differs by node, so that a follower that returns gets no storm of handshakes.
        let percent = 50 + (self.tls.identity().node.as_u128() % 51) as u32;
        let period = FOLLOWER_PERIOD_MAX * percent / 100;

        tokio::time::sleep(FOLLOWER_DELAY).await;
        loop {
            let _ = tokio::time::timeout(period, self.refresh(&follower)).await;
            tokio::time::sleep(period).await;
        }
    }

    /// Opens the connection to a follower if necessary, and uses it. A detour would cost another
    /// manager a handshake, usually for a follower that is down.
    async fn refresh(&self, follower: &str) -> Result<(), String> {
        let credentials = self.credentials();
        let channel = match self.spares.find(follower, &credentials) {
            Some(attempt) => attempt.await?,
            // It is only shared once it is open, because a session may need a detour.
            None => {
                let opened = self.connect(follower, TlsDialer::direct).await?;
                self.spares.get(follower, credentials, std::future::ready(Ok(opened))).await?
            }
        };

        let response = client(channel).managers(ManagersRequest::default()).await;
        response.map(drop).map_err(|status| {
            self.spares.release(follower);
            status.to_string()
        })
    }
}

impl SessionDialer<NodeMessage, ManagerMessage> for GrpcDialer {
    async fn dial(
        &self,
        address: &str,
    ) -> Result<DialledSession<NodeMessage, ManagerMessage>, DialError> {
        let mut client = self.connector.spare_client(address).await?;
        let (link, far) = SessionLink::pair(QUEUE_MAX);
        let response = client.session(ReceiverStream::new(far.rx)).await;
        // A leader's connection ends with the session. A follower's is kept, as it may soon lead.
        if response.as_ref().map_or(true, |it| it.metadata().contains_key(wire::SESSION_HEADER)) {
            self.connector.spares.release(address);
        }
        let response = response.map_err(|status| {
            let address = address.to_owned();
            let problem = base::chain(&status).to_string();
            match status.code() {
                tonic::Code::PermissionDenied => {
                    let cause = wire::status_to_fault(&status).cause;
                    DialError::Refused { address, problem, cause }
                }
                _ => DialError::Unreachable { address, problem },
            }
        })?;

        let session = response.metadata().get(wire::SESSION_HEADER).cloned();
        let heartbeats = session.map(|session| open_heartbeats(client, session));

        let detours = self.connector.tls.detours().clone();
        let address = address.to_owned();
        let inspect = move |message: &ManagerMessage| {
            if let Some(Message::Redirect(redirect)) = &message.message {
                detours.add(&redirect.leader, &address);
            }
        };

        let failure = Arc::<OnceLock<String>>::default();
        let cause = Arc::clone(&failure);
        let tx = far.tx;
        tokio::spawn(async move {
            if let Err(status) = pump(response.into_inner(), &tx, inspect).await {
                cause.get_or_init(|| describe(&status));
            }
        });
        Ok(DialledSession { link, heartbeats, failure })
    }

    fn keep_connected(&self, followers: &[&str]) {
        let followers = &followers[..followers.len().min(FOLLOWERS_MAX)];
        let mut tasks = self.followers.lock();
        tasks.retain(|address, _| followers.contains(&address.as_str()));
        for &address in followers {
            tasks.entry(address.to_owned()).or_insert_with(|| {
                JoinSet::from_iter([self.connector.clone().stay_connected(address.to_owned())])
            });
        }
    }

    async fn find_leader(&self, manager: &str) -> Option<String> {
        let Ok(mut client) = self.connector.spare_client(manager).await else {
            return pki::signpost::ask(manager, &self.connector.tls).await;
        };
        let leader = client.managers(ManagersRequest::default()).await.ok()?.into_inner().leader;
        self.connector.tls.detours().add(&leader, manager);
        Some(leader).filter(|leader| !leader.is_empty())
    }
}

fn client(channel: Channel) -> DispatcherClient<Channel> {
    DispatcherClient::new(channel)
        .max_decoding_message_size(wire::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(wire::MESSAGE_BYTES_MAX)
}

/// Opens a second stream on the session's connection. If that fails, the link closes.
fn open_heartbeats(
    mut client: DispatcherClient<Channel>,
    session: AsciiMetadataValue,
) -> SessionLink<NodeMessage, ManagerMessage> {
    let (link, SessionLink { tx, rx }) = SessionLink::pair(heartbeats::QUEUE_MAX);
    let mut request = Request::new(ReceiverStream::new(rx));
    request.metadata_mut().insert(wire::SESSION_HEADER, session);

    tokio::spawn(async move {
        let response = tokio::select! {
            biased;
            () = tx.closed() => return,
            response = client.heartbeats(request) => response,
        };
        if let Err(status) = async { pump(response?.into_inner(), &tx, |_| {}).await }.await {
            tracing::debug!(cause = describe(&status), "the stream for heartbeats has failed");
        }
    });
    link
}

async fn pump(
    mut stream: Streaming<ManagerMessage>,
    tx: &mpsc::Sender<ManagerMessage>,
    inspect: impl Fn(&ManagerMessage),
) -> Result<(), Status> {
    loop {
        let message = tokio::select! {
            biased;
            () = tx.closed() => None,
            message = stream.message() => message?,
        };
        let Some(message) = message else { return Ok(()) };
        inspect(&message);
        if tx.send(message).await.is_err() {
            return Ok(());
        }
    }
}

/// The innermost error is the one that says what has happened to the connection.
fn describe(status: &Status) -> String {
    let causes = std::iter::successors(status.source(), |error| Error::source(*error));
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

impl LogUplink for GrpcDialer {
    async fn publish(
        &self,
        address: &str,
        stream: mpsc::Receiver<LogsPublish>,
    ) -> Result<(), DialError> {
        let broken = |problem| DialError::Unreachable { address: address.to_owned(), problem };
        let channel = self.connector.connect(address, identity).await.map_err(broken)?;
        let response = client(channel).publish_logs(ReceiverStream::new(stream)).await;
        response.map(drop).map_err(|status| broken(describe(&status)))
    }
}
