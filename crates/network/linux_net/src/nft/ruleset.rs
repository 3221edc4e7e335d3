//! A copy of another firewall's table, which says from which sources it accepts a connection.

mod passage;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

pub use self::passage::{Fork, Passage};
use super::V6_ONLY;
use super::evaluate::{SetContents, Verdict, expressions, name_in, number, read_verdict};
use super::expression::Family;
use super::foreign::{ChainName, RANGES_MAX};
use super::module_lists::{KEY_PREFIX, ListLookup, contents};
use super::table::{BaseChain, NftSocket};
use crate::netlink::attribute;

/// The names and attributes of a rule's expressions.
type Expressions = Vec<(Vec<u8>, Vec<u8>)>;

/// Two copies are equal if only counters have changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    pub base_chains: Vec<BaseChain>,
    chains: BTreeMap<String, Vec<Expressions>>,
    /// `None` for one that is too large.
    sets: BTreeMap<String, Option<Arc<SetContents>>>,
    /// A set can change without a transaction, so a copy may be outdated at any time.
    pub is_volatile: bool,
}

impl Ruleset {
    /// Reads what the base chains of one table lead to, except for the rules with this comment.
    pub fn read(
        socket: &mut NftSocket,
        namespace: &OwnedFd,
        table: Vec<BaseChain>,
        comment: &str,
    ) -> io::Result<Self> {
        let mut pending = Vec::from_iter(table.iter().map(BaseChain::chain_name));
        let mut this = Self { base_chains: table, ..Self::default() };
        while let Some(chain) = pending.pop() {
            if this.chains.contains_key(&chain.name) {
                continue;
            }

            let mut rules = or_vanished(socket.foreign_rules(&chain))?;
            rules.retain(|rule| rule.comment != comment);
            this.add_chain(&chain.name, rules.iter().map(|rule| rule.expressions.as_slice()));

            let mut verdicts = Vec::new();
            for (name, data) in rules.iter().flat_map(|rule| expressions(&rule.expressions)) {
                match name {
                    b"immediate" => verdicts.extend(attribute(data, 2).map(read_verdict)),
                    b"lookup" => verdicts.extend(this.read_set(socket, &chain, data)?),
                    _ => {}
                }
            }
            for verdict in verdicts {
                if let Verdict::Jump(name) | Verdict::Goto(name) = verdict {
                    pending.push(ChainName { name, ..chain.clone() });
                }
            }
        }
        this.read_module_lists(socket, namespace)?;
        Ok(this)
    }

    /// Reads the IP sets and `recent` lists that the rules of iptables look up.
    pub fn read_module_lists(
        &mut self,
        socket: &mut NftSocket,
        namespace: &OwnedFd,
    ) -> io::Result<()> {
        if self.skips_named_sets() {
            return Ok(());
        }

        let is_v6 = self.base_chains.iter().any(|chain| chain.family == V6_ONLY);
        let family = if is_v6 { Family::V6 } else { Family::V4 };
        let matches = self.chains.values().flatten().flatten().filter(|(name, _)| name == b"match");
        let lookups = matches.filter_map(|(_, data)| ListLookup::parse(data));
        for list in BTreeSet::from_iter(lookups.map(|lookup| lookup.list)) {
            if let Some(entries) = or_vanished(list.read(socket, namespace, family))? {
                self.sets.insert(list.key(), contents(&entries, family).map(Arc::new));
            }
            self.is_volatile = true;
        }
        Ok(())
    }

    /// The kernel applies the bans in early prerouting chains by itself. Their sets can be huge and
    /// change all the time, so only those that are part of a rule are worth reading.
    fn skips_named_sets(&self) -> bool {
        self.base_chains.iter().all(BaseChain::is_before_dnat)
    }

    /// Returns the verdicts in the set, if it is new.
    fn read_set(
        &mut self,
        socket: &mut NftSocket,
        chain: &ChainName,
        lookup: &[u8],
    ) -> io::Result<BTreeSet<Verdict>> {
        let name = String::from_utf8_lossy(name_in(lookup, 1)).into_owned();
        if self.sets.contains_key(&name) || self.skips_named_sets() && !name.starts_with("__") {
            return Ok(BTreeSet::new());
        }

        self.is_volatile |= or_vanished(socket.is_volatile_set(chain, &name))?;
        let set = or_vanished(socket.foreign_members(chain, &name))?;
        let verdicts =
            set.iter().flat_map(|set| &set.elements).map(|it| it.verdict.clone()).collect();
        self.sets.insert(name, set.map(Arc::new));
        Ok(verdicts)
    }

    /// Each rule is the encoded list of its expressions.
    pub fn add_chain<'a>(&mut self, name: &str, rules: impl Iterator<Item = &'a [u8]>) {
        let parse = |rule: &[u8]| {
            let all = expressions(rule).filter(|(name, _)| !matches!(*name, b"counter" | b"last"));
            all.map(|(name, data)| (name.to_vec(), data.to_vec())).collect()
        };
        self.chains.insert(name.to_owned(), rules.map(parse).collect());
    }

    /// The number of ranges in its sets.
    #[must_use]
    pub fn size(&self) -> usize {
        self.sets.values().map(|set| set.as_ref().map_or(RANGES_MAX, |it| it.elements.len())).sum()
    }

    #[must_use]
    pub fn has_rules_in(&self, chain: &str) -> bool {
        self.chains.get(chain).is_some_and(|rules| !rules.is_empty())
    }

    /// Lists the ports at which the verdict may differ from that for the port before.
    ///
    /// Any two bytes in a comparison might be a port, so the list has extra entries.
    pub fn port_boundaries(&self, all: &mut BTreeSet<u16>) {
        let mut add = |bytes: &[u8], read: fn([u8; 2]) -> u16| {
            let ports = bytes.as_chunks().0.iter().copied().map(read);
            all.extend(ports.flat_map(|port| [port, port.saturating_add(1)]));
        };
        for (name, set) in &self.sets {
            // A key of four bytes is an address, and a module's key ends with its port.
            let members = set.iter().flat_map(|set| &set.elements);
            for member in members.filter(|member| member.first.len() != 4) {
                let start = if name.starts_with(KEY_PREFIX) { member.first.len() - 2 } else { 0 };
                add(&member.first[start..], u16::from_be_bytes);
                add(&member.last[start..], u16::from_be_bytes);
            }
        }

        let mut has_mask = false;
        for (name, data) in self.chains.values().flatten().flatten() {
            match name.as_slice() {
                b"cmp" | b"range" => add(data, u16::from_be_bytes),
                b"match" => add(data, u16::from_ne_bytes),
                b"bitwise" => has_mask |= number(data, 3) == Some(2),
                _ => {}
            }
        }
        if has_mask {
            all.extend(0..=u16::MAX);
        }
    }
}

/// A chain or set that has vanished meanwhile is empty.
fn or_vanished<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}
