//! Derives MAC addresses, next hops and connection marks from a node's 24-bit number.
//!
//! Unlike the node's underlay address, these never change. The last four bytes of a node's MAC
//! address equal the mark of its connections, so nftables can convert between them by copying.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::Ipv6Net;

use crate::state::MacAddress;

/// Returns the locally administered MAC address of a node's VXLAN devices.
#[must_use]
pub const fn node_mac(number: u32) -> MacAddress {
    let [_, a, b, c] = number.to_be_bytes();
    [0x02, 0x53, (MARK >> 24) as u8, a, b, c]
}

/// Returns the MAC address of a node's VXLAN devices for other sites.
#[must_use]
pub const fn far_mac(number: u32) -> MacAddress {
    let [_, a, b, c] = number.to_be_bytes();
    [0x02, 0x53, (FAR_MARK >> 24) as u8, a, b, c]
}

/// Returns the VXLAN device that has the forwarding entry for a node's MAC address.
#[must_use]
pub const fn vxlan_for(mac: MacAddress) -> &'static str {
    if mac[2] == (FAR_MARK >> 24) as u8 { crate::link::FAR_VXLAN } else { crate::link::VXLAN }
}

/// Returns the mark of connections that this node forwarded here.
#[must_use]
pub const fn mark_of(number: u32) -> u32 {
    MARK | number & 0x00ff_ffff
}

/// Returns the next hop that represents a node, for both address families.
#[must_use]
pub const fn link_v6(number: u32) -> Ipv6Addr {
    let [_, a, b, c] = number.to_be_bytes();
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0x0053, 0, a as u16, (b as u16) << 8 | c as u16)
}

/// Returns the number of the node that a next hop represents.
#[must_use]
pub fn number_of(link: Ipv6Addr) -> Option<u32> {
    let [.., a, b, c] = link.octets();
    let number = u32::from_be_bytes([0, a, b, c]);
    (number != 0 && link == link_v6(number)).then_some(number)
}

/// Returns the source address of a node's ICMP errors. This range is never routed, and no packet
/// for it leaves a sandbox.
#[must_use]
pub const fn link_v4(number: u32) -> Ipv4Addr {
    let [_, a, b, c] = number.to_be_bytes();
    Ipv4Addr::new(240, a, b, c)
}

/// Returns a node's address inside the WireGuard tunnel. The tunnel's namespace has no other
/// addresses.
#[must_use]
pub const fn tunnel_v4(number: u32) -> Ipv4Addr {
    let [_, a, b, c] = number.to_be_bytes();
    Ipv4Addr::new(10, a, b, c)
}

/// Returns the MAC address of a container's interface.
#[must_use]
pub fn task_mac(v4: Option<Ipv4Addr>, v6: Option<Ipv6Addr>) -> MacAddress {
    let tail = match (v4, v6) {
        (Some(v4), _) => v4.octets(),
        (None, Some(v6)) => {
            let bits = v6.octets();
            [bits[12], bits[13], bits[14], bits[15]]
        }
        (None, None) => [0; 4],
    };
    [0x02, 0x42, tail[0], tail[1], tail[2], tail[3]]
}

/// The upper byte of every mark that Shoal sets on connections and packets.
pub const MARK: u32 = 0x0100_0000;
/// The same for connections that came from another site.
pub const FAR_MARK: u32 = 0x0200_0000;
/// The same for packets that leave the mesh through the host, whatever their destination is.
pub const HOST_MARK: u32 = 0x0300_0000;
pub const MARK_MASK: u32 = 0xff00_0000;

/// The MAC address of the node's end of every link to a container. Each container sees only its own
/// link.
pub const GATEWAY_MAC: MacAddress = [0x02, 0x53, 0x68, 0x6f, 0x61, 0x6c];

/// The MAC address of the host's end of its link to the mesh.
pub const HOST_MAC: MacAddress = [0x02, 0x53, 0x68, 0x6f, 0x00, 0x01];
pub const MESH_MAC: MacAddress = [0x02, 0x53, 0x68, 0x6f, 0x00, 0x02];

/// Contains every address that [`link_v6`] returns. Nodes answer each other's probes directly on
/// the device.
pub(crate) const LINK_NET: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0x0053, 0, 0, 0), 96);

/// A next hop that no node has. Packets for it get the MAC address that their mark encodes on the
/// way out.
pub const RETURN_HOP: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0x0053, 0xffff, 0, 0);
pub const RETURN_MAC: MacAddress = [0x02, 0x53, 0xff, 0xff, 0xff, 0xff];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_the_tail_of_the_mac_address() {
        for number in [1, 255, 65_536, 0x00ff_fffe] {
            let hardware = node_mac(number);
            assert_eq!(hardware[2..], mark_of(number).to_be_bytes());
            assert_eq!(mark_of(number) & MARK_MASK, MARK);
            assert_ne!(link_v6(number), RETURN_HOP);
            assert_eq!(number_of(link_v6(number)), Some(number));
            assert!(LINK_NET.contains(&link_v6(number)) && !LINK_NET.contains(&RETURN_HOP));
        }
        for other in ["::", "fe80::53:0:0:0", "fe80::1", "fd00::53:0:0:1", "fe80::53:ffff:0:0"] {
            assert_eq!(number_of(other.parse().unwrap()), None, "{other}");
        }
        assert_eq!(link_v6(0x0001_0203).to_string(), "fe80::53:0:1:203");
        assert_eq!(link_v4(7).to_string(), "240.0.0.7");
        assert_eq!(tunnel_v4(0x0001_0203).to_string(), "10.1.2.3");
    }
}
