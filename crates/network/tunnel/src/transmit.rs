//! The send path: reads frames from the device, picks the peer, segments, encrypts and sends.
//!
//! Everything that is read until the device is empty is sent together, in order.

use std::io;
use std::net::Ipv4Addr;

use boringtun::noise::TunnResult;

use crate::batch::SendBatch;
use crate::counters::DropCause;
use crate::engine::Shared;
use crate::peer_table::{CachedPeerTable, PeerTable, SharedPeerTable};
use crate::split::split;

/// The sending side of the tunnel, with the packets that have been read but not sent.
pub(crate) struct Outbound {
    view: CachedPeerTable,
    batch: SendBatch,
    frame: Vec<u8>,
}

impl Outbound {
    pub(crate) fn new(tables: &SharedPeerTable) -> Self {
        Self {
            view: CachedPeerTable::new(tables),
            batch: SendBatch::new(),
            frame: vec![0; FRAME_MAX],
        }
    }

    /// Sends a bounded amount of what the device has, and returns whether it should be called
    /// again. An error means that the device is gone.
    pub(crate) fn step(&mut self, shared: &Shared) -> io::Result<bool> {
        let Self { view, batch, frame } = self;
        let table = view.table(&shared.tables);
        loop {
            match shared.tun.read(frame) {
                Ok(length) => {
                    process_frame(shared, table, &mut frame[..length], batch);
                    if batch.is_full() {
                        batch.send_complete_runs(&shared.socket, &shared.counters);
                        return Ok(true);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    batch.send(&shared.socket, &shared.counters);
                    return Ok(false);
                }
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn is_transient(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Interrupted
}

fn process_frame(shared: &Shared, table: &PeerTable, frame: &mut [u8], batch: &mut SendBatch) {
    let Some((header, packet)) = shared.tun.packet(frame) else {
        return shared.counters.count_drop(DropCause::Malformed);
    };
    let peer = destination(packet).and_then(|address| table.by_address(address));
    let Some(peer) = peer else { return shared.counters.count_drop(DropCause::NoPeer) };
    let drop = |cause| {
        shared.counters.count_drop(cause);
        peer.counters.count_drop(cause);
    };
    let mut state = peer.state();
    let Some(to) = state.endpoint else { return drop(DropCause::NoEndpoint) };
    let has_session = state.has_session();
    let mut packets = 0;
    let mut bytes = 0;
    let cut = split(&header, packet, |segment| {
        if !has_session {
            if !state.may_park(&shared.parking) {
                return drop(DropCause::NoSession);
            }
            state.park(&shared.parking);
        }
        let Some(tunn) = state.tunn() else { return drop(DropCause::NoPeer) };
        let room = batch.reserve(segment.len(), &shared.socket, &shared.counters);
        if let TunnResult::WriteToNetwork(message) = tunn.encapsulate(segment, room) {
            let kind = message[0];
            let length = message.len();
            if kind == DATA {
                batch.add(peer, to, length);
            } else {
                batch.add_alone(to, length);
            }
        }
        packets += 1;
        bytes += segment.len() as u64;
    });
    match cut {
        Ok(_) => {
            shared.counters.sent(packets, bytes);
            peer.counters.sent(packets, bytes);
        }
        Err(_) => drop(DropCause::Malformed),
    }
}

fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let address: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (packet[0] >> 4 == 4).then(|| address.into())
}

/// The type of WireGuard's data messages.
pub(crate) const DATA: u8 = 4;
/// A virtio header, an Ethernet header and the longest packet.
const FRAME_MAX: usize = 24 + 14 + 65_536;
