//! The receive path: reads from the socket, decrypts, checks addresses, merges packets and writes
//! them to the device.
//!
//! It also answers handshakes. Until a datagram has been authenticated, it is used only to find the
//! peer that it may be from. No state is kept for a sender that is not a peer.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::{Packet, Tunn, TunnResult};
use traversal::Route;
use traversal::datagram::{HEADER_BYTES, Header};

use crate::batch::SendBatch;
use crate::coalesce::Coalescer;
use crate::counters::DropCause;
use crate::engine::Shared;
use crate::far::FarPaths;
use crate::far::routes::virtual_address;
use crate::key::PublicKey;
use crate::peer::{Peer, PeerState};
use crate::peer_table::{CachedPeerTable, PeerTable};
use crate::split::IP4_HEADER;
use crate::transmit::DATA;
use crate::udp::ReceiveBuffers;

/// The receiving side of the tunnel.
pub(crate) struct Inbound<'a> {
    view: CachedPeerTable,
    inbox: ReceiveBuffers,
    receiver: Receiver<'a>,
    messages: u64,
}

impl<'a> Inbound<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        let coalescer = Coalescer::new(shared.tun.offload());
        let receiver = Receiver { shared, coalescer, answers: SendBatch::new() };
        let view = CachedPeerTable::new(&shared.tables);
        Self { view, inbox: ReceiveBuffers::new(), receiver, messages: 0 }
    }

    /// The number of messages of any kind received so far.
    pub(crate) fn messages(&self) -> u64 {
        self.messages
    }

    /// Processes a bounded number of messages, and returns whether more may be waiting. Messages
    /// that arrive meanwhile are merged too, so the device gets fewer and larger packets. An error
    /// means that the socket is gone.
    pub(crate) fn step(&mut self) -> io::Result<bool> {
        let shared = self.receiver.shared;
        let enough = self.messages + MESSAGES_MAX;
        let more = loop {
            match self.inbox.receive(&shared.socket) {
                Ok(count) => self.process(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(false),
                Err(error) if is_transient(&error) => break Ok(true),
                Err(error) => break Err(error),
            }
            if self.messages >= enough {
                break Ok(true);
            }
        };
        self.receiver.flush();
        more
    }

    fn process(&mut self, count: usize) {
        let table = self.view.table(&self.receiver.shared.tables);
        for at in 0..count {
            let (bytes, size, from) = self.inbox.get(at);
            self.messages += bytes.len().div_ceil(size) as u64;
            match &self.receiver.shared.far {
                Some(far) => self.receiver.process_far(far, table, bytes, size, from),
                None => self.receiver.process(table, bytes, size, from),
            }
        }
    }
}

/// Returns `true` for an interrupted call, or an ICMP error about an earlier datagram.
fn is_transient(error: &io::Error) -> bool {
    let passing =
        [libc::EINTR, libc::ECONNREFUSED, libc::EHOSTUNREACH, libc::ENETUNREACH, libc::ENOMEM];
    error.raw_os_error().is_some_and(|number| passing.contains(&number))
}

struct Receiver<'a> {
    shared: &'a Shared,
    coalescer: Coalescer,
    answers: SendBatch,
}

impl Receiver<'_> {
    /// Processes equally sized datagrams from one sender. Consecutive data messages of one session
    /// are handled together.
    fn process(&mut self, table: &PeerTable, bytes: &[u8], size: usize, from: SocketAddr) {
        let mut rest = bytes;
        while !rest.is_empty() {
            let first = &rest[..size.min(rest.len())];
            let run = match session_of(first) {
                Some(session) => {
                    let same = |item: &&[u8]| session_of(item) == Some(session);
                    let run: usize = rest.chunks(size).take_while(same).map(<[u8]>::len).sum();
                    self.handle_data(table, session, &rest[..run], size, from);
                    run
                }
                None => {
                    self.handle_control(table, first, from);
                    first.len()
                }
            };
            rest = &rest[run..];
        }
    }

    /// Sorts out the datagrams for relays and for finding paths.
    fn process_far(
        &mut self,
        far: &FarPaths,
        table: &PeerTable,
        bytes: &[u8],
        size: usize,
        from: SocketAddr,
    ) {
        let shared = self.shared;
        let mut rest = bytes;
        while !rest.is_empty() {
            let header = Header::parse(&rest[..size.min(rest.len())]);
            let alike = rest.chunks(size).take_while(|datagram| Header::parse(datagram) == header);
            let run;
            (run, rest) = rest.split_at(alike.map(<[u8]>::len).sum());
            match header {
                None => self.process(table, run, size, from),
                Some(Header::Forward(to)) => far.forward(shared, to, run, size, from),
                Some(Header::Stream(to)) => far.add_stream(shared, to, from),
                Some(Header::Control(sender)) => {
                    run.chunks(size)
                        .for_each(|it| far.receive(shared, sender, it, Route::Direct(from)));
                }
                Some(Header::Relayed(sender)) => {
                    let Some(relay) = far.routes.read().sender(from) else {
                        shared.counters.count_drop(DropCause::UnknownPeer);
                        continue;
                    };
                    for inner in run.chunks(size).map(|datagram| &datagram[HEADER_BYTES..]) {
                        match Header::parse(inner) == Some(Header::Control(sender)) {
                            true => far.receive(shared, sender, inner, Route::Relay(relay)),
                            false => {
                                self.process(table, inner, inner.len(), virtual_address(sender))
                            }
                        }
                    }
                }
            }
        }
    }

    fn flush(&mut self) {
        let shared = self.shared;
        self.coalescer.flush(&mut |frame| shared.deliver(frame));
        self.answers.send(&shared.socket, &shared.counters);
    }

    fn handle_data(
        &mut self,
        table: &PeerTable,
        session: u32,
        bytes: &[u8],
        size: usize,
        from: SocketAddr,
    ) {
        let shared = self.shared;
        let Some(peer) = table.by_receiver(session) else {
            let count = bytes.chunks(size).count() as u64;
            return shared.counters.count_drops(DropCause::UnknownPeer, count);
        };
        let mut state = peer.state();
        let mut packets = 0;
        let mut all = 0;
        let mut authentic = false;
        for message in bytes.chunks(size) {
            let Some(tunn) = state.tunn() else { break };
            let open = |place: &mut [u8]| {
                let opened = decrypt(shared, peer, tunn, message, from.ip(), place);
                authentic |= opened.is_some();
                let length = opened.filter(|length| *length > 0)?;
                packets += 1;
                all += length as u64;
                Some(length)
            };
            self.coalescer.receive(message.len(), open, &mut |frame| shared.deliver(frame));
        }
        shared.counters.received(packets, all);
        peer.counters.received(packets, all);
        if authentic {
            state.learn_endpoint(from);
            if state.has_parked() && state.has_session() {
                self.send_parked(peer, &mut state, from);
            }
        }
    }

    fn handle_control(&mut self, table: &PeerTable, message: &[u8], from: SocketAddr) {
        let index = |at: usize| {
            let bytes = message.get(at..at + 4)?.try_into().ok()?;
            Some(u32::from_le_bytes(bytes))
        };
        let receiver = match Tunn::parse_incoming_packet(message) {
            Ok(Packet::HandshakeInit(_)) => return self.handle_initiation(table, message, from),
            Ok(Packet::HandshakeResponse(_)) => index(8),
            Ok(Packet::PacketCookieReply(_)) => index(4),
            _ => return self.shared.counters.count_drop(DropCause::Garbage),
        };
        match receiver.and_then(|receiver| table.by_receiver(receiver)) {
            Some(peer) => self.handle_handshake(&Arc::clone(peer), message, from),
            None => self.shared.counters.count_drop(DropCause::UnknownPeer),
        }
    }

    /// Identifies the peer that wants a session.
    fn handle_initiation(&mut self, table: &PeerTable, message: &[u8], from: SocketAddr) {
        let shared = self.shared;
        let mut cookie = [0; COOKIE_MAX];
        let checked = shared.limiter.verify_packet(Some(from.ip()), message, &mut cookie);
        let initiation = match checked {
            Ok(Packet::HandshakeInit(initiation)) => initiation,
            Err(TunnResult::WriteToNetwork(reply)) => return self.send_cookie(reply, from),
            Ok(_) => return shared.counters.count_drop(DropCause::Garbage),
            Err(_) => return shared.counters.count_drop(DropCause::WrongKey),
        };
        let Ok(half) = parse_handshake_anon(&shared.secret, &shared.public, &initiation) else {
            return shared.counters.count_drop(DropCause::Forged);
        };
        match table.by_key(&PublicKey::from_bytes(half.peer_static_public)) {
            Some(peer) => self.handle_handshake(&Arc::clone(peer), message, from),
            None => shared.counters.count_drop(DropCause::UnknownPeer),
        }
    }

    /// Handles a handshake message of a known peer.
    fn handle_handshake(&mut self, peer: &Arc<Peer>, message: &[u8], from: SocketAddr) {
        let shared = self.shared;
        let mut state = peer.state();
        let Some(tunn) = state.tunn() else { return };
        let room = self.answers.reserve(COOKIE_MAX, &shared.socket, &shared.counters);
        match tunn.decapsulate(Some(from.ip()), message, room) {
            TunnResult::WriteToNetwork(reply) if reply[0] == COOKIE => {
                let length = reply.len();
                self.answers.add_alone(from, length);
                count_drop(shared, peer, DropCause::Limited);
            }
            TunnResult::WriteToNetwork(reply) => {
                let length = reply.len();
                self.answers.add_alone(from, length);
                state.record_handshake();
                state.learn_endpoint(from);
                if state.has_session() {
                    self.send_parked(peer, &mut state, from);
                }
            }
            TunnResult::Err(WireGuardError::WrongTai64nTimestamp) => {
                count_drop(shared, peer, DropCause::Replayed);
                self.answer_stale(&mut state, from);
            }
            TunnResult::Err(error) => count_drop(shared, peer, cause_of(&error)),
            _ => {}
        }
    }

    /// The peer's clock may have been set back while it had no session, but it still accepts our
    /// initiation.
    fn answer_stale(&mut self, state: &mut PeerState, from: SocketAddr) {
        if !state.may_answer_stale() {
            return;
        }
        let shared = self.shared;
        let room = self.answers.reserve(COOKIE_MAX, &shared.socket, &shared.counters);
        if let Some(message) = state.initiate(room) {
            let length = message.len();
            self.answers.add_alone(from, length);
        }
    }

    fn send_cookie(&mut self, reply: &[u8], from: SocketAddr) {
        let shared = self.shared;
        let room = self.answers.reserve(reply.len(), &shared.socket, &shared.counters);
        room[..reply.len()].copy_from_slice(reply);
        self.answers.add_alone(from, reply.len());
        shared.counters.count_drop(DropCause::Limited);
    }

    /// Sends the packets that were waiting for the new session.
    fn send_parked(&mut self, peer: &Arc<Peer>, state: &mut PeerState, to: SocketAddr) {
        let shared = self.shared;
        state.unpark(&shared.parking);
        let Some(tunn) = state.tunn() else { return };
        loop {
            let room = self.answers.reserve(PACKET_MAX, &shared.socket, &shared.counters);
            let TunnResult::WriteToNetwork(message) = tunn.decapsulate(None, &[], room) else {
                return;
            };
            let kind = message[0];
            let length = message.len();
            if kind != DATA {
                return self.answers.add_alone(to, length);
            }
            self.answers.add(peer, to, length);
        }
    }
}

/// Returns the receiver index of a data message.
fn session_of(message: &[u8]) -> Option<u32> {
    let head: &[u8; 8] = message.first_chunk()?;
    let is_data = head[..4] == [DATA, 0, 0, 0] && message.len() >= DATA_MIN;
    is_data.then(|| u32::from_le_bytes([head[4], head[5], head[6], head[7]]))
}

/// Decrypts and checks one packet. Returns `None` if it is not authentic, and 0 if there is nothing
/// for the device.
fn decrypt(
    shared: &Shared,
    peer: &Peer,
    tunn: &mut Tunn,
    message: &[u8],
    from: IpAddr,
    place: &mut [u8],
) -> Option<usize> {
    let dropped = |cause| {
        count_drop(shared, peer, cause);
        Some(0)
    };
    match tunn.decapsulate(Some(from), message, place) {
        TunnResult::WriteToTunnelV4(packet, source) => {
            // Use the length from the packet's own header.
            if packet.len() < IP4_HEADER {
                return dropped(DropCause::NotIp);
            }
            if source != peer.config.address {
                return dropped(DropCause::WrongSource);
            }
            if packet[16..20] != shared.address.octets() {
                return dropped(DropCause::WrongDestination);
            }
            Some(packet.len())
        }
        TunnResult::WriteToTunnelV6(..) => dropped(DropCause::WrongSource),
        // Only decrypted data is parsed as a packet.
        TunnResult::Err(WireGuardError::InvalidPacket) => dropped(DropCause::NotIp),
        TunnResult::Err(error) => {
            count_drop(shared, peer, cause_of(&error));
            None
        }
        // A keepalive.
        TunnResult::Done | TunnResult::WriteToNetwork(_) => Some(0),
    }
}

fn cause_of(error: &WireGuardError) -> DropCause {
    match error {
        WireGuardError::InvalidCounter
        | WireGuardError::DuplicateCounter
        | WireGuardError::WrongTai64nTimestamp => DropCause::Replayed,
        WireGuardError::NoCurrentSession
        | WireGuardError::WrongIndex
        | WireGuardError::UnexpectedPacket => DropCause::UnknownSession,
        WireGuardError::InvalidMac | WireGuardError::WrongKey => DropCause::WrongKey,
        WireGuardError::UnderLoad => DropCause::Limited,
        WireGuardError::InvalidAeadTag | WireGuardError::InvalidTai64nTimestamp => {
            DropCause::Forged
        }
        _ => DropCause::Garbage,
    }
}

fn count_drop(shared: &Shared, peer: &Peer, cause: DropCause) {
    shared.counters.count_drop(cause);
    peer.counters.count_drop(cause);
}

/// How many messages are processed before the other direction gets its turn, about a quarter of a
/// millisecond.
const MESSAGES_MAX: u64 = 256;
const COOKIE: u8 = 3;
/// The longest reply that is not data.
const COOKIE_MAX: usize = 148;
/// The header plus the authentication tag.
const DATA_MIN: usize = 32;
const PACKET_MAX: usize = 65_535;
