//! Expressions for a packet's connection. Its ends are the same whichever way the packet goes.

use super::{
    CONNTRACK_CALLED_PORT, ConntrackKey, Family, Rule, STATUS_DESTINATION_TRANSLATED, register,
};

const CONNTRACK_SOURCE_V4: u32 = 19;
const CONNTRACK_SOURCE_V6: u32 = 21;
const CONNTRACK_DESTINATION_V4: u32 = 20;
const CONNTRACK_DESTINATION_V6: u32 = 22;
const DIRECTION_ORIGINAL: u8 = 0;
const DIRECTION_REPLY: u8 = 1;

impl Rule {
    pub fn load_conntrack(self, key: ConntrackKey, to: u32) -> Self {
        self.expression("ct", |data| data.number_be(1, register(to)).number_be(2, key as u32))
    }

    /// Matches connections in one of these states.
    pub fn state(self, states: u32) -> Self {
        self.conntrack_bits(ConntrackKey::State, states)
    }

    /// Matches connections whose destination was translated in this namespace.
    pub fn match_dnat(self) -> Self {
        self.conntrack_bits(ConntrackKey::Status, STATUS_DESTINATION_TRANSLATED)
    }

    /// Matches packets to the side that opened the connection.
    pub fn match_reply(self) -> Self {
        self.load_conntrack(ConntrackKey::Direction, 0).equals(0, &[1])
    }

    /// Matches packets from the side that opened the connection.
    pub fn match_request(self) -> Self {
        self.load_conntrack(ConntrackKey::Direction, 0).equals(0, &[0])
    }

    fn conntrack_bits(self, key: ConntrackKey, bits: u32) -> Self {
        self.load_conntrack(key, 0).mask(0, 0, &bits.to_ne_bytes()).differs(0, &[0; 4])
    }

    pub fn set_conntrack_mark(self, from: u32) -> Self {
        self.expression("ct", |data| {
            data.number_be(2, ConntrackKey::Mark as u32).number_be(4, register(from))
        })
    }

    /// Sets the conntrack zone for the connection's original direction.
    pub fn set_original_zone(self, from: u32) -> Self {
        self.expression("ct", |data| {
            data.number_be(2, ConntrackKey::Zone as u32).bytes(3, &[0]).number_be(4, register(from))
        })
    }

    /// Loads the address that the connection was balanced to.
    pub fn load_backend(self, family: Family, to: u32) -> Self {
        self.load_tuple(source_key(family), DIRECTION_REPLY, to)
    }

    pub fn load_client(self, family: Family, to: u32) -> Self {
        self.load_tuple(source_key(family), DIRECTION_ORIGINAL, to)
    }

    /// Loads the address that the client has called, before any translation.
    pub fn load_called_address(self, family: Family, to: u32) -> Self {
        let key = match family {
            Family::V4 => CONNTRACK_DESTINATION_V4,
            Family::V6 => CONNTRACK_DESTINATION_V6,
        };
        self.load_tuple(key, DIRECTION_ORIGINAL, to)
    }

    pub fn load_called_port(self, to: u32) -> Self {
        self.load_tuple(CONNTRACK_CALLED_PORT, DIRECTION_ORIGINAL, to)
    }

    fn load_tuple(self, key: u32, direction: u8, to: u32) -> Self {
        self.expression("ct", |data| {
            data.number_be(1, register(to)).number_be(2, key).bytes(3, &[direction])
        })
    }
}

fn source_key(family: Family) -> u32 {
    if family == Family::V4 { CONNTRACK_SOURCE_V4 } else { CONNTRACK_SOURCE_V6 }
}
