//! Accepts TLS connections and reads the peer's identity, as a stream for tonic's
//! `serve_with_incoming`.
//!
//! Handshakes run concurrently, and idle clients can't lock others out: when all slots are taken,
//! the oldest unfinished handshake is evicted. The same goes for clients without a certificate.
//! No handshake is evicted while nodes are completing theirs, because the listener is then only
//! busy, and would have to do the same work again.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use base::Id;
use futures::Stream;
use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::admission::HandshakeQueue;
use crate::deadline::{AnonymousSlots, ConnectionDeadline};
use crate::divert::ProtocolDivert;
use crate::identity::NodeIdentity;
use crate::limits::{
    ACCEPT_PAUSE, CONNECTIONS_PER_NODE_MAX, EVICTION_PAUSE, EVICTIONS_PER_BATCH,
    HANDSHAKE_EVICT_AGE, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX,
};
use crate::shares::{Share, Shares};
use crate::tls::{NodeTls, PROTOCOL_HTTP, TlsError};

/// Serves `listener` with this node's certificate. Fails only if the build lacks TLS 1.3.
pub fn accept_stream(listener: TcpListener, tls: &Arc<NodeTls>) -> Result<TlsIncoming, TlsError> {
    Ok(TlsIncoming {
        listener,
        config: tls.server_config(PROTOCOL_HTTP)?,
        diverts: Vec::new(),
        handshakes: JoinSet::new(),
        slots: VecDeque::new(),
        anonymous: AnonymousSlots::default(),
        nodes: Shares::default(),
        last_admission: Instant::now(),
        queue: HandshakeQueue::new(),
        evictions: 0,
        timer: None,
    })
}

/// Peer at the other end of a connection; tonic puts it into each request's extensions.
#[derive(Debug, Clone)]
pub struct PeerInfo {
    /// `None` when the peer showed no certificate.
    pub identity: Option<Arc<NodeIdentity>>,
    pub addr: SocketAddr,
    /// Its sender is dropped with the connection.
    pub closed: watch::Receiver<()>,
}

/// One accepted connection.
#[derive(Debug)]
pub struct TlsConn {
    stream: TlsStream<TcpStream>,
    peer: PeerInfo,
    deadline: ConnectionDeadline,
    _share: Option<Share<Id>>,
    _is_open: watch::Sender<()>,
}

/// The endless stream of accepted connections.
pub struct TlsIncoming {
    listener: TcpListener,
    config: Arc<ServerConfig>,
    diverts: Vec<ProtocolDivert>,
    handshakes: JoinSet<Option<TlsConn>>,
    /// Unfinished handshakes by age, the oldest first; finished ones are swept out now and then.
    slots: VecDeque<(Instant, AbortHandle)>,
    /// Connections of clients without a certificate.
    anonymous: AnonymousSlots,
    nodes: Shares<Id>,
    /// When a node last completed its handshake.
    last_admission: Instant,
    queue: HandshakeQueue,
    /// The evictions in the current batch.
    evictions: usize,
    /// Wakes the stream when the oldest may be evicted, or when `accept` may be tried again.
    timer: Option<Pin<Box<Sleep>>>,
}

impl TlsIncoming {
    /// Hands connections of one ALPN protocol to another thread before their handshake completes.
    #[must_use]
    pub fn divert(mut self, divert: ProtocolDivert) -> Self {
        self.diverts.push(divert);
        self
    }

    fn accept(&mut self, cx: &mut Context<'_>) {
        while self.timer_has_fired(cx) && self.has_free_slot(cx) {
            match self.listener.poll_accept(cx) {
                Poll::Pending => return,
                Poll::Ready(Ok((tcp, addr))) => {
                    // A socket of both families shows IPv4 peers as `::ffff:192.0.2.1`.
                    let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
                    let config = Arc::clone(&self.config);
                    let diverts = self.diverts.clone();
                    let queue = self.queue.clone();
                    let handle =
                        self.handshakes.spawn(handshake(config, diverts, queue, tcp, addr));
                    self.slots.push_back((Instant::now(), handle));
                }
                Poll::Ready(Err(error)) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    self.timer = Some(Box::pin(sleep(ACCEPT_PAUSE)));
                }
            }
        }
    }

    /// `true` if no timer is set, or if it has just run out (and is then taken away).
    fn timer_has_fired(&mut self, cx: &mut Context<'_>) -> bool {
        match self.timer.as_mut().map(|timer| timer.as_mut().poll(cx)) {
            Some(Poll::Pending) => false,
            Some(Poll::Ready(())) => {
                self.timer = None;
                true
            }
            None => true,
        }
    }

    /// Makes room by evicting the oldest handshake, or sets the timer for when that is allowed.
    fn has_free_slot(&mut self, cx: &mut Context<'_>) -> bool {
        if self.handshakes.len() < HANDSHAKES_MAX {
            if self.slots.len() > 2 * HANDSHAKES_MAX {
                self.slots.retain(|(_, handle)| !handle.is_finished());
            }
            return true;
        }
        while self.slots.front().is_some_and(|(_, handle)| handle.is_finished()) {
            self.slots.pop_front();
        }
        let Some((started, handle)) = self.slots.front() else { return false };
        let evict_at = self.last_admission.max(*started) + HANDSHAKE_EVICT_AGE;
        if evict_at <= Instant::now() {
            handle.abort();
            self.slots.pop_front();
            tracing::debug!("too many pending TLS handshakes; dropped the oldest");
            self.evictions = (self.evictions + 1) % EVICTIONS_PER_BATCH;
            self.timer = (self.evictions == 0).then(|| Box::pin(sleep(EVICTION_PAUSE)));
            return true;
        }
        let mut timer = Box::pin(tokio::time::sleep_until(evict_at));
        if timer.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
        self.timer = Some(timer);
        false
    }
}

impl Stream for TlsIncoming {
    type Item = io::Result<TlsConn>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            // Finished handshakes free their slots first, so that none is evicted needlessly.
            let mut finished = ready_or_empty(self.handshakes.poll_join_next(cx));
            if finished.is_pending() {
                self.accept(cx);
                finished = ready_or_empty(self.handshakes.poll_join_next(cx));
            }

            match finished {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(mut connection)) => {
                    if connection.peer.identity.is_none() {
                        connection.deadline.hold(self.anonymous.acquire());
                    } else {
                        self.last_admission = Instant::now();
                        self.timer = None;
                    }
                    if let Some(admitted) = connection.admit(&self.nodes, CONNECTIONS_PER_NODE_MAX)
                    {
                        return Poll::Ready(Some(Ok(admitted)));
                    }
                }
                // A handshake has failed, panicked or been evicted, which frees a slot.
                Poll::Ready(None) => {}
            }
        }
    }
}

/// An empty set is not the end: the listener wakes the stream for the next connection.
fn ready_or_empty<E>(joined: Poll<Option<Result<Option<TlsConn>, E>>>) -> Poll<Option<TlsConn>> {
    match ready!(joined) {
        None => Poll::Pending,
        Some(Ok(connection)) => Poll::Ready(connection),
        Some(Err(_)) => Poll::Ready(None),
    }
}

async fn handshake(
    config: Arc<ServerConfig>,
    diverts: Vec<ProtocolDivert>,
    queue: HandshakeQueue,
    tcp: TcpStream,
    addr: SocketAddr,
) -> Option<TlsConn> {
    if let Err(error) = crate::socket::configure(&tcp) {
        tracing::debug!(%addr, %error, "cannot set a socket option");
    }
    let shake = async {
        let mut start = LazyConfigAcceptor::new(Acceptor::default(), tcp).await?;
        match diverts.iter().find(|divert| divert.wants(&start)) {
            Some(divert) => divert.hand_over(start, addr).map(|()| None),
            None => {
                queue.wait(&mut start.io).await?;
                start.into_stream(config).await.map(Some)
            }
        }
    };
    finish(timeout(HANDSHAKE_TIMEOUT, shake).await, addr)
}

/// Returns the connection of a successful handshake. Failures are only logged.
pub(crate) fn finish(
    outcome: Result<io::Result<Option<TlsStream<TcpStream>>>, Elapsed>,
    addr: SocketAddr,
) -> Option<TlsConn> {
    let stream = match outcome {
        Ok(Ok(stream)) => stream?,
        Ok(Err(error)) => {
            tracing::debug!(%addr, %error, "TLS handshake failed");
            return None;
        }
        Err(_) => {
            tracing::debug!(%addr, "TLS handshake timed out");
            return None;
        }
    };
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    match leaf.map(|leaf| NodeIdentity::from_der(leaf)).transpose() {
        Ok(identity) => {
            let deadline = ConnectionDeadline::new(identity.is_none());
            let (_is_open, closed) = watch::channel(());
            let peer = PeerInfo { identity: identity.map(Arc::new), addr, closed };
            Some(TlsConn { stream, peer, deadline, _share: None, _is_open })
        }
        Err(error) => {
            tracing::debug!(%addr, %error, "rejected the peer's certificate");
            None
        }
    }
}

impl Connected for TlsConn {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        self.peer.clone()
    }
}

impl AsyncRead for TlsConn {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(error) = self.deadline.poll_end(cx) {
            tracing::debug!(addr = %self.peer.addr, %error, "connection closed");
            return Poll::Ready(Err(error));
        }
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        self.deadline.on_read(buf.filled().len() - before);
        Poll::Ready(read)
    }
}

impl AsyncWrite for TlsConn {
    streams::forward_async_write!(stream);
}

impl TlsConn {
    /// Counts the connection against its node, or closes it if the node already has `limit`.
    pub(crate) fn admit(self, nodes: &Shares<Id>, limit: usize) -> Option<Self> {
        let Some(identity) = &self.peer.identity else { return Some(self) };
        let Some(share) = nodes.take(identity.node, 1, limit) else {
            tracing::debug!(node.id = %identity.node, limit, "a node has too many connections");
            return None;
        };
        Some(Self { _share: Some(share), ..self })
    }

    /// Lets the peer stay silent from now on. A protocol whose preface is shorter than HTTP/2's
    /// must call this once it has read that preface.
    pub fn finish_preface(&mut self) {
        self.deadline.finish_preface();
    }

    /// Gives up soon on a path that has failed, so that datagrams can take another one.
    ///
    /// # Errors
    /// Fails if the kernel rejects an option.
    pub fn make_urgent(&self) -> io::Result<()> {
        crate::socket::make_urgent(self.stream.get_ref().0, std::time::Duration::ZERO)
    }
}
