//! Forwards queries to a container's upstream DNS servers, one after the other.
//!
//! The client always gets a response within a bounded time. A server's response is accepted only if
//! its ID, port and question match, and the ID and port are new for each query.

use std::cell::Cell;
use std::hash::BuildHasher;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket};
use supervision::Backoff;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

use crate::cache;
use crate::counters::increment;
use crate::query::{HEADER_BYTES, Query, ResponseCode};
use crate::resolver::{ContainerResolver, Permit, Shared, Transport};
use crate::{Forwarding, QueryOrigin, UpstreamServer, edns, search};

/// Returns the response to a well-formed query.
pub(crate) async fn forward(
    shared: &Shared,
    resolver: &ContainerResolver,
    question: Vec<u8>,
    via: Transport,
) -> Vec<u8> {
    let mut out = Vec::new();
    let Ok(query) = Query::parse(&question) else { return out };
    let all = Permit::take(&shared.forwards, FORWARDS_MAX);
    let own = Permit::take(&resolver.forwards, FORWARDS_PER_CONTAINER_MAX);
    if all.is_none() || own.is_none() {
        increment(&shared.counting.refused);
        query.refuse(ResponseCode::ServFail, &mut out);
        return out;
    }
    increment(&shared.counting.forwarded);
    let limit = Instant::now() + QUERY_TIMEOUT;
    let found = match search(shared, resolver, &query, via, limit).await {
        None => query_servers(shared, resolver, &query, via, limit).await,
        found => found,
    };
    let Some(mut answer) = found else {
        increment(&shared.counting.unanswered);
        query.refuse(ResponseCode::ServFail, &mut out);
        return out;
    };
    answer[..2].copy_from_slice(&query.id.to_be_bytes());
    if !query.is_signed {
        let key = cache::key(resolver.servers.get(), &query);
        shared.cache.borrow_mut().insert(key, &answer, Instant::now());
    }
    edns::append_opt(&query, &mut answer);
    if answer.len() > via.bytes_max(&query) {
        query.truncated(&mut out);
        return out;
    }
    answer
}

/// Looks for a single-label name in the container's search domains.
async fn search(
    shared: &Shared,
    resolver: &ContainerResolver,
    query: &Query<'_>,
    via: Transport,
    limit: Instant,
) -> Option<Vec<u8>> {
    let domains = resolver.container.borrow().search.clone();
    for domain in &domains {
        let longer = search::with_domain(query, domain)?;
        let Ok(longer) = Query::parse(&longer) else { continue };
        let found = query_servers(shared, resolver, &longer, via, limit).await;
        let found = found.and_then(|found| search::as_alias(query, &found));
        if found.is_some() {
            return found;
        }
    }
    None
}

/// Returns the first usable response. `limit` is the deadline for all servers together.
async fn query_servers(
    shared: &Shared,
    resolver: &ContainerResolver,
    query: &Query<'_>,
    via: Transport,
    limit: Instant,
) -> Option<Vec<u8>> {
    let upstreams = match &resolver.container.borrow().forward {
        Forwarding::None => return None,
        Forwarding::Servers(upstreams) => upstreams.clone(),
    };
    let mut failed = None;
    let count = upstreams.len().min(SERVERS_MAX);
    for (number, upstream) in upstreams.into_iter().take(SERVERS_MAX).enumerate() {
        let left = limit.saturating_duration_since(Instant::now()) / (count - number) as u32;
        let requested = timeout(left, query_server(shared, resolver, query, upstream, via)).await;
        let Ok(Ok(mut answer)) = requested else { continue };
        let code = if query.is_signed { None } else { edns::remove_opt(&mut answer) };
        let code = code.unwrap_or(u16::from(answer[3] & 0xf));
        // On SERVFAIL, NOTIMP or REFUSED, another server may do better.
        if [2, 4, 5].contains(&code) || code > 15 {
            failed.get_or_insert(answer);
        } else {
            return Some(answer);
        }
    }
    failed
}

async fn query_server(
    shared: &Shared,
    resolver: &ContainerResolver,
    query: &Query<'_>,
    upstream: UpstreamServer,
    via: Transport,
) -> io::Result<Vec<u8>> {
    let kind = match via {
        Transport::Datagram => SockType::Datagram,
        Transport::Stream => SockType::Stream,
    };
    let open = move || open(kind, upstream.address);
    let fd = match upstream.from {
        QueryOrigin::Host => open()?,
        QueryOrigin::Container => {
            let netns = resolver.container.borrow().netns.clone();
            shared.namespaces.run_inline(&netns, open)?
        }
    };
    let id = next_id(shared);
    let mut sent = edns::upstream_query(query, id);
    match via {
        Transport::Datagram => {
            let socket = UdpSocket::from_std(fd.into())?;
            socket.send(&sent).await?;
            let mut patience = Backoff::new(RESEND_FIRST, Duration::MAX);
            let mut again = Instant::now() + patience.next_delay();
            loop {
                // The query or its response may be lost.
                let Ok(readable) = timeout_at(again, socket.readable()).await else {
                    socket.send(&sent).await?;
                    again += patience.next_delay();
                    continue;
                };
                readable?;
                let answer = match receive(&socket) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                    answer => answer?,
                };
                if matches_query(&answer, id, query) {
                    return Ok(answer);
                }
                increment(&shared.counting.mismatched);
            }
        }
        Transport::Stream => {
            let mut stream = TcpStream::from_std(fd.into())?;
            stream.writable().await?;
            let mut framed = Vec::with_capacity(sent.len() + 2);
            framed.extend((sent.len() as u16).to_be_bytes());
            framed.append(&mut sent);
            stream.write_all(&framed).await?;
            let length = usize::from(stream.read_u16().await?);
            let mut answer = vec![0; length];
            stream.read_exact(&mut answer).await?;
            if matches_query(&answer, id, query) {
                return Ok(answer);
            }
            increment(&shared.counting.mismatched);
            Err(io::ErrorKind::InvalidData.into())
        }
    }
}

/// Opens a socket on a random port, connected to the server. A stream may still be connecting.
fn open(kind: SockType, server: SocketAddr) -> io::Result<OwnedFd> {
    let family = match server.ip() {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(family, kind, flags, None)?;
    match connect(fd.as_raw_fd(), &SockaddrStorage::from(server)) {
        Ok(()) | Err(nix::Error::EINPROGRESS) => Ok(fd),
        Err(error) => Err(error.into()),
    }
}

/// Receives one datagram into a buffer of exactly its size.
fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    thread_local! {
        static BUFFER: Cell<Option<Box<[u8]>>> = const { Cell::new(None) };
    }
    let mut buffer = BUFFER.take().unwrap_or_else(|| vec![0; DATAGRAM_BYTES_MAX].into());
    let received = socket.try_recv(&mut buffer).map(|length| buffer[..length].to_vec());
    BUFFER.set(Some(buffer));
    received
}

/// Returns `true` if the response belongs to this query.
pub(crate) fn matches_query(answer: &[u8], id: u16, query: &Query<'_>) -> bool {
    let Some((header, body)) = answer.split_first_chunk::<HEADER_BYTES>() else { return false };
    let is_answer = header[..2] == id.to_be_bytes() && header[2] & 0x80 != 0;
    let repeats = header[4..6] == [0, 1]
        && body
            .get(..query.question.len())
            .is_some_and(|question| question.eq_ignore_ascii_case(query.question));
    // A server that did not understand need not repeat the question.
    let is_bare_failure = header[4..6] == [0, 0] && header[3] & 0xf != 0;
    is_answer && (repeats || is_bare_failure)
}

/// Returns an unpredictable query ID, from a keyed hash of a counter.
fn next_id(shared: &Shared) -> u16 {
    thread_local! {
        static COUNTER: Cell<u64> = const { Cell::new(0) };
    }
    let counter = COUNTER.get().wrapping_add(1);
    COUNTER.set(counter);
    shared.random.hash_one(counter) as u16
}

/// Docker's overall limit. Each forwarded query takes a socket and a few KiB.
const FORWARDS_MAX: usize = 1_024;
/// Keeps one container from using up the overall limit.
const FORWARDS_PER_CONTAINER_MAX: usize = 256;
const SERVERS_MAX: usize = 3;
/// Covers all servers of a query. The C library retries after five seconds.
const QUERY_TIMEOUT: Duration = Duration::from_millis(4_500);
/// The delay doubles with each retry.
const RESEND_FIRST: Duration = Duration::from_millis(500);
const DATAGRAM_BYTES_MAX: usize = 65_535;
