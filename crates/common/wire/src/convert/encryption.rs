//! Conversions of WireGuard keys, ports and backends. Malformed keys are rejected, and so are too
//! many.

use std::collections::BTreeMap;

use bytes::Bytes;
use types::{
    EncryptionBackend, Fault, LocalEncryption, NetworkKey, NetworkKeys, NodeEncryption,
    PeerEncryption, limits,
};

use super::{malformed, unknown};
use crate::v1;

impl From<&NodeEncryption> for v1::NodeEncryption {
    fn from(of: &NodeEncryption) -> Self {
        Self {
            backend: of.backend as u32,
            keys: keys_to_wire(&of.keys),
            sends_with: of.sends_with,
            udp_segmentation: of.udp_segmentation,
        }
    }
}

impl TryFrom<v1::NodeEncryption> for NodeEncryption {
    type Error = Fault;

    fn try_from(of: v1::NodeEncryption) -> Result<Self, Fault> {
        Ok(Self {
            backend: backend(of.backend, "encryption.backend")?,
            keys: keys_from_wire(&of.keys)?,
            sends_with: of.sends_with,
            udp_segmentation: of.udp_segmentation,
        })
    }
}

impl From<&LocalEncryption> for v1::OwnEncryption {
    fn from(own: &LocalEncryption) -> Self {
        Self {
            generation: own.generation,
            ports: own.ports.map(u32::from).to_vec(),
            keepalive: own.keepalive,
        }
    }
}

impl TryFrom<v1::OwnEncryption> for LocalEncryption {
    type Error = Fault;

    fn try_from(own: v1::OwnEncryption) -> Result<Self, Fault> {
        Ok(Self {
            generation: own.generation,
            ports: ports(&own.ports, "own.encryption.ports")?,
            keepalive: own.keepalive,
        })
    }
}

impl From<&PeerEncryption> for v1::PeerEncryption {
    fn from(peer: &PeerEncryption) -> Self {
        Self { keys: keys_to_wire(&peer.keys), sends_with: peer.sends_with, is_down: peer.is_down }
    }
}

impl TryFrom<v1::PeerEncryption> for PeerEncryption {
    type Error = Fault;

    fn try_from(peer: v1::PeerEncryption) -> Result<Self, Fault> {
        let keys = keys_from_wire(&peer.keys)?;
        Ok(Self { keys, sends_with: peer.sends_with, is_down: peer.is_down })
    }
}

fn keys_to_wire(keys: &NetworkKeys) -> BTreeMap<u32, Bytes> {
    keys.iter().map(|(generation, key)| (*generation, key.0.to_vec().into())).collect()
}

fn keys_from_wire(keys: &BTreeMap<u32, Bytes>) -> Result<NetworkKeys, Fault> {
    if keys.len() > limits::NETWORK_KEYS_PER_NODE_MAX {
        return Err(malformed("encryption.keys", "has more keys than a node is allowed"));
    }
    let item = |(generation, bytes): (&u32, &Bytes)| {
        let bytes: Result<[u8; NetworkKey::LENGTH], _> = bytes.as_ref().try_into();
        let key = bytes.map_err(|_| malformed("encryption.keys", "a key must be 32 bytes"))?;
        Ok((*generation, NetworkKey(key)))
    };
    keys.iter().map(item).collect()
}

/// Decodes a WireGuard backend. The error names `field`.
pub(super) fn backend(number: u32, field: &str) -> Result<EncryptionBackend, Fault> {
    let number = i32::try_from(number).unwrap_or(i32::MAX);
    EncryptionBackend::from_number(number).ok_or_else(|| unknown(field, number))
}

/// Decodes two non-zero ports. The error names `field`.
pub(super) fn ports(ports: &[u32], field: &str) -> Result<[u16; 2], Fault> {
    let bad = || malformed(field, "expected two ports between 1 and 65535");
    let [a, b] = *ports else { return Err(bad()) };
    let port = |number: u32| u16::try_from(number).ok().filter(|port| *port != 0).ok_or_else(bad);
    Ok([port(a)?, port(b)?])
}
