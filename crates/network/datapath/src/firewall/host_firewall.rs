//! Makes Shoal's traffic pass other firewalls on the host, such as ufw, firewalld or Docker's
//! rules.
//!
//! If a chain drops packets by default, Shoal adds its rules just before the final drop, so an
//! administrator's explicit rules still win. It also creates an empty chain in which the
//! administrator can block anything first. A table that cannot be changed is reported as a node
//! condition, and does not stop anything.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::firewall::legacy::{Chain, Legacy};
use crate::firewall::tables::UDP;
use crate::kernel::nft::expression::{Base, ESTABLISHED, Family, NEW, Rule, UNTRACKED};
use crate::kernel::nft::foreign::{ChainName, Foreign, ForeignRule};
use crate::kernel::nft::packet::{About, Link, Packet, Verdict, judge};
use crate::kernel::nft::table::{BaseChain, NftSocket};
use crate::kernel::nft::walk::{Fate, RulePosition, Walker};
use crate::kernel::nft::{INET, V4_ONLY, V6_ONLY, hook};
use crate::namespace::persistent::enter;
use crate::node::Node;

/// A packet that has to pass, and the rule that allows it.
#[derive(Clone, Debug)]
struct Errand {
    hook: u32,
    packet: Packet,
    passes: Passes,
}

/// The traffic that one of Shoal's rules allows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Passes {
    From(String),
    To(String),
    /// Frames that the kernel shows to the filters of routers (`br_netfilter`).
    Within(String),
    Port(u16),
}

/// The rules that Shoal wants at each position before another firewall's final drop.
type DesiredRules = BTreeMap<RulePosition, BTreeMap<Passes, Packet>>;

impl Node {
    /// Allows Shoal's traffic in chains that drop by default, and returns how many rules were
    /// added.
    pub(crate) fn pass_firewalls(&mut self) -> io::Result<usize> {
        let (comment, errands) = (self.names.table.clone(), self.errands());
        let Some(socket) = self.host.filter() else { return Ok(0) };
        let chains = socket.base_chains()?;
        let mut count = 0;
        let mut refusals = BTreeMap::new();
        if !chains.iter().any(|chain| chain.name == USER_CHAIN) {
            match socket.make_user_chain(USER_CHAIN) {
                Ok(()) => count += 1,
                Err(error) => drop(refusals.insert(USER_CHAIN.to_owned(), error)),
            }
        }
        for table in tables_of(&chains) {
            match pass_table(socket, &table, &errands, &comment) {
                Ok(set) => count += set,
                // A chain that vanishes meanwhile needs nothing.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => drop(refusals.insert(table[0].table.clone(), error)),
            }
        }
        for (table, error) in &refusals {
            if !self.around.closed_tables.contains(table) {
                tracing::warn!(table, %error, "a table of somebody else takes no rules of ours");
            }
        }
        self.around.closed_tables = refusals.into_keys().collect();
        if count > 0 {
            self.host.doubt();
        }
        Ok(count)
    }

    /// Returns a sample packet for each kind of traffic that other firewalls must not drop.
    fn errands(&self) -> Vec<Errand> {
        let mut all = Vec::new();
        let uplink = || self.around.uplink.clone().map(|uplink| uplink.link);
        for family in Family::ALL {
            let packet = |into: Option<Link>, out: Option<Link>, state| Packet {
                family,
                into,
                out,
                service: None,
                state,
                translated: false,
            };
            let mut add = |passes, packet| all.push(Errand { hook: hook::FORWARD, packet, passes });
            let bridges = self.planner.bridges().iter();
            let links = std::iter::once((&self.names.gateway, false))
                .chain(bridges.map(|(name, bridge)| (name, bridge.internal)));
            for (name, is_internal) in links {
                let index = self.host.links().get(name).copied().unwrap_or_default();
                let link = || Some(Link { name: name.clone(), index });
                if is_internal {
                    add(Passes::Within(name.clone()), packet(link(), link(), NEW));
                    continue;
                }
                add(Passes::From(name.clone()), packet(link(), uplink(), NEW));
                add(Passes::To(name.clone()), packet(uplink(), link(), ESTABLISHED));
                if *name == self.names.gateway {
                    // To a published port.
                    let new = packet(uplink(), link(), NEW);
                    add(Passes::To(name.clone()), Packet { translated: true, ..new });
                }
            }
        }
        let family = if self.is_over_v6() { Family::V6 } else { Family::V4 };
        let vxlan = self.vxlan_port();
        all.extend(self.open_ports().into_iter().map(|port| {
            let state = if Some(port) == vxlan { UNTRACKED } else { NEW };
            let service = Some((UDP, port));
            let into = self.around.holder.clone();
            let packet = Packet { family, into, out: None, service, state, translated: false };
            Errand { hook: hook::INPUT, packet, passes: Passes::Port(port) }
        }));
        all
    }

    fn is_over_v6(&self) -> bool {
        self.around.address.is_some_and(|address| address.is_ipv6())
    }

    /// Returns the UDP ports that other nodes must reach: VXLAN's, and WireGuard's while there is
    /// an encrypted network.
    fn open_ports(&self) -> Vec<u16> {
        let Some(own) = self.planner.own() else { return Vec::new() };
        let encrypted = if self.planner.is_tunnelled() { &own.encryption.ports[..] } else { &[] };
        std::iter::once(own.data_path_port).chain(encrypted.iter().copied()).collect()
    }

    /// Removes Shoal's rules from other firewalls. A rule that cannot be removed is harmless,
    /// because the traffic that it allows no longer exists.
    pub(crate) fn leave_firewalls(&mut self) -> io::Result<()> {
        let comment = self.names.table.clone();
        let Some(socket) = self.host.filter() else { return Ok(()) };
        for (chain, handle) in socket.commented_rules(&comment)? {
            if let Err(error) = socket.delete_foreign(&chain, handle) {
                let (table, chain) = (chain.table, chain.name);
                tracing::warn!(table, chain, %error, "a rule of ours stays with somebody else");
            }
        }
        let chains = socket.base_chains()?;
        if !chains.iter().any(|chain| is_daemons(&chain.table) && chain.table != comment)
            && let Err(error) = socket.remove(INET, USER_CHAIN)
        {
            tracing::warn!(table = USER_CHAIN, %error, "the administrator's table stays");
        }
        Ok(())
    }

    /// Describes the traffic of Shoal that other firewalls drop, or would drop.
    pub(crate) fn foreign_drops(&mut self) -> io::Result<Vec<String>> {
        let mut all = self.legacy_drops()?;
        let (comment, errands) = (self.names.table.clone(), self.errands());
        let Some(socket) = self.host.filter() else { return Ok(all) };
        let chains = socket.base_chains()?;
        for table in tables_of(&chains) {
            let (mut dropped, mut left) = (BTreeMap::<_, BTreeSet<_>>::new(), BTreeSet::new());
            let mut without_ours = Walker::new(socket, &comment);
            let mut passed = Vec::new();
            for (chain, errand) in errands_of(&table, &errands) {
                match without_ours.fate(chain, &errand.packet)? {
                    Fate::Passes => {}
                    Fate::Refused { chain } => {
                        dropped.entry(chain).or_default().insert(errand.passes.clone());
                    }
                    Fate::Left(place) => passed.push((chain, errand, place.chain.name)),
                }
            }
            let mut with_ours = Walker::new(socket, "\0");
            for (chain, errand, name) in passed {
                match with_ours.fate(chain, &errand.packet)? {
                    Fate::Passes => drop(left.insert((name, errand.hook))),
                    Fate::Left(_) | Fate::Refused { .. } => {
                        dropped.entry(name).or_default().insert(errand.passes.clone());
                    }
                }
            }
            let table = &table[0].table;
            all.extend(left.into_iter().map(|(chain, hook)| passed_words(table, &chain, hook)));
            all.extend(dropped.iter().map(|(chain, what)| dropped_words(table, chain, what)));
        }
        Ok(all)
    }
}

impl Node {
    /// The same for iptables-legacy, whose chains Shoal never changes.
    fn legacy_drops(&mut self) -> io::Result<Vec<String>> {
        let (gateway, ports) = (self.names.gateway.clone(), self.open_ports());
        let over_v6 = self.is_over_v6();
        let mut all = Vec::new();
        for (family, tool) in [(Family::V4, "iptables-legacy"), (Family::V6, "ip6tables-legacy")] {
            let Some(table) = enter(&self.namespace, move || Legacy::read(family))? else {
                continue;
            };
            let head =
                |chain: Chain| format!("the chain {} of {tool} drops by default", chain.name());
            if table.drops(Chain::Forward) && !table.passes_link(&gateway) {
                all.push(format!(
                    "{}: published ports and the way out of containers do not pass; \
                     `{tool} -I FORWARD -i {gateway} -j ACCEPT` and the same with -o lets them",
                    head(Chain::Forward)
                ));
            }
            if over_v6 != (family == Family::V6) || !table.drops(Chain::Input) {
                continue;
            }
            let closed = ports.iter().filter(|port| !table.passes_port(**port));
            all.extend(closed.map(|port| {
                format!(
                    "{}: the data path does not pass; \
                     `{tool} -I INPUT -p udp --dport {port} -j ACCEPT` lets it",
                    head(Chain::Input)
                )
            }));
        }
        Ok(all)
    }
}

impl Passes {
    /// In a table that iptables manages, the rule has the form that iptables would write.
    fn rule(&self, family: u8) -> Rule {
        match self {
            Self::From(link) => Rule::new().in_link(link),
            Self::To(link) => Rule::new().out_link(link),
            Self::Within(link) => Rule::new().in_link(link).out_link(link),
            Self::Port(port) if family != INET => Rule::new().legacy_udp_port(*port),
            Self::Port(port) => {
                Rule::new().protocol(UDP).load(Base::Transport, 2, 2, 0).is(0, &port.to_be_bytes())
            }
        }
        .accept()
    }

    /// Describes the traffic that is dropped without this rule, and returns the options to give to
    /// firewalld.
    fn words(&self) -> (String, String) {
        let trust = |link| format!("--zone=trusted --add-interface={link}");
        match self {
            Self::From(link) => (format!("what containers send out by {link}"), trust(link)),
            Self::To(link) => (format!("what comes to containers by {link}"), trust(link)),
            Self::Within(link) => {
                (format!("what containers on {link} send each other"), trust(link))
            }
            Self::Port(port) => (
                format!("other nodes' packets to UDP port {port}"),
                format!("--add-port={port}/udp"),
            ),
        }
    }
}

fn passed_words(table: &str, chain: &str, hook: u32) -> String {
    let what = match hook {
        hook::FORWARD => "published ports and the way out of containers pass",
        _ => "of this node's own ports only the data path's passes",
    };
    format!(
        "the firewall chain {chain} of table {table} drops by default: {what} by rules of ours at \
         its end"
    )
}

fn dropped_words(table: &str, chain: &str, what: &BTreeSet<Passes>) -> String {
    let (dropped, told): (Vec<String>, BTreeSet<String>) = what.iter().map(Passes::words).unzip();
    let remedy = match table {
        FIREWALLD => {
            let told: Vec<String> =
                told.iter().map(|words| format!("`firewall-cmd --permanent {words}`")).collect();
            format!("{}, then `firewall-cmd --reload`, lets it pass", told.join(", "))
        }
        _ => "let it pass there".to_owned(),
    };
    let dropped = dropped.join(" and ");
    format!("the firewall chain {chain} of table {table} drops {dropped}: {remedy}")
}

/// Groups other firewalls' IP filter chains by table.
pub(super) fn tables_of(chains: &[BaseChain]) -> Vec<Vec<BaseChain>> {
    let mut tables = BTreeMap::<_, Vec<BaseChain>>::new();
    let is_filter = |chain: &&BaseChain| {
        [V4_ONLY, V6_ONLY, INET].contains(&chain.family)
            && [hook::FORWARD, hook::INPUT].contains(&chain.hook)
    };
    let foreign = |chain: &&BaseChain| !is_daemons(&chain.table) && chain.table != USER_CHAIN;
    for chain in chains.iter().filter(is_filter).filter(foreign) {
        tables.entry((chain.family, chain.table.clone())).or_default().push(chain.clone());
    }
    tables.into_values().collect()
}

/// Returns the traffic that a table's chains see.
fn errands_of<'a>(
    table: &'a [BaseChain],
    errands: &'a [Errand],
) -> impl Iterator<Item = (&'a BaseChain, &'a Errand)> {
    let shown = |chain: &BaseChain, errand: &Errand| {
        let family = errand.packet.family.number();
        chain.hook == errand.hook && (chain.family == INET || chain.family == family)
    };
    table.iter().flat_map(move |chain| {
        errands.iter().filter(move |errand| shown(chain, errand)).map(move |errand| (chain, errand))
    })
}

/// Adds Shoal's rules to one table, and removes those that are no longer needed.
fn pass_table(
    socket: &mut NftSocket,
    table: &[BaseChain],
    errands: &[Errand],
    comment: &str,
) -> io::Result<usize> {
    let mut walker = Walker::new(socket, comment);
    let mut wanted = DesiredRules::new();
    for (chain, errand) in errands_of(table, errands) {
        if let Fate::Left(place) = walker.fate(chain, &errand.packet)? {
            let rules = wanted.entry(place).or_default();
            rules.entry(errand.passes.clone()).or_insert_with(|| errand.packet.clone());
        }
    }
    let mut count = 0;
    for (chain, rules) in walker.seen() {
        let mut places = wanted.iter().filter(|(place, _)| place.chain == chain);
        count += place(socket, &chain, &rules, comment, places.next())?;
    }
    Ok(count)
}

/// Puts Shoal's rules after all of a chain's own rules, but before a final one that drops
/// everything.
fn place(
    socket: &mut NftSocket,
    chain: &ChainName,
    rules: &[ForeignRule],
    comment: &str,
    wanted: Option<(&RulePosition, &BTreeMap<Passes, Packet>)>,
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
        let said = judge(&rule.expressions, packet, &mut |_| None);
        rule.comment == comment && matches!(said, (About::Yes(_), Verdict::Accept))
    };
    if ours.len() == wanted.len()
        && there.len() == wanted.len()
        && there.iter().zip(wanted.values()).all(accepts)
    {
        return Ok(0);
    }
    remove(socket)?;
    let foreign = Foreign { chain, comment, before: *before };
    for passes in wanted.keys() {
        socket.add_foreign(&foreign, &passes.rule(chain.family))?;
    }
    Ok(wanted.len())
}

/// Returns `true` for a table of any Shoal daemon.
fn is_daemons(table: &str) -> bool {
    table.starts_with("shoal-")
}

/// An empty chain for the administrator, which Shoal never inspects. Its table has the same name.
const USER_CHAIN: &str = "shoal_user";

/// Also the name of its table.
const FIREWALLD: &str = "firewalld";
