//! The parts of the overlay and mesh tables that spare the node from listing conntrack.
//!
//! A listing walks the table of the whole host. It is needless if the namespace tracks nothing, or
//! if a backend has had no UDP flow.

use std::net::Ipv6Addr;

use ipnet::Ipv6Net;
use linux_net::connection_limits::FLOW_SET;
use linux_net::nft::expression::{Family, Rule};
use linux_net::nft::table::Chain;
use linux_net::nft::{hook, priority};
use netplan::{link, link_v6};

use super::{Set, UDP, address_part, for_family, seen};

/// The backends that UDP flows have been balanced to.
pub(crate) const UDP_BACKENDS4: &str = "udp4";
pub(crate) const UDP_BACKENDS6: &str = "udp6";

pub(super) fn udp_backend_sets() -> [Set; 2] {
    Family::ALL.map(|family| seen(set_of(family), &[address_part(family)], FLOW_SET))
}

/// These must run after DNAT. Each datagram renews its backend's element, as it does its flow.
pub(super) fn record_udp_backends() -> [Rule; 2] {
    Family::ALL.map(|family| {
        let balanced = Rule::for_family(family).protocol(UDP).match_dnat();
        balanced.load_backend(family, 0).add_to_set(set_of(family), 0)
    })
}

/// Exempts the probes that arrive from conntrack. This must come first in the `raw` chain.
pub(super) fn untrack_received_probes() -> Rule {
    // This is also a prefix of the name of the device for other sites.
    untrack(to_node().in_links(link::VXLAN))
}

pub(super) fn untrack_sent_probes() -> Chain {
    Chain::base("probes", "filter", hook::OUTPUT, priority::RAW, vec![untrack(to_node())])
}

/// Only probes and their replies are addressed to a node's own address on a network.
fn to_node() -> Rule {
    let nodes = Ipv6Net::new_assert(link_v6(0), Ipv6Addr::BITS as u8 - NODE_NUMBER_BITS);
    Rule::for_family(Family::V6).with_destination_in(nodes.into())
}

/// It ends the chain, because a later rule that sets a conntrack zone would track the packet again.
fn untrack(rule: Rule) -> Rule {
    rule.notrack().accept()
}

fn set_of(family: Family) -> &'static str {
    for_family(family, UDP_BACKENDS4, UDP_BACKENDS6)
}

const NODE_NUMBER_BITS: u8 = 24;
