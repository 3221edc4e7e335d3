//! Encodes a table and its set elements as netlink messages.

use netplan::{ElementEdit, ElementValue};

use super::{
    ADMIT_CHAIN, CHAIN_USER_DATA, Chain, DELETE_ELEMENT, ELEMENT_BYTES, ELEMENTS_PER_MESSAGE,
    NEW_CHAIN, NEW_ELEMENT, NEW_OBJECT, NEW_RULE, NEW_SET, NEW_TABLE, REFUSE_CHAIN, RULE_USER_DATA,
    SET_HAS_TIMEOUT, SET_IS_DYNAMIC, SET_IS_MAP, Set, SetKind, TABLE_USER_DATA, Table,
    VERDICT_TYPE, class_chain, message, set_of, slot_chain,
};
use crate::connection_limits::{ProtocolTimeouts, SET_COLLECTION_PERIOD};
use crate::netlink::{APPEND, CREATE, EXCLUSIVE, Message};
use crate::nft::expression::{
    self, GOTO, OBJECT_COUNTER, OBJECT_TIME_OUT, VALUE, comment, verdict,
};
use crate::nft::foreign::with_expressions;
use crate::nft::kind;

impl Table {
    pub(super) fn message(&self, kind: u16, flags: u16) -> Message {
        message(kind, flags, self.family)
    }

    pub(super) fn table(&self, kind: u16, flags: u16) -> Message {
        let message = self.message(kind, flags).text(1, &self.name);
        match kind {
            NEW_TABLE => message.bytes(TABLE_USER_DATA, &self.user_data()),
            _ => message,
        }
    }

    /// Encodes the identity as a comment. `nft` refuses to list anything if a table's user data is
    /// not in type-length-value form (libnftnl, `nftnl_udata_parse`).
    pub(super) fn user_data(&self) -> Vec<u8> {
        comment(&format!("shoal {:016x}", self.identity))
    }

    /// Returns the messages that create the table.
    pub(super) fn creation(&self) -> Vec<Message> {
        let mut all = vec![self.table(NEW_TABLE, CREATE | EXCLUSIVE)];
        all.extend(self.contents(&self.timeouts, None));
        all
    }

    /// Returns the messages that fill the empty table. The first chain gets `user_data`.
    pub(super) fn contents(
        &self,
        timeouts: &[ProtocolTimeouts],
        mut user_data: Option<&[u8]>,
    ) -> Vec<Message> {
        let mut all = Vec::new();
        for (number, set) in (1..).zip(&self.sets) {
            all.push(self.set_message(number, set));
        }
        all.extend(timeouts.iter().map(|object| self.timeouts_message(object)));
        all.extend(self.counters.iter().map(|name| self.counter_message(name)));
        all.extend(self.chains.iter().map(|chain| match user_data.take() {
            Some(data) => self.chain_message(chain).bytes(CHAIN_USER_DATA, data),
            None => self.chain_message(chain),
        }));
        for chain in &self.chains {
            all.extend(chain.rules.iter().map(|rule| {
                let message = self
                    .message(NEW_RULE, CREATE | APPEND)
                    .text(1, &self.name)
                    .text(2, &chain.name);
                let message = with_expressions(message, rule);
                match rule.user_data() {
                    Some(data) => message.bytes(RULE_USER_DATA, &data),
                    None => message,
                }
            }));
        }
        all
    }

    fn set_message(&self, number: u32, set: &Set) -> Message {
        let flags = match set.kind {
            SetKind::Members => 0,
            SetKind::Seen(_) => SET_HAS_TIMEOUT | SET_IS_DYNAMIC,
            _ => SET_IS_MAP,
        };
        let message = self
            .message(NEW_SET, CREATE)
            .text(1, &self.name)
            .text(2, set.name)
            .number_be(3, flags)
            .number_be(4, set.key_type)
            .number_be(5, set.key_bytes)
            .number_be(10, number);
        match set.kind {
            SetKind::Members => message,
            SetKind::Seen(limits) => message
                .bytes(11, &(limits.timeout.as_millis() as u64).to_be_bytes())
                .number_be(12, SET_COLLECTION_PERIOD.as_millis() as u32)
                .nested(9, |data| data.number_be(1, limits.elements_max)),
            SetKind::Bytes { data_type, bytes } => {
                message.number_be(6, data_type).number_be(7, bytes)
            }
            SetKind::Numbers => message.number_be(6, kind::NUMBER).number_be(7, 4),
            SetKind::Classes | SetKind::Slots | SetKind::Verdicts => {
                message.number_be(6, VERDICT_TYPE).number_be(7, 0)
            }
        }
    }

    fn timeouts_message(&self, object: &ProtocolTimeouts) -> Message {
        self.message(NEW_OBJECT, CREATE)
            .text(1, &self.name)
            .text(2, object.name)
            .number_be(3, OBJECT_TIME_OUT)
            .nested(4, |data| {
                data.bytes(1, &2u16.to_be_bytes()).bytes(2, &[object.protocol]).nested(3, |data| {
                    let states = object.states.iter();
                    states.fold(data, |data, state| data.number_be(state.attribute, state.seconds))
                })
            })
    }

    fn counter_message(&self, name: &str) -> Message {
        self.message(NEW_OBJECT, CREATE)
            .text(1, &self.name)
            .text(2, name)
            .number_be(3, OBJECT_COUNTER)
            .nested(4, |data| data)
    }

    fn chain_message(&self, chain: &Chain) -> Message {
        let message = self.message(NEW_CHAIN, CREATE).text(1, &self.name).text(3, &chain.name);
        let Some(hook) = &chain.hook else { return message };
        message
            .nested(4, |data| {
                let data = data.number_be(1, hook.number).number_be(2, hook.priority as u32);
                match hook.link {
                    Some(link) => data.text(3, link),
                    None => data,
                }
            })
            .text(7, hook.kind)
    }

    /// Encodes edits in order. Consecutive edits of the same kind and set share a message.
    pub(super) fn edits(&self, edits: &[ElementEdit]) -> Vec<Message> {
        let mut all = Vec::new();
        let mut rest = edits;
        while let Some(first) = rest.first() {
            let set = set_of(first);
            let kind = std::mem::discriminant(first);
            let same = rest
                .iter()
                .take(ELEMENTS_PER_MESSAGE)
                .take_while(|edit| set_of(edit) == set && std::mem::discriminant(*edit) == kind)
                .count();
            let (group, tail) = rest.split_at(same);
            rest = tail;
            if !matches!(first, ElementEdit::Put { .. }) {
                all.push(self.elements(DELETE_ELEMENT, 0, set, group));
            }
            if !matches!(first, ElementEdit::Delete { .. }) {
                all.push(self.elements(NEW_ELEMENT, CREATE, set, group));
            }
        }
        all
    }

    pub(super) fn set_kind(&self, set: &str) -> Option<SetKind> {
        self.sets.iter().find(|item| item.name == set).map(|item| item.kind)
    }

    fn elements(&self, kind: u16, flags: u16, set: &str, edits: &[ElementEdit]) -> Message {
        let holds = self.set_kind(set);
        let message = self.message(kind, flags).reserve(edits.len() * ELEMENT_BYTES);
        message.text(1, &self.name).text(2, set).nested(3, |list| {
            edits.iter().fold(list, |list, edit| {
                list.nested(expression::LIST_ELEMENT, |element| {
                    let (key, value) = match edit {
                        ElementEdit::Put { key, value, .. }
                        | ElementEdit::Replace { key, value, .. } => (key, value),
                        ElementEdit::Delete { key, .. } => (key, &ElementValue::Member),
                    };
                    let element = element.nested(1, |data| data.bytes(VALUE, key));
                    match value {
                        _ if kind == DELETE_ELEMENT => element,
                        ElementValue::Member => element,
                        ElementValue::Admit => {
                            element.nested(2, |data| verdict(data, GOTO, Some(ADMIT_CHAIN)))
                        }
                        ElementValue::Refuse => {
                            element.nested(2, |data| verdict(data, GOTO, Some(REFUSE_CHAIN)))
                        }
                        ElementValue::Bytes(bytes) => {
                            element.nested(2, |data| data.bytes(VALUE, bytes))
                        }
                        ElementValue::Class(class) => element.nested(2, |data| match holds {
                            Some(SetKind::Numbers) => data.bytes(VALUE, &class.to_ne_bytes()),
                            Some(SetKind::Slots) => verdict(data, GOTO, Some(&slot_chain(*class))),
                            _ => verdict(data, GOTO, Some(&class_chain(*class))),
                        }),
                    }
                })
            })
        })
    }
}
