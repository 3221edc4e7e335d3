//! Reads, adds and deletes single rules in chains that Shoal does not own.
//!
//! Each of Shoal's rules is identified by its comment, and no other rule is ever deleted.

use std::io::{self, ErrorKind};

use super::evaluate::{Member, SetContents, expressions, number, read_verdict};
use super::expression::{COMMENT, Meta, Rule, VALUE, comment};
use super::table::NftSocket;
use super::{INET, hook};
use crate::netlink::{APPEND, CREATE, Message, Response, attribute, attributes};

/// Identifies a chain of any table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChainName {
    pub family: u8,
    pub table: String,
    pub name: String,
}

/// A rule in such a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignRule {
    pub handle: u64,
    /// Empty if there is none.
    pub comment: String,
    /// As the kernel lists them.
    pub expressions: Vec<u8>,
}

/// Where to insert one of Shoal's rules.
#[derive(Clone, Copy, Debug)]
pub struct RulePlacement<'a> {
    pub chain: &'a ChainName,
    pub comment: &'a str,
    /// `None` appends the rule.
    pub before: Option<u64>,
}

impl NftSocket {
    pub fn foreign_rules(&mut self, chain: &ChainName) -> io::Result<Vec<ForeignRule>> {
        let answers = self.raw().dump(chain_message(chain, GET_RULE, 0))?;
        Ok(answers.iter().filter_map(|response| parse(response)).collect())
    }

    /// Finds the rules with this comment in all tables that Shoal does not own.
    pub fn commented_rules(&mut self, comment: &str) -> io::Result<Vec<(ChainName, u64)>> {
        let message = Message::new(SUBSYSTEM << 8 | GET_RULE, 0, &[0; 4]);
        let answers = self.raw().dump(message)?;
        let found = |response: &Response| {
            let rule = parse(response).filter(|rule| rule.comment == comment)?;
            let name = |kind| Some(text(attribute(response.get(4..)?, kind)?));
            let chain = ChainName { family: response[0], table: name(1)?, name: name(2)? };
            Some((chain, rule.handle))
        };
        Ok(answers.iter().filter_map(found).collect())
    }

    /// `true` if the set's elements come and go without a transaction.
    pub fn is_volatile_set(&mut self, chain: &ChainName, set: &str) -> io::Result<bool> {
        Ok(self.set_flags(chain, set)? & SET_IS_VOLATILE != 0)
    }

    fn set_flags(&mut self, chain: &ChainName, set: &str) -> io::Result<u32> {
        let response = self.raw().query(set_message(chain, set, GET_SET))?;
        Ok(response.get(4..).and_then(|rest| number(rest, SET_FLAGS)).unwrap_or_default())
    }

    /// Reads a set or map of the chain's table. Returns `None` if it is too large.
    pub fn foreign_members(
        &mut self,
        chain: &ChainName,
        set: &str,
    ) -> io::Result<Option<SetContents>> {
        let flags = self.set_flags(chain, set)?;
        let mut elements = Vec::new();
        for response in self.raw().dump(set_message(chain, set, GET_ELEMENT))? {
            let list = response.get(4..).and_then(|rest| attribute(rest, 3)).unwrap_or_default();
            elements
                .extend(attributes(list).into_iter().filter_map(|(_, item)| parse_member(item)));
            if elements.len() > MEMBERS_MAX {
                return Ok(None);
            }
        }

        elements.sort_by(|a, b| (&a.0.first, !a.1).cmp(&(&b.0.first, !b.1)));
        let is_concatenated = flags & SET_IS_CONCAT != 0;
        let elements = match flags & SET_HAS_RANGES != 0 && !is_concatenated {
            true => join_boundaries(&elements),
            false => elements.into_iter().map(|(member, _)| member).collect(),
        };
        Ok(Some(SetContents { is_concatenated, elements }))
    }

    pub fn add_foreign(&mut self, place: &RulePlacement<'_>, rule: &Rule) -> io::Result<()> {
        let message = match place.before {
            Some(handle) => chain_message(place.chain, NEW_RULE, CREATE)
                .bytes(RULE_POSITION, &handle.to_be_bytes()),
            None => chain_message(place.chain, NEW_RULE, CREATE | APPEND),
        };
        let message = with_expressions(message, rule);
        self.commit(vec![message.bytes(RULE_USER_DATA, &comment(place.comment))])
    }

    pub fn delete_foreign(&mut self, chain: &ChainName, handle: u64) -> io::Result<()> {
        let message =
            chain_message(chain, DELETE_RULE, 0).bytes(RULE_HANDLE, &handle.to_be_bytes());
        match self.commit(vec![message]) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Creates an empty chain that runs before all other forward filters, in a table of the same
    /// name.
    pub fn create_user_chain(&mut self, name: &str) -> io::Result<()> {
        let message = |kind| Message::new(SUBSYSTEM << 8 | kind, CREATE, &[INET, 0, 0, 0]);
        let chain = message(NEW_CHAIN)
            .text(1, name)
            .text(3, name)
            .nested(4, |data| data.number_be(1, hook::FORWARD).number_be(2, USER_PRIORITY as u32));
        self.commit(vec![message(NEW_TABLE).text(1, name), chain.text(7, "filter")])
    }

    /// Removes a chain together with its table, unless the chain has a rule or the table has
    /// anything else. The kernel checks that in the same transaction, so a rule that is added at
    /// this moment is safe too.
    pub fn remove_if_empty(&mut self, chain: &ChainName) -> io::Result<()> {
        let message = |kind| {
            Message::new(SUBSYSTEM << 8 | kind, NON_RECURSIVE, &[chain.family, 0, 0, 0])
                .text(1, &chain.table)
        };
        let both = vec![message(DELETE_CHAIN).text(3, &chain.name), message(DELETE_TABLE)];
        match self.commit(both) {
            Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::NotFound) => {
                Ok(())
            }
            result => result,
        }
    }
}

/// Adds the rule's expressions, and its protocol for any module of iptables, which checks that.
pub(super) fn with_expressions(message: Message, rule: &Rule) -> Message {
    let message = message.nested(RULE_EXPRESSIONS, |list| list.raw(rule.as_bytes()));
    let all = Vec::from_iter(expressions(rule.as_bytes()));
    if all.iter().all(|(name, _)| *name != b"match") {
        return message;
    }

    let protocol = all.array_windows().find_map(|[(name, load), (_, comparison)]| {
        let is_protocol = *name == b"meta" && number(load, 2) == Some(Meta::Protocol as u32);
        attribute(attribute(comparison, 3).filter(|_| is_protocol)?, VALUE)?.first().copied()
    });
    message.nested(RULE_COMPATIBILITY, |data| {
        data.number_be(1, protocol.unwrap_or_default().into()).number_be(2, 0)
    })
}

fn chain_message(chain: &ChainName, kind: u16, flags: u16) -> Message {
    let message = Message::new(SUBSYSTEM << 8 | kind, flags, &[chain.family, 0, 0, 0]);
    message.text(1, &chain.table).text(2, &chain.name)
}

fn set_message(chain: &ChainName, set: &str, kind: u16) -> Message {
    let message = Message::new(SUBSYSTEM << 8 | kind, 0, &[chain.family, 0, 0, 0]);
    message.text(1, &chain.table).text(2, set)
}

fn parse(response: &[u8]) -> Option<ForeignRule> {
    let rest = response.get(4..)?;
    let handle = u64::from_be_bytes(*attribute(rest, RULE_HANDLE)?.first_chunk()?);
    Some(ForeignRule {
        handle,
        comment: attribute(rest, RULE_USER_DATA).and_then(parse_comment).unwrap_or_default(),
        expressions: attribute(rest, RULE_EXPRESSIONS).unwrap_or_default().to_vec(),
    })
}

/// The user data is a sequence of type, length and value.
fn parse_comment(mut data: &[u8]) -> Option<String> {
    while let [kind, length, rest @ ..] = data {
        let (value, tail) = rest.split_at_checked(usize::from(*length))?;
        if *kind == COMMENT {
            let text = value.strip_suffix(b"\0").unwrap_or(value);
            return Some(String::from_utf8_lossy(text).into_owned());
        }
        data = tail;
    }
    None
}

/// Also returns whether the key is the first one after a range.
fn parse_member(element: &[u8]) -> Option<(Member, bool)> {
    let key = |kind: u16| Some(attribute(attribute(element, kind)?, VALUE)?.to_vec());
    let member = Member {
        first: key(1)?,
        last: key(ELEMENT_LAST_KEY).or_else(|| key(1))?,
        verdict: read_verdict(attribute(element, 2).unwrap_or_default()),
    };
    Some((member, number(element, 3).unwrap_or_default() & ELEMENT_ENDS_RANGE != 0))
}

/// Turns the sorted boundaries of ranges into the ranges. One without an end reaches the last key.
fn join_boundaries(all: &[(Member, bool)]) -> Vec<Member> {
    let starts = all.iter().enumerate().filter(|(_, (_, ends))| !ends);
    let range = |(at, (start, _)): (usize, &(Member, bool))| {
        let mut last = all.get(at + 1).map_or(vec![0; start.first.len()], |it| it.0.first.clone());
        for byte in last.iter_mut().rev() {
            *byte = byte.wrapping_sub(1);
            if *byte != u8::MAX {
                break;
            }
        }
        Member { last, ..start.clone() }
    };
    starts.map(range).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.strip_suffix(b"\0").unwrap_or(bytes)).into_owned()
}

const SUBSYSTEM: u16 = 10;
const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
const GET_RULE: u16 = 7;
const DELETE_RULE: u16 = 8;
const RULE_HANDLE: u16 = 3;
const RULE_EXPRESSIONS: u16 = 4;
const RULE_COMPATIBILITY: u16 = 5;
const RULE_POSITION: u16 = 6;
const RULE_USER_DATA: u16 = 7;
const GET_SET: u16 = 10;
const GET_ELEMENT: u16 = 13;
const SET_FLAGS: u16 = 3;
const SET_HAS_RANGES: u32 = 0x4;
/// It has timeouts, or rules add to it.
const SET_IS_VOLATILE: u32 = 0x10 | 0x20;
const SET_IS_CONCAT: u32 = 0x80;
const ELEMENT_LAST_KEY: u16 = 10;
const ELEMENT_ENDS_RANGE: u32 = 1;
/// Makes a deletion fail instead of deleting the object's contents.
const NON_RECURSIVE: u16 = 0x100;

/// The most that Shoal reads of one set: twice the default size of an IP set.
pub(super) const RANGES_MAX: usize = 131_072;
/// A range takes two elements.
const MEMBERS_MAX: usize = 2 * RANGES_MAX + 1;

/// Runs before the chains of an administrator's other tools.
const USER_PRIORITY: i32 = -10;
