//! Defines the configuration and status of WireGuard tunnels, and their encoding between the daemon
//! and netd.
//!
//! Neither ever contains a private key, only the path of its file.

mod device;
pub(crate) mod far;
mod running;
mod supervisor;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::Duration;

use types::NetworkKey;

pub(crate) use supervisor::TunnelSet;

use crate::codec::{CodecError, Reader, Writer};
use crate::proto::{Reply, Request};

/// A tunnel for netd to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelConfig {
    /// The generation of this node's key. There is one tunnel per generation.
    pub generation: u32,
    /// The namespace in which its device exists or is created. The socket is in netd's namespace.
    pub netns: PathBuf,
    pub device: String,
    pub port: u16,
    /// This node's only address inside the tunnel.
    pub address: Ipv4Addr,
    /// The device's MTU.
    pub mtu: u32,
    /// The private key file, which only its owner may read. netd reads it on every start, and
    /// stores the key nowhere else.
    pub key_file: PathBuf,
    pub peers: Vec<TunnelPeer>,
    /// Set if the peers are in other sites, so that their paths have to be found.
    pub far: Option<traversal::Settings>,
}

/// A node at the other end of a tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelPeer {
    /// The node's number, for messages.
    pub number: u32,
    pub key: NetworkKey,
    /// If it is `None`, it is learned from the peer's packets.
    pub endpoint: Option<SocketAddr>,
    /// Its only address inside the tunnel.
    pub address: Ipv4Addr,
    /// Send keepalives, to hold a NAT mapping open.
    pub keepalive: bool,
}

/// The current state of a tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TunnelStatus {
    pub generation: u32,
    /// `None` while the tunnel is not working.
    pub key: Option<NetworkKey>,
    /// The device's offload level: `none`, `tcp`, `udp` or `tunnel`.
    pub offload: String,
    /// The error that keeps the tunnel or one of its peers from working. netd keeps retrying.
    pub failure: Option<String>,
    /// How many times it has been started.
    pub starts: u64,
    pub traffic: TunnelTraffic,
    /// All drops by cause, including packets that belong to no peer.
    pub drops: BTreeMap<String, u64>,
    pub peers: Vec<TunnelPeerStatus>,
    /// The paths to peers in other sites, and the bytes that were relayed between them.
    pub paths: Vec<traversal::PathStatus>,
    pub relayed_bytes: u64,
}

/// The current state of a tunnel's peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelPeerStatus {
    pub key: NetworkKey,
    /// The source of its last packet, or else its configured endpoint.
    pub endpoint: Option<SocketAddr>,
    /// `None` if there has been no handshake.
    pub handshake_age: Option<Duration>,
    /// `true` if packets can be sent at once.
    pub has_session: bool,
    pub traffic: TunnelTraffic,
    pub drops: BTreeMap<String, u64>,
}

/// Traffic through a tunnel, counted in inner packets and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TunnelTraffic {
    pub sent_bytes: u64,
    pub sent_packets: u64,
    pub received_bytes: u64,
    pub received_packets: u64,
}

/// A message with a list that is sent in chunks.
pub(crate) trait Chunked: Clone {
    type Item: Clone;
    fn items(&mut self) -> &mut Vec<Self::Item>;
    fn generation(&self) -> u32;
}

impl Chunked for TunnelConfig {
    type Item = TunnelPeer;

    fn items(&mut self) -> &mut Vec<TunnelPeer> {
        &mut self.peers
    }

    fn generation(&self) -> u32 {
        self.generation
    }
}

impl Chunked for TunnelStatus {
    type Item = TunnelPeerStatus;

    fn items(&mut self) -> &mut Vec<TunnelPeerStatus> {
        &mut self.peers
    }

    fn generation(&self) -> u32 {
        self.generation
    }
}

/// Returns at least one chunk, each with whether more follow. A chunk is one tunnel, or some of its
/// peers.
fn chunks<T: Chunked>(all: Vec<T>) -> Vec<(bool, Vec<T>)> {
    let mut pieces = Vec::new();
    for mut tunnel in all {
        let mut rest = std::mem::take(tunnel.items());
        loop {
            let later = rest.split_off(rest.len().min(PEERS_PER_CHUNK));
            let mut chunk = tunnel.clone();
            *chunk.items() = rest;
            pieces.push((true, vec![chunk]));
            if later.is_empty() {
                break;
            }
            rest = later;
        }
    }
    match pieces.last_mut() {
        Some((more, _)) => *more = false,
        None => pieces.push((false, Vec::new())),
    }
    pieces
}

/// Appends a chunk to those before it.
pub(crate) fn append_chunk<T: Chunked>(all: &mut Vec<T>, chunk: Vec<T>) {
    for mut tunnel in chunk {
        match all.iter_mut().find(|item| item.generation() == tunnel.generation()) {
            Some(known) => known.items().append(tunnel.items()),
            None => all.push(tunnel),
        }
    }
}

/// Returns `true` if there are more tunnels, or more peers in one, than a daemon may ask for.
pub(crate) fn exceeds_limits(all: &[TunnelConfig]) -> bool {
    all.len() > TUNNELS_MAX || all.iter().any(|tunnel| tunnel.peers.len() > PEERS_MAX)
}

/// Encodes the desired tunnels as requests.
pub(crate) fn tunnel_requests(all: Vec<TunnelConfig>) -> impl Iterator<Item = Request> {
    chunks(all).into_iter().map(|(more, tunnels)| Request::Tunnels { more, tunnels })
}

pub(crate) fn tunnel_replies(all: Vec<TunnelStatus>) -> Vec<Reply> {
    chunks(all).into_iter().map(|(more, tunnels)| Reply::Tunnels { more, tunnels }).collect()
}

pub(crate) fn put_tunnels(w: &mut Writer, tunnels: &[TunnelConfig]) {
    w.list(tunnels, |w, tunnel| {
        w.u32(tunnel.generation);
        w.blob(tunnel.netns.as_os_str().as_bytes());
        w.text(&tunnel.device);
        w.u16(tunnel.port);
        w.raw(&tunnel.address.octets());
        w.u32(tunnel.mtu);
        w.blob(tunnel.key_file.as_os_str().as_bytes());
        w.list(&tunnel.peers, |w, peer| {
            w.u32(peer.number);
            w.raw(&peer.key.0);
            put_endpoint(w, peer.endpoint);
            w.raw(&peer.address.octets());
            w.flag(peer.keepalive);
        });
    });
}

pub(crate) fn read_tunnels(r: &mut Reader<'_>) -> Result<Vec<TunnelConfig>, CodecError> {
    r.list(|r| {
        Ok(TunnelConfig {
            generation: r.u32()?,
            netns: path(r)?,
            device: r.text()?,
            port: r.u16()?,
            address: r.array::<4>()?.into(),
            mtu: r.u32()?,
            far: None,
            key_file: path(r)?,
            peers: r.list(|r| {
                Ok(TunnelPeer {
                    number: r.u32()?,
                    key: NetworkKey(r.array()?),
                    endpoint: read_endpoint(r)?,
                    address: r.array::<4>()?.into(),
                    keepalive: r.flag()?,
                })
            })?,
        })
    })
}

pub(crate) fn put_statuses(w: &mut Writer, tunnels: &[TunnelStatus]) {
    w.list(tunnels, |w, tunnel| {
        w.u32(tunnel.generation);
        w.flag(tunnel.key.is_some());
        if let Some(key) = tunnel.key {
            w.raw(&key.0);
        }
        w.text(&tunnel.offload);
        w.flag(tunnel.failure.is_some());
        w.text(tunnel.failure.as_deref().unwrap_or_default());
        w.u64(tunnel.starts);
        put_traffic(w, tunnel.traffic);
        put_drops(w, &tunnel.drops);
        w.list(&tunnel.peers, |w, peer| {
            w.raw(&peer.key.0);
            put_endpoint(w, peer.endpoint);
            w.u64(peer.handshake_age.map_or(NEVER, millis));
            w.flag(peer.has_session);
            put_traffic(w, peer.traffic);
            put_drops(w, &peer.drops);
        });
    });
}

pub(crate) fn read_statuses(r: &mut Reader<'_>) -> Result<Vec<TunnelStatus>, CodecError> {
    r.list(|r| {
        let generation = r.u32()?;
        let key = if r.flag()? { Some(NetworkKey(r.array()?)) } else { None };
        let offload = r.text()?;
        let has_failed = r.flag()?;
        let failure = has_failed.then_some(r.text()?);
        Ok(TunnelStatus {
            generation,
            key,
            offload,
            failure,
            starts: r.u64()?,
            traffic: read_traffic(r)?,
            drops: read_drops(r)?,
            peers: r.list(read_peer_status)?,
            ..TunnelStatus::default()
        })
    })
}

fn read_peer_status(r: &mut Reader<'_>) -> Result<TunnelPeerStatus, CodecError> {
    Ok(TunnelPeerStatus {
        key: NetworkKey(r.array()?),
        endpoint: read_endpoint(r)?,
        handshake_age: Some(r.u64()?).filter(|age| *age != NEVER).map(Duration::from_millis),
        has_session: r.flag()?,
        traffic: read_traffic(r)?,
        drops: read_drops(r)?,
    })
}

fn put_traffic(w: &mut Writer, traffic: TunnelTraffic) {
    let TunnelTraffic { sent_bytes, sent_packets, received_bytes, received_packets } = traffic;
    for count in [sent_bytes, sent_packets, received_bytes, received_packets] {
        w.u64(count);
    }
}

fn read_traffic(r: &mut Reader<'_>) -> Result<TunnelTraffic, CodecError> {
    Ok(TunnelTraffic {
        sent_bytes: r.u64()?,
        sent_packets: r.u64()?,
        received_bytes: r.u64()?,
        received_packets: r.u64()?,
    })
}

fn put_drops(w: &mut Writer, drops: &BTreeMap<String, u64>) {
    w.u32(drops.len() as u32);
    for (cause, count) in drops {
        w.text(cause);
        w.u64(*count);
    }
}

fn read_drops(r: &mut Reader<'_>) -> Result<BTreeMap<String, u64>, CodecError> {
    Ok(r.list(|r| Ok((r.text()?, r.u64()?)))?.into_iter().collect())
}

/// Writes an optional address, followed by its port and IPv6 scope.
fn put_endpoint(w: &mut Writer, endpoint: Option<SocketAddr>) {
    w.address(endpoint.map(|endpoint| endpoint.ip()));
    let Some(endpoint) = endpoint else { return };
    w.u16(endpoint.port());
    if let SocketAddr::V6(v6) = endpoint {
        w.u32(v6.scope_id());
    }
}

fn read_endpoint(r: &mut Reader<'_>) -> Result<Option<SocketAddr>, CodecError> {
    let Some(ip) = r.address()? else { return Ok(None) };
    let port = r.u16()?;
    Ok(Some(match ip {
        std::net::IpAddr::V4(v4) => (v4, port).into(),
        std::net::IpAddr::V6(v6) => SocketAddrV6::new(v6, port, 0, r.u32()?).into(),
    }))
}

fn path(r: &mut Reader<'_>) -> Result<PathBuf, CodecError> {
    Ok(PathBuf::from(OsString::from_vec(r.blob()?.to_vec())))
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(NEVER - 1).min(NEVER - 1)
}

/// This fills half a frame, even if every peer has drops of every cause.
const PEERS_PER_CHUNK: usize = 1_024;
/// Two during a key rotation, and two more from a previous rotation that has not finished.
const TUNNELS_MAX: usize = 4;
/// More than the nodes of the largest cluster.
const PEERS_MAX: usize = 20_000;
const NEVER: u64 = u64::MAX;
