//! The table inside a standalone container that leads published ports from the mesh to the
//! container's own address.

use std::net::Ipv4Addr;

use linux_net::netns::is_in_user_namespace;
use linux_net::nft::expression::{ConntrackKey, Family, NEW, PayloadBase, Rule};
use linux_net::nft::table::{Chain, SetKind, Table};
use linux_net::nft::{V4_ONLY, hook, priority};
use netplan::MARK;

use super::flows::UDP_FLOW_TIMEOUT;
use super::{PORT_PART, UDP, address_part, set};

/// The address and port of each UDP client, and the port that it called.
const CLIENTS: &str = "clients";

/// `mesh` is the container's interface to the mesh.
pub(crate) fn table(mesh: &str, own: Ipv4Addr, has_udp_ports: bool) -> Table {
    let mark = MARK.to_ne_bytes();
    let remember = Rule::new().in_link(mesh).state(NEW).value(0, &mark).set_conntrack_mark(0);
    let back = || {
        let answer = Rule::new().match_reply();
        answer.load_conntrack(ConntrackKey::Mark, 0).equals(0, &mark).set_mark(0)
    };
    let lead = Rule::new().in_link(mesh).value(0, &own.octets()).dnat(Family::V4, 0, None);
    let mut chains = vec![
        Chain::base("marks", "filter", hook::PREROUTING, priority::MANGLE, vec![remember, back()]),
        Chain::base("pre", "nat", hook::PREROUTING, priority::FILTER, vec![lead]),
        Chain::base("out", "route", hook::OUTPUT, priority::MANGLE, vec![back()]),
    ];

    let mut sets = Vec::new();
    // In a user namespace, nftables may not write to a packet's header.
    if has_udp_ports && !is_in_user_namespace() {
        let kind = SetKind::Seen { elements_max: None, timeout: UDP_FLOW_TIMEOUT };
        sets.push(set(CLIENTS, &[address_part(Family::V4), PORT_PART, PORT_PART], kind));
        chains.extend(wildcard_replies(mesh, own));
    }
    Table::new(V4_ONLY, "shoal-ports", sets, Vec::new(), chains)
}

/// A UDP socket on the wildcard address replies from the address of its route to the client, which
/// conntrack would take for a new flow. So replies get the called address before it sees them.
fn wildcard_replies(mesh: &str, own: Ipv4Addr) -> [Chain; 3] {
    let ports = |rule: Rule, client_offset: u32| {
        let rule = rule.load(PayloadBase::Transport, client_offset, 2, 1);
        rule.load(PayloadBase::Transport, 2 - client_offset, 2, 2)
    };
    let sender = |rule: Rule| ports(rule.protocol(UDP).source(Family::V4, 0), 0);
    let receiver = |rule: Rule| ports(rule.protocol(UDP).destination(Family::V4, 0), 2);

    let record = sender(Rule::new().in_link(mesh).match_request()).add_to_set(CLIENTS, 0);
    let rewrite = receiver(Rule::new()).in_set(CLIENTS, 0).value(0, &own.octets());
    let renew = receiver(Rule::new().match_reply().match_dnat()).add_to_set(CLIENTS, 0);
    [
        Chain::base("requests", "filter", hook::PREROUTING, priority::MANGLE, vec![record]),
        Chain::base(
            "source",
            "filter",
            hook::OUTPUT,
            priority::RAW,
            vec![rewrite.set_source(Family::V4, 0)],
        ),
        Chain::base("replies", "filter", hook::OUTPUT, priority::FILTER, vec![renew]),
    ]
}
