//! Adapts the mesh to a user namespace, which can't load BPF programs and, on recent kernels, can't
//! write to packet headers with nftables.
//!
//! A reply therefore finds the node that it returns through by policy routing. The planner gives
//! each peer a table, and a rule selects that table by the connection's mark.

use std::sync::LazyLock;

use linux_net::netlink::{CREATE, EXCLUSIVE, Message};
use linux_net::netns::{in_new, is_in_user_namespace};
use linux_net::nft::expression::Rule;
use linux_net::nft::table::{Chain, NftSocket, Table};
use linux_net::nft::{INET, hook, priority};
use linux_net::route::{
    FR_ACT_TO_TABLE, FRA_FWMARK, FRA_PRIORITY, FRA_TABLE, family_of, rule_header,
};
use netplan::{FAR_MARK, MARK, MARK_MASK, RouteKey, link};

/// Returns the rule that a route needs if it is in a peer's table.
pub(crate) fn add_peer_rule(route: &RouteKey) -> Option<Message> {
    peer_rule(libc::RTM_NEWRULE, CREATE | EXCLUSIVE, route)
}

pub(crate) fn delete_peer_rule(route: &RouteKey) -> Option<Message> {
    peer_rule(libc::RTM_DELRULE, 0, route)
}

fn peer_rule(kind: u16, flags: u16, route: &RouteKey) -> Option<Message> {
    [MARK, FAR_MARK].contains(&(route.table & MARK_MASK)).then(|| {
        Message::new(kind, flags, &rule_header(family_of(route.net.addr()), FR_ACT_TO_TABLE))
            .number(FRA_FWMARK, route.table)
            .number(FRA_TABLE, route.table)
            .number(FRA_PRIORITY, PEER_RULE_PRIORITY)
    })
}

/// Clears a reply's mark after routing, because it would also affect the VXLAN packet's route.
pub(crate) fn unmark_table() -> Table {
    let unmark = |device| Rule::new().out_link(device).value(0, &[0; 4]).set_mark(0);
    let rules = Vec::from([link::VXLAN, link::FAR_VXLAN].map(unmark));
    let chain = Chain::base("post", "filter", hook::POSTROUTING, priority::FILTER, rules);
    Table::new(INET, "shoal-unmark", Vec::new(), Vec::new(), vec![chain])
}

/// Returns `true` if nftables may lower the segment size of TCP connections.
pub(crate) fn can_clamp_segments() -> bool {
    static IS_ALLOWED: LazyLock<bool> = LazyLock::new(|| {
        let rules = vec![Rule::new().clamp_segment_size()];
        let chain = Chain::base("try", "filter", hook::FORWARD, priority::FILTER, rules);
        let table = Table::new(INET, "try", Vec::new(), Vec::new(), vec![chain]);
        in_new(|| NftSocket::open()?.install(&table, &[])).is_ok()
    });
    !is_in_user_namespace() || *IS_ALLOWED
}

/// Comes before the rule that sends all replies to one table.
const PEER_RULE_PRIORITY: u32 = 99;
