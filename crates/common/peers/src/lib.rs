//! Byte streams between two nodes, used for image sharing and volume replication.
//!
//! Workers have no permanent port, so both ends meet at a manager. The called node then opens a
//! port for this one caller, on the host and in the tunnel between sites. If the caller can reach
//! neither, the manager relays the stream. Two nodes that expect each other can also meet
//! without a manager (`rendezvous`).

pub mod datagrams;
pub mod protocol;
mod rendezvous;
pub mod trial;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use interfaces::membership::{NOT_A_MEMBER, NoCluster};
use interfaces::peers::{PeerStream, SiteTunnel, TunnelSocket};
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
/// An idle pair of nodes in different sites first needs a handshake. All attempts together must
/// leave a volume's primary the time to renew its lease through the manager.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(2);
const TUNNEL_AVOIDED_FOR: Duration = Duration::from_secs(60);
const RELAYED_FOR: Duration = Duration::from_secs(600);

const TUNNEL_BACKLOG: u32 = 8;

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
    tunnel: Option<Arc<dyn SiteTunnel>>,
    /// The ways in which nodes could not be reached, and when they were tried.
    failed: Mutex<BTreeMap<(NodeId, Way), Instant>>,
}

/// How to reach a node's port without the manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    Host,
    Tunnel,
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
        Self { membership, tunnel: None, failed: Mutex::default() }
    }

    /// Also tries the tunnel between sites before it falls back to the manager.
    #[must_use]
    pub fn with_tunnel(self, tunnel: Arc<dyn SiteTunnel>) -> Self {
        Self { tunnel: Some(tunnel), ..self }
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
        self.failed.lock().await.retain(|(_, way), since| {
            since.elapsed() < if *way == Way::Host { RELAYED_FOR } else { TUNNEL_AVOIDED_FOR }
        });
        let mut direct = None;
        let mut problem = None;
        for way in [Way::Host, Way::Tunnel] {
            if direct.is_some() || self.failed.lock().await.contains_key(&(node, way)) {
                continue;
            }
            match self.connect_directly(way, node, &reply.host, port).await {
                Ok(connection) => direct = connection,
                Err(error) => {
                    problem = Some(error);
                    self.failed.lock().await.insert((node, way), Instant::now());
                }
            }
        }
        if let (None, Some(error)) = (&direct, problem) {
            tracing::info!(
                node.id = %node,
                %error,
                "no direct connection; relaying through the leader"
            );
        }
        stream.write_u8(direct.is_some().into()).await?;
        stream.flush().await?;
        Ok(PeerLink::new(stream, direct))
    }

    /// Returns `None` if this way doesn't exist for that node.
    async fn connect_directly(
        &self,
        way: Way,
        node: NodeId,
        host: &str,
        port: u16,
    ) -> io::Result<Option<PeerStream>> {
        let tcp = match way {
            Way::Host => {
                let host: IpAddr = host.parse().map_err(io::Error::other)?;
                timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await??
            }
            Way::Tunnel => {
                let Some(end) = self.tunnel_socket(node).await else { return Ok(None) };
                end.socket.bind((end.own, 0).into())?;
                timeout(TUNNEL_TIMEOUT, end.socket.connect((end.peer, port).into())).await??
            }
        };
        let tls = self.local_peer().await?.tls;
        Ok(Some(Box::new(pki::direct::connect(tcp, &tls, node.0).await?)))
    }

    async fn tunnel_socket(&self, node: NodeId) -> Option<TunnelSocket> {
        self.tunnel.as_ref()?.socket_for(node).await
    }

    async fn listen_in_tunnel(&self, node: NodeId, port: u16) -> Option<TcpListener> {
        let end = self.tunnel_socket(node).await?;
        end.socket.set_reuseaddr(true).ok()?;
        end.socket.bind((end.own, port).into()).ok()?;
        end.socket.listen(TUNNEL_BACKLOG).ok()
    }

    async fn offer_port(
        &self,
        to: NodeId,
        stream: &mut PeerStream,
    ) -> io::Result<Option<PeerStream>> {
        let member = self.local_peer().await?;
        let listener = TcpListener::bind((member.listen_ip, 0)).await?;
        let port = listener.local_addr()?.port();
        let in_tunnel = self.listen_in_tunnel(to, port).await;
        stream.write_u16(port).await?;
        stream.flush().await?;
        let accept = |listener| Box::pin(pki::direct::accept(listener, &member.tls, to.0));
        let ports = std::iter::once(listener).chain(in_tunnel).map(accept);
        let mut accepted = futures::future::select_ok(ports).map_ok(|(first, _)| first);
        // The caller decides: it may have given up on a handshake that succeeds here.
        let direct = tokio::select! {
            biased;
            direct = &mut accepted => (stream.read_u8().await? != 0).then_some(direct?),
            output = stream.read_u8() => if output? == 0 { None } else { Some(accepted.await?) },
        };
        Ok(direct.map(|direct| Box::new(direct) as PeerStream))
    }
}
