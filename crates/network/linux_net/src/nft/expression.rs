//! Builds nftables rules from their expressions.
//!
//! Register `n` is the n-th of the sixteen 32-bit registers. Longer values occupy several.

mod connection;
mod reply_source;

use std::net::IpAddr;

use ipnet::IpNet;

use crate::netlink::Message;
use crate::route::octets;

/// A rule that is being built: its expressions and its comment.
#[derive(Clone, Debug)]
pub struct Rule(Message, Option<String>);

/// An address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

/// The header that payload offsets are relative to.
#[derive(Clone, Copy, Debug)]
pub enum PayloadBase {
    Link = 0,
    Network = 1,
    Transport = 2,
}

#[derive(Clone, Copy, Debug)]
pub enum Meta {
    Priority = 2,
    Mark = 3,
    InIndex = 4,
    InLink = 6,
    OutLink = 7,
    Family = 15,
    Protocol = 16,
    InLinkKind = 26,
}

#[derive(Clone, Copy, Debug)]
pub enum ConntrackKey {
    State = 0,
    Direction = 1,
    Status = 2,
    Mark = 3,
    Zone = 17,
}

impl Family {
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    pub fn number(self) -> u8 {
        match self {
            Self::V4 => 2,
            Self::V6 => 10,
        }
    }

    pub fn bytes(self) -> u32 {
        match self {
            Self::V4 => 4,
            Self::V6 => 16,
        }
    }

    /// Returns the family's EtherType.
    pub fn ether_type(self) -> [u8; 2] {
        match self {
            Self::V4 => [0x08, 0x00],
            Self::V6 => [0x86, 0xdd],
        }
    }

    /// Returns how many registers an address occupies.
    pub fn registers(self) -> u32 {
        self.bytes() / 4
    }
}

impl Default for Rule {
    fn default() -> Self {
        Self::new()
    }
}

impl Rule {
    pub fn new() -> Self {
        Self(Message::fragment(), None)
    }

    /// Starts a rule that matches one address family.
    pub fn for_family(family: Family) -> Self {
        Self::new().meta(Meta::Family, 0).equals(0, &[family.number()])
    }

    /// Adds a comment, for rules that `nft` cannot print meaningfully.
    pub fn comment(self, text: String) -> Self {
        Self(self.0, Some(text))
    }

    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    pub fn user_data(&self) -> Option<Vec<u8>> {
        self.1.as_deref().map(comment)
    }

    fn expression(self, name: &str, fill: impl FnOnce(Message) -> Message) -> Self {
        let all = self.0.nested(LIST_ELEMENT, |element| {
            element.text(EXPRESSION_NAME, name).nested(EXPRESSION_DATA, fill)
        });
        Self(all, self.1)
    }

    /// Appends an expression with its attributes as the kernel has listed them.
    pub fn with_expression(self, name: &str, attributes: &[u8]) -> Self {
        self.expression(name, |data| data.raw(attributes))
    }

    /// Appends the result of another rule's [`Self::as_bytes`].
    pub fn with_encoded(self, expressions: &[u8]) -> Self {
        Self(self.0.raw(expressions), self.1)
    }

    pub fn meta(self, key: Meta, to: u32) -> Self {
        self.expression("meta", |data| data.number_be(1, register(to)).number_be(2, key as u32))
    }

    pub fn set_mark(self, from: u32) -> Self {
        self.set_meta(Meta::Mark, from)
    }

    pub fn set_meta(self, key: Meta, from: u32) -> Self {
        self.expression("meta", |data| data.number_be(2, key as u32).number_be(3, register(from)))
    }

    pub fn load(self, base: PayloadBase, offset: u32, length: u32, to: u32) -> Self {
        self.expression("payload", |data| {
            data.number_be(1, register(to))
                .number_be(2, base as u32)
                .number_be(3, offset)
                .number_be(4, length)
        })
    }

    pub fn source(self, family: Family, to: u32) -> Self {
        let offset = if family == Family::V4 { 12 } else { 8 };
        self.load(PayloadBase::Network, offset, family.bytes(), to)
    }

    pub fn destination(self, family: Family, to: u32) -> Self {
        let offset = if family == Family::V4 { 16 } else { 24 };
        self.load(PayloadBase::Network, offset, family.bytes(), to)
    }

    /// Loads the protocol and the destination port into two registers.
    pub fn load_protocol_and_port(self, to: u32) -> Self {
        self.meta(Meta::Protocol, to).load(PayloadBase::Transport, 2, 2, to + 1)
    }

    /// Writes into the packet. `sum` is the offset of the transport checksum to update.
    pub fn store(
        self,
        base: PayloadBase,
        offset: u32,
        length: u32,
        from: u32,
        sum: Option<u32>,
    ) -> Self {
        self.expression("payload", |data| {
            let data = data
                .number_be(5, register(from))
                .number_be(2, base as u32)
                .number_be(3, offset)
                .number_be(4, length);
            match sum {
                Some(sum) => data.number_be(6, CHECKSUM_INTERNET).number_be(7, sum),
                None => data,
            }
        })
    }

    pub fn equals(self, from: u32, value: &[u8]) -> Self {
        self.compare(from, 0, value)
    }

    pub fn differs(self, from: u32, value: &[u8]) -> Self {
        self.compare(from, 1, value)
    }

    fn compare(self, from: u32, operation: u32, value: &[u8]) -> Self {
        self.expression("cmp", |data| {
            data.number_be(1, register(from))
                .number_be(2, operation)
                .nested(3, |data| data.bytes(VALUE, value))
        })
    }

    pub fn in_range(self, from: u32, first: &[u8], last: &[u8]) -> Self {
        self.compare_range(from, 0, [first, last])
    }

    pub fn not_in_range(self, from: u32, first: &[u8], last: &[u8]) -> Self {
        self.compare_range(from, 1, [first, last])
    }

    fn compare_range(self, from: u32, operation: u32, [first, last]: [&[u8]; 2]) -> Self {
        self.expression("range", |data| {
            data.number_be(1, register(from))
                .number_be(2, operation)
                .nested(3, |data| data.bytes(VALUE, first))
                .nested(4, |data| data.bytes(VALUE, last))
        })
    }

    /// Stores the bits of `from` that are in the mask in `to`.
    pub fn mask(self, from: u32, to: u32, mask: &[u8]) -> Self {
        self.mask_and_flip(from, to, mask, &vec![0; mask.len()])
    }

    /// Like [`Self::mask`], and then inverts the bits in `flip`.
    pub fn mask_and_flip(self, from: u32, to: u32, mask: &[u8], flip: &[u8]) -> Self {
        self.expression("bitwise", |data| {
            data.number_be(1, register(from))
                .number_be(2, register(to))
                .number_be(3, mask.len() as u32)
                .nested(4, |data| data.bytes(VALUE, mask))
                .nested(5, |data| data.bytes(VALUE, flip))
        })
    }

    pub fn in_link(self, name: &str) -> Self {
        self.meta(Meta::InLink, 0).equals(0, &padded(name))
    }

    pub fn not_in_link(self, name: &str) -> Self {
        self.meta(Meta::InLink, 0).differs(0, &padded(name))
    }

    pub fn in_links(self, prefix: &str) -> Self {
        self.meta(Meta::InLink, 0).equals(0, prefix.as_bytes())
    }

    pub fn out_links(self, prefix: &str) -> Self {
        self.meta(Meta::OutLink, 0).equals(0, prefix.as_bytes())
    }

    pub fn in_link_kind(self, kind: &str) -> Self {
        self.meta(Meta::InLinkKind, 0).equals(0, &padded(kind))
    }

    /// The rule must already match the subnet's family.
    pub fn with_destination_in(self, subnet: IpNet) -> Self {
        self.destination(Family::of(subnet.addr()), 0)
            .mask(0, 0, &octets(subnet.netmask()))
            .equals(0, &octets(subnet.network()))
    }

    /// Matches IPv4 packets for 127.0.0.0/8.
    pub fn with_loopback_destination(self) -> Self {
        self.destination(Family::V4, 0).mask(0, 0, &[255, 0, 0, 0]).equals(0, &[127, 0, 0, 0])
    }

    /// Matches IPv4 packets from 127.0.0.0/8.
    pub fn with_loopback_source(self) -> Self {
        self.source(Family::V4, 0).mask(0, 0, &[255, 0, 0, 0]).equals(0, &[127, 0, 0, 0])
    }

    pub fn out_link(self, name: &str) -> Self {
        self.meta(Meta::OutLink, 0).equals(0, &padded(name))
    }

    pub fn not_out_link(self, name: &str) -> Self {
        self.meta(Meta::OutLink, 0).differs(0, &padded(name))
    }

    pub fn protocol(self, number: u8) -> Self {
        self.meta(Meta::Protocol, 0).equals(0, &[number])
    }

    /// Matches a TCP or UDP port as iptables does. iptables would read any other form back without
    /// the port, and then save it that way.
    pub fn legacy_port(self, protocol: u8, port: u16) -> Self {
        let module = if protocol == libc::IPPROTO_TCP as u8 { "tcp" } else { "udp" };
        let mut info = [0; LEGACY_PORTS_BYTES];
        for (at, end) in [0, u16::MAX, port, port].into_iter().enumerate() {
            info[at * 2..at * 2 + 2].copy_from_slice(&end.to_ne_bytes());
        }
        self.protocol(protocol).legacy_match(module, 0, &info)
    }

    /// Matches with a module of iptables.
    pub fn legacy_match(self, module: &str, revision: u32, info: &[u8]) -> Self {
        self.expression("match", |data| data.text(1, module).number_be(2, revision).bytes(3, info))
    }

    /// Matches a TCP connection request (RFC 9293, section 3.5).
    pub fn opens_tcp(self) -> Self {
        self.protocol(libc::IPPROTO_TCP as u8)
            .load(PayloadBase::Transport, TCP_FLAGS_OFFSET, 1, 0)
            .mask(0, 0, &[TCP_FIN | TCP_SYN | TCP_RST | TCP_ACK])
            .equals(0, &[TCP_SYN])
    }

    /// `tcp flags syn tcp option maxseg size set rt mtu`. The kernel only ever lowers the size.
    pub fn clamp_segment_size(self) -> Self {
        const ROUTE_SEGMENT_SIZE: u32 = 3;
        const OPTION_SEGMENT_SIZE: u8 = 2;
        const IN_TCP_OPTIONS: u32 = 1;
        self.protocol(libc::IPPROTO_TCP as u8)
            .load(PayloadBase::Transport, TCP_FLAGS_OFFSET, 1, 0)
            .mask(0, 0, &[TCP_SYN])
            .equals(0, &[TCP_SYN])
            .expression("rt", |data| {
                data.number_be(1, register(0)).number_be(2, ROUTE_SEGMENT_SIZE)
            })
            .swap_bytes(0, 2)
            .expression("exthdr", |data| {
                data.number_be(7, register(0))
                    .bytes(2, &[OPTION_SEGMENT_SIZE])
                    .number_be(3, 2)
                    .number_be(4, 2)
                    .number_be(6, IN_TCP_OPTIONS)
            })
    }

    pub fn in_set(self, set: &str, from: u32) -> Self {
        self.expression("lookup", |data| data.text(1, set).number_be(2, register(from)))
    }

    pub fn not_in_set(self, set: &str, from: u32) -> Self {
        self.expression("lookup", |data| {
            data.text(1, set).number_be(2, register(from)).number_be(5, LOOKUP_INVERTED)
        })
    }

    /// Adds the key to a set with timeouts. If the set is full, the rule ends.
    pub fn add_to_set(self, set: &str, from: u32) -> Self {
        self.expression("dynset", |data| {
            data.text(1, set).number_be(3, DYNSET_UPDATE).number_be(4, register(from))
        })
    }

    /// Looks up the key in `from`, and stores its value in `to`.
    pub fn map(self, map: &str, from: u32, to: u32) -> Self {
        self.expression("lookup", |data| {
            data.text(1, map).number_be(2, register(from)).number_be(3, register(to))
        })
    }

    /// Looks up the key in a verdict map.
    pub fn verdict_map(self, map: &str, from: u32) -> Self {
        self.expression("lookup", |data| {
            data.text(1, map).number_be(2, register(from)).number_be(3, VERDICT_REGISTER)
        })
    }

    /// Loads a random number below `modulus`.
    pub fn random(self, modulus: u32, to: u32) -> Self {
        self.expression("numgen", |data| {
            data.number_be(1, register(to)).number_be(2, modulus).number_be(3, 1).number_be(4, 0)
        })
    }

    pub fn value(self, to: u32, value: &[u8]) -> Self {
        self.expression("immediate", |data| {
            data.number_be(1, register(to)).nested(2, |data| data.bytes(VALUE, value))
        })
    }

    /// Converts between network and native byte order.
    pub fn swap_bytes(self, at: u32, size: u32) -> Self {
        self.expression("byteorder", |data| {
            data.number_be(1, register(at))
                .number_be(2, register(at))
                .number_be(3, 0)
                .number_be(4, size)
                .number_be(5, size)
        })
    }

    /// Matches packets for one of the namespace's own addresses.
    pub fn match_local_destination(self) -> Self {
        self.routed_as(libc::RTN_LOCAL)
    }

    /// Matches packets whose source is not one of the namespace's own addresses.
    pub fn match_foreign_source(self) -> Self {
        let fib = self.expression("fib", |data| {
            data.number_be(1, register(0)).number_be(2, FIB_ADDRESS_TYPE).number_be(3, FIB_SOURCE)
        });
        fib.differs(0, &u32::from(libc::RTN_LOCAL).to_ne_bytes())
    }

    /// Matches packets for an address that nobody has. For IPv4, the kernel only reveals whether an
    /// address is local and where a packet would leave.
    pub fn match_unreachable(self, family: Family) -> Self {
        match family {
            Family::V4 => self.routed_as(libc::RTN_UNICAST).routed_through(0),
            Family::V6 => self.routed_as(libc::RTN_UNREACHABLE),
        }
    }

    /// Matches packets whose source is not routed over the link that they arrived on.
    pub fn fails_reverse_path(self) -> Self {
        let fib = self.expression("fib", |data| {
            data.number_be(1, register(0))
                .number_be(2, FIB_OUT_LINK)
                .number_be(3, FIB_SOURCE | FIB_IN_LINK | FIB_PRESENT)
        });
        fib.equals(0, &[0])
    }

    fn routed_as(self, kind: u8) -> Self {
        self.destination_route(FIB_ADDRESS_TYPE).equals(0, &u32::from(kind).to_ne_bytes())
    }

    fn destination_route(self, requested: u32) -> Self {
        self.expression("fib", |data| {
            data.number_be(1, register(0)).number_be(2, requested).number_be(3, FIB_DESTINATION)
        })
    }

    pub fn dnat(self, family: Family, address: u32, port: Option<u32>) -> Self {
        self.nat(1, family, address, port)
    }

    pub fn snat(self, family: Family, address: u32) -> Self {
        self.nat(0, family, address, None)
    }

    fn nat(self, kind: u32, family: Family, address: u32, port: Option<u32>) -> Self {
        self.expression("nat", |data| {
            let data = data
                .number_be(1, kind)
                .number_be(2, u32::from(family.number()))
                .number_be(3, register(address));
            match port {
                Some(port) => data.number_be(5, register(port)),
                None => data,
            }
        })
    }

    pub fn masquerade(self) -> Self {
        self.expression("masq", |data| data)
    }

    pub fn notrack(self) -> Self {
        self.expression("notrack", |data| data)
    }

    /// Sets the conntrack timeouts of a new connection.
    pub fn set_timeouts(self, name: &str) -> Self {
        self.expression("objref", |data| data.number_be(1, OBJECT_TIME_OUT).text(2, name))
    }

    /// Increments a named counter.
    pub fn count(self, name: &str) -> Self {
        self.expression("objref", |data| data.number_be(1, OBJECT_COUNTER).text(2, name))
    }

    /// Rejects the packet with an ICMP error.
    pub fn reject(self) -> Self {
        self.expression("reject", |data| {
            data.number_be(1, REJECT_ANY_FAMILY).bytes(2, &[REJECT_PROHIBITED])
        })
    }

    /// Rejects a connection with a TCP reset, like a closed port.
    pub fn reset(self) -> Self {
        self.expression("reject", |data| data.number_be(1, REJECT_RESET).bytes(2, &[0]))
    }

    pub fn accept(self) -> Self {
        self.verdict(ACCEPT, None)
    }

    pub fn drop(self) -> Self {
        self.verdict(DROP, None)
    }

    pub fn jump(self, chain: &str) -> Self {
        self.verdict(JUMP, Some(chain))
    }

    pub fn goto(self, chain: &str) -> Self {
        self.verdict(GOTO, Some(chain))
    }

    pub fn return_from_chain(self) -> Self {
        self.verdict(RETURN, None)
    }

    fn verdict(self, code: i32, chain: Option<&str>) -> Self {
        self.expression("immediate", |data| {
            data.number_be(1, VERDICT_REGISTER).nested(2, |data| verdict(data, code, chain))
        })
    }
}

/// Encodes text as the comment that nft prints for a rule or table: kind, length, and
/// NUL-terminated text.
pub fn comment(text: &str) -> Vec<u8> {
    let text = &text.as_bytes()[..text.len().min(COMMENT_BYTES_MAX)];
    [&[COMMENT, text.len() as u8 + 1], text, &[0]].concat()
}

/// Encodes a verdict, which can also be a map's value.
pub fn verdict(data: Message, code: i32, chain: Option<&str>) -> Message {
    data.nested(VERDICT, |data| {
        let data = data.number_be(1, code as u32);
        match chain {
            Some(chain) => data.text(2, chain),
            None => data,
        }
    })
}

fn register(number: u32) -> u32 {
    FIRST_REGISTER + number
}

/// Pads an interface name to the size that it has in a register.
pub(super) fn padded(name: &str) -> [u8; 16] {
    let mut bytes = [0; 16];
    let length = name.len().min(15);
    bytes[..length].copy_from_slice(&name.as_bytes()[..length]);
    bytes
}

pub const NEW: u32 = 8;
pub const ESTABLISHED: u32 = 2;
pub const RELATED: u32 = 4;
/// The packet is exempt from connection tracking.
pub const UNTRACKED: u32 = 64;

pub const DROP: i32 = 0;
pub const ACCEPT: i32 = 1;
pub const JUMP: i32 = -3;
pub const GOTO: i32 = -4;
pub const RETURN: i32 = -5;

/// `struct xt_udp` or `xt_tcp`, aligned: source ports, destination ports and inversion flags.
const LEGACY_PORTS_BYTES: usize = 16;
pub(super) const TCP_FLAGS_OFFSET: u32 = 13;
const TCP_FIN: u8 = 1 << 0;
pub(super) const TCP_SYN: u8 = 1 << 1;
const TCP_RST: u8 = 1 << 2;
pub(super) const TCP_PUSH: u8 = 1 << 3;
pub(super) const TCP_ACK: u8 = 1 << 4;

pub(super) const STATUS_DESTINATION_TRANSLATED: u32 = 1 << 5;
pub(super) const CONNTRACK_CALLED_PORT: u32 = 12;
const FIB_LINK: u32 = 1;
pub(super) const FIB_ADDRESS_TYPE: u32 = 3;
const FIB_OUT_LINK: u32 = 1;
const FIB_SOURCE: u32 = 1 << 0;
pub(super) const FIB_DESTINATION: u32 = 1 << 1;
pub(super) const FIB_IN_LINK: u32 = 1 << 3;
const FIB_PRESENT: u32 = 1 << 5;
const CHECKSUM_INTERNET: u32 = 1;
const LOOKUP_INVERTED: u32 = 1;
const DYNSET_UPDATE: u32 = 1;
const REJECT_RESET: u32 = 1;
const REJECT_ANY_FAMILY: u32 = 2;
const REJECT_PROHIBITED: u8 = 3;
pub const OBJECT_COUNTER: u32 = 1;
pub const OBJECT_TIME_OUT: u32 = 7;

const FIRST_REGISTER: u32 = 8;
pub const VERDICT_REGISTER: u32 = 0;

pub const COMMENT: u8 = 0;
/// The limit of `nft`, including the terminator.
const COMMENT_BYTES_MAX: usize = 127;

pub const LIST_ELEMENT: u16 = 1;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
pub const VALUE: u16 = 1;
pub const VERDICT: u16 = 2;
