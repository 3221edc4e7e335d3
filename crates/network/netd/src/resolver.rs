//! Runs one container's DNS resolver, with UDP and TCP sockets inside its network namespace.
//!
//! A container cannot cause unbounded work or memory use: forwarded queries, connections and their
//! duration are limited both per container and overall.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, bind, getsockname, listen, setsockopt,
    socket, sockopt,
};
use supervision::Restarts;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::{JoinHandle, JoinSet, spawn_local};
use tokio::time::{Instant, timeout};
use types::daemon::NESTED_RESOLVER;

use crate::cache::{self, DnsCache};
use crate::counters::{Counting, increment};
use crate::datagrams::{DatagramBatch, Outcome, QUERY_BYTES_MAX};
use crate::edns;
use crate::forward;
use crate::netns::{NamespaceId, NamespaceRunner, namespace_id};
use crate::query::{MalformedQuery, Query, ResponseCode, refuse_malformed};
use crate::resolv_conf::{RESOLVER, RESOLVER_PORT};
use crate::resolve::{Records, Resolution, Scratch};
use crate::{DnsClient, Forwarding, QueryOrigin};

/// State that the resolvers of all containers share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) records: RefCell<Records>,
    pub(crate) counting: Counting,
    pub(crate) cache: RefCell<DnsCache>,
    pub(crate) namespaces: NamespaceRunner,
    pub(crate) random: RandomState,
    /// The queries that are waiting for upstream servers.
    pub(crate) forwards: Cell<usize>,
    connections: Cell<usize>,
    scratch: RefCell<Scratch>,
    batch: RefCell<DatagramBatch>,
}

/// The state that one container's resolver tasks share.
#[derive(Debug)]
pub(crate) struct ContainerResolver {
    pub(crate) container: RefCell<DnsClient>,
    /// Identifies its upstream servers in the cache.
    pub(crate) servers: Cell<u64>,
    pub(crate) forwards: Cell<usize>,
    connections: Cell<usize>,
}

/// A running resolver, which stops when this is dropped.
#[derive(Debug)]
pub(crate) struct ServedContainer {
    resolver: Rc<ContainerResolver>,
    namespace: NamespaceId,
    port: u16,
    loops: Vec<JoinHandle<()>>,
}

/// A share of a limit, which is returned on drop.
pub(crate) struct Permit<'a>(&'a Cell<usize>);

impl<'a> Permit<'a> {
    pub(crate) fn take(counter: &'a Cell<usize>, max: usize) -> Option<Self> {
        (counter.get() < max).then(|| {
            counter.set(counter.get() + 1);
            Self(counter)
        })
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Shared {
    pub(crate) fn new(namespaces: NamespaceRunner) -> Self {
        Self {
            records: RefCell::default(),
            counting: Counting::default(),
            cache: RefCell::default(),
            namespaces,
            random: RandomState::new(),
            forwards: Cell::new(0),
            connections: Cell::new(0),
            scratch: RefCell::default(),
            batch: RefCell::new(DatagramBatch::new()),
        }
    }

    pub(crate) fn used_services(&self) -> tokio::sync::watch::Receiver<Vec<types::ServiceId>> {
        self.scratch.borrow().used.subscribe()
    }

    /// Answers a query that needs no waiting. Returns `None` if it has to be forwarded.
    fn answer(
        &self,
        resolver: &ContainerResolver,
        question: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) -> Option<Reply> {
        increment(&self.counting.questions);
        let query = match Query::parse(question) {
            Ok(query) => query,
            Err(malformed) => {
                increment(&self.counting.malformed);
                let MalformedQuery::Refused { id, flags, code } = malformed else {
                    return Some(Reply::Silence);
                };
                refuse_malformed(id, flags, code, out);
                return Some(Reply::Answer);
            }
        };
        let bytes_max = transport.bytes_max(&query);
        let container = resolver.container.borrow();
        let scratch = &mut self.scratch.borrow_mut();
        let records = self.records.borrow();
        if records.resolve_for(&query, &container, bytes_max, scratch, out) == Resolution::Answered
        {
            increment(&self.counting.answered);
            return Some(Reply::Answer);
        }
        if container.forward == Forwarding::None {
            increment(&self.counting.answered);
            query.refuse(ResponseCode::NxDomain, out);
            return Some(Reply::Answer);
        }
        let key = cache::key(resolver.servers.get(), &query);
        if self.cache.borrow().find(&key, &query, Instant::now(), out) {
            increment(&self.counting.cached);
            edns::append_opt(&query, out);
            if out.len() > bytes_max {
                query.truncated(out);
            }
            return Some(Reply::Answer);
        }
        None
    }
}

/// How a query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Datagram,
    Stream,
}

impl Transport {
    /// Returns the size limit of the response.
    pub(crate) fn bytes_max(self, query: &Query<'_>) -> usize {
        match self {
            Self::Datagram => query.udp_bytes_max(),
            Self::Stream => usize::from(u16::MAX),
        }
    }
}

enum Reply {
    Answer,
    Silence,
}

impl ServedContainer {
    /// Opens the sockets and starts answering.
    pub(crate) fn start(shared: &Rc<Shared>, container: DnsClient) -> io::Result<Self> {
        let namespace = namespace_id(&container.netns)?;
        let (pairs, port) = shared.namespaces.run_inline(&container.netns, open_sockets)?;
        let register = |(udp, tcp): SocketPair| {
            Ok((UdpSocket::from_std(udp.into())?, TcpListener::from_std(tcp.into())?))
        };
        let pairs = pairs.into_iter().map(register).collect::<io::Result<Vec<_>>>()?;
        let resolver = Rc::new(ContainerResolver {
            servers: Cell::new(servers_of(shared, &container)),
            container: RefCell::new(container),
            forwards: Cell::new(0),
            connections: Cell::new(0),
        });
        let mut loops = Vec::new();
        for (udp, tcp) in pairs {
            loops.push(spawn_loop(shared, &resolver, udp, answer_datagrams));
            loops.push(spawn_loop(shared, &resolver, tcp, answer_streams));
        }
        Ok(Self { resolver, namespace, port, loops })
    }

    /// Applies new settings, if the namespace is still the one that has the sockets.
    pub(crate) fn reconfigure(
        &self,
        shared: &Shared,
        container: DnsClient,
    ) -> Result<(), Box<DnsClient>> {
        if namespace_id(&container.netns).ok() != Some(self.namespace) {
            return Err(Box::new(container));
        }
        self.resolver.servers.set(servers_of(shared, &container));
        *self.resolver.container.borrow_mut() = container;
        Ok(())
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Returns once the port is free. After a plain drop, the tasks hold it slightly longer.
    pub(crate) async fn stop(mut self) {
        for item in &self.loops {
            item.abort();
        }
        for item in &mut self.loops {
            let _ = item.await;
        }
    }

    pub(crate) fn container(&self) -> DnsClient {
        self.resolver.container.borrow().clone()
    }
}

impl Drop for ServedContainer {
    fn drop(&mut self) {
        // The sockets close with the loops.
        for item in &self.loops {
            item.abort();
        }
    }
}

/// Containers that query the same servers from the same namespace share cache entries.
fn servers_of(shared: &Shared, container: &DnsClient) -> u64 {
    let mut hasher = shared.random.build_hasher();
    let Forwarding::Servers(upstreams) = &container.forward else { return 0 };
    (upstreams, &container.search).hash(&mut hasher);
    if upstreams.iter().any(|upstream| upstream.from == QueryOrigin::Container) {
        container.id.hash(&mut hasher);
    }
    hasher.finish()
}

/// A UDP and a TCP socket.
type SocketPair = (OwnedFd, OwnedFd);

/// Opens the sockets for both of the resolver's addresses on the same port: the usual one, or else
/// one that the kernel picks.
fn open_sockets() -> io::Result<([SocketPair; 2], u16)> {
    let mut last = io::Error::from(io::ErrorKind::AddrInUse);
    for port in std::iter::once(RESOLVER_PORT).chain([0; PAIR_ATTEMPTS]) {
        match open_on(port) {
            // A process in the container has the port, or the netd that this one replaces.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => last = error,
            result => return result,
        }
    }
    Err(last)
}

fn open_on(port: u16) -> io::Result<([SocketPair; 2], u16)> {
    let (own, port) = open_pair(RESOLVER, port)?;
    let (nested, _) = open_pair(NESTED_RESOLVER, port)?;
    Ok(([own, nested], port))
}

fn open_pair(address: Ipv4Addr, port: u16) -> io::Result<(SocketPair, u16)> {
    let udp = open(SockType::Datagram, address, port)?;
    let port = getsockname::<SockaddrIn>(udp.as_raw_fd())?.port();
    let tcp = open(SockType::Stream, address, port)?;
    listen(&tcp, Backlog::new(BACKLOG)?)?;
    Ok(((udp, tcp), port))
}

fn open(kind: SockType, address: Ipv4Addr, port: u16) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(AddressFamily::Inet, kind, flags, None)?;
    // The loopback interface need not be up yet.
    setsockopt(&fd, sockopt::IpFreebind, &true)?;
    let address = SockaddrIn::from(SocketAddrV4::new(address, port));
    bind(fd.as_raw_fd(), &address)?;
    Ok(fd)
}

/// Serves one socket. A query that causes a panic must not interrupt DNS for other containers.
fn spawn_loop<S: 'static, F: Future<Output = ()> + 'static>(
    shared: &Rc<Shared>,
    resolver: &Rc<ContainerResolver>,
    socket: S,
    serve: fn(Rc<Shared>, Rc<ContainerResolver>, Rc<S>) -> F,
) -> JoinHandle<()> {
    let restarts = Restarts::new("dns", resolver.container.borrow().netns.display());
    let shared = shared.clone();
    let resolver = resolver.clone();
    let socket = Rc::new(socket);
    spawn_local(restarts.run(move || serve(shared.clone(), resolver.clone(), socket.clone())))
}

async fn answer_datagrams(
    shared: Rc<Shared>,
    resolver: Rc<ContainerResolver>,
    socket: Rc<UdpSocket>,
) {
    let mut forwards = JoinSet::new();
    loop {
        if socket.readable().await.is_err() {
            return;
        }
        while forwards.try_join_next().is_some() {}
        answer_batch(&shared, &resolver, &socket, |question, peer| {
            // The port must be free once the loop exits, even if queries are still waiting for a
            // server.
            let shared = shared.clone();
            let resolver = resolver.clone();
            let socket = Rc::downgrade(&socket);
            forwards.spawn_local(async move {
                let answer =
                    forward::forward(&shared, &resolver, question, Transport::Datagram).await;
                let sent = socket.upgrade().map(|socket| socket.try_send_to(&answer, peer));
                if sent.is_none_or(|sent| sent.is_err()) {
                    increment(&shared.counting.undelivered);
                }
            });
        });
        tokio::task::consume_budget().await;
    }
}

/// Answers the waiting queries, and passes on those that have to be forwarded.
fn answer_batch(
    shared: &Shared,
    resolver: &ContainerResolver,
    socket: &UdpSocket,
    mut pass_on: impl FnMut(Vec<u8>, SocketAddr),
) {
    let batch = &mut *shared.batch.borrow_mut();
    let fd = socket.as_raw_fd();
    let mut has_some = false;
    let received = socket.try_io(Interest::READABLE, || {
        let may_be_more = batch.receive(fd)?;
        has_some = true;
        // Another read would find nothing, so wait for the next datagram.
        if may_be_more { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
    });
    if !has_some {
        if received.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock) {
            // This error is from an earlier response that could not be delivered.
            increment(&shared.counting.undelivered);
        }
        return;
    }
    let undelivered = batch.respond(fd, |question, peer, out| {
        match shared.answer(resolver, question, Transport::Datagram, out) {
            Some(Reply::Answer) => Outcome::Answer,
            Some(Reply::Silence) => Outcome::Nothing,
            None => {
                pass_on(question.to_vec(), SocketAddrV4::from(peer).into());
                Outcome::Nothing
            }
        }
    });
    let counter = &shared.counting.undelivered;
    counter.set(counter.get().wrapping_add(undelivered));
}

async fn answer_streams(
    shared: Rc<Shared>,
    resolver: Rc<ContainerResolver>,
    listener: Rc<TcpListener>,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let Ok((stream, _)) = accepted else {
            // Out of descriptors, for example; the kernel's queue is bounded.
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let shared = shared.clone();
        let resolver = resolver.clone();
        connections.spawn_local(async move {
            let all = Permit::take(&shared.connections, CONNECTIONS_MAX);
            let own = Permit::take(&resolver.connections, CONNECTIONS_PER_CONTAINER_MAX);
            if all.is_none() || own.is_none() {
                return increment(&shared.counting.connections_refused);
            }
            if answer_stream(&shared, &resolver, stream).await.is_err() {
                increment(&shared.counting.connections_slow);
            }
        });
    }
}

/// Answers queries one after the other, and fails if the client is too slow.
async fn answer_stream(
    shared: &Rc<Shared>,
    resolver: &Rc<ContainerResolver>,
    mut stream: TcpStream,
) -> Result<(), tokio::time::error::Elapsed> {
    loop {
        let Ok(question) = timeout(QUERY_TIMEOUT, read_query(&mut stream)).await? else {
            return Ok(());
        };
        let mut answer = Vec::new();
        match shared.answer(resolver, &question, Transport::Stream, &mut answer) {
            Some(Reply::Answer) => {}
            Some(Reply::Silence) => return Ok(()),
            None => answer = forward::forward(shared, resolver, question, Transport::Stream).await,
        }
        let mut framed = Vec::with_capacity(answer.len() + 2);
        framed.extend((answer.len() as u16).to_be_bytes());
        framed.append(&mut answer);
        if timeout(QUERY_TIMEOUT, stream.write_all(&framed)).await?.is_err() {
            return Ok(());
        }
    }
}

async fn read_query(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > QUERY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut question = vec![0; length];
    stream.read_exact(&mut question).await?;
    Ok(question)
}

const BACKLOG: i32 = 128;
/// The kernel picks from 28,000 ports at random.
const PAIR_ATTEMPTS: usize = 16;
const CONNECTIONS_MAX: usize = 1_000;
const CONNECTIONS_PER_CONTAINER_MAX: usize = 100;
/// How long to wait for a query's first byte, and then for the rest (RFC 7766, 6.2.3).
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
