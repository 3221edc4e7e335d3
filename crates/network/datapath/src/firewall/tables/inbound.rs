//! The table inside a standalone container that leads published ports from the mesh to the
//! container's own address.

use std::net::Ipv4Addr;

use linux_net::connection_limits::{SetLimits, TIMEOUTS};
use linux_net::nft::expression::{ConntrackKey, Family, NEW, PayloadBase, Rule};
use linux_net::nft::table::{Chain, Table};
use linux_net::nft::{V4_ONLY, hook, priority};
use netplan::MARK;

use super::{PORT_PART, UDP, address_part, seen, timeout_rules};

/// The address and port of each UDP client, and the port that it called.
pub(crate) const CLIENTS: &str = "clients";
/// Counts the requests whose client didn't fit into that set.
pub(crate) const OVERFLOWS: &str = "overflows";

#[derive(Clone, Copy, Debug)]
pub(crate) struct InboundTable<'a> {
    /// The container's interface to the mesh.
    pub(crate) mesh: &'a str,
    pub(crate) own: Ipv4Addr,
    /// The limits of the set of UDP clients, if there is one.
    pub(crate) clients: Option<SetLimits>,
    /// The kernel supports conntrack timeout objects.
    pub(crate) has_timeouts: bool,
}

impl InboundTable<'_> {
    pub(crate) fn table(self) -> Table {
        let Self { mesh, own, clients, has_timeouts } = self;
        let mark = MARK.to_ne_bytes();
        let inbound = || Rule::new().in_link(mesh);
        let remember = inbound().state(NEW).value(0, &mark).set_conntrack_mark(0);
        let back = || {
            let answer = Rule::new().match_reply();
            answer.load_conntrack(ConntrackKey::Mark, 0).equals(0, &mark).set_mark(0)
        };

        let mut lead = if has_timeouts { timeout_rules(inbound) } else { Vec::new() };
        lead.push(inbound().value(0, &own.octets()).dnat(Family::V4, 0, None));
        let marks = vec![remember, back()];
        let mut chains = vec![
            Chain::base("marks", "filter", hook::PREROUTING, priority::MANGLE, marks),
            Chain::base("pre", "nat", hook::PREROUTING, priority::FILTER, lead),
            Chain::base("out", "route", hook::OUTPUT, priority::MANGLE, vec![back()]),
        ];

        let mut sets = Vec::new();
        if let Some(limits) = clients {
            sets.push(seen(CLIENTS, &[address_part(Family::V4), PORT_PART, PORT_PART], limits));
            chains.extend(wildcard_replies(mesh, own));
        }

        let timeouts = if has_timeouts { TIMEOUTS.to_vec() } else { Vec::new() };
        Table::new(V4_ONLY, "shoal-ports", sets, timeouts, chains).with_counters(&[OVERFLOWS])
    }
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

    // If the set is full, the first rule ends before its verdict, and the second is reached.
    let request = || sender(Rule::new().in_link(mesh).match_request());
    let record = vec![request().add_to_set(CLIENTS, 0).accept(), request().count(OVERFLOWS)];
    let rewrite = receiver(Rule::new()).in_set(CLIENTS, 0).value(0, &own.octets());
    let renew = receiver(Rule::new().match_reply().match_dnat()).add_to_set(CLIENTS, 0);
    [
        Chain::base("requests", "filter", hook::PREROUTING, priority::MANGLE, record),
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
