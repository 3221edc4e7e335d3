//! The host's rules that keep published ports to their audiences.
//!
//! A port's own list applies to every packet, so a removed source loses its connections. The host's
//! firewall decides only about new ones, as it does for the host's own ports.
//!
//! The packet's priority carries the number of the list from rule to rule. Its mark belongs to
//! other programs, and `nft` can't list a rule that looks up the result of another lookup.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use linux_net::nft::expression::{ESTABLISHED, Family, Meta, NEW, Rule};
use linux_net::nft::table::{ADMIT_CHAIN, Chain, REFUSE_CHAIN, SetKind};
use linux_net::nft::{hook, kind, priority};
use linux_net::route::octets;
use netplan::{PREFIX_STEP, set};

use super::{PORT_PART, PROTOCOL_PART, Set, TCP, address_part, bytes, for_family, members};

const LIST_PART: (u32, u32) = (kind::PRIORITY, 4);
const WALLED: &str = "walled";
const RESTRICTED: &str = "restricted";
const SOURCES: &str = "sources";

pub(super) fn sets() -> Vec<Set> {
    let port = [PROTOCOL_PART, PORT_PART];
    let mut sets = vec![members(set::ACL_UNRELAYED, &port)];
    for family in Family::ALL {
        let name = |v4, v6| for_family(family, v4, v6);
        let address = address_part(family);
        let endpoint = [address, PROTOCOL_PART, PORT_PART];
        let entrance = entrance_parts(family);
        let verdicts = |name| super::set(name, &[LIST_PART, address], SetKind::Verdicts);
        sets.extend([
            verdicts(name(set::ACL_HOSTS4, set::ACL_HOSTS6)),
            verdicts(name(set::ACL_NETS4, set::ACL_NETS6)),
            bytes(name(set::ACL_OPENINGS4, set::ACL_OPENINGS6), &entrance, &[LIST_PART]),
            bytes(name(set::ACL_PORTS4, set::ACL_PORTS6), &endpoint, &[LIST_PART]),
            members(name(set::ACL_SKIPPED4, set::ACL_SKIPPED6), &port),
            members(name(set::ACL_WALLED4, set::ACL_WALLED6), &endpoint),
        ]);
    }
    sets
}

/// Links whose names start with `link_prefix` lead to this node's containers.
pub(super) fn chains(link_prefix: &str) -> Vec<Chain> {
    let no_list = || Rule::new().value(0, &[0; 4]).set_meta(Meta::Priority, 0);
    let mut walled = vec![no_list()];
    walled.extend(Family::ALL.map(opening_rule));
    walled.push(Rule::new().goto(RESTRICTED));

    let within = Rule::new().meta(Meta::InLink, 0).meta(Meta::OutLink, 4).in_set(set::WITHIN, 0);
    let restricted = vec![
        Rule::new().match_request().in_links(link_prefix).goto(ADMIT_CHAIN),
        Rule::new().match_reply().out_links(link_prefix).goto(ADMIT_CHAIN),
        Rule::new().match_dnat().goto(SOURCES),
        within.goto(ADMIT_CHAIN),
        Rule::new().goto(SOURCES),
    ];

    let mut sources = Vec::from_iter(Family::ALL.into_iter().flat_map(source_rules));
    sources.push(Rule::new().goto(REFUSE_CHAIN));
    let refuse = vec![Rule::new().state(ESTABLISHED).protocol(TCP).reset(), Rule::new().drop()];

    // An administrator's mangle rules run later, and can still set the priority.
    let first = Family::ALL.into_iter().flat_map(port_rules).collect();
    vec![
        Chain::plain(ADMIT_CHAIN, vec![no_list().accept()]),
        Chain::plain(REFUSE_CHAIN, refuse),
        Chain::plain(SOURCES, sources),
        Chain::plain(RESTRICTED, restricted),
        Chain::plain(WALLED, walled),
        Chain::base("access", "filter", hook::FORWARD, priority::MANGLE - 1, first),
        Chain::base("relay", "filter", hook::INPUT, priority::FILTER, relay_rules()),
    ]
}

/// Returns the rules that leave a port untranslated in the family that it isn't published in.
pub(super) fn skip_rules() -> [Rule; 2] {
    Family::ALL.map(|family| {
        let skipped = for_family(family, set::ACL_SKIPPED4, set::ACL_SKIPPED6);
        Rule::for_family(family).load_protocol_and_port(0).in_set(skipped, 0).return_from_chain()
    })
}

fn relay_rules() -> Vec<Rule> {
    let call = || {
        let rule = Rule::for_family(Family::V6).load_protocol_and_port(0);
        rule.in_set(set::ACL_UNRELAYED, 0).not_in_link("lo").match_request()
    };
    vec![call().protocol(TCP).reset(), call().drop()]
}

/// Loads the protocol and the called port into the registers after an address.
fn with_port(rule: Rule, family: Family) -> Rule {
    rule.meta(Meta::Protocol, family.registers()).load_called_port(family.registers() + 1)
}

fn port_rules(family: Family) -> [Rule; 2] {
    let endpoint = |rule: Rule| with_port(rule.load_backend(family, 0), family);
    let listed = endpoint(Rule::for_family(family))
        .map(for_family(family, set::ACL_PORTS4, set::ACL_PORTS6), 0, 0)
        .set_meta(Meta::Priority, 0);
    let walled = endpoint(Rule::for_family(family).state(NEW))
        .in_set(for_family(family, set::ACL_WALLED4, set::ACL_WALLED6), 0);
    // A port that has lost its list is in both sets.
    [walled.goto(WALLED), listed.goto(RESTRICTED)]
}

pub(super) fn entrance_parts(family: Family) -> [(u32, u32); 4] {
    [address_part(family), PROTOCOL_PART, PORT_PART, (kind::LINK_INDEX, 4)]
}

pub(super) fn load_entrance(rule: Rule, family: Family) -> Rule {
    with_port(rule.load_called_address(family, 0), family)
        .meta(Meta::InIndex, family.registers() + 2)
}

fn opening_rule(family: Family) -> Rule {
    load_entrance(Rule::for_family(family), family)
        .map(for_family(family, set::ACL_OPENINGS4, set::ACL_OPENINGS6), 0, 0)
        .set_meta(Meta::Priority, 0)
}

/// Looks up the client's address, and then the middle address of each subnet around it.
fn source_rules(family: Family) -> Vec<Rule> {
    let client = || Rule::for_family(family).meta(Meta::Priority, 0).load_client(family, 1);
    let any: IpAddr = match family {
        Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
        Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    let mask = |length: u8| octets(IpNet::new_assert(any, length).netmask());
    let subnet_rule = |length: u8| {
        let middle = mask(length + 1).into_iter().zip(mask(length)).map(|(a, b)| a ^ b);
        client()
            .mask_and_flip(1, 1, &mask(length), &Vec::from_iter(middle))
            .verdict_map(for_family(family, set::ACL_NETS4, set::ACL_NETS6), 0)
    };

    let host = client().verdict_map(for_family(family, set::ACL_HOSTS4, set::ACL_HOSTS6), 0);
    let steps = (1..IpNet::from(any).prefix_len() / PREFIX_STEP).rev();
    std::iter::once(host).chain(steps.map(|step| subnet_rule(step * PREFIX_STEP))).collect()
}
