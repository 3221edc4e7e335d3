//! Streams to other nodes: agreed on at a manager, direct where the network allows it.
//!
//! Owns: both ends of that agreement. Does not know: what is sent.
//! Invariant: a port is open only while one named node is expected; without it the manager relays.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use interfaces::peers::PeerStream;
use manager::peers::{PROTOCOL, PeerAnswerer, ask};
use pki::ExpectedPeer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use types::NodeId;
use wire::v1::{PeerCall, PeerReply, PeerRequest};

use crate::Node;
use crate::standing::PublishedMember;

/// For a manager to find and call the other node, and for the two to agree on a way.
const AGREEMENT_MAX: Duration = Duration::from_secs(20);
/// A firewall that drops the direct connection costs this long, once in `RELAYED_FOR`.
const CONNECT_MAX: Duration = Duration::from_secs(1);
const RELAYED_FOR: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct Peers {
    /// Nodes that could not be reached directly, and when.
    relayed: Mutex<BTreeMap<NodeId, Instant>>,
    pub volumes: tokio::sync::watch::Sender<Option<crate::volumes::Keeper>>,
}

/// A stream to another node.
pub(crate) struct PeerLink {
    pub stream: PeerStream,
    /// The stream through the manager beside a direct one: its end tells the manager ours.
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

impl Node {
    async fn peer_member(&self) -> io::Result<PublishedMember> {
        self.member().await.ok_or_else(|| io::Error::other(crate::checks::NO_MEMBER))
    }

    /// Sends the request to a manager, by default the leader.
    pub(crate) async fn ask_for_peer(
        &self,
        manager: Option<String>,
        request: &PeerRequest,
    ) -> io::Result<(PeerReply, PeerStream)> {
        let member = self.peer_member().await?;
        let orders = member.orders.borrow().clone();
        let address = manager.or(orders.connected.then_some(orders.leader));
        let address = address.ok_or_else(|| io::Error::other("no manager answers"))?;
        let connector = pki::connector_for(&member.tls, ExpectedPeer::default(), PROTOCOL);
        let mut stream: PeerStream =
            Box::new(connector.map_err(io::Error::other)?.open(&address).await?);
        let reply = timeout(AGREEMENT_MAX, ask(&mut stream, request)).await??;
        Ok((reply, stream))
    }

    /// Takes the best way to the node of a manager's reply.
    pub(crate) async fn reach_peer(
        &self,
        reply: PeerReply,
        mut stream: PeerStream,
    ) -> io::Result<PeerLink> {
        if !reply.problem.is_empty() {
            return Err(io::Error::other(reply.problem));
        }
        if reply.host.is_empty() {
            return Ok(PeerLink::new(stream, None));
        }
        let node: NodeId = wire::id(&reply.node, "node").map_err(io::Error::other)?;
        let port = timeout(AGREEMENT_MAX, stream.read_u16()).await??;
        self.peers.relayed.lock().await.retain(|_, since| since.elapsed() < RELAYED_FOR);
        let mut direct = None;
        if !self.peers.relayed.lock().await.contains_key(&node) {
            match self.connect_directly(node, &reply.host, port).await {
                Ok(connection) => direct = Some(connection),
                Err(error) => {
                    tracing::info!(node.id = %node, %error, "no direct way: the leader relays");
                    self.peers.relayed.lock().await.insert(node, Instant::now());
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
        let tcp = timeout(CONNECT_MAX, TcpStream::connect((host, port))).await??;
        Ok(Box::new(pki::direct::connect(tcp, &self.peer_member().await?.tls, node.0).await?))
    }

    pub(crate) fn peer_answerer(self: &Arc<Self>) -> PeerAnswerer {
        let node = Arc::downgrade(self);
        Arc::new(move |call, stream| {
            let node = node.upgrade();
            Box::pin(async move {
                if let Some(node) = node
                    && let Err(error) = node.answer_peer(call, stream).await
                {
                    tracing::debug!(%error, "the stream of another node has ended");
                }
            })
        })
    }

    async fn answer_peer(&self, call: PeerCall, mut stream: PeerStream) -> io::Result<()> {
        let from: NodeId = wire::id(&call.from, "from").map_err(io::Error::other)?;
        let direct = match call.relayed {
            true => timeout(AGREEMENT_MAX, self.offer_port(from, &mut stream)).await??,
            false => None,
        };
        let mut link = PeerLink::new(stream, direct);
        if call.image.is_empty() {
            let keeper = self.peers.volumes.borrow().clone().ok_or(io::ErrorKind::NotConnected)?;
            return keeper
                .incoming
                .try_send((from, link.stream))
                .map_err(|_| io::ErrorKind::WouldBlock.into());
        }
        self.send_image(&call.image, &mut link.stream).await
    }

    async fn offer_port(
        &self,
        to: NodeId,
        stream: &mut PeerStream,
    ) -> io::Result<Option<PeerStream>> {
        let member = self.peer_member().await?;
        let listener = TcpListener::bind((member.settings.listen.ip(), 0)).await?;
        stream.write_u16(listener.local_addr()?.port()).await?;
        stream.flush().await?;
        let mut accepted = std::pin::pin!(pki::direct::accept(listener, &member.tls, to.0));
        // The caller decides: it may have given up on a handshake that succeeds here.
        let direct = tokio::select! {
            biased;
            direct = &mut accepted => (stream.read_u8().await? != 0).then_some(direct?),
            said = stream.read_u8() => if said? == 0 { None } else { Some(accepted.await?) },
        };
        Ok(direct.map(|direct| Box::new(direct) as PeerStream))
    }
}
