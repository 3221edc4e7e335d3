//! Defines the constant parts of Shoal's nftables tables, one for each kind of namespace.
//!
//! Everything that changes with the cluster is an element of a set or map, so the rules themselves
//! stay the same.

mod access;
pub(crate) mod bans;
mod bridge;
pub(crate) mod flows;
pub(crate) mod forwarding;
pub(crate) mod guard;
pub(crate) mod host;
pub(crate) mod inbound;
pub(crate) mod mesh;
pub(crate) mod overlay;
pub(crate) mod tunnel;
mod uplinks;

use linux_net::connection_limits::{SetLimits, TIMEOUTS};
use linux_net::nft::expression::{Family, Rule};
use linux_net::nft::kind;
use linux_net::nft::table::{Chain, SetKind, class_chain};
use netplan::CLASSES;

pub(crate) use linux_net::nft::table::Set;

/// The name of the table in each of Shoal's own namespaces.
pub(crate) const OWN_TABLE: &str = "shoal";

/// Builds one chain per size class, which picks a slot and continues where it leads.
fn class_chains(rule: impl Fn(Family, u32) -> Rule) -> Vec<Chain> {
    let chain = |class: &u32| {
        let rules = Family::ALL.into_iter().map(|family| rule(family, *class)).collect();
        Chain::plain(&class_chain(*class), rules)
    };
    CLASSES.iter().map(chain).collect()
}

fn members(name: &'static str, parts: &[(u32, u32)]) -> Set {
    set(name, parts, SetKind::Members)
}

/// A set that rules add to.
fn seen(name: &'static str, parts: &[(u32, u32)], limits: SetLimits) -> Set {
    set(name, parts, SetKind::Seen(limits))
}

/// Gives the new connections that `about` matches Shoal's timeouts. The table must have them.
fn timeout_rules(about: impl Fn() -> Rule) -> Vec<Rule> {
    TIMEOUTS.iter().map(|it| about().protocol(it.protocol).set_timeouts(it.name)).collect()
}

fn numbers(name: &'static str, parts: &[(u32, u32)]) -> Set {
    set(name, parts, SetKind::Numbers)
}

fn slots(name: &'static str, parts: &[(u32, u32)]) -> Set {
    set(name, parts, SetKind::Slots)
}

fn classes(name: &'static str, parts: &[(u32, u32)]) -> Set {
    set(name, parts, SetKind::Classes)
}

/// Each part is a type and a length.
fn bytes(name: &'static str, parts: &[(u32, u32)], data: &[(u32, u32)]) -> Set {
    let (data_type, length) = joined(data);
    set(name, parts, SetKind::Bytes { data_type, bytes: length })
}

fn set(name: &'static str, parts: &[(u32, u32)], kind: SetKind) -> Set {
    let (key_type, key_bytes) = joined(parts);
    Set { name, key_type, key_bytes, kind }
}

fn joined(parts: &[(u32, u32)]) -> (u32, u32) {
    let kinds: Vec<u32> = parts.iter().map(|(kind, _)| *kind).collect();
    let bytes = match parts {
        // A single part needs no padding.
        [(_, bytes)] => *bytes,
        parts => parts.iter().map(|(_, bytes)| bytes.next_multiple_of(4)).sum(),
    };
    (kind::concat_type(&kinds), bytes)
}

fn address_part(family: Family) -> (u32, u32) {
    match family {
        Family::V4 => (kind::V4, 4),
        Family::V6 => (kind::V6, 16),
    }
}

const PROTOCOL_PART: (u32, u32) = (kind::PROTOCOL, 1);
const PORT_PART: (u32, u32) = (kind::PORT, 2);
const NUMBER_PART: (u32, u32) = (kind::NUMBER, 4);
const LINK_PART: (u32, u32) = (kind::LINK, 16);

/// Picks the set of one address family.
fn for_family(family: Family, v4: &'static str, v6: &'static str) -> &'static str {
    match family {
        Family::V4 => v4,
        Family::V6 => v6,
    }
}

pub(crate) const TCP: u8 = libc::IPPROTO_TCP as u8;
pub(crate) const UDP: u8 = libc::IPPROTO_UDP as u8;
