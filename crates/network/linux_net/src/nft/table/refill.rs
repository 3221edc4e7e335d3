//! Replaces the contents of a table, but keeps its timeout objects.
//!
//! Deleting such an object detaches it from all open connections, and only new ones get another
//! (`nft_ct_timeout_obj_destroy` in the kernel).

use std::io;

use super::{
    DELETE_CHAIN, DELETE_ELEMENT, DELETE_OBJECT, DELETE_RULE, DELETE_SET, GET_OBJECT, NftSocket,
    Table, text,
};
use crate::connection_limits::ProtocolTimeouts;
use crate::netlink::{Message, attribute};
use crate::nft::expression::OBJECT_TIME_OUT;

impl NftSocket {
    /// Returns the messages that empty the existing table and fill it again.
    pub(super) fn refill(&mut self, table: &Table) -> io::Result<Vec<Message>> {
        let request = |kind| table.message(kind, 0).text(1, &table.name);
        let mut messages = vec![request(DELETE_RULE)];
        // An anonymous set disappears with its rule.
        for set in self.sets(table)?.iter().filter(|name| !name.starts_with("__")) {
            // Before Linux 6.4, deleting a map doesn't release the chains that it jumps to in time.
            messages.extend([DELETE_ELEMENT, DELETE_SET].map(|kind| request(kind).text(2, set)));
        }
        for chain in self.chains(table)? {
            messages.push(request(DELETE_CHAIN).text(3, &chain.name));
        }

        let mut missing = table.timeouts.clone();
        for response in self.0.dump(request(GET_OBJECT))? {
            let object = response.get(4..).unwrap_or_default();
            let Some((name, kind)) = text(object, 2).zip(number(object, 3)) else { continue };
            let is_same = |wanted: &ProtocolTimeouts| {
                kind == OBJECT_TIME_OUT && wanted.name == name && has_states(object, wanted)
            };
            match missing.iter().position(is_same) {
                Some(at) => _ = missing.remove(at),
                None => messages.push(request(DELETE_OBJECT).text(2, &name).number_be(3, kind)),
            }
        }
        messages.extend(table.contents(&missing, Some(&table.user_data())));
        Ok(messages)
    }
}

fn has_states(object: &[u8], wanted: &ProtocolTimeouts) -> bool {
    let states = attribute(object, 4).and_then(|data| attribute(data, 3)).unwrap_or_default();
    wanted.states.iter().all(|state| number(states, state.attribute) == Some(state.seconds))
}

fn number(bytes: &[u8], kind: u16) -> Option<u32> {
    attribute(bytes, kind)?.first_chunk().copied().map(u32::from_be_bytes)
}
