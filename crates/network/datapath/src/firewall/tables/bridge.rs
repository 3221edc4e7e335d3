//! The host firewall's rules for the bridges of local networks.
//!
//! Bridges are isolated from each other, and from whatever containers on the mesh must not reach.
//! Unsolicited traffic from outside is dropped unless it is for a published port, and an internal
//! network has no outside traffic at all.

use linux_net::nft::expression::{ESTABLISHED, Family, Meta, PayloadBase, RELATED, Rule};
use linux_net::nft::table::Chain;
use linux_net::nft::{hook, priority};
use netplan::set;

use super::{
    LINK_PART, PORT_PART, PROTOCOL_PART, Set, UDP, address_part, bytes, for_family, members,
};

pub(super) fn sets() -> Vec<Set> {
    let mut sets = vec![
        members(set::BRIDGES, &[LINK_PART]),
        members(set::CLOSED, &[LINK_PART]),
        members(set::MASKED, &[LINK_PART]),
        members(set::WITHIN, &[LINK_PART, LINK_PART]),
        members(set::GUARDED, &[PROTOCOL_PART, PORT_PART]),
    ];
    for family in Family::ALL {
        let address = address_part(family);
        sets.push(members(for_family(family, set::NODES4, set::NODES6), &[address]));
        sets.push(members(for_family(family, set::MANAGERS4, set::MANAGERS6), &[address]));
        sets.push(members(for_family(family, set::ROUTED4, set::ROUTED6), &[LINK_PART]));
        sets.push(members(for_family(family, set::UNPROTECTED4, set::UNPROTECTED6), &[LINK_PART]));
        let direct = for_family(family, set::DIRECT4, set::DIRECT6);
        sets.push(members(direct, &[address, PROTOCOL_PART, PORT_PART]));
        let outbound = for_family(family, set::OUTBOUND4, set::OUTBOUND6);
        sets.push(bytes(outbound, &[LINK_PART], &[address]));
        let target = [address, PORT_PART];
        let everywhere = for_family(family, set::BRIDGED4, set::BRIDGED6);
        sets.push(bytes(everywhere, &[PROTOCOL_PART, PORT_PART], &target));
        let bound = for_family(family, set::BRIDGED_AT4, set::BRIDGED_AT6);
        sets.push(bytes(bound, &[address, PROTOCOL_PART, PORT_PART], &target));
    }
    sets
}

/// `gateway` is the host's end of its link to the mesh. A packet that involves no bridge costs only
/// two lookups.
pub(super) fn chains(gateway: &str, vxlan_port: Option<u16>) -> Vec<Chain> {
    let filter = |name, number, rules| Chain::base(name, "filter", number, priority::FILTER, rules);
    let from_bridge = || from_bridge(set::BRIDGES).jump(FROM_BRIDGE);
    let to_bridge = to_bridge(set::BRIDGES).jump(TO_BRIDGE);
    vec![
        Chain::plain(FROM_BRIDGE, from_rules(gateway, vxlan_port)),
        Chain::plain(TO_BRIDGE, to_rules()),
        filter("forward", hook::FORWARD, vec![from_bridge(), to_bridge]),
        filter("input", hook::INPUT, input_rules(vxlan_port)),
    ]
}

/// Matches packets that come from a bridge in `set`.
fn from_bridge(set: &str) -> Rule {
    Rule::new().meta(Meta::InLink, 0).in_set(set, 0)
}

/// Matches packets that go to a bridge in `set`.
fn to_bridge(set: &str) -> Rule {
    Rule::new().meta(Meta::OutLink, 0).in_set(set, 0)
}

fn vxlan(rule: Rule, port: u16) -> Rule {
    rule.protocol(UDP).load(PayloadBase::Transport, 2, 2, 0).equals(0, &port.to_be_bytes())
}

/// Returns the rules for packets that leave a bridge.
fn from_rules(gateway: &str, vxlan_port: Option<u16>) -> Vec<Rule> {
    let within =
        Rule::new().meta(Meta::InLink, 0).meta(Meta::OutLink, 4).in_set(set::WITHIN, 0).accept();
    let published = to_bridge(set::BRIDGES)
        .not_in_set(set::CLOSED, 0)
        .meta(Meta::InLink, 0)
        .not_in_set(set::CLOSED, 0)
        .match_dnat()
        .accept();
    let mut rules =
        vec![within, published, to_bridge(set::BRIDGES).drop(), from_bridge(set::CLOSED).reject()];
    for family in Family::ALL {
        let nodes = for_family(family, set::NODES4, set::NODES6);
        let managers = for_family(family, set::MANAGERS4, set::MANAGERS6);
        rules.extend([nodes, managers].map(|addresses| {
            Rule::for_family(family)
                .not_out_link(gateway)
                .destination(family, 0)
                .in_set(addresses, 0)
                .load_protocol_and_port(0)
                .in_set(set::GUARDED, 0)
                .reject()
        }));
    }
    rules.extend(vxlan_port.map(|port| vxlan(Rule::new(), port).reject()));
    rules
}

/// Returns the rules for packets that enter a bridge from elsewhere.
fn to_rules() -> Vec<Rule> {
    let mut rules = vec![
        to_bridge(set::CLOSED).drop(),
        Rule::new().state(ESTABLISHED | RELATED).accept(),
        Rule::new().match_dnat().accept(),
    ];
    for family in Family::ALL {
        let to_one_of = |v4, v6| {
            Rule::for_family(family).meta(Meta::OutLink, 0).in_set(for_family(family, v4, v6), 0)
        };
        let routed = to_one_of(set::ROUTED4, set::ROUTED6)
            .destination(family, 0)
            .load_protocol_and_port(family.registers())
            .in_set(for_family(family, set::DIRECT4, set::DIRECT6), 0);
        rules.extend([routed, to_one_of(set::UNPROTECTED4, set::UNPROTECTED6)].map(Rule::accept));
    }
    rules.push(Rule::new().drop());
    rules
}

/// Returns the rules that protect the node's own ports from containers.
fn input_rules(vxlan_port: Option<u16>) -> Vec<Rule> {
    let mut rules =
        vec![from_bridge(set::BRIDGES).load_protocol_and_port(0).in_set(set::GUARDED, 0).reject()];
    rules.extend(vxlan_port.map(|port| vxlan(from_bridge(set::BRIDGES), port).reject()));
    rules
}

const FROM_BRIDGE: &str = "from_bridge";
const TO_BRIDGE: &str = "to_bridge";

/// Returns the rules that keep containers away from the host's loopback addresses, which a bridge
/// with published ports may route (`route_localnet`).
pub(super) fn loopback_guards() -> [Rule; 2] {
    let matches: [fn(Rule) -> Rule; 2] =
        [Rule::with_loopback_destination, Rule::with_loopback_source];
    matches.map(|is_loopback| {
        let rule = is_loopback(Rule::for_family(Family::V4));
        rule.meta(Meta::InLink, 0).in_set(set::BRIDGES, 0).drop()
    })
}

/// Returns the rules that masquerade outbound traffic, and that make the host and other local
/// containers appear as the gateway when they use a published port.
pub(super) fn masquerade_rules(gateway: &str) -> Vec<Rule> {
    let outbound = |rule: Rule| {
        rule.meta(Meta::InLink, 0)
            .in_set(set::MASKED, 0)
            .meta(Meta::OutLink, 4)
            .not_in_set(set::WITHIN, 0)
            .not_out_link(gateway)
    };
    let published = || to_bridge(set::BRIDGES).match_dnat();
    // The host's own packets have no input link. Neither have those that `br_netfilter` translated
    // and then kept on their bridge.
    let from_host = published().meta(Meta::InIndex, 0).equals(0, &[0; 4]);
    let from_container = published().meta(Meta::InLink, 0).in_set(set::BRIDGES, 0);
    let mut rules = vec![from_host.masquerade(), from_container.masquerade()];
    for family in Family::ALL {
        let link = || outbound(Rule::for_family(family)).meta(Meta::InLink, 0);
        rules.push(link().in_set(for_family(family, set::ROUTED4, set::ROUTED6), 0).accept());
        let chosen = link().map(for_family(family, set::OUTBOUND4, set::OUTBOUND6), 0, 0);
        rules.push(chosen.snat(family, 0));
    }
    rules.push(outbound(Rule::new()).masquerade());
    rules
}
