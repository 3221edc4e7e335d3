//! Entry points for fuzzing everything that netd parses.
//!
//! Whatever the input is, nothing may panic, and every response must be well-formed.

use std::collections::BTreeMap;
use std::time::Duration;

use hickory_proto::op::Message;
use linux_net::echo_packets::{ECHO_REQUEST, EchoPacket};
use linux_net::neighbor_frames::{NeighborFrame, NeighborFrameKind};
use tokio::time::Instant;
use types::floating_ip::{FloatingOrder, FloatingState};
use types::{NetworkId, NetworkKey, NetworkMapUpdate};

use crate::cache::{self, DnsCache};
use crate::forward::matches_query;
use crate::part::MapChange;
use crate::proto::{CHUNK_BYTES_MAX, Decoder, Reply, Request};
use crate::query::{MalformedQuery, Query, refuse_malformed};
use crate::resolve::{LookupScope, Records, Resolution, Scratch};
use crate::resolver::Transport;
use crate::tunnels::{TunnelConfig, TunnelPeer, TunnelPeerStatus, TunnelStatus, TunnelTraffic};
use crate::zones::NetworkMap;
use crate::{DnsClient, Forwarding, MapSource};

/// The DNS resolver without the process around it.
#[derive(Debug, Default)]
pub struct Resolver {
    records: Records,
    scratch: Scratch,
}

/// The result of a DNS query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Answer(Vec<u8>),
    /// The query has to be forwarded.
    Foreign,
    Nothing,
}

impl Resolver {
    /// Applies an update of the network map.
    pub fn apply(&mut self, update: &NetworkMapUpdate) {
        let network_map = &mut self.records.scopes[MapSource::Cluster as usize];
        if update.full {
            *network_map = NetworkMap::default();
        }
        assert_eq!(network_map.apply(MapChange::of(update)), 0, "what we write is read");
    }

    /// Answers a query of a container on `networks`. `by_stream` selects TCP instead of UDP.
    pub fn ask(&mut self, networks: &[NetworkId], question: &[u8], by_stream: bool) -> Outcome {
        let mut out = Vec::new();
        let query = match Query::parse(question) {
            Ok(query) => query,
            Err(MalformedQuery::Silent) => return Outcome::Nothing,
            Err(MalformedQuery::Refused { id, flags, code }) => {
                refuse_malformed(id, flags, code, &mut out);
                return Outcome::Answer(out);
            }
        };
        let via = if by_stream { Transport::Stream } else { Transport::Datagram };
        let bytes_max = via.bytes_max(&query);
        let scope = LookupScope { networks, stack: None };
        match self.records.resolve(&query, scope, bytes_max, &mut self.scratch, &mut out) {
            Resolution::Answered => {
                assert!(out.len() <= bytes_max, "{} bytes of {bytes_max}", out.len());
                Outcome::Answer(out)
            }
            Resolution::Foreign => Outcome::Foreign,
        }
    }
}

/// Treats the bytes as a query of a container on these networks.
pub fn query(bytes: &[u8], resolver: &mut Resolver, networks: &[NetworkId]) {
    for by_stream in [false, true] {
        if let Outcome::Answer(answer) = resolver.ask(networks, bytes, by_stream) {
            Message::from_vec(&answer).expect("an answer of ours is a message");
        }
    }
}

/// Treats the bytes as a server's response to the query `asked`.
pub fn upstream_response(bytes: &[u8], requested: &[u8]) {
    let Ok(query) = Query::parse(requested) else { return };
    let id = bytes.first_chunk().map_or(0, |id| u16::from_be_bytes(*id));
    if !matches_query(bytes, id, &query) {
        return;
    }
    let mut cache = DnsCache::default();
    let now = Instant::now();
    let key = cache::key(1, &query);
    cache.insert(key.clone(), bytes, now);
    for age in [0, 1, 59, 100_000] {
        let mut out = Vec::new();
        if cache.find(&key, &query, now + Duration::from_secs(age), &mut out) {
            assert_eq!(out.len(), bytes.len(), "what is kept is given");
        }
    }
}

/// Treats the bytes as netd's state file, and checks that its network map survives a round trip.
pub fn journal(bytes: &[u8]) {
    let mut decoder = Decoder::default();
    let mut network_map = NetworkMap::default();
    decoder.push(bytes);
    while let Ok(Some(frame)) = decoder.next_frame() {
        let Ok(Some(request)) = Request::decode(&frame) else { continue };
        let Request::NetworkMap { full, piece, .. } = request else { continue };
        let mut change = MapChange::default();
        // An unreadable part ends the chunk. Earlier parts still apply.
        let _ = match full {
            true => network_map.apply_chunk(&piece).map(drop),
            false => change.add_chunk(&piece),
        };
        network_map.apply(change);
    }
    let mut again = NetworkMap::default();
    for piece in network_map.chunks(CHUNK_BYTES_MAX) {
        assert_eq!(again.apply_chunk(&piece), Ok(0), "what is kept is read");
    }
    assert_eq!(again.len(), network_map.len(), "what is kept is all of it");
}

/// Treats the bytes as frames in both directions between the daemon and netd.
pub fn frames(bytes: &[u8]) {
    // Feed it in two chunks, as a frame may be split anywhere.
    let (first, second) = bytes.split_at(bytes.len() / 2);
    let mut decoder = Decoder::default();
    for piece in [first, second] {
        decoder.push(piece);
        while let Ok(Some(frame)) = decoder.next_frame() {
            if let Ok(Some(reply)) = Reply::decode(&frame) {
                let mut again = Decoder::default();
                again.push(&reply.encode(frame.tag));
                let read = again.next_frame().ok().flatten().map(|frame| Reply::decode(&frame));
                assert_eq!(read, Some(Ok(Some(reply))), "what was written is read");
            }
            let Ok(Some(request)) = Request::decode(&frame) else { continue };
            let mut again = Decoder::default();
            again.push(&request.encode(frame.tag));
            let read = again.next_frame().ok().flatten().map(|frame| Request::decode(&frame));
            assert_eq!(read, Some(Ok(Some(request))), "what was written is read");
        }
    }
}

/// Returns frames of every kind, including a network map.
#[must_use]
pub fn seeds(update: &NetworkMapUpdate) -> Vec<Vec<u8>> {
    let change = MapChange::of(update);
    let network_map = change.chunks(CHUNK_BYTES_MAX).map(|piece| {
        let scope = MapSource::Cluster;
        let full = update.full;
        let more = false;
        let index = update.index;
        Request::NetworkMap { scope, full, more, index, piece }.encode(1)
    });
    let container = DnsClient {
        id: "a".into(),
        netns: "/proc/1/ns/net".into(),
        networks: update.networks.iter().map(|part| part.id).collect(),
        forward: Forwarding::None,
        search: vec!["example.com".into()],
        links: vec![("db".into(), "data".into())],
    };
    let requests = [
        Request::Serve(container),
        Request::Release("a".into()),
        Request::Reserve { more: false, bindings: Vec::new() },
        Request::Loopback6(vec![(types::PortProtocol::Tcp, 80)]),
        Request::Tunnels { more: false, tunnels: vec![tunnel()] },
        Request::TunnelStatus,
        Request::FloatingIps(Some(vec![floating_order()])),
        Request::Status,
        Request::Yield,
        Request::Stop { forget: true },
    ];
    let replies = [
        Reply::Hello { build: "one".into(), pid: 7 },
        Reply::Done,
        Reply::FloatingIps(vec![floating_order().report(FloatingState::Failed, "no".into())]),
        Reply::Served { port: 7, error: String::new() },
        Reply::Reserved { more: false, missing: Vec::new() },
        Reply::Tunnels { more: false, tunnels: vec![tunnel_status()] },
    ];
    let requests = requests.iter().map(|request| request.encode(2));
    let replies = replies.iter().map(|reply| reply.encode(2));
    vec![
        network_map.collect::<Vec<_>>().concat(),
        requests.chain(replies).collect::<Vec<_>>().concat(),
    ]
}

fn tunnel() -> TunnelConfig {
    let peer = |number: u8, endpoint: Option<&str>| TunnelPeer {
        number: number.into(),
        key: NetworkKey([number; 32]),
        endpoint: endpoint.and_then(|text| text.parse().ok()),
        address: [10, 0, 0, number].into(),
        keepalive: endpoint.is_none(),
    };
    TunnelConfig {
        generation: 1,
        netns: "/proc/1/ns/net".into(),
        device: "wg1".into(),
        port: 7_947,
        address: [10, 0, 0, 1].into(),
        mtu: 1_440,
        key_file: "/key".into(),
        far: Some(traversal::Settings {
            is_relay: true,
            relays: [(2, vec![([192, 0, 2, 9], 2377).into()])].into(),
            local: vec![([10, 1, 0, 1], 2377).into()],
            routes: "10.1.0.0/24".parse().into_iter().collect(),
        }),
        peers: vec![peer(2, Some("192.0.2.2:7947")), peer(3, Some("[fd00::3]:1")), peer(4, None)],
    }
}

fn tunnel_status() -> TunnelStatus {
    let drops = BTreeMap::from([("forged".to_owned(), 1), ("garbage".to_owned(), 2)]);
    let peer = TunnelPeerStatus {
        key: NetworkKey([2; 32]),
        endpoint: "[fd00::3]:1".parse().ok(),
        handshake_age: Some(Duration::from_secs(1)),
        has_session: true,
        traffic: TunnelTraffic { sent_bytes: 7, ..TunnelTraffic::default() },
        drops: drops.clone(),
    };
    TunnelStatus {
        generation: 1,
        key: Some(NetworkKey([1; 32])),
        failure: Some("none".into()),
        drops,
        peers: vec![peer],
        relayed_bytes: 9,
        paths: vec![traversal::PathStatus {
            number: 2,
            route: Some(traversal::Route::Relay(3)),
            round_trip: Some(base::Millis(14)),
            obstacle: Some(traversal::Obstacle::Nat),
            needs_tcp: true,
        }],
        ..TunnelStatus::default()
    }
}

fn floating_order() -> FloatingOrder {
    let address = [10, 0, 0, 50].into();
    FloatingOrder { address, generation: 7, cluster_tag: 9, displaces: true, is_routed: false }
}

/// Parses another node's probe, which must then survive a round trip.
pub fn echo_packet(bytes: &[u8]) {
    if let Some(encoded) = EchoPacket::parse(bytes).map(|packet| packet.encode()) {
        assert_eq!(EchoPacket::parse(&encoded).map(|packet| packet.encode()), Some(encoded));
    }
}

#[must_use]
pub fn echo_packet_seeds() -> Vec<Vec<u8>> {
    let address = std::net::Ipv6Addr::LOCALHOST;
    let seed = |length: usize| {
        let message = vec![ECHO_REQUEST; length];
        EchoPacket { source: address, destination: address, message }.encode()
    };
    Vec::from([8, 32, 33].map(seed))
}

/// Parses an ARP or neighbor discovery frame, which must then survive a round trip.
pub fn neighbor_frame(bytes: &[u8]) {
    if let Some(frame) = NeighborFrame::parse(bytes) {
        assert_eq!(NeighborFrame::parse(&frame.encode()), Some(frame));
    }
}

#[must_use]
pub fn neighbor_frame_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for address in [floating_order().address, [0xfd_u8; 16].into()] {
        for kind in [NeighborFrameKind::Probe, NeighborFrameKind::Claim] {
            seeds.push(NeighborFrame { kind, sender: [2; 6], address, tag: [6; 6] }.encode());
        }
    }
    seeds
}
