//! Makes Shoal's traffic pass other firewalls on the host, such as ufw, firewalld or Docker's
//! rules.
//!
//! If a chain drops packets by default, Shoal adds its rules just before the final drop, so an
//! administrator's explicit rules still win. It also creates an empty chain in which the
//! administrator can block anything first. If firewalld has locked its table, Shoal asks firewalld
//! instead. Traffic that stays blocked is reported as a node condition, and does not stop anything.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use linux_net::netns::enter;
use linux_net::nft::evaluate::{Link, Packet, RuleMatch, Verdict, evaluate};
use linux_net::nft::expression::{ESTABLISHED, Family, NEW, PayloadBase, Rule, UNTRACKED};
use linux_net::nft::foreign::{ChainName, ForeignRule, RulePlacement};
use linux_net::nft::table::{BaseChain, NftSocket};
use linux_net::nft::trace::{RulePosition, TraceResult, Tracer};
use linux_net::nft::{INET, V4_ONLY, V6_ONLY, hook};

use crate::firewall::iptables_legacy::{Chain, LegacyTable};
use crate::firewall::tables::{UDP, forwarding};
use crate::state::DataPathState;

/// A packet that has to pass, and the rule that allows it.
#[derive(Clone, Debug)]
pub(super) struct RequiredTraffic {
    hook: u32,
    pub(super) packet: Packet,
    pub(super) allowance: Allowance,
}

/// The traffic that one of Shoal's rules allows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Allowance {
    From(String),
    To(String),
    /// Bridged frames that the kernel passes through the forward chains (`br_netfilter`).
    Within(String),
    /// A UDP port of the data path.
    Port(u16),
}

/// The rules that Shoal wants at each position before another firewall's final drop.
type DesiredRules = BTreeMap<RulePosition, BTreeMap<Allowance, Packet>>;

impl DataPathState {
    /// Allows Shoal's traffic in chains that drop by default, and returns how many rules were
    /// added.
    pub(crate) fn open_firewalls(&mut self) -> io::Result<usize> {
        let comment = self.names.table.clone();
        let required = self.required_traffic();
        let knows_ports = self.knows_ports();
        let Some(socket) = self.host.filter() else { return Ok(0) };
        let mut chains = socket.base_chains()?;
        chains.retain(|chain| knows_ports || chain.hook != hook::INPUT);

        let mut count = 0;
        let mut refusals = BTreeMap::new();
        if !chains.iter().any(|chain| chain.name == USER_CHAIN) {
            match socket.create_user_chain(USER_CHAIN) {
                Ok(()) => count += 1,
                Err(error) => drop(refusals.insert(USER_CHAIN.to_owned(), error)),
            }
        }
        for table in tables_of(&chains) {
            match open_table(socket, &table, &required, &comment) {
                Ok(set) => count += set,
                // A chain that vanishes meanwhile needs nothing.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => drop(refusals.insert(table[0].table.clone(), error)),
            }
        }
        for (table, error) in &refusals {
            if !table.starts_with(FIREWALLD) && !self.host_info.closed_tables.contains(table) {
                tracing::warn!(
                    table,
                    %error,
                    "cannot add Shoal's rules to another firewall's table"
                );
            }
        }
        self.host_info.closed_tables = refusals.into_keys().collect();

        count += self.open_firewalld(&chains, &required)?;
        if count > 0 {
            self.host.invalidate();
        }
        Ok(count)
    }

    /// Until the managers have been reached, an earlier daemon's ports must stay open.
    pub(super) fn knows_ports(&self) -> bool {
        self.has_network_map() || self.planner.own().is_some()
    }

    /// Returns a sample packet for each kind of traffic that other firewalls must not drop.
    fn required_traffic(&self) -> Vec<RequiredTraffic> {
        let mut all = Vec::new();
        let uplink = || self.host_info.uplink.clone().map(|uplink| uplink.link);
        for family in Family::ALL {
            let packet = |input: Option<Link>, output: Option<Link>, state| Packet {
                family,
                input,
                output,
                service: None,
                state,
                translated: false,
            };
            let mut add = |allowance, packet| {
                all.push(RequiredTraffic { hook: hook::FORWARD, packet, allowance })
            };
            let bridges = self.planner.bridges().iter();
            let links = std::iter::once((&self.names.gateway, false))
                .chain(bridges.map(|(name, bridge)| (name, bridge.internal)));
            for (name, is_internal) in links {
                let index = self.host.links().get(name).copied().unwrap_or_default();
                let link = || Some(Link { name: name.clone(), index });
                if is_internal {
                    add(Allowance::Within(name.clone()), packet(link(), link(), NEW));
                    continue;
                }
                add(Allowance::From(name.clone()), packet(link(), uplink(), NEW));
                add(Allowance::To(name.clone()), packet(uplink(), link(), ESTABLISHED));
                // To a published port.
                let new = packet(uplink(), link(), NEW);
                add(Allowance::To(name.clone()), Packet { translated: true, ..new });
            }
        }
        let family = if self.is_over_v6() { Family::V6 } else { Family::V4 };
        let vxlan = self.vxlan_port();
        all.extend(self.open_ports().into_iter().map(|port| {
            let state = if Some(port) == vxlan { UNTRACKED } else { NEW };
            let service = Some((UDP, port));
            let input = self.host_info.address_link.clone();
            let packet = Packet { family, input, output: None, service, state, translated: false };
            RequiredTraffic { hook: hook::INPUT, packet, allowance: Allowance::Port(port) }
        }));
        all
    }

    fn is_over_v6(&self) -> bool {
        self.host_info.address.is_some_and(|address| address.is_ipv6())
    }

    /// Returns the UDP ports that other nodes must reach: VXLAN's, and WireGuard's while there is
    /// an encrypted network or another site.
    pub(crate) fn open_ports(&self) -> Vec<u16> {
        let Some(own) = self.planner.own() else { return Vec::new() };
        let encrypted =
            if self.planner.has_encrypted_network() { &own.encryption.ports[..] } else { &[] };
        let far = self.planner.far().map(|far| far.port);
        std::iter::once(own.data_path_port).chain(encrypted.iter().copied()).chain(far).collect()
    }

    /// Removes Shoal's rules from other firewalls. A rule that cannot be removed is harmless,
    /// because the traffic that it allows no longer exists.
    pub(crate) fn remove_firewall_rules(&mut self) -> io::Result<()> {
        self.close_firewalld();

        let comment = self.names.table.clone();
        let Some(socket) = self.host.filter() else { return Ok(()) };
        for (chain, handle) in socket.commented_rules(&comment)? {
            if let Err(error) = socket.delete_foreign(&chain, handle) {
                let table = chain.table;
                let chain = chain.name;
                tracing::warn!(
                    table,
                    chain,
                    %error,
                    "cannot remove Shoal's rule from another firewall's table"
                );
            }
        }
        let chains = socket.base_chains()?;
        let has_other_daemon =
            chains.iter().any(|it| is_shoal_table(&it.table) && it.table != forwarding::NAME);
        // A policy that drops is the administrator's, like any rule in the chain.
        let is_as_created = |it: &&BaseChain| {
            it.family == INET && it.table == USER_CHAIN && it.name == USER_CHAIN && !it.drops
        };
        if !has_other_daemon
            && let Some(chain) = chains.iter().find(is_as_created)
            && let Err(error) = socket.remove_if_empty(&chain.chain_name())
        {
            tracing::warn!(table = USER_CHAIN, %error, "cannot remove the table for user rules");
        }
        Ok(())
    }

    /// Describes the traffic of Shoal that other firewalls drop despite Shoal's rules.
    pub(crate) fn foreign_drops(&mut self) -> io::Result<Vec<String>> {
        let mut all = self.legacy_drops()?;
        all.extend(self.proxy_drops()?);

        let external = self.external_links();
        let comment = self.names.table.clone();
        let required = self.required_traffic();
        let Some(socket) = self.host.filter() else { return Ok(all) };
        let chains = socket.base_chains()?;
        for table in tables_of(&chains) {
            let mut dropped = BTreeMap::<_, BTreeSet<_>>::new();
            let mut without_ours = Tracer::new(socket, &comment);
            let mut passed = Vec::new();
            for (chain, traffic) in traffic_for(&table, &required) {
                match without_ours.trace(chain, &traffic.packet)? {
                    TraceResult::Passes => {}
                    TraceResult::DroppedByRule { chain } => {
                        dropped.entry(chain).or_default().insert(traffic.allowance.clone());
                    }
                    TraceResult::DroppedByDefault(place) => {
                        passed.push((chain, traffic, place.chain.name))
                    }
                }
            }
            let mut with_ours = Tracer::new(socket, "\0");
            for (chain, traffic, name) in passed {
                match with_ours.trace(chain, &traffic.packet)? {
                    TraceResult::Passes => {}
                    TraceResult::DroppedByDefault(_) | TraceResult::DroppedByRule { .. } => {
                        dropped.entry(name).or_default().insert(traffic.allowance.clone());
                    }
                }
            }
            let table = &table[0].table;
            for (chain, what) in dropped {
                let what = what.into_iter().map(|it| match table.as_str() {
                    FIREWALLD => it.widened(&self.names.link_prefix),
                    _ => it,
                });
                all.push(dropped_message(table, &chain, &what.collect(), &external));
            }
        }
        Ok(all)
    }
}

impl DataPathState {
    /// The same for iptables-legacy, whose chains Shoal never changes.
    fn legacy_drops(&mut self) -> io::Result<Vec<String>> {
        let bridges = self.planner.bridges().iter().filter(|(_, bridge)| !bridge.internal);
        let mut links = vec![self.names.gateway.clone()];
        links.extend(bridges.map(|(name, _)| name.clone()));
        let ports = self.open_ports();
        let over_v6 = self.is_over_v6();
        let mut all = Vec::new();
        for (family, tool) in [(Family::V4, "iptables-legacy"), (Family::V6, "ip6tables-legacy")] {
            let Some(table) = enter(&self.namespace, move || LegacyTable::read(family))? else {
                continue;
            };
            let head =
                |chain: Chain| format!("the chain {} of {tool} drops by default", chain.name());
            let is_blocked =
                |link: &&String| table.drops(Chain::Forward) && !table.allows_link(link);
            for link in links.iter().filter(is_blocked) {
                all.push(format!(
                    "{}: published ports and outbound container traffic are blocked; to allow \
                     them, accept `-i {link}` and `-o {link}` after its other rules, but before \
                     any final drop",
                    head(Chain::Forward)
                ));
            }
            if !table.drops(Chain::Input) || over_v6 != (family == Family::V6) {
                continue;
            }
            let closed = ports.iter().filter(|port| !table.allows_udp_port(**port));
            all.extend(closed.map(|port| {
                format!(
                    "{}: the data path is blocked; to allow it, run `{tool} -A INPUT -p udp \
                     --dport {port} -j ACCEPT`, and move that rule above any final drop",
                    head(Chain::Input)
                )
            }));
        }
        Ok(all)
    }
}

impl Allowance {
    /// Replaces the name of a link that Shoal has named with firewalld's pattern for all of them.
    pub(super) fn widened(mut self, prefix: &str) -> Self {
        if let Self::From(link) | Self::To(link) | Self::Within(link) = &mut self
            && link.starts_with(prefix)
        {
            *link = format!("{prefix}+");
        }
        self
    }

    /// In a table that iptables manages, the rule has the form that iptables would write.
    fn rule(&self, family: u8) -> Rule {
        match self {
            Self::From(link) => Rule::new().in_link(link),
            Self::To(link) => Rule::new().out_link(link),
            Self::Within(link) => Rule::new().in_link(link).out_link(link),
            Self::Port(port) => port_rule(family, UDP, *port),
        }
        .accept()
    }

    /// Describes the traffic that is dropped without this rule, and returns the options to give to
    /// firewalld.
    fn describe(&self) -> (String, String) {
        let trust = |link| format!("--zone=trusted --add-interface={link}");
        match self {
            Self::From(link) => (format!("outbound container traffic on {link}"), trust(link)),
            Self::To(link) => (format!("inbound container traffic on {link}"), trust(link)),
            Self::Within(link) => (format!("traffic between containers on {link}"), trust(link)),
            Self::Port(port) => (
                format!("other nodes' packets to UDP port {port}"),
                format!("--add-port={port}/udp"),
            ),
        }
    }
}

fn port_rule(family: u8, protocol: u8, port: u16) -> Rule {
    if family != INET {
        return Rule::new().legacy_port(protocol, port);
    }
    Rule::new()
        .protocol(protocol)
        .load(PayloadBase::Transport, 2, 2, 0)
        .equals(0, &port.to_be_bytes())
}

fn dropped_message(
    table: &str,
    chain: &str,
    what: &BTreeSet<Allowance>,
    external: &[String],
) -> String {
    let is_external = |allowance: &Allowance| match allowance {
        Allowance::From(link) | Allowance::To(link) | Allowance::Within(link) => {
            external.contains(link)
        }
        Allowance::Port(_) => false,
    };

    let (dropped, reported): (Vec<String>, BTreeSet<String>) =
        what.iter().map(Allowance::describe).unzip();
    let remedy = match table {
        // Rich rules in these chains come before the zone's open ports.
        FIREWALLD if chain.ends_with("_pre") || chain.ends_with("_deny") => {
            "remove the rich rule that blocks it".to_owned()
        }
        // Trusting that link would open all of the host's ports to its network.
        FIREWALLD if what.iter().any(is_external) => {
            "allow the containers' subnet in a firewalld policy".to_owned()
        }
        FIREWALLD => {
            let reported: Vec<String> = reported
                .iter()
                .map(|words| format!("`firewall-cmd --permanent {words}`"))
                .collect();
            format!("to allow it, run {}, then `firewall-cmd --reload`", reported.join(", "))
        }
        _ => "allow it in that chain".to_owned(),
    };
    let dropped = dropped.join(" and ");
    format!("the firewall chain {chain} of table {table} drops {dropped}: {remedy}")
}

/// Groups other firewalls' IP filter chains by table.
pub(super) fn tables_of(chains: &[BaseChain]) -> Vec<Vec<BaseChain>> {
    tables_with(chains, |chain| [hook::FORWARD, hook::INPUT].contains(&chain.hook))
}

pub(super) fn tables_with(
    chains: &[BaseChain],
    is_wanted: fn(&BaseChain) -> bool,
) -> Vec<Vec<BaseChain>> {
    let mut tables = BTreeMap::<_, Vec<BaseChain>>::new();
    let is_filter =
        |chain: &&BaseChain| [V4_ONLY, V6_ONLY, INET].contains(&chain.family) && is_wanted(chain);
    let foreign = |chain: &&BaseChain| !is_shoal_table(&chain.table) && chain.table != USER_CHAIN;
    for chain in chains.iter().filter(is_filter).filter(foreign) {
        tables.entry((chain.family, chain.table.clone())).or_default().push(chain.clone());
    }
    tables.into_values().collect()
}

/// Returns the traffic that a table's chains see.
pub(super) fn traffic_for<'a>(
    table: &'a [BaseChain],
    required: &'a [RequiredTraffic],
) -> impl Iterator<Item = (&'a BaseChain, &'a RequiredTraffic)> {
    let shown = |chain: &BaseChain, traffic: &RequiredTraffic| {
        let family = traffic.packet.family.number();
        chain.hook == traffic.hook && (chain.family == INET || chain.family == family)
    };
    table.iter().flat_map(move |chain| {
        required
            .iter()
            .filter(move |traffic| shown(chain, traffic))
            .map(move |traffic| (chain, traffic))
    })
}

/// Adds Shoal's rules to one table, and removes those that are no longer needed.
fn open_table(
    socket: &mut NftSocket,
    table: &[BaseChain],
    required: &[RequiredTraffic],
    comment: &str,
) -> io::Result<usize> {
    let mut walker = Tracer::new(socket, comment);
    let mut wanted = DesiredRules::new();
    for (chain, traffic) in traffic_for(table, required) {
        if let TraceResult::DroppedByDefault(place) = walker.trace(chain, &traffic.packet)? {
            let rules = wanted.entry(place).or_default();
            rules.entry(traffic.allowance.clone()).or_insert_with(|| traffic.packet.clone());
        }
    }
    let mut count = 0;
    for (chain, rules) in walker.visited() {
        let mut places = wanted.iter().filter(|(place, _)| place.chain == chain);
        count += insert_rules(socket, &chain, &rules, comment, places.next())?;
    }
    Ok(count)
}

/// Puts Shoal's rules after all of a chain's own rules, but before a final one that drops
/// everything.
fn insert_rules(
    socket: &mut NftSocket,
    chain: &ChainName,
    rules: &[ForeignRule],
    comment: &str,
    wanted: Option<(&RulePosition, &BTreeMap<Allowance, Packet>)>,
) -> io::Result<usize> {
    let ours: Vec<&ForeignRule> = rules.iter().filter(|rule| rule.comment == comment).collect();
    let remove = |socket: &mut NftSocket| {
        ours.iter().try_for_each(|rule| socket.delete_foreign(chain, rule.handle))
    };
    let Some((RulePosition { before, .. }, wanted)) = wanted else {
        remove(socket)?;
        return Ok(ours.len());
    };
    let end = before.and_then(|last| rules.iter().position(|rule| rule.handle == last));
    let end = end.unwrap_or(rules.len());
    let there = &rules[end.saturating_sub(wanted.len())..end];
    let accepts = |(rule, packet): (&ForeignRule, &Packet)| {
        let output = evaluate(&rule.expressions, packet, &mut |_| None);
        rule.comment == comment && matches!(output, (RuleMatch::Yes(_), Verdict::Accept))
    };
    if ours.len() == wanted.len()
        && there.len() == wanted.len()
        && there.iter().zip(wanted.values()).all(accepts)
    {
        return Ok(0);
    }

    // The old rules go last, so that no packet is dropped in between.
    let foreign = RulePlacement { chain, comment, before: *before };
    for passes in wanted.keys() {
        socket.add_foreign(&foreign, &passes.rule(chain.family))?;
    }
    remove(socket)?;
    Ok(wanted.len())
}

/// Returns `true` for a table of any Shoal daemon.
pub(super) fn is_shoal_table(table: &str) -> bool {
    table.starts_with("shoal-")
}

/// An empty chain for the administrator, whose rules Shoal never inspects or deletes. Its table has
/// the same name.
const USER_CHAIN: &str = "shoal_user";

/// Also the name of its table.
pub(crate) const FIREWALLD: &str = "firewalld";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusting_the_uplink_is_never_suggested() {
        let what = BTreeSet::from([Allowance::From("br0".into())]);
        for (uplink, expected) in [("br0", false), ("eth0", true)] {
            let message = dropped_message(FIREWALLD, "filter_FORWARD", &what, &[uplink.into()]);
            assert_eq!(message.contains("--zone=trusted"), expected, "{message}");
        }
    }
}
