//! Lists and deletes the conntrack entries that lead to a given backend address.
//!
//! A TCP connection is deleted only if its backend is gone for good.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use crate::connection_limits::{
    HALF_CLOSED_DRAIN_SECONDS, HALF_CLOSED_SECONDS, UNACKNOWLEDGED_SECONDS,
};
use crate::netlink::{Message, NetlinkSocket, Response, attribute};
use crate::request_counts::RequestKind;
use crate::route::{family_of, octets, parse_ip};
use crate::tcp_reset::{HalfOpen, Tuple};

/// One tracked connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The source of the replies, which is the backend that it was balanced to.
    pub server: IpAddr,
    /// The kernel's number for the TCP state.
    pub state: Option<u8>,
    /// The time until it expires.
    pub seconds: u32,
    /// The tuple of its original direction, as the kernel encodes it.
    original: Vec<u8>,
    reply: Option<Tuple>,
    has_server_closed: bool,
    zone: Option<Vec<u8>>,
}

impl Connection {
    /// Returns `true` if either side may still send.
    pub fn is_open(&self) -> bool {
        !matches!(self.state, Some(LAST_ACK | TIME_WAIT | CLOSE) | None)
    }

    /// Returns `true` if a drain has to wait for it.
    pub fn is_in_use(&self) -> bool {
        // Each packet restarts the timeout, with the shorter one if data is in flight.
        let is_in_flight = self.seconds <= UNACKNOWLEDGED_SECONDS;
        let timeout = if is_in_flight { UNACKNOWLEDGED_SECONDS } else { HALF_CLOSED_SECONDS };
        let idle_seconds = timeout.saturating_sub(self.seconds);
        let is_forgotten =
            self.state == Some(CLOSE_WAIT) && idle_seconds >= HALF_CLOSED_DRAIN_SECONDS;
        self.is_open() && !is_forgotten
    }

    /// Describes the connection for a reset, unless the client already knows that it has ended.
    pub fn half_open(&self) -> Option<(Tuple, HalfOpen)> {
        let reply = self.reply.filter(|_| self.is_open() && !self.has_server_closed)?;
        let is_connecting = self.state == Some(SYN_SENT);
        Some((parse_tuple(&self.original)?, HalfOpen { reply, is_connecting }))
    }

    /// Returns the port that the client sent to, before any translation.
    pub fn destination_port(&self) -> Option<u16> {
        let port = attribute(attribute(&self.original, TUPLE_PROTOCOL)?, DESTINATION_PORT)?;
        port.first_chunk().copied().map(u16::from_be_bytes)
    }
}

/// How full a namespace's table is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableUsage {
    pub entries: u32,
    /// Zero means no limit.
    pub limit: u32,
}

/// This is cheap, while every listing walks the whole conntrack table.
pub fn usage(socket: &mut NetlinkSocket) -> io::Result<TableUsage> {
    let response = socket.query(message(GET_STATISTICS, 0))?;
    let number =
        |kind: u16| Some(u32::from_be_bytes(*attribute(response.get(4..)?, kind)?.first_chunk()?));
    let entries = number(GLOBAL_ENTRIES).ok_or(io::ErrorKind::InvalidData)?;
    Ok(TableUsage { entries, limit: number(GLOBAL_ENTRIES_MAX).unwrap_or_default() })
}

/// Returns `true` if no connection is tracked here.
pub fn is_empty(socket: &mut NetlinkSocket) -> io::Result<bool> {
    Ok(usage(socket)?.entries == 0)
}

/// Lists the TCP connections that were balanced to these addresses.
pub fn tcp_to(
    socket: &mut NetlinkSocket,
    addresses: &BTreeSet<IpAddr>,
) -> io::Result<Vec<Connection>> {
    connections_to(socket, TCP, addresses)
}

/// Deletes the UDP flows to `servers`, so that their next datagram is balanced again, and the flows
/// that `clients` have opened. They are listed and deleted one by one, because kernels before 6.9
/// cannot delete by filter.
pub fn delete_udp_flows(
    socket: &mut NetlinkSocket,
    servers: &BTreeSet<IpAddr>,
    clients: &BTreeSet<IpAddr>,
) -> io::Result<()> {
    let is_opened = |flow: &Connection| {
        parse_tuple(&flow.original).is_some_and(|(source, _)| clients.contains(&source.ip()))
    };
    let all = dump_families(socket, UDP, &(servers | clients))?;
    let flows = all.iter().filter_map(|response| parse(response));
    let flows = flows.filter(|flow| servers.contains(&flow.server) || is_opened(flow)).collect();

    delete(socket, flows)
}

/// Deletes the UDP flows that were sent to one of `ports` and ended at one of these addresses.
pub fn delete_udp_flows_on(
    socket: &mut NetlinkSocket,
    addresses: &BTreeSet<IpAddr>,
    ports: &BTreeSet<u16>,
) -> io::Result<()> {
    let mut flows = connections_to(socket, UDP, addresses)?;
    flows.retain(|flow| flow.destination_port().is_some_and(|port| ports.contains(&port)));
    delete(socket, flows)
}

pub fn delete(socket: &mut NetlinkSocket, flows: Vec<Connection>) -> io::Result<()> {
    for flow in flows {
        let item = message(DELETE, family_of(flow.server))
            .nested(TUPLE_ORIGINAL, |tuple| tuple.raw(&flow.original));
        ignore_missing(socket.request(match &flow.zone {
            Some(zone) => item.bytes(ZONE, zone),
            None => item,
        }))?;
    }
    Ok(())
}

fn connections_to(
    socket: &mut NetlinkSocket,
    protocol: u8,
    addresses: &BTreeSet<IpAddr>,
) -> io::Result<Vec<Connection>> {
    // Some kernels leave out the very entries that a filter for an IPv6 address should match.
    let filtered_max = if protocol == TCP { FILTERED_TCP_MAX } else { 1 };
    let (filtered, others): (BTreeSet<IpAddr>, _) =
        addresses.iter().partition(|address| address.is_ipv4() && addresses.len() <= filtered_max);

    let mut answers = dump_families(socket, protocol, &others)?;
    for address in filtered {
        answers.extend(dump(socket, family_of(address), protocol, Some(address))?);
    }
    let all = answers.iter().filter_map(|response| parse(response));
    Ok(all.filter(|connection| addresses.contains(&connection.server)).collect())
}

/// Lists all connections of a protocol in the families of these addresses.
fn dump_families(
    socket: &mut NetlinkSocket,
    protocol: u8,
    addresses: &BTreeSet<IpAddr>,
) -> io::Result<Vec<Response>> {
    let families: BTreeSet<u8> = addresses.iter().map(|address| family_of(*address)).collect();
    let mut responses = Vec::new();
    for family in families {
        responses.extend(dump(socket, family, protocol, None)?);
    }
    Ok(responses)
}

fn dump(
    socket: &mut NetlinkSocket,
    family: u8,
    protocol: u8,
    address: Option<IpAddr>,
) -> io::Result<Vec<Response>> {
    RequestKind::ConntrackDump.record();
    socket.dump(filtered(message(GET, family), protocol, address))
}

/// Adds a filter for one protocol and one IPv4 address.
fn filtered(message: Message, protocol: u8, address: Option<IpAddr>) -> Message {
    let flags = if address.is_some() { BY_SOURCE | BY_PROTOCOL } else { BY_PROTOCOL };
    let message = message.nested(TUPLE_REPLY, |tuple| {
        let tuple = match address {
            Some(address) => tuple.nested(TUPLE_IP, |ip| ip.bytes(SOURCE_V4, &octets(address))),
            None => tuple,
        };
        tuple.nested(TUPLE_PROTOCOL, |data| data.bytes(1, &[protocol]))
    });
    message.nested(FILTER, |filter| {
        filter.bytes(FILTER_ORIGINAL, &0u32.to_ne_bytes()).bytes(FILTER_REPLY, &flags.to_ne_bytes())
    })
}

/// The version field tells the kernel to honour the family.
fn message(kind: u16, family: u8) -> Message {
    Message::new(SUBSYSTEM << 8 | kind, 0, &[family, 1, 0, 0])
}

fn parse(response: &[u8]) -> Option<Connection> {
    let rest = response.get(4..)?;
    let ip = attribute(attribute(rest, TUPLE_REPLY)?, TUPLE_IP)?;
    let server = attribute(ip, SOURCE_V4).or_else(|| attribute(ip, SOURCE_V6))?;
    let tcp = attribute(rest, PROTOCOL_INFO).and_then(|info| attribute(info, 1));
    let seconds = attribute(rest, TIMEOUT).and_then(|bytes| bytes.first_chunk().copied());
    let flags = tcp.and_then(|tcp| attribute(tcp, TCP_FLAGS_REPLY)?.first());
    Some(Connection {
        server: parse_ip(server)?,
        state: tcp.and_then(|tcp| attribute(tcp, 1)).and_then(|bytes| bytes.first().copied()),
        seconds: seconds.map_or(0, u32::from_be_bytes),
        original: attribute(rest, TUPLE_ORIGINAL)?.to_vec(),
        reply: attribute(rest, TUPLE_REPLY).and_then(parse_tuple),
        has_server_closed: flags.is_some_and(|flags| flags & SENT_FIRST_FIN != 0),
        zone: attribute(rest, ZONE).map(<[u8]>::to_vec),
    })
}

fn parse_tuple(tuple: &[u8]) -> Option<Tuple> {
    let ip = attribute(tuple, TUPLE_IP)?;
    let ports = attribute(tuple, TUPLE_PROTOCOL)?;
    let end = |v4, v6, port| {
        let address = parse_ip(attribute(ip, v4).or_else(|| attribute(ip, v6))?)?;
        Some(SocketAddr::new(address, u16::from_be_bytes(*attribute(ports, port)?.first_chunk()?)))
    };
    let source = end(SOURCE_V4, SOURCE_V6, SOURCE_PORT)?;
    Some((source, end(DESTINATION_V4, DESTINATION_V6, DESTINATION_PORT)?))
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Each filtered listing walks the whole table, so for more addresses one unfiltered listing is
/// cheaper. UDP flows are so few that this is already the case for two addresses.
const FILTERED_TCP_MAX: usize = 8;

const SUBSYSTEM: u16 = 1;
const GET: u16 = 1;
const DELETE: u16 = 2;
const GET_STATISTICS: u16 = 5;
const GLOBAL_ENTRIES: u16 = 1;
const GLOBAL_ENTRIES_MAX: u16 = 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const PROTOCOL_INFO: u16 = 4;
const TIMEOUT: u16 = 7;
const ZONE: u16 = 18;
const FILTER: u16 = 25;
const FILTER_ORIGINAL: u16 = 1;
const FILTER_REPLY: u16 = 2;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
const SOURCE_V4: u16 = 1;
const SOURCE_V6: u16 = 3;
const DESTINATION_V4: u16 = 2;
const DESTINATION_V6: u16 = 4;
const TCP_FLAGS_REPLY: u16 = 5;
const SENT_FIRST_FIN: u8 = 0x04;
const BY_SOURCE: u32 = 1;
const BY_PROTOCOL: u32 = 1 << 3;
const TCP: u8 = libc::IPPROTO_TCP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;
const SYN_SENT: u8 = 1;
const CLOSE_WAIT: u8 = 5;
const LAST_ACK: u8 = 6;
const TIME_WAIT: u8 = 7;
const CLOSE: u8 = 8;
