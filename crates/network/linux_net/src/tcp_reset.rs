//! Resets TCP connections on behalf of a dead end, from the namespace that routes them.
//!
//! The surviving end accepts a reset only with the exact sequence number that it expects, and it
//! may be idle or minutes into its retransmission back-off. But it responds to an unexpected SYN at
//! once, with an acknowledgment that has this number (RFC 5961, section 4). Conntrack translates
//! these packets like the dead end's own, so this also works for clients outside the cluster.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{FromRawFd, OwnedFd};
use std::time::{Duration, Instant};

use crate::netlink::set_option;
use crate::route::{octets, parse_ip};

/// A packet's source and destination.
pub type Tuple = (SocketAddr, SocketAddr);

/// Connections, by the tuple that the surviving end's packets arrive with.
pub type HalfOpenConnections = BTreeMap<Tuple, HalfOpen>;

/// A connection whose one end is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HalfOpen {
    /// The tuple of the dead end's packets, before any translation.
    pub reply: Tuple,
    /// The surviving end is still waiting for a response to its SYN.
    pub is_connecting: bool,
}

/// Resets the connections, and leaves only those whose surviving end didn't respond.
pub fn reset(pending: &mut HalfOpenConnections) -> io::Result<()> {
    let deadline = Instant::now() + TIME_MAX;
    let sender = SegmentSender::open()?;

    for patience in PATIENCE {
        let keys: Vec<Tuple> = pending.keys().copied().collect();
        for batch in keys.chunks(BATCH_MAX).take_while(|_| Instant::now() < deadline) {
            reset_batch(&sender, batch, pending, patience)?;
        }
    }
    Ok(())
}

/// Makes the surviving ends send an acknowledgment to whoever has the other address now. That host
/// ignores it if the connection is its own, and responds with a reset otherwise.
pub fn provoke_acknowledgments(connections: &HalfOpenConnections) -> io::Result<()> {
    let sender = SegmentSender::open()?;
    // An end that is still connecting repeats its SYN anyway.
    for connection in connections.values().filter(|it| !it.is_connecting) {
        sender.send(connection.reply, 0, SYN | ACK);
    }
    Ok(())
}

fn reset_batch(
    sender: &SegmentSender,
    batch: &[Tuple],
    pending: &mut HalfOpenConnections,
    patience: Duration,
) -> io::Result<()> {
    let capture = open_capture(batch)?;
    for connection in batch.iter().filter_map(|key| pending.get(key)) {
        // Conntrack doesn't translate a server's bare SYN once a connection is established. Before
        // that, the client takes it for a simultaneous open, which it acknowledges too.
        let flags = if connection.is_connecting { SYN } else { SYN | ACK };
        sender.send(connection.reply, 0, flags);
    }

    let until = Instant::now() + patience;
    let mut packet = [0; CAPTURED_BYTES];
    while Instant::now() < until && batch.iter().any(|key| pending.contains_key(key)) {
        // A timeout, a signal or a link that goes down is no reason to give up.
        let Ok(length) = capture.recv(&mut packet) else { continue };
        if let Some((key, expected)) = parse_acknowledgment(&packet[..length])
            && let Some(connection) = pending.remove(&key)
        {
            sender.send(connection.reply, expected, RST);
        }
    }
    Ok(())
}

/// Raw sockets, for which `UdpSocket` has all the calls that are needed.
struct SegmentSender {
    v4: UdpSocket,
    v6: Option<UdpSocket>,
}

impl SegmentSender {
    fn open() -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_NONBLOCK;
        let open = |family| open_socket(family, kind, libc::IPPROTO_RAW).map(UdpSocket::from);
        let v6 = crate::sysctl::kernel_has_ipv6().then(|| open(libc::AF_INET6)).transpose()?;
        Ok(Self { v4: open(libc::AF_INET)?, v6 })
    }

    fn send(&self, tuple: Tuple, sequence: u32, flags: u8) {
        let to = tuple.1.ip();
        let socket = if to.is_ipv4() { Some(&self.v4) } else { self.v6.as_ref() };
        let Some(socket) = socket else { return };
        if let Err(error) = socket.send_to(&segment(tuple, sequence, flags), (to, 0)) {
            tracing::debug!(%to, %error, "cannot reach the surviving end of a connection");
        }
    }
}

/// Captures the packets from the batch's source ports, on all links. The kernel filters them,
/// because the namespace may carry far more traffic than this thread can read.
fn open_capture(batch: &[Tuple]) -> io::Result<UdpSocket> {
    use libc::{BPF_ABS, BPF_B, BPF_H, BPF_JA, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};

    let step = |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut steps = vec![
        step(BPF_LD | BPF_B | BPF_ABS, 0, 0),
        step(BPF_JMP | BPF_JEQ, V4_START.into(), 2),
        step(BPF_LD | BPF_H | BPF_ABS, V4_BYTES as u32, 0),
        step(BPF_JMP | BPF_JA, 1, 0),
        step(BPF_LD | BPF_H | BPF_ABS, V6_BYTES as u32, 0),
    ];
    for (source, _) in batch {
        steps.push(step(BPF_JMP | BPF_JEQ, source.port().into(), 1));
        steps.push(step(BPF_RET, CAPTURED_BYTES as u32, 0));
    }
    steps.push(step(BPF_RET, 0, 0));

    let protocol = (libc::ETH_P_ALL as u16).to_be();
    let fd = open_socket(libc::AF_PACKET, libc::SOCK_DGRAM, protocol.into())?;
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    set_option(&fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
    // Inside a user namespace this is denied, and later rounds make up for the dropped packets.
    let _ = set_option(&fd, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &RECEIVE_BYTES);

    let socket = UdpSocket::from(fd);
    socket.set_read_timeout(Some(PATIENCE[0]))?;
    Ok(socket)
}

pub(crate) fn open_socket(family: i32, kind: i32, protocol: i32) -> io::Result<OwnedFd> {
    // SAFETY: socket takes no pointers.
    let fd = unsafe { libc::socket(family, kind | libc::SOCK_CLOEXEC, protocol) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns a TCP packet's tuple, and the sequence number that its sender expects next.
fn parse_acknowledgment(packet: &[u8]) -> Option<(Tuple, u32)> {
    let (protocol, addresses, tcp) = match *packet.first()? {
        V4_START => (packet.get(9)?, packet.get(12..V4_BYTES)?, packet.get(V4_BYTES..)?),
        V6_START..=0x6f => (packet.get(6)?, packet.get(8..V6_BYTES)?, packet.get(V6_BYTES..)?),
        _ => return None,
    };
    let tcp: &[u8; TCP_BYTES as usize] = tcp.first_chunk()?;
    if *protocol != TCP || tcp[13] & ACK == 0 {
        return None;
    }

    let (source, destination) = addresses.split_at(addresses.len() / 2);
    let source = (parse_ip(source)?, u16::from_be_bytes([tcp[0], tcp[1]]));
    let destination = (parse_ip(destination)?, u16::from_be_bytes([tcp[2], tcp[3]]));
    Some(((source.into(), destination.into()), u32::from_be_bytes(*tcp[8..].first_chunk()?)))
}

/// Builds an IP packet with an empty TCP segment. The kernel adds IPv4's length and checksum.
fn segment((from, to): Tuple, sequence: u32, flags: u8) -> Vec<u8> {
    let mut tcp = [0; TCP_BYTES as usize];
    tcp[..2].copy_from_slice(&from.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&to.port().to_be_bytes());
    tcp[4..8].copy_from_slice(&sequence.to_be_bytes());
    tcp[12..16].copy_from_slice(&[(TCP_BYTES / 4) << 4, flags, 0xff, 0xff]);

    let addresses = [octets(from.ip()), octets(to.ip())].concat();
    let sum = checksum(&[&addresses[..], &[0, TCP, 0, TCP_BYTES], &tcp].concat());
    tcp[16..18].copy_from_slice(&sum.to_be_bytes());

    let header: &[u8] = match from {
        SocketAddr::V4(_) => &[V4_START, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, TCP, 0, 0],
        SocketAddr::V6(_) => &[V6_START, 0, 0, 0, 0, TCP_BYTES, TCP, HOP_LIMIT],
    };
    [header, &addresses, &tcp].concat()
}

pub(crate) fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word)));
    let fold = |sum: u32| (sum & 0xffff) + (sum >> 16);
    !(fold(fold(words.sum())) as u16)
}

/// How long each round waits for responses. Linux responds at most twice a second per connection.
const PATIENCE: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(500), Duration::from_secs(1)];
/// Clients that never respond must not hold up the resets for the next lost task.
const TIME_MAX: Duration = Duration::from_secs(10);
/// The filter for this many ports fits into the 20 KiB that older kernels allow a socket.
const BATCH_MAX: usize = 400;
const RECEIVE_BYTES: libc::c_int = 2 << 20;

/// The first byte of an IPv4 header without options, and of an IPv6 header.
const V4_START: u8 = 0x45;
const V6_START: u8 = 0x60;
const V4_BYTES: usize = 20;
const V6_BYTES: usize = 40;
const TCP_BYTES: u8 = 20;
const CAPTURED_BYTES: usize = V6_BYTES + TCP_BYTES as usize;
const HOP_LIMIT: u8 = 64;
const TCP: u8 = libc::IPPROTO_TCP as u8;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
