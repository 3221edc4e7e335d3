//! Counts, lists and closes the TCP connections of a namespace, using sock_diag(7).

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use crate::netlink::{Message, NetlinkSocket, attribute};
use crate::request_counts::RequestKind;
use crate::route::{V4, V6, parse_ip};
use crate::tcp_reset::{HalfOpen, Tuple};

/// A TCP socket, or a connection request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    /// The kernel's number for the TCP state.
    state: u8,
    local: IpAddr,
    port: u16,
    /// A process has it open.
    owned: bool,
    /// The bytes that are unsent or unacknowledged.
    unsent: u32,
    /// The time since the last packet.
    idle_ms: u32,
    /// The time since data was last sent and received, if there has been any.
    sent_ms: Option<u32>,
    received_ms: Option<u32>,
}

impl Entry {
    /// Returns `true` if either side may still send, or sent data is outstanding.
    fn is_open(&self) -> bool {
        match self.state {
            LISTEN => false,
            FIN_WAIT_2 => self.owned,
            // A process that forgets to close keeps such a socket forever.
            CLOSE_WAIT => self.unsent > 0 || self.idle_ms < CLOSE_WAIT_MILLIS,
            _ => true,
        }
    }

    /// Returns `true` if a request that began at least `ms` ago seems to be unfinished. Once data
    /// has flowed both ways since then, the connection has moved on to later requests.
    fn is_busy_for(&self, ms: u32) -> bool {
        let sent = self.sent_ms.unwrap_or(u32::MAX);
        let received = self.received_ms.unwrap_or(u32::MAX);
        let owes_response = received < sent && sent >= ms;
        let is_responding = received >= ms && (self.unsent > 0 || sent < RESPONSE_PAUSE_MILLIS);
        owes_response || is_responding
    }
}

/// Counts the open connections to these addresses on listening ports, in the calling thread's
/// namespace.
pub fn open_to(addresses: &BTreeSet<IpAddr>) -> io::Result<usize> {
    Ok(open_among(&list(STATES, parse)?, addresses))
}

/// Like [`open_to`], but only counts those that have been serving one request for this long.
pub fn busy_for(addresses: &BTreeSet<IpAddr>, time: Duration) -> io::Result<usize> {
    let ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
    let mut all = list(STATES, parse)?;
    all.retain(|entry| entry.state == LISTEN || entry.is_busy_for(ms));
    Ok(open_among(&all, addresses))
}

/// Returns `true` if every peer has acknowledged the end of its connection, or was reset.
pub fn are_all_closed() -> io::Result<bool> {
    Ok(list(STATES & !(1 << LISTEN | 1 << FIN_WAIT_2), parse)?.is_empty())
}

/// Lists the addresses that have a listener. The kernel keeps those apart from the connections, so
/// this is much cheaper than the other listings.
pub fn listeners() -> io::Result<Vec<SocketAddr>> {
    list(1 << LISTEN, |response| parse(response).map(|it| SocketAddr::new(it.local, it.port)))
}

/// Lists the addresses of the UDP sockets that take datagrams from anybody.
pub fn datagram_listeners() -> io::Result<Vec<SocketAddr>> {
    // Few kernels have sock_diag for UDP loaded. The file has an address as native 32-bit words.
    let parse = |line: &str| {
        let [_, local, _, "07"] = *line.split_whitespace().take(4).collect::<Vec<_>>() else {
            return None;
        };
        let (address, port) = local.split_once(':')?;
        let words = (0..address.len()).step_by(8).map(|at| address.get(at..at + 8));
        let words = words.map(|word| Some(u32::from_str_radix(word?, 16).ok()?.to_ne_bytes()));
        let address = parse_ip(&words.collect::<Option<Vec<_>>>()?.concat())?;
        Some(SocketAddr::new(address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
    };

    let mut text = std::fs::read_to_string("/proc/thread-self/net/udp")?;
    if crate::sysctl::kernel_has_ipv6() {
        text += &std::fs::read_to_string("/proc/thread-self/net/udp6")?;
    }
    Ok(text.lines().filter_map(parse).collect())
}

/// Lists the connections that still expect something from one of these peers.
pub fn waiting_for(peers: &BTreeSet<IpAddr>) -> io::Result<Vec<(Tuple, HalfOpen)>> {
    list(WAITING_STATES, |response| {
        let entry = parse(response)?;
        let local = SocketAddr::new(entry.local, entry.port);
        let peer = parse_peer(response).filter(|peer| peers.contains(&peer.ip()))?;
        let is_connecting = entry.state == SYN_SENT;
        Some(((local, peer), HalfOpen { reply: (peer, local), is_connecting }))
    })
}

/// Aborts those connections, if the kernel has `CONFIG_INET_DIAG_DESTROY`.
pub fn abort_waiting_for(peers: &BTreeSet<IpAddr>) -> io::Result<()> {
    let requests = list(WAITING_STATES, |response| {
        parse_peer(response).filter(|peer| peers.contains(&peer.ip()))?;
        let mut bytes = request(*response.first()?, WAITING_STATES);
        bytes[8..].copy_from_slice(response.get(SOCKET_ID)?);
        Some(Message::new(DESTROY, 0, &bytes))
    })?;

    let mut socket = NetlinkSocket::open(libc::NETLINK_SOCK_DIAG)?;
    for message in requests {
        // The socket may also have been closed in the meantime.
        if let Err(error) = socket.request(message) {
            tracing::debug!(%error, "cannot abort a connection");
        }
    }
    Ok(())
}

fn list<T>(states: u32, read: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let mut socket = NetlinkSocket::open(libc::NETLINK_SOCK_DIAG)?;
    let mut all = Vec::new();
    for family in [V4, V6] {
        RequestKind::SocketDump.record();
        let answers = socket.dump(Message::new(BY_FAMILY, 0, &request(family, states)))?;
        all.extend(answers.iter().filter_map(|response| read(response)));
    }
    Ok(all)
}

fn open_among(all: &[Entry], addresses: &BTreeSet<IpAddr>) -> usize {
    let served: BTreeSet<u16> =
        all.iter().filter(|entry| entry.state == LISTEN).map(|entry| entry.port).collect();
    let is_one = |entry: &&Entry| {
        served.contains(&entry.port) && addresses.contains(&entry.local) && entry.is_open()
    };
    all.iter().filter(is_one).count()
}

/// Builds a `struct inet_diag_req_v2` for all sockets in these states.
fn request(family: u8, states: u32) -> [u8; 56] {
    let mut bytes = [0; 56];
    bytes[..3].copy_from_slice(&[family, libc::IPPROTO_TCP as u8, WITH_INFO]);
    bytes[4..8].copy_from_slice(&states.to_ne_bytes());
    bytes
}

/// Parses a `struct inet_diag_msg`, and the `struct tcp_info` after it.
fn parse(response: &[u8]) -> Option<Entry> {
    let family = *response.first()?;
    let state = *response.get(1)?;
    let address = response.get(8..24)?;
    let address = if family == V4 { &address[..4] } else { address };
    let port = u16::from_be_bytes(*response.get(4..)?.first_chunk()?);
    let number = |at: usize| Some(u32::from_ne_bytes(*response.get(at..)?.first_chunk()?));
    let info = response.get(72..).and_then(|rest| attribute(rest, INFO)).unwrap_or_default();
    let field = |at: usize| {
        let bytes = info.get(at..).and_then(|bytes| bytes.first_chunk().copied());
        bytes.map_or(0, u32::from_ne_bytes)
    };
    Some(Entry {
        state,
        // An IPv6 socket also accepts IPv4 connections.
        local: parse_ip(address)?.to_canonical(),
        port,
        owned: number(68)? != 0,
        unsent: number(60)?,
        idle_ms: field(LAST_DATA_SENT).min(field(LAST_ACK_RECEIVED)),
        sent_ms: (field(DATA_SEGMENTS_OUT) > 0).then(|| field(LAST_DATA_SENT)),
        received_ms: (field(DATA_SEGMENTS_IN) > 0).then(|| field(LAST_DATA_RECEIVED)),
    })
}

fn parse_peer(response: &[u8]) -> Option<SocketAddr> {
    let address = response.get(24..40)?;
    let address = if *response.first()? == V4 { &address[..4] } else { address };
    let port = u16::from_be_bytes(*response.get(6..)?.first_chunk()?);
    Some(SocketAddr::new(parse_ip(address)?.to_canonical(), port))
}

const BY_FAMILY: u16 = 20;
const DESTROY: u16 = 21;
const SOCKET_ID: Range<usize> = 4..52;
const INFO: u16 = 2;
const WITH_INFO: u8 = 1 << (INFO - 1);
const LAST_DATA_SENT: usize = 44;
const LAST_DATA_RECEIVED: usize = 52;
const LAST_ACK_RECEIVED: usize = 56;
const DATA_SEGMENTS_IN: usize = 152;
const DATA_SEGMENTS_OUT: usize = 156;

const ESTABLISHED: u8 = 1;
const SYN_SENT: u8 = 2;
const SYN_RECEIVED: u8 = 3;
const FIN_WAIT_1: u8 = 4;
const FIN_WAIT_2: u8 = 5;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const LISTEN: u8 = 10;
const CLOSING: u8 = 11;
const STATES: u32 = 1 << ESTABLISHED
    | 1 << SYN_RECEIVED
    | 1 << FIN_WAIT_1
    | 1 << FIN_WAIT_2
    | 1 << CLOSE_WAIT
    | 1 << LAST_ACK
    | 1 << LISTEN
    | 1 << CLOSING;
const WAITING_STATES: u32 = 1 << ESTABLISHED | 1 << SYN_SENT | 1 << FIN_WAIT_1 | 1 << FIN_WAIT_2;

/// A response counts as complete after a pause of this length.
const RESPONSE_PAUSE_MILLIS: u32 = 300;

const CLOSE_WAIT_MILLIS: u32 = crate::connection_limits::HALF_CLOSED_DRAIN_SECONDS * 1_000;

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;
    use crate::netns::in_new;
    use crate::route::{RouteSocket, set_up};

    fn entry(state: u8, port: u16) -> Entry {
        let local = [10, 0, 0, 1].into();
        Entry {
            state,
            local,
            port,
            owned: true,
            unsent: 0,
            idle_ms: 0,
            sent_ms: None,
            received_ms: None,
        }
    }

    #[test]
    fn only_an_unfinished_earlier_request_keeps_a_connection_busy() {
        for (what, sent_ms, received_ms, is_busy) in [
            ("unused", None, None, false),
            ("idle in a pool", Some(5_000), Some(5_010), false),
            ("a later query", Some(20), Some(5), false),
            ("a slow first request", None, Some(2_000), true),
            ("an upload", Some(5_000), Some(5), true),
            ("a download", Some(5), Some(2_000), true),
        ] {
            let entry = Entry { sent_ms, received_ms, ..entry(ESTABLISHED, 80) };
            assert_eq!(entry.is_busy_for(1_000), is_busy, "{what}");
        }
    }

    #[test]
    fn a_finished_connection_is_not_open() {
        let open = |entries: &[Entry]| open_among(entries, &[[10, 0, 0, 1].into()].into());
        assert_eq!(open(&[entry(LISTEN, 80), entry(ESTABLISHED, 80), entry(LAST_ACK, 80)]), 2);
        assert_eq!(open(&[entry(LISTEN, 80), entry(ESTABLISHED, 4000)]), 0, "its own");
        let elsewhere = Entry { local: [10, 0, 0, 2].into(), ..entry(ESTABLISHED, 80) };
        assert_eq!(open(&[entry(LISTEN, 80), elsewhere]), 0);
        let silent = |unsent| Entry { unsent, idle_ms: CLOSE_WAIT_MILLIS, ..entry(CLOSE_WAIT, 80) };
        assert_eq!(open(&[entry(LISTEN, 80), entry(CLOSE_WAIT, 80), silent(1)]), 2);
        assert_eq!(open(&[entry(LISTEN, 80), silent(0)]), 0, "forgotten");
        let left = Entry { owned: false, ..entry(FIN_WAIT_2, 80) };
        assert_eq!(open(&[entry(LISTEN, 80), entry(FIN_WAIT_2, 80), left]), 1);
    }

    #[test]
    fn both_families_are_queried() {
        in_new(|| {
            RouteSocket::open()?.request(set_up(1))?;
            let loopback = |text: &str| BTreeSet::from([text.parse::<IpAddr>().unwrap()]);
            // It listens for both families.
            let server = TcpListener::bind("[::]:80")?;
            assert_eq!(open_to(&loopback("127.0.0.1"))?, 0);
            let mut over_v4 = TcpStream::connect("127.0.0.1:80")?;
            let (mut taken, _) = server.accept()?;
            let _over_v6 = TcpStream::connect("[::1]:80")?;
            let _both = server.accept()?;
            assert_eq!(open_to(&loopback("127.0.0.1"))?, 1);
            assert_eq!(open_to(&loopback("::1"))?, 1);
            assert_eq!(listeners()?, [server.local_addr()?]);
            // Only one side has closed, so the response may still come.
            over_v4.write_all(b"question")?;
            over_v4.shutdown(Shutdown::Write)?;
            assert_eq!(open_to(&loopback("127.0.0.1"))?, 1);
            taken.write_all(b"answer")?;
            drop(taken);
            drop(over_v4);
            assert_eq!(open_to(&loopback("127.0.0.1"))?, 0);
            Ok(())
        })
        .unwrap();
    }
}
