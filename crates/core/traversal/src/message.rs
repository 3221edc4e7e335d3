//! The messages with which two nodes test paths and exchange addresses.
//!
//! Nodes of different releases read each other's messages, so bytes after the known fields are
//! ignored.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The most addresses in one offer.
pub(crate) const OFFERED_MAX: usize = 8;
/// With its header and encryption, a full probe is as large as the largest relayed packet.
const FULL_BYTES: usize = 1_334;
const ADDRESS_BYTES: usize = 18;
const PROBE: u8 = 1;
const OFFER: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// A request, a reply, or both. A reply is never larger than its request.
    Probe {
        /// The token that the reply should carry, or zero if none is wanted.
        token: u64,
        /// The token of the probe that this one replies to, or zero.
        replies_to: u64,
        /// The address that that probe came from.
        seen: Option<SocketAddr>,
        is_full: bool,
    },
    /// The addresses at which the sender may be reached.
    Offer {
        addresses: Vec<SocketAddr>,
        /// The sender has opened its own NAT for the receiver's addresses.
        is_open: bool,
        has_udp: bool,
    },
}

impl Message {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match self {
            Self::Probe { token, replies_to, seen, is_full } => {
                bytes.push(PROBE);
                bytes.extend(token.to_be_bytes());
                bytes.extend(replies_to.to_be_bytes());
                put_address(&mut bytes, seen.unwrap_or((Ipv6Addr::UNSPECIFIED, 0).into()));
                if *is_full {
                    bytes.resize(FULL_BYTES, 0);
                }
            }
            Self::Offer { addresses, is_open, has_udp } => {
                let addresses = &addresses[..addresses.len().min(OFFERED_MAX)];
                bytes.extend([OFFER, u8::from(*is_open), u8::from(*has_udp)]);
                bytes.push(addresses.len() as u8);
                addresses.iter().for_each(|address| put_address(&mut bytes, *address));
            }
        }
        bytes
    }

    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [PROBE, rest @ ..] => {
                let (token, rest) = rest.split_first_chunk()?;
                let (replies_to, rest) = rest.split_first_chunk()?;
                Some(Self::Probe {
                    token: u64::from_be_bytes(*token),
                    replies_to: u64::from_be_bytes(*replies_to),
                    seen: read_address(rest.first_chunk()?),
                    is_full: bytes.len() >= FULL_BYTES,
                })
            }
            [OFFER, is_open, has_udp, count, rest @ ..] => {
                let listed = rest.as_chunks().0.get(..usize::from(*count))?;
                Some(Self::Offer {
                    addresses: listed.iter().filter_map(read_address).take(OFFERED_MAX).collect(),
                    is_open: *is_open != 0,
                    has_udp: *has_udp != 0,
                })
            }
            _ => None,
        }
    }
}

fn put_address(bytes: &mut Vec<u8>, address: SocketAddr) {
    let ip = match address.ip() {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    };
    bytes.extend(ip.octets());
    bytes.extend(address.port().to_be_bytes());
}

/// A peer must not make this node send to its own host, or to a group.
fn read_address(bytes: &[u8; ADDRESS_BYTES]) -> Option<SocketAddr> {
    let [ip @ .., high, low] = *bytes;
    let ip = Ipv6Addr::from(ip).to_canonical();
    let port = u16::from_be_bytes([high, low]);
    let is_special = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    let is_host = !(is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast());
    (is_host && port != 0).then_some(SocketAddr::new(ip, port))
}
