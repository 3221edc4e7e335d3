//! The nftables table of the tunnel namespace.
//!
//! VXLAN may only come out of the tunnel from a node that is on the network with that VNI. Nodes in
//! other sites may also send TCP, for images and volume copies. A port for those is only open
//! during one transfer's setup, and only accepts the expected node's certificate.

use linux_net::nft::expression::{Family, PayloadBase, Rule};
use linux_net::nft::table::{Chain, Table};
use linux_net::nft::{INET, hook, priority};
use netplan::{link, set};

use super::{NUMBER_PART, OWN_TABLE, TCP, UDP, address_part, members};

/// `vxlan_port` is the cluster's VXLAN port.
pub(crate) fn table(vxlan_port: u16) -> Table {
    let family = Family::V4;
    let sets = vec![members(set::MEMBERS4, &[address_part(family), NUMBER_PART])];
    let member = Rule::for_family(family)
        .protocol(UDP)
        .load(PayloadBase::Transport, 2, 2, 0)
        .equals(0, &vxlan_port.to_be_bytes())
        .source(family, 0)
        .load(PayloadBase::Transport, 8 + 4, 3, family.registers())
        .in_set(set::MEMBERS4, 0);
    // Packets that this namespace sends to itself, such as ICMP errors.
    let own = Rule::new().in_link(link::LOOPBACK);
    let stream = Rule::for_family(family).in_link(link::FAR_TUNNEL).protocol(TCP);
    let stream = stream.match_local_destination();
    let rules =
        vec![own.accept(), member.accept(), stream.accept(), Rule::new().count(STRANGE).drop()];
    let chains = vec![Chain::base("raw", "filter", hook::PREROUTING, priority::RAW, rules)];
    Table::new(INET, OWN_TABLE, sets, Vec::new(), chains).with_counters(&[STRANGE])
}

/// Counts the packets that authenticated peers were not allowed to send.
pub(crate) const STRANGE: &str = "strange";
