//! Opens sessions and log uploads to a manager over gRPC.
//!
//! When either direction of a session ends, both of its queues close. A node also stays connected
//! to the followers, so that thousands of nodes can move to a new leader without a TLS handshake.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use interfaces::{DialError, DialledSession, SessionDialer, SessionLink};
use parking_lot::Mutex;
use pki::NodeTls;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Streaming};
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
/// A request this often keeps a connection, and opens it again if the follower has restarted.
const FOLLOWER_PERIOD: Duration = Duration::from_secs(KEEP_TIME.as_secs() * 2 / 3);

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
    fn connect(&self, address: &str) -> impl Future<Output = Result<Channel, String>> + use<> {
        let tls = Arc::clone(&self.tls);
        let endpoint = pki::endpoint(address).map_err(|error| error.to_string());
        async move {
            let connector = pki::connector(&tls, pki::ExpectedPeer::default())
                .map_err(|error| error.to_string())?;
            let channel = endpoint?.connect_with_connector(connector).await;
            channel.map_err(|error| base::chain(&error).to_string())
        }
    }

    async fn spare_client(&self, address: &str) -> Result<DispatcherClient<Channel>, DialError> {
        let credentials = format!("{} {}", self.tls.identity().serial, self.tls.trust_digest());
        let channel = self.spares.get(address, credentials, self.connect(address)).await;
        channel
            .map(client)
            .map_err(|problem| DialError::Unreachable { address: address.to_owned(), problem })
    }

    async fn request_leader(&self, manager: &str) -> Option<String> {
        let mut client = self.spare_client(manager).await.ok()?;
        Some(client.managers(ManagersRequest::default()).await.ok()?.into_inner().leader)
    }

    async fn stay_connected(self, follower: String) {
        tokio::time::sleep(FOLLOWER_DELAY).await;
        loop {
            let _ = tokio::time::timeout(FOLLOWER_PERIOD, self.request_leader(&follower)).await;
            tokio::time::sleep(FOLLOWER_PERIOD).await;
        }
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
        tokio::spawn(pump(response.into_inner(), far.tx, move |message| {
            if let Some(Message::Redirect(redirect)) = &message.message {
                detours.add(&redirect.leader, &address);
            }
        }));
        Ok(DialledSession { link, heartbeats })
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
        let leader = self.connector.request_leader(manager).await?;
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
        match response {
            Ok(response) => pump(response.into_inner(), tx, |_| {}).await,
            Err(status) => tracing::debug!(%status, "cannot open the stream for heartbeats"),
        }
    });
    link
}

async fn pump(
    mut stream: Streaming<ManagerMessage>,
    tx: mpsc::Sender<ManagerMessage>,
    inspect: impl Fn(&ManagerMessage),
) {
    loop {
        tokio::select! {
            biased;
            () = tx.closed() => return,
            message = stream.message() => match message {
                Ok(Some(message)) => {
                    inspect(&message);
                    if tx.send(message).await.is_err() {
                        return;
                    }
                }
                Ok(None) | Err(_) => return,
            }
        }
    }
}

impl LogUplink for GrpcDialer {
    async fn publish(&self, address: &str, stream: mpsc::Receiver<LogsPublish>) {
        let Ok(mut client) = self.connector.connect(address).await.map(client) else { return };
        if let Err(status) = client.publish_logs(ReceiverStream::new(stream)).await {
            tracing::debug!(%status, "log upload ended");
        }
    }
}
