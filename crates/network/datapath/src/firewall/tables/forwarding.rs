//! The table that drops forwarded traffic which has nothing to do with containers.
//!
//! No other table can overrule a drop, so this one also admits the guests of Docker, libvirt and
//! similar programs. All of Shoal's instances share it, so that a leftover can't block a new one.

use std::collections::BTreeSet;

use linux_net::connection_limits::FLOW_SET;
use linux_net::nft::expression::{ESTABLISHED, Family, Meta, RELATED, Rule};
use linux_net::nft::table::{Chain, Table};
use linux_net::nft::{INET, hook, priority};

use super::{LINK_PART, seen};

/// The parameters of the table.
#[derive(Debug)]
pub(crate) struct ForwardingTable {
    /// The families to filter.
    pub(crate) families: Vec<Family>,
    /// The link prefixes of Shoal's instances, whose own tables filter those links.
    pub(crate) own_prefixes: BTreeSet<String>,
    /// The bridges of local networks whose names the user chose.
    pub(crate) named_bridges: BTreeSet<String>,
    /// The links for which [`is_lookalike`] holds.
    pub(crate) lookalikes: BTreeSet<String>,
}

impl ForwardingTable {
    pub(crate) fn table(&self) -> Table {
        let mut chains = vec![Chain::plain(UNRELATED, self.rules())];
        chains.extend(self.families.iter().map(|family| {
            let rules = vec![Rule::for_family(*family).jump(UNRELATED)];
            Chain::base(chain_name(*family), "filter", hook::FORWARD, priority::FILTER, rules)
        }));
        let sets = vec![seen(SAME_BRIDGE, &[LINK_PART, LINK_PART], FLOW_SET)];
        Table::new(INET, NAME, sets, Vec::new(), chains)
    }

    fn rules(&self) -> Vec<Rule> {
        let rule = Rule::new;
        let mut allowed = vec![rule().state(ESTABLISHED | RELATED), rule().match_dnat()];
        for prefix in &self.own_prefixes {
            allowed.extend([rule().in_links(prefix), rule().out_links(prefix)]);
        }
        for name in &self.named_bridges {
            allowed.extend([rule().in_link(name), rule().out_link(name)]);
        }
        let mut rules: Vec<Rule> = allowed.into_iter().map(Rule::accept).collect();

        // With `br_netfilter`, frames that stay on their bridge come here too. nftables can't
        // compare two links, so each bridge is first added to a set, paired with itself.
        let from_bridge = || rule().in_link_kind("bridge").meta(Meta::InLink, 0);
        rules.push(from_bridge().meta(Meta::InLink, 4).add_to_set(SAME_BRIDGE, 0));
        rules.push(from_bridge().meta(Meta::OutLink, 4).in_set(SAME_BRIDGE, 0).accept());

        rules.extend(self.lookalikes.iter().map(|name| rule().in_link(name).drop()));
        rules.extend(GUEST_PREFIXES.map(|prefix| rule().in_links(prefix).accept()));
        rules.push(rule().drop().comment("to allow this, set ip_forward_no_drop".to_owned()));
        rules
    }
}

/// Returns the name of the chain that exists if this family is filtered.
pub(crate) fn chain_name(family: Family) -> &'static str {
    super::for_family(family, "ipv4", "ipv6")
}

/// Returns `true` for a bridge of another container engine or a hypervisor.
pub(crate) fn has_guests(link: &str) -> bool {
    GUEST_PREFIXES.iter().any(|prefix| link.starts_with(prefix)) && !is_lookalike(link)
}

/// Returns `true` for a name such as `br-lan`, which only begins like a bridge of Docker.
pub(crate) fn is_lookalike(link: &str) -> bool {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    link.strip_prefix("br-").is_some_and(|rest| !is_id(rest))
}

pub(crate) const NAME: &str = "shoal-forwarding";

const GUEST_PREFIXES: [&str; 8] =
    ["docker", "br-", "podman", "cni", "virbr", "lxcbr", "lxdbr", "incusbr"];
const UNRELATED: &str = "unrelated";
const SAME_BRIDGE: &str = "same_bridge";
