//! Installs Shoal's nftables tables, reads them back, and edits their set elements in batches.
//!
//! A table's constant part is installed in one transaction, so it is either complete or absent. A
//! packet sees all or none of each transaction on its elements.

mod encode;
mod refill;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;

use netplan::{ElementBytes, ElementEdit, ElementValue, Elements};

use super::expression::{OBJECT_COUNTER, Rule, VALUE, VERDICT};
use super::foreign::ChainName;
use crate::connection_limits::{ProtocolTimeouts, SetLimits};
use crate::netlink::{CREATE, Message, NetlinkSocket, Response, attribute, attributes};

/// The constant part of a table.
#[derive(Clone, Debug)]
pub struct Table {
    pub family: u8,
    pub name: String,
    pub sets: Vec<Set>,
    pub timeouts: Vec<ProtocolTimeouts>,
    /// Named packet counters. They are separate objects, so that the rules stay constant and can be
    /// compared.
    pub counters: &'static [&'static str],
    pub chains: Vec<Chain>,
    /// It needs nothing from the network map, so it may replace another build's table at once.
    pub is_self_contained: bool,
    /// A hash of the constant parts. It is stored in the table, so that later daemons can compare
    /// it.
    identity: u64,
}

#[derive(Clone, Debug)]
pub struct Set {
    pub name: &'static str,
    /// The type by which `nft` prints keys, with six bits per part.
    pub key_type: u32,
    pub key_bytes: u32,
    pub kind: SetKind,
}

#[derive(Clone, Copy, Debug)]
pub enum SetKind {
    Members,
    /// Elements that rules add, and that expire after a while.
    Seen(SetLimits),
    Bytes {
        data_type: u32,
        bytes: u32,
    },
    /// Size classes, in the form of a packet mark.
    Numbers,
    /// Jumps to the chains of classes or slots.
    Classes,
    Slots,
    /// Jumps to the chain [`ADMIT_CHAIN`] or [`REFUSE_CHAIN`].
    Verdicts,
}

#[derive(Clone, Debug)]
pub struct Chain {
    pub name: String,
    pub hook: Option<Hook>,
    pub rules: Vec<Rule>,
}

#[derive(Clone, Debug)]
pub struct Hook {
    pub kind: &'static str,
    pub number: u32,
    pub priority: i32,
    pub link: Option<&'static str>,
}

/// What the kernel has in place of a table's constant part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableState {
    Missing,
    /// A table with this name that another build or an administrator created.
    Different,
    /// A table with the same identity, and the fingerprint of its rules.
    Matching(u64),
}

/// A connection to nftables in one network namespace.
#[derive(Debug)]
pub struct NftSocket(NetlinkSocket);

impl Chain {
    pub fn base(
        name: &str,
        kind: &'static str,
        number: u32,
        priority: i32,
        rules: Vec<Rule>,
    ) -> Self {
        let hook = Some(Hook { kind, number, priority, link: None });
        Self { name: name.to_owned(), hook, rules }
    }

    pub fn plain(name: &str, rules: Vec<Rule>) -> Self {
        Self { name: name.to_owned(), hook: None, rules }
    }
}

impl Table {
    pub fn new(
        family: u8,
        name: &str,
        sets: Vec<Set>,
        timeouts: Vec<ProtocolTimeouts>,
        chains: Vec<Chain>,
    ) -> Self {
        let mut hasher = DefaultHasher::new();
        format!("{family} {sets:?} {timeouts:?} {chains:?}").hash(&mut hasher);
        let identity = hasher.finish();
        let name = name.to_owned();
        let is_self_contained = false;
        Self { family, name, sets, timeouts, counters: &[], chains, is_self_contained, identity }
    }

    pub fn self_contained(self) -> Self {
        Self { is_self_contained: true, ..self }
    }

    /// Adds the counters that its rules use.
    pub fn with_counters(mut self, counters: &'static [&'static str]) -> Self {
        let mut hasher = DefaultHasher::new();
        (self.identity, counters).hash(&mut hasher);
        self.identity = hasher.finish();
        self.counters = counters;
        self
    }
}

impl NftSocket {
    pub fn open() -> io::Result<Self> {
        Ok(Self(NetlinkSocket::open(libc::NETLINK_NETFILTER)?))
    }

    /// Returns the socket, for other nftables requests.
    pub fn raw(&mut self) -> &mut NetlinkSocket {
        &mut self.0
    }

    /// Returns a number that every transaction in the namespace increments.
    pub fn generation(&mut self) -> io::Result<u32> {
        let response = self.0.query(message(GET_GENERATION, 0, 0))?;
        let id = response.get(4..).and_then(|rest| attribute(rest, 1));
        Ok(id.and_then(|bytes| bytes.first_chunk().copied()).map_or(0, u32::from_be_bytes))
    }

    /// Creates or replaces the table in one transaction, and returns the fingerprint of its rules.
    pub fn install(&mut self, table: &Table, elements: &[ElementEdit]) -> io::Result<u64> {
        if self.exists(table)? {
            // Foreign additions, such as a flowtable or the dormant flag, can defeat a refill.
            let is_refilled = !table.timeouts.is_empty()
                && self.refill(table).and_then(|all| self.replace(table, all, elements)).is_ok()
                && matches!(self.find(table)?, TableState::Matching(_));
            if !is_refilled {
                let mut messages = vec![table.table(DELETE_TABLE, 0)];
                messages.extend(table.creation());
                self.replace(table, messages, elements)?;
            }
        } else {
            // Avoid a deletion, because closing the socket would wait for it to finish.
            self.commit(table.creation())?;
            self.edit(table, elements, UNKNOWN)?;
        }
        match self.find(table)? {
            TableState::Matching(print) => Ok(print),
            TableState::Missing | TableState::Different => {
                Err(io::Error::other(format!("the table {} disappeared", table.name)))
            }
        }
    }

    /// Uses one transaction, so that a packet sees either the old table or the new one.
    fn replace(
        &mut self,
        table: &Table,
        messages: Vec<Message>,
        elements: &[ElementEdit],
    ) -> io::Result<()> {
        match self.commit(messages.iter().cloned().chain(table.edits(elements)).collect()) {
            // A user namespace can't enlarge the send buffer, so the elements have to follow.
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {
                self.commit(messages)?;
                self.edit(table, elements, UNKNOWN).map(drop)
            }
            result => result,
        }
    }

    /// Applies edits, in several transactions if there are very many. `generation` is the one that
    /// was seen last. Returns the new one, or [`UNKNOWN`] if something else has changed the rules
    /// since.
    pub fn edit(
        &mut self,
        table: &Table,
        edits: &[ElementEdit],
        generation: u32,
    ) -> io::Result<u32> {
        let per_transaction = match safefs::is_in_user_namespace() {
            true => EDITS_PER_SMALL_TRANSACTION,
            false => EDITS_PER_TRANSACTION,
        };

        let mut known = generation;
        for part in edits.chunks(per_transaction) {
            // The kernel rejects the transaction if another writer has changed the generation.
            match self.transact(table.edits(part), known) {
                Err(error) if known != UNKNOWN && error.raw_os_error() == Some(libc::ERESTART) => {
                    known = UNKNOWN;
                    self.commit(table.edits(part))?;
                }
                result => result?,
            }
            known = next_generation(known);
        }
        Ok(known)
    }

    pub fn remove(&mut self, family: u8, name: &str) -> io::Result<()> {
        let table = |kind, flags| message(kind, flags, family).text(1, name);
        // Creating it first makes the deletion succeed even if it didn't exist.
        self.commit(vec![table(NEW_TABLE, CREATE), table(DELETE_TABLE, 0)])
    }

    /// Removes all tables, whoever owns them. Only tests use it, to imitate `nft flush ruleset`.
    pub fn flush(&mut self) -> io::Result<()> {
        self.commit(vec![message(DELETE_TABLE, 0, 0)])
    }

    pub(super) fn commit(&mut self, messages: Vec<Message>) -> io::Result<()> {
        self.transact(messages, UNKNOWN)
    }

    fn transact(&mut self, messages: Vec<Message>, generation: u32) -> io::Result<()> {
        if messages.is_empty() {
            return Ok(());
        }
        let begin = match generation {
            UNKNOWN => batch_marker(BATCH_BEGIN),
            generation => batch_marker(BATCH_BEGIN).number_be(BATCH_GENERATION, generation),
        };
        self.0.transaction(begin, messages, batch_marker(BATCH_END))
    }

    /// Returns `true` if a set with this name exists, whoever created it.
    pub fn has_set(&mut self, family: u8, table: &str, set: &str) -> io::Result<bool> {
        match self.0.query(message(GET_SET, 0, family).text(1, table).text(2, set)) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns `true` if a table with this name exists, whoever created it.
    pub fn has_table(&mut self, family: u8, name: &str) -> io::Result<bool> {
        Ok(self.head(family, name)?.is_some())
    }

    pub fn exists(&mut self, table: &Table) -> io::Result<bool> {
        self.has_table(table.family, &table.name)
    }

    /// Fetches the table without its contents, or returns `None` if it is missing.
    fn head(&mut self, family: u8, name: &str) -> io::Result<Option<Response>> {
        match self.0.query(message(GET_TABLE, 0, family).text(1, name)) {
            Ok(response) => Ok(Some(response)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Inspects the table's constant part.
    pub fn find(&mut self, table: &Table) -> io::Result<TableState> {
        let Some(response) = self.head(table.family, &table.name)? else {
            return Ok(TableState::Missing);
        };
        let output = response.get(4..).and_then(|rest| attribute(rest, TABLE_USER_DATA));
        let flags = response.get(4..).and_then(|rest| attribute(rest, TABLE_FLAGS)?.first_chunk());
        let is_dormant = flags.is_some_and(|flags| u32::from_be_bytes(*flags) & TABLE_DORMANT != 0);
        let chains = self.chains(table)?;
        // A table's comment can't be changed, so a refill stores the identity with a chain.
        let identity = chains.first().and_then(|chain| chain.user_data.as_deref()).or(output);
        if is_dormant || identity != Some(&table.user_data()) {
            return Ok(TableState::Different);
        }
        let sets = self.sets(table)?;
        let rules = self.rules(table)?;
        let wanted: BTreeSet<&str> = table.sets.iter().map(|set| set.name).collect();
        let named: BTreeSet<&str> = table.chains.iter().map(|chain| chain.name.as_str()).collect();
        let rules_wanted: usize = table.chains.iter().map(|chain| chain.rules.len()).sum();
        let hooked = table.chains.iter().filter(|chain| chain.hook.is_some()).count();
        let whole = wanted.iter().all(|name| sets.contains(*name))
            && named.iter().all(|name| chains.iter().any(|chain| chain.name == *name))
            && chains.iter().filter(|chain| chain.has_hook).count() == hooked
            && rules.len() == rules_wanted;
        if !whole {
            return Ok(TableState::Different);
        }
        let mut hasher = DefaultHasher::new();
        rules.hash(&mut hasher);
        Ok(TableState::Matching(hasher.finish()))
    }

    fn sets(&mut self, table: &Table) -> io::Result<BTreeSet<String>> {
        let answers = self.0.dump(table.message(GET_SET, 0).text(1, &table.name))?;
        Ok(answers.iter().filter_map(|response| text(response.get(4..)?, 2)).collect())
    }

    fn chains(&mut self, table: &Table) -> io::Result<Vec<InstalledChain>> {
        let answers = self.0.dump(table.message(GET_CHAIN, 0))?;
        let ours = answers.iter().filter_map(|response| {
            let rest = response.get(4..)?;
            text(rest, 1).filter(|name| *name == table.name)?;
            Some(InstalledChain {
                name: text(rest, 3)?,
                has_hook: attribute(rest, 4).is_some(),
                user_data: attribute(rest, CHAIN_USER_DATA).map(<[u8]>::to_vec),
            })
        });
        Ok(ours.collect())
    }

    /// Returns the current rules, without the fields that change with every transaction.
    fn rules(&mut self, table: &Table) -> io::Result<Vec<Vec<u8>>> {
        let answers = self.0.dump(table.message(GET_RULE, 0).text(1, &table.name))?;
        Ok(answers
            .into_iter()
            .map(|response| response.get(4..).unwrap_or_default().to_vec())
            .collect())
    }

    /// Returns the elements of all sets, except for those that rules add.
    pub fn elements(&mut self, table: &Table) -> io::Result<BTreeMap<&'static str, Elements>> {
        let mut all = BTreeMap::new();
        for set in table.sets.iter().filter(|set| !matches!(set.kind, SetKind::Seen(_))) {
            all.insert(set.name, self.elements_of(table, set.name)?);
        }
        Ok(all)
    }

    pub fn elements_of(&mut self, table: &Table, set: &str) -> io::Result<Elements> {
        let message = table.message(GET_ELEMENT, 0).text(1, &table.name).text(2, set);
        let holds = table.set_kind(set);
        let mut elements = Elements::new();
        for response in self.0.dump(message)? {
            let list = response.get(4..).and_then(|rest| attribute(rest, 3)).unwrap_or_default();
            elements
                .extend(attributes(list).into_iter().filter_map(|(_, e)| parse_element(e, holds)));
        }
        Ok(elements)
    }

    /// Returns the table's packet counters by name. A missing table has none.
    pub fn counts(&mut self, table: &Table) -> io::Result<BTreeMap<String, u64>> {
        let message = table.message(GET_OBJECT, 0).text(1, &table.name);
        let answers = match self.0.dump(message.number_be(3, OBJECT_COUNTER)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            answers => answers?,
        };
        let count = |response: &Response| {
            let rest = response.get(4..)?;
            let packets = attribute(attribute(rest, 4)?, 2)?.first_chunk().copied()?;
            Some((text(rest, 2)?, u64::from_be_bytes(packets)))
        };
        let ours = answers.iter().filter(|response| {
            let name = response.get(4..).and_then(|rest| text(rest, 1));
            name.is_some_and(|name| name == table.name)
        });
        Ok(ours.filter_map(count).collect())
    }

    /// Lists the base chains of all tables.
    pub fn base_chains(&mut self) -> io::Result<Vec<BaseChain>> {
        let answers = self.0.dump(message(GET_CHAIN, 0, 0))?;
        Ok(answers.iter().filter_map(|response| parse_base_chain(response)).collect())
    }
}

/// A chain with a hook, of any table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseChain {
    pub family: u8,
    pub table: String,
    pub name: String,
    pub hook: u32,
    pub drops: bool,
    /// It runs before routing, but a published port may have been translated by then.
    pub is_after_dnat: bool,
}

impl BaseChain {
    /// `true` if it sees a packet before a published port is translated.
    #[must_use]
    pub const fn is_before_dnat(&self) -> bool {
        self.hook == super::hook::PREROUTING && !self.is_after_dnat
    }

    pub fn chain_name(&self) -> ChainName {
        ChainName { family: self.family, table: self.table.clone(), name: self.name.clone() }
    }
}

struct InstalledChain {
    name: String,
    has_hook: bool,
    user_data: Option<Vec<u8>>,
}

fn parse_base_chain(response: &[u8]) -> Option<BaseChain> {
    let rest = response.get(4..)?;
    let hook = attribute(rest, 4)?;
    let number = |bytes: &[u8]| bytes.first_chunk().copied().map(u32::from_be_bytes);
    let priority = number(attribute(hook, 2)?)?.cast_signed();
    let hook = number(attribute(hook, 1)?)?;
    Some(BaseChain {
        is_after_dnat: hook == super::hook::PREROUTING && priority >= super::priority::DESTINATION,
        family: *response.first()?,
        table: text(rest, 1)?,
        name: text(rest, 3)?,
        hook,
        drops: attribute(rest, 5).and_then(number) == Some(0),
    })
}

fn parse_element(element: &[u8], holds: Option<SetKind>) -> Option<(ElementBytes, ElementValue)> {
    let key = ElementBytes::new(attribute(attribute(element, 1)?, VALUE)?)?;
    let Some(data) = attribute(element, 2) else { return Some((key, ElementValue::Member)) };
    match (attribute(data, VALUE), holds) {
        (Some(bytes), Some(SetKind::Numbers)) => {
            let class = bytes.first_chunk().map_or(u32::MAX, |bytes| u32::from_ne_bytes(*bytes));
            return Some((key, ElementValue::Class(class)));
        }
        (Some(bytes), _) => return Some((key, ElementValue::Bytes(ElementBytes::new(bytes)?))),
        (None, _) => {}
    }
    let chain = text(attribute(data, VERDICT)?, 2)?;
    match chain.as_str() {
        ADMIT_CHAIN => return Some((key, ElementValue::Admit)),
        REFUSE_CHAIN => return Some((key, ElementValue::Refuse)),
        _ => {}
    }
    let kind = if matches!(holds, Some(SetKind::Slots)) { SLOT_CHAIN } else { CLASS_CHAIN };
    // A jump to any other chain is not ours, and never compares equal.
    let class = chain.strip_prefix(kind).and_then(|class| class.parse().ok()).unwrap_or(u32::MAX);
    Some((key, ElementValue::Class(class)))
}

fn text(bytes: &[u8], kind: u16) -> Option<String> {
    let bytes = attribute(bytes, kind)?;
    Some(String::from_utf8_lossy(bytes.strip_suffix(b"\0").unwrap_or(bytes)).into_owned())
}

pub fn class_chain(class: u32) -> String {
    format!("{CLASS_CHAIN}{class}")
}

pub fn slot_chain(slot: u32) -> String {
    format!("{SLOT_CHAIN}{slot}")
}

fn set_of(edit: &ElementEdit) -> &'static str {
    match edit {
        ElementEdit::Put { set, .. }
        | ElementEdit::Replace { set, .. }
        | ElementEdit::Delete { set, .. } => set,
    }
}

fn message(kind: u16, flags: u16, family: u8) -> Message {
    Message::new(SUBSYSTEM << 8 | kind, flags, &[family, 0, 0, 0])
}

/// The kernel's counter skips zero.
fn next_generation(generation: u32) -> u32 {
    match generation {
        UNKNOWN => UNKNOWN,
        known => known.checked_add(1).unwrap_or(1),
    }
}

fn batch_marker(kind: u16) -> Message {
    let subsystem = SUBSYSTEM.to_be_bytes();
    Message::new(kind, 0, &[0, 0, subsystem[0], subsystem[1]])
}

/// Stays below the 64 KiB limit of an attribute, even with the largest keys and values.
const ELEMENTS_PER_MESSAGE: usize = 500;

/// A generation that the kernel never uses.
pub const UNKNOWN: u32 = 0;

/// A transaction's duration grows faster than its length.
const EDITS_PER_TRANSACTION: usize = 2_000;
/// Fits into the largest send buffer that a user namespace gets by default, 416 KiB.
const EDITS_PER_SMALL_TRANSACTION: usize = 1_000;

/// The size of a typical element.
const ELEMENT_BYTES: usize = 40;

pub const ADMIT_CHAIN: &str = "admit";
pub const REFUSE_CHAIN: &str = "refuse";
const CLASS_CHAIN: char = 'n';
const SLOT_CHAIN: char = 's';

const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const BATCH_GENERATION: u16 = 1;
const NEW_TABLE: u16 = 0;
const GET_TABLE: u16 = 1;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const GET_CHAIN: u16 = 4;
const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
const GET_RULE: u16 = 7;
const DELETE_RULE: u16 = 8;
const NEW_SET: u16 = 9;
const GET_SET: u16 = 10;
const DELETE_SET: u16 = 11;
const NEW_ELEMENT: u16 = 12;
const GET_ELEMENT: u16 = 13;
const DELETE_ELEMENT: u16 = 14;
const GET_GENERATION: u16 = 16;
const NEW_OBJECT: u16 = 18;
const GET_OBJECT: u16 = 19;
const DELETE_OBJECT: u16 = 20;

const TABLE_FLAGS: u16 = 2;
const TABLE_DORMANT: u32 = 1;
const TABLE_USER_DATA: u16 = 6;
const CHAIN_USER_DATA: u16 = 12;
const RULE_USER_DATA: u16 = 7;
const SET_IS_MAP: u32 = 8;
const SET_HAS_TIMEOUT: u32 = 0x10;
const SET_IS_DYNAMIC: u32 = 0x20;

const VERDICT_TYPE: u32 = 0xffff_ff00;
