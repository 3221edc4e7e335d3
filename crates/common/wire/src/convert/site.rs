//! Conversions of the tunnel between sites.

use types::site::{FarMap, FarPeer};
use types::{Fault, NetworkKey};

use super::{all, id, malformed};
use crate::{id_bytes, v1};

impl From<&FarMap> for v1::FarMap {
    fn from(map: &FarMap) -> Self {
        let peer = |peer: &FarPeer| v1::FarPeer {
            node: id_bytes(peer.node.0),
            name: peer.name.clone(),
            number: peer.number,
            key: peer.key.map(|key| key.0.to_vec().into()).unwrap_or_default(),
            endpoint: peer.endpoint.map(|it| it.to_string()).unwrap_or_default(),
            address: peer.address.map(|it| it.to_string()).unwrap_or_default(),
            is_far: peer.is_far,
            is_relay: peer.is_relay,
            is_manager: peer.is_manager,
        };
        Self {
            port: map.port.into(),
            is_relay: map.is_relay,
            peers: map.peers.iter().map(peer).collect(),
        }
    }
}

impl TryFrom<v1::FarMap> for FarMap {
    type Error = Fault;

    fn try_from(map: v1::FarMap) -> Result<Self, Fault> {
        let port = map.port.try_into().map_err(|_| malformed("far.port", "is not a port"))?;
        Ok(Self { port, is_relay: map.is_relay, peers: all(map.peers)? })
    }
}

impl TryFrom<v1::FarPeer> for FarPeer {
    type Error = Fault;

    fn try_from(peer: v1::FarPeer) -> Result<Self, Fault> {
        Ok(Self {
            node: id(&peer.node, "far.peers.node")?,
            name: peer.name,
            number: peer.number,
            key: peer.key[..].try_into().ok().map(NetworkKey),
            endpoint: peer.endpoint.parse().ok(),
            address: peer.address.parse().ok(),
            is_far: peer.is_far,
            is_relay: peer.is_relay,
            is_manager: peer.is_manager,
        })
    }
}
