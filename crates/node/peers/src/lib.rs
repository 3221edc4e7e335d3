//! Byte streams between two nodes, used for image sharing and volume replication.
//!
//! Workers have no permanent port, so both ends meet at a manager. The called node then opens a
//! port for this one caller. If the caller cannot reach that port, the manager relays the stream.

pub mod datagrams;
pub mod protocol;
pub mod trial;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use interfaces::membership::{NOT_A_MEMBER, NoCluster};
use interfaces::peers::PeerStream;
use pki::{ExpectedPeer, NodeTls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use types::NodeId;
use wire::v1::{PeerCall, PeerReply, PeerRequest};

use crate::protocol::{PROTOCOL, send_request};

/// The time for a manager to reach the other node, and for both nodes to choose a route.
const SETUP_TIMEOUT: Duration = Duration::from_secs(20);
/// A firewall that drops the direct connection costs this long, once in `RELAYED_FOR`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RELAYED_FOR: Duration = Duration::from_secs(600);

/// The parts of this node's membership that peer streams need.
pub struct LocalPeer {
    pub tls: Arc<NodeTls>,
    /// The leader's address, while the agent has a session with it.
    pub leader: Option<String>,
    /// The address on which this node opens ports for direct connections.
    pub listen_ip: IpAddr,
}

pub trait LocalPeerSource: Send + Sync {
    /// Returns `None` outside a cluster.
    fn local_peer(&self) -> BoxFuture<'_, Option<LocalPeer>>;
}

impl LocalPeerSource for NoCluster {
    fn local_peer(&self) -> BoxFuture<'_, Option<LocalPeer>> {
        Box::pin(std::future::ready(None))
    }
}

/// Opens and accepts streams to other nodes.
pub struct Peers {
    membership: Arc<dyn LocalPeerSource>,
    /// The nodes that could not be reached directly, and when that was tried.
    relayed: Mutex<BTreeMap<NodeId, Instant>>,
}

/// A stream to another node.
pub struct PeerLink {
    pub stream: PeerStream,
    /// The relayed stream that was used to set up a direct one. Closing it tells the manager that
    /// the direct stream has ended.
    _agreed_on: Option<PeerStream>,
}

impl PeerLink {
    fn new(relayed: PeerStream, direct: Option<PeerStream>) -> Self {
        match direct {
            Some(stream) => Self { stream, _agreed_on: Some(relayed) },
            None => Self { stream: relayed, _agreed_on: None },
        }
    }
}

impl Peers {
    #[must_use]
    pub fn new(membership: Arc<dyn LocalPeerSource>) -> Self {
        Self { membership, relayed: Mutex::default() }
    }

    /// Asks a manager, by default the leader, for a stream to another node.
    pub fn request<'a>(
        &'a self,
        manager: Option<String>,
        request: &'a PeerRequest,
    ) -> BoxFuture<'a, io::Result<(PeerReply, PeerStream)>> {
        Box::pin(self.ask_manager(manager, request))
    }

    /// Connects to the node that a manager's reply names, directly if possible.
    pub fn connect(
        &self,
        reply: PeerReply,
        stream: PeerStream,
    ) -> BoxFuture<'_, io::Result<PeerLink>> {
        Box::pin(self.choose_path(reply, stream))
    }

    /// Completes a stream that another node has opened, and returns it with that node's ID.
    pub fn accept<'a>(
        &'a self,
        call: &'a PeerCall,
        mut stream: PeerStream,
    ) -> BoxFuture<'a, io::Result<(NodeId, PeerLink)>> {
        Box::pin(async move {
            let from: NodeId = wire::id(&call.from, "from").map_err(io::Error::other)?;
            let direct = match call.relayed {
                true => timeout(SETUP_TIMEOUT, self.offer_port(from, &mut stream)).await??,
                false => None,
            };
            Ok((from, PeerLink::new(stream, direct)))
        })
    }

    async fn local_peer(&self) -> io::Result<LocalPeer> {
        self.membership.local_peer().await.ok_or_else(|| io::Error::other(NOT_A_MEMBER))
    }

    async fn ask_manager(
        &self,
        manager: Option<String>,
        request: &PeerRequest,
    ) -> io::Result<(PeerReply, PeerStream)> {
        let member = self.local_peer().await?;
        let address = manager.or(member.leader);
        let address = address.ok_or_else(|| io::Error::other("no manager is reachable"))?;
        let connector = pki::connector_for(&member.tls, ExpectedPeer::default(), PROTOCOL);
        let mut stream: PeerStream =
            Box::new(connector.map_err(io::Error::other)?.open(&address).await?);
        let reply = timeout(SETUP_TIMEOUT, send_request(&mut stream, request)).await??;
        Ok((reply, stream))
    }

    async fn choose_path(&self, reply: PeerReply, mut stream: PeerStream) -> io::Result<PeerLink> {
        if !reply.problem.is_empty() {
            return Err(io::Error::other(reply.problem));
        }
        if reply.host.is_empty() {
            return Ok(PeerLink::new(stream, None));
        }
        let node: NodeId = wire::id(&reply.node, "node").map_err(io::Error::other)?;
        let port = timeout(SETUP_TIMEOUT, stream.read_u16()).await??;
        self.relayed.lock().await.retain(|_, since| since.elapsed() < RELAYED_FOR);
        let mut direct = None;
        if !self.relayed.lock().await.contains_key(&node) {
            match self.connect_directly(node, &reply.host, port).await {
                Ok(connection) => direct = Some(connection),
                Err(error) => {
                    tracing::info!(
                        node.id = %node,
                        %error,
                        "no direct connection; relaying through the leader"
                    );
                    self.relayed.lock().await.insert(node, Instant::now());
                }
            }
        }
        stream.write_u8(direct.is_some().into()).await?;
        stream.flush().await?;
        Ok(PeerLink::new(stream, direct))
    }

    async fn connect_directly(
        &self,
        node: NodeId,
        host: &str,
        port: u16,
    ) -> io::Result<PeerStream> {
        let host: IpAddr = host.parse().map_err(io::Error::other)?;
        let tcp = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await??;
        Ok(Box::new(pki::direct::connect(tcp, &self.local_peer().await?.tls, node.0).await?))
    }

    async fn offer_port(
        &self,
        to: NodeId,
        stream: &mut PeerStream,
    ) -> io::Result<Option<PeerStream>> {
        let member = self.local_peer().await?;
        let listener = TcpListener::bind((member.listen_ip, 0)).await?;
        stream.write_u16(listener.local_addr()?.port()).await?;
        stream.flush().await?;
        let mut accepted = std::pin::pin!(pki::direct::accept(listener, &member.tls, to.0));
        // The caller decides: it may have given up on a handshake that succeeds here.
        let direct = tokio::select! {
            biased;
            direct = &mut accepted => (stream.read_u8().await? != 0).then_some(direct?),
            output = stream.read_u8() => if output? == 0 { None } else { Some(accepted.await?) },
        };
        Ok(direct.map(|direct| Box::new(direct) as PeerStream))
    }
}
