//! Lists the hosts that have sent packets for a network without being one of its nodes.
//!
//! The firewall dropped those packets, and remembered their senders in a set.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netplan::NamespaceId;
use types::NetworkId;

use crate::firewall::tables::host::{STRANGERS4, STRANGERS6};
use crate::state::DataPathState;

impl DataPathState {
    /// Returns their addresses from the last minute.
    pub(crate) fn unknown_senders(&mut self, network: NetworkId) -> io::Result<Vec<IpAddr>> {
        let part = match self.scope_of(network) {
            NamespaceId::Overlay(id) => self.planner.network(id),
            NamespaceId::Mesh | NamespaceId::Host | NamespaceId::Tunnel => self.planner.ingress(),
        };
        let Some(vni) = part.map(|part| part.vni) else { return Ok(Vec::new()) };
        let mut all = Vec::new();
        for set in [STRANGERS4, STRANGERS6] {
            let found = self.host.elements_of(set)?;
            all.extend(found.keys().filter_map(|key| address_of(key, vni)));
        }
        all.truncate(SENDERS_MAX);
        Ok(all)
    }
}

/// Returns the address in a key if it has this VNI.
fn address_of(key: &[u8], vni: u32) -> Option<IpAddr> {
    let (address, number) = key.split_at_checked(key.len().checked_sub(4)?)?;
    if number[..3] != vni.to_be_bytes()[1..] {
        return None;
    }
    match address.len() {
        4 => Some(Ipv4Addr::from(*address.first_chunk::<4>()?).into()),
        16 => Some(Ipv6Addr::from(*address.first_chunk::<16>()?).into()),
        _ => None,
    }
}

/// A few are enough to see what is wrong.
const SENDERS_MAX: usize = 16;
