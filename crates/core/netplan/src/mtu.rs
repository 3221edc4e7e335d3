//! Decides how large the packets on an overlay may be, where that differs from its devices' MTU.
//!
//! The kernel turns IPv6 off on a link with an MTU below 1280, but next hops and probes need it
//! even on an IPv4 network. Devices therefore never get less, and routes carry the real limit.

use std::net::IpAddr;

use types::limits::{ENCRYPTED_OVERHEAD, MTU_V6_MIN, VXLAN_OVERHEAD_V6};
use types::{NetworkPart, PeerPart};

use crate::network_map::NetworkTable;
use crate::planner::{NamespaceChanges, NetworkPlanner};
use crate::tunnel::Membership;

/// Returns the MTU for a link that needs IPv6 on a network with this MTU.
#[must_use]
pub fn device_mtu(network: u32) -> u32 {
    network.max(MTU_V6_MIN)
}

/// Returns the MTU for the routes over such a link, or zero if the link's own is right.
#[must_use]
pub const fn route_mtu(network: u32) -> u32 {
    if network < MTU_V6_MIN { network } else { 0 }
}

/// Returns a route's MTU, given the `limit` of the path below it. IPv6 senders never go below 1280,
/// so their packets rely on outer fragments. Without those, the real limit at least clamps TCP.
pub(crate) fn mtu_for(destination: IpAddr, limit: u32, can_fragment: bool) -> u32 {
    if limit != 0 && destination.is_ipv6() && can_fragment { device_mtu(limit) } else { limit }
}

impl NetworkTable {
    /// Returns the MTU for the routes to a peer, or zero for the device's.
    pub(crate) fn mtu_towards(&self, peer: &PeerPart) -> u32 {
        let membership = Membership::of(self, peer);
        let own = overhead_that_must_fit(&membership)
            .map(|overhead| self.underlay_mtu.saturating_sub(overhead));

        let limits = [membership.mtu(self.part.mtu, peer), route_mtu(self.part.mtu)];
        smallest(limits.into_iter().chain(own.filter(|own| *own < self.part.mtu)))
    }

    /// Returns the MTU for the one route that the mesh's replies to all near peers share.
    pub(crate) fn return_mtu(&self, destination: IpAddr) -> u32 {
        let must_fit = |peer: &&PeerPart| {
            let membership = Membership::of(self, peer);
            !membership.is_far && overhead_that_must_fit(&membership).is_some()
        };
        let limits = self.peers.values().filter(must_fit).map(|peer| self.mtu_towards(peer));
        // A task that replies to a wider node hasn't been clamped, and can't go below 1280.
        mtu_for(destination, smallest(limits.chain([route_mtu(self.part.mtu)])), true)
    }
}

impl NetworkPlanner {
    /// Sets the MTU of the link that has this node's data path address, or zero if it is unknown.
    pub fn set_underlay_mtu(&mut self, mtu: u32) -> NamespaceChanges {
        let mut all = NamespaceChanges::new();
        if std::mem::replace(&mut self.underlay_mtu, mtu) != mtu {
            let parts: Vec<NetworkPart> = self.networks().chain(self.ingress()).cloned().collect();
            for part in parts {
                self.put_network(&part, &mut all);
            }
        }
        self.finalize(all)
    }
}

/// Returns the size of the headers around a packet to the peer, unless the kernel fragments one
/// that is too large for this node's link. It only does that reliably for plain VXLAN over IPv4.
fn overhead_that_must_fit(peer: &Membership) -> Option<u32> {
    match peer.encrypted {
        true => Some(ENCRYPTED_OVERHEAD),
        false => peer.destination().is_ipv6().then_some(VXLAN_OVERHEAD_V6),
    }
}

/// Zero stands for no limit.
fn smallest(limits: impl Iterator<Item = u32>) -> u32 {
    limits.filter(|limit| *limit != 0).min().unwrap_or(0)
}
