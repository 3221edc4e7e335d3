//! Encodes and decodes the frames that the daemon and netd exchange.
//!
//! A frame is `length: u32`, `version: u8`, `kind: u8`, `tag: u32` and a payload. Numbers are
//! little-endian, and `length` counts everything after itself. A reply carries the tag of its
//! request.
//!
//! netd outlives the daemon that started it, so old and new versions talk to each other in both
//! directions. The protocol may therefore only grow: a reader skips unknown kinds, and ignores
//! whatever follows the fields that it knows.

use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use types::floating_ip::{FloatingOrder, FloatingReport};
use types::{NetworkId, PortBinding, PortProtocol, ServiceId};

use crate::codec::{CodecError, Reader, Writer};
use crate::floating::codec as floating;
use crate::part::network_id;
use crate::tunnels::{far, put_statuses, put_tunnels, read_statuses, read_tunnels};
use crate::{
    DnsClient, Forwarding, MapSource, QueryOrigin, TunnelConfig, TunnelStatus, UpstreamServer,
};

/// Version written into every frame.
pub const VERSION: u8 = 1;
/// The largest accepted frame, without its length field.
pub const FRAME_BYTES_MAX: usize = 1024 * 1024;
/// The largest chunk of a longer message. A single part may exceed it.
pub(crate) const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// The most port bindings in one frame.
pub(crate) const BINDINGS_MAX: usize = 8_192;

/// A request from the daemon to netd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// One chunk of a network map update. The update takes effect with the last chunk.
    NetworkMap {
        scope: MapSource,
        full: bool,
        more: bool,
        index: u64,
        piece: Vec<u8>,
    },
    Serve(DnsClient),
    Release(String),
    /// The complete set of ports, in chunks. It takes effect with the last one.
    Reserve {
        more: bool,
        bindings: Vec<PortBinding>,
    },
    /// The complete set of ports to forward from ::1.
    Loopback6(Vec<(PortProtocol, u16)>),
    /// One chunk of the list of tunnels to serve. A tunnel with too many peers for one chunk is
    /// repeated in the next. The list takes effect with the last chunk.
    Tunnels {
        more: bool,
        tunnels: Vec<TunnelConfig>,
    },
    /// Asks for the state of the tunnels.
    TunnelStatus,
    /// Replaces the floating IPs if a list is given, and asks for their state.
    FloatingIps(Option<Vec<FloatingOrder>>),
    Status,
    /// Release all ports and tunnels for a successor, but remember them.
    Yield,
    /// Exit. With `forget`, also remove all files from the run directory.
    Stop {
        forget: bool,
    },
}

/// A message from netd to the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The first frame of every connection.
    Hello {
        build: String,
        pid: u32,
    },
    Done,
    /// The port of the container's resolver, or why it has none.
    Served {
        port: u16,
        error: String,
    },
    /// The ports that could not be reserved, in chunks.
    Reserved {
        more: bool,
        missing: Vec<PortBinding>,
    },
    /// Counters in the order of [`crate::Counters`], and one chunk of the containers served.
    Status {
        more: bool,
        index: u64,
        counters: Vec<u64>,
        containers: Vec<(String, u16)>,
    },
    /// The state of the tunnels, in chunks like those of `Request::Tunnels`.
    Tunnels {
        more: bool,
        tunnels: Vec<TunnelStatus>,
    },
    FloatingIps(Vec<FloatingReport>),
    /// The services that containers have lately looked up. This is sent without a request.
    UsedServices(Vec<ServiceId>),
}

/// The bytes are not a valid frame.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The peer is neither netd nor a Shoal daemon, or the stream is out of sync.
    #[error("a frame of {length} bytes exceeds the limit of {FRAME_BYTES_MAX}")]
    Length { length: usize },
    /// The payload is malformed.
    #[error("a frame of kind {kind} cannot be read")]
    Payload {
        kind: u8,
        #[source]
        source: CodecError,
    },
}

/// Buffers bytes until a frame is complete. It holds at most one frame plus one read.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    bytes: Vec<u8>,
    taken: usize,
}

/// A complete frame.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) tag: u32,
    pub(crate) payload: Vec<u8>,
}

impl Decoder {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes.drain(..std::mem::take(&mut self.taken));
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns `None` if more bytes are needed.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let rest = &self.bytes[self.taken..];
        let Some((head, rest)) = rest.split_first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*head) as usize;
        if !(HEADER_BYTES..=FRAME_BYTES_MAX).contains(&length) {
            return Err(FrameError::Length { length });
        }
        let Some(frame) = rest.get(..length) else { return Ok(None) };
        let tag = u32::from_le_bytes([frame[2], frame[3], frame[4], frame[5]]);
        let kind = frame[1];
        let payload = frame[HEADER_BYTES..].to_vec();
        self.taken += 4 + length;
        if self.taken == self.bytes.len() {
            self.bytes.clear();
            self.taken = 0;
            // Release the memory that a large frame needed.
            self.bytes.shrink_to(READ_BYTES);
        }
        Ok(Some(Frame { kind, tag, payload }))
    }
}

impl Request {
    pub(crate) fn encode(&self, tag: u32) -> Vec<u8> {
        let mut w = Writer::default();
        let kind = match self {
            Self::NetworkMap { scope, full, more, index, piece } => {
                w.u8(*scope as u8);
                w.flag(*full);
                w.flag(*more);
                w.u64(*index);
                w.blob(piece);
                NETWORK_MAP
            }
            Self::Serve(container) => {
                put_container(&mut w, container);
                SERVE
            }
            Self::Release(id) => {
                w.text(id);
                RELEASE
            }
            Self::Reserve { more, bindings } => {
                w.flag(*more);
                put_bindings(&mut w, bindings);
                RESERVE
            }
            Self::Loopback6(ports) => {
                w.list(ports, |w, (protocol, port)| {
                    w.u8(*protocol as u8);
                    w.u16(*port);
                });
                LOOPBACK6
            }
            Self::Tunnels { more, tunnels } => {
                w.flag(*more);
                put_tunnels(&mut w, tunnels);
                far::put_settings(&mut w, tunnels);
                TUNNELS
            }
            Self::TunnelStatus => TUNNEL_STATUS,
            Self::FloatingIps(orders) => {
                floating::put_orders(&mut w, orders.as_deref());
                FLOATING_IPS
            }
            Self::Status => STATUS,
            Self::Yield => YIELD,
            Self::Stop { forget } => {
                w.flag(*forget);
                STOP
            }
        };
        frame(kind, tag, &w.bytes)
    }

    /// Returns `None` for a kind from a later version.
    pub(crate) fn decode(frame: &Frame) -> Result<Option<Self>, FrameError> {
        let mut r = Reader::new(&frame.payload);
        Self::read(frame.kind, &mut r)
            .map_err(|source| FrameError::Payload { kind: frame.kind, source })
    }

    fn read(kind: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match kind {
            NETWORK_MAP => Self::NetworkMap {
                scope: MapSource::from_number(r.u8()?).ok_or(CodecError::Value("a scope"))?,
                full: r.flag()?,
                more: r.flag()?,
                index: r.u64()?,
                piece: r.blob()?.to_vec(),
            },
            SERVE => Self::Serve(read_container(r)?),
            RELEASE => Self::Release(r.text()?),
            RESERVE => Self::Reserve { more: r.flag()?, bindings: read_bindings(r)? },
            LOOPBACK6 => {
                let ports =
                    r.list(|r| Ok((PortProtocol::from_number(r.u8()?.into()), r.u16()?)))?;
                Self::Loopback6(
                    ports
                        .into_iter()
                        .filter_map(|(protocol, port)| Some((protocol?, port)))
                        .collect(),
                )
            }
            TUNNELS => Self::Tunnels {
                more: r.flag()?,
                tunnels: read_tunnels(r).and_then(|all| far::read_settings(r, all))?,
            },
            TUNNEL_STATUS => Self::TunnelStatus,
            FLOATING_IPS => Self::FloatingIps(floating::read_orders(r)?),
            STATUS => Self::Status,
            YIELD => Self::Yield,
            STOP => Self::Stop { forget: r.flag()? },
            _ => return Ok(None),
        }))
    }
}

impl Reply {
    pub(crate) fn encode(&self, tag: u32) -> Vec<u8> {
        let mut w = Writer::default();
        let kind = match self {
            Self::Hello { build, pid } => {
                w.text(build);
                w.u32(*pid);
                HELLO
            }
            Self::Done => DONE,
            Self::UsedServices(services) => {
                w.list(services, |w, id| w.raw(&id.0.to_bytes()));
                USED_SERVICES
            }
            Self::FloatingIps(reports) => {
                floating::put_reports(&mut w, reports);
                FLOATING_IPS_REPLY
            }
            Self::Served { port, error } => {
                w.u16(*port);
                w.text(error);
                SERVED
            }
            Self::Reserved { more, missing } => {
                w.flag(*more);
                put_bindings(&mut w, missing);
                RESERVED
            }
            Self::Status { more, index, counters, containers } => {
                w.flag(*more);
                w.u64(*index);
                w.list(counters, |w, count| w.u64(*count));
                w.list(containers, |w, (id, port)| {
                    w.text(id);
                    w.u16(*port);
                });
                STATUS_REPLY
            }
            Self::Tunnels { more, tunnels } => {
                w.flag(*more);
                put_statuses(&mut w, tunnels);
                far::put_paths(&mut w, tunnels);
                TUNNELS_REPLY
            }
        };
        frame(kind, tag, &w.bytes)
    }

    /// Returns `None` for a kind from a later version.
    pub(crate) fn decode(frame: &Frame) -> Result<Option<Self>, FrameError> {
        let mut r = Reader::new(&frame.payload);
        Self::read(frame.kind, &mut r)
            .map_err(|source| FrameError::Payload { kind: frame.kind, source })
    }

    fn read(kind: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match kind {
            HELLO => Self::Hello { build: r.text()?, pid: r.u32()? },
            DONE => Self::Done,
            USED_SERVICES => Self::UsedServices(r.list(|r| Ok(ServiceId(network_id(r)?.0)))?),
            FLOATING_IPS_REPLY => Self::FloatingIps(floating::read_reports(r)?),
            SERVED => Self::Served { port: r.u16()?, error: r.text()? },
            RESERVED => Self::Reserved { more: r.flag()?, missing: read_bindings(r)? },
            STATUS_REPLY => Self::Status {
                more: r.flag()?,
                index: r.u64()?,
                counters: r.list(Reader::u64)?,
                containers: r.list(|r| Ok((r.text()?, r.u16()?)))?,
            },
            TUNNELS_REPLY => Self::Tunnels {
                more: r.flag()?,
                tunnels: read_statuses(r).and_then(|all| far::read_paths(r, all))?,
            },
            _ => return Ok(None),
        }))
    }
}

fn frame(kind: u8, tag: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(4 + HEADER_BYTES + payload.len());
    bytes.extend(((HEADER_BYTES + payload.len()) as u32).to_le_bytes());
    bytes.extend([VERSION, kind]);
    bytes.extend(tag.to_le_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

fn put_container(w: &mut Writer, container: &DnsClient) {
    w.text(&container.id);
    w.blob(container.netns.as_os_str().as_bytes());
    w.list(&container.networks, |w, id| w.raw(&id.to_bytes()));
    let upstreams = match &container.forward {
        Forwarding::None => None,
        Forwarding::Servers(upstreams) => Some(upstreams.as_slice()),
    };
    w.flag(upstreams.is_some());
    w.list(upstreams.unwrap_or_default(), |w, upstream| {
        w.address(Some(upstream.address.ip()));
        w.u16(upstream.address.port());
        w.u32(match upstream.address {
            SocketAddr::V4(_) => 0,
            SocketAddr::V6(v6) => v6.scope_id(),
        });
        w.flag(upstream.from == QueryOrigin::Host);
    });
    if !container.search.is_empty() || !container.links.is_empty() {
        w.texts(&container.search);
    }
    if !container.links.is_empty() {
        w.list(&container.links, |w, (name, alias)| {
            w.text(name);
            w.text(alias);
        });
    }
}

fn read_container(r: &mut Reader<'_>) -> Result<DnsClient, CodecError> {
    let id = r.text()?;
    let netns = PathBuf::from(std::ffi::OsString::from_vec(r.blob()?.to_vec()));
    let networks: Vec<NetworkId> = r.list(network_id)?;
    let forwards = r.flag()?;
    let upstreams = r.list(read_upstream)?;
    let forward = if forwards { Forwarding::Servers(upstreams) } else { Forwarding::None };
    // The field is absent if there are no search domains, or the daemon is older.
    let search = if r.is_empty() { Vec::new() } else { r.texts()?.map(str::to_owned).collect() };
    let links = if r.is_empty() { Vec::new() } else { r.list(|r| Ok((r.text()?, r.text()?)))? };
    Ok(DnsClient { id, netns, networks, forward, search, links })
}

fn read_upstream(r: &mut Reader<'_>) -> Result<UpstreamServer, CodecError> {
    let ip = r.address()?.ok_or(CodecError::Value("a server"))?;
    let port = r.u16()?;
    let scope = r.u32()?;
    let from = if r.flag()? { QueryOrigin::Host } else { QueryOrigin::Container };
    let address = match ip {
        std::net::IpAddr::V4(_) => SocketAddr::new(ip, port),
        std::net::IpAddr::V6(v6) => SocketAddrV6::new(v6, port, 0, scope).into(),
    };
    Ok(UpstreamServer { address, from })
}

fn put_bindings(w: &mut Writer, bindings: &[PortBinding]) {
    w.list(bindings, |w, binding| {
        w.u8(binding.protocol as u8);
        w.u16(binding.port);
        w.address(binding.address);
    });
}

fn read_bindings(r: &mut Reader<'_>) -> Result<Vec<PortBinding>, CodecError> {
    r.list(|r| {
        let protocol = PortProtocol::from_number(i32::from(r.u8()?));
        let protocol = protocol.ok_or(CodecError::Value("a protocol"))?;
        Ok(PortBinding { protocol, port: r.u16()?, address: r.address()? })
    })
}

/// The number of bytes read at a time.
pub(crate) const READ_BYTES: usize = 16 * 1024;

/// Version, kind and tag.
const HEADER_BYTES: usize = 6;

const NETWORK_MAP: u8 = 1;
const SERVE: u8 = 2;
const RELEASE: u8 = 3;
const RESERVE: u8 = 4;
const LOOPBACK6: u8 = 5;
const STATUS: u8 = 6;
const STOP: u8 = 7;
const YIELD: u8 = 8;
const TUNNELS: u8 = 9;
const TUNNEL_STATUS: u8 = 10;
const FLOATING_IPS: u8 = 11;

const HELLO: u8 = 128;
const DONE: u8 = 129;
const SERVED: u8 = 130;
const RESERVED: u8 = 131;
const STATUS_REPLY: u8 = 132;
const TUNNELS_REPLY: u8 = 133;
const FLOATING_IPS_REPLY: u8 = 134;
const USED_SERVICES: u8 = 135;

/// The address that is forwarded.
pub(crate) const LOOPBACK6_ADDRESS: Ipv6Addr = Ipv6Addr::LOCALHOST;

#[cfg(test)]
mod recorded;
