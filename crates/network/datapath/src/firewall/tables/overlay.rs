//! The nftables table of an overlay network's namespace, which balances its virtual IPs.
//!
//! All protocols and ports of a virtual IP share the same slots, and no packet leaves with a mark.
//! Connections are tracked only in networks that have virtual IPs.

use std::net::IpAddr;

use linux_net::nft::expression::{Family, Meta, Rule};
use linux_net::nft::table::{Chain, Table, class_chain, slot_chain};
use linux_net::nft::{INET, hook, priority};
use linux_net::route::octets;
use netplan::{CLASSES, link, set};

use super::{
    NUMBER_PART, OWN_TABLE, address_part, bytes, classes, flows, for_family, members, numbers,
    slots,
};

/// Returns the table of a network that has never had a virtual IP. A single rule about connection
/// state would make the kernel track all connections.
pub(crate) fn plain() -> Table {
    Table::new(INET, OWN_TABLE, Vec::new(), Vec::new(), guards(None, Vec::new()).into())
}

/// `gateways` are those of the network's subnets. A task that is balanced to itself sees one as the
/// source.
pub(crate) fn balancing(gateways: &[IpAddr]) -> Table {
    let mut sets = Vec::from(flows::udp_backend_sets());
    for family in Family::ALL {
        let address = address_part(family);
        sets.push(numbers(for_family(family, set::VIP4, set::VIP6), &[address]));
        let slots = for_family(family, set::BACKEND4, set::BACKEND6);
        sets.push(bytes(slots, &[address, NUMBER_PART], &[address]));
        let (blocks, size) = blocks(family);
        sets.extend(blocks.iter().map(|name| bytes(name, &[address], &vec![address; size])));
        sets.push(members(for_family(family, set::SELF4, set::SELF6), &[address, address]));
    }
    sets.push(classes(set::CLASS, &[NUMBER_PART]));
    sets.push(slots(set::SLOT, &[NUMBER_PART]));
    let mut chains: Vec<Chain> = CLASSES.iter().map(|class| chain_for_class(*class)).collect();
    chains.extend((0..set::SLOTS_IN_BLOCKS).map(chain_for_slot));
    // With thousands of addresses, the map holds plain numbers. If it held jumps, the kernel would
    // validate all of them on every change.
    let mut before: Vec<Rule> = Family::ALL.into_iter().map(class_as_mark).collect();
    before.push(Rule::new().meta(Meta::Mark, 0).verdict_map(set::CLASS, 0));
    let after = Family::ALL.into_iter().filter_map(|family| hairpin(family, gateways)).collect();
    let pre = hook::PREROUTING;
    let post = hook::POSTROUTING;
    chains.extend(guards(
        Some(flows::untrack_received_probes()),
        flows::record_udp_backends().into(),
    ));
    chains.push(flows::untrack_sent_probes());
    chains.push(Chain::base("pre", "nat", pre, priority::DESTINATION, before));
    chains.push(Chain::base("post", "nat", post, priority::SOURCE, after));
    Table::new(INET, OWN_TABLE, sets, Vec::new(), chains)
}

/// The rules about conntrack share these chains, because every hook costs time for every packet.
fn guards(before_conntrack: Option<Rule>, after_dnat: Vec<Rule>) -> [Chain; 2] {
    let raw = before_conntrack.into_iter().chain([spoofed_source()]).collect();
    let dead = Family::ALL.into_iter().map(no_backend).chain(after_dnat).collect();
    [
        Chain::base("raw", "filter", hook::PREROUTING, priority::RAW, raw),
        Chain::base("dead", "filter", hook::PREROUTING, priority::FILTER, dead),
    ]
}

fn class_as_mark(family: Family) -> Rule {
    let sets = for_family(family, set::VIP4, set::VIP6);
    Rule::for_family(family).destination(family, 0).map(sets, 0, 0).set_mark(0)
}

/// Returns the sets of blocks, and the number of slots in each.
fn blocks(family: Family) -> (&'static [&'static str], usize) {
    match family {
        Family::V4 => (&set::BLOCKS4, set::PER_BLOCK4),
        Family::V6 => (&set::BLOCKS6, set::PER_BLOCK6),
    }
}

/// Picks a slot. For small classes, the slot's own chain looks up the backend.
fn chain_for_class(class: u32) -> Chain {
    let rules = match class as usize <= set::SLOTS_IN_BLOCKS {
        true => vec![Rule::new().random(class, 0).verdict_map(set::SLOT, 0)],
        false => Family::ALL.into_iter().map(|family| one_of_many(family, class)).collect(),
    };
    Chain::plain(&class_chain(class), rules)
}

fn one_of_many(family: Family, class: u32) -> Rule {
    unmarked(family)
        .destination(family, 0)
        .random(class, family.registers())
        .map(for_family(family, set::BACKEND4, set::BACKEND6), 0, 0)
        .dnat(family, 0, None)
}

fn chain_for_slot(slot: usize) -> Chain {
    let rule = |family: Family| {
        let (sets, size) = blocks(family);
        let place = family.registers() * (slot % size) as u32;
        unmarked(family)
            .destination(family, 0)
            .map(sets[slot / size], 0, 0)
            .dnat(family, place, None)
            .comment(format!("dnat to address {} of {}", slot % size + 1, sets[slot / size]))
    };
    Chain::plain(&slot_chain(slot as u32), Family::ALL.into_iter().map(rule).collect())
}

/// Clears the mark, which would otherwise affect routing outside the namespace.
fn unmarked(family: Family) -> Rule {
    Rule::for_family(family).value(0, &[0; 4]).set_mark(0)
}

/// Drops packets whose source address is not that of the sending container.
fn spoofed_source() -> Rule {
    Rule::new().in_links(link::TASK_PREFIX).fails_reverse_path().drop()
}

/// The route would reject it too, but its errors are rate-limited, and arrive while the sender is
/// still sending, so it would notice them only on its next attempt.
fn no_backend(family: Family) -> Rule {
    Rule::for_family(family).opens_tcp().match_unreachable(family).reset()
}

/// A task that is balanced to itself sees the gateway as the source, so that its reply comes back
/// here.
pub(super) fn hairpin(family: Family, gateways: &[IpAddr]) -> Option<Rule> {
    let gateway = gateways.iter().find(|gateway| gateway.is_ipv4() == (family == Family::V4))?;
    let rule = Rule::for_family(family)
        .source(family, 0)
        .destination(family, family.registers())
        .in_set(for_family(family, set::SELF4, set::SELF6), 0)
        .value(0, &octets(*gateway));
    Some(rule.snat(family, 0))
}
