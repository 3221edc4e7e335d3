//! Evaluates any nftables or iptables-nft rule against a packet that is only partly known.
//!
//! Nothing unknown is ever assumed to match. A rule that depends on an unknown property may or may
//! not apply. For a [`Request`], the source address is a variable, and the result says for which
//! sources the rule matches, and what is left for the kernel to decide.

mod decisions;
mod modules;
mod residue;
mod values;

use std::sync::Arc;

use netplan::AddressSet;

use self::decisions::Test;
pub use self::residue::Residue;
use self::values::{Byte, Condition};
use super::expression::{
    ACCEPT, CONNTRACK_CALLED_PORT, ConntrackKey, DROP, FIB_ADDRESS_TYPE, FIB_DESTINATION,
    FIB_IN_LINK, Family, GOTO, JUMP, Meta, NEW, OBJECT_COUNTER, PayloadBase, RETURN,
    STATUS_DESTINATION_TRANSLATED, TCP_ACK, TCP_FLAGS_OFFSET, TCP_PUSH, TCP_SYN, VALUE, VERDICT,
    VERDICT_REGISTER, padded,
};
use crate::netlink::{attribute, attributes};
use crate::route::octets;

/// A client's packet, from any source. It is the first of its connection if its state is new.
#[derive(Clone, Debug)]
pub struct Request {
    pub packet: Packet,
    /// It is one of the host's own addresses, unless the packet has been translated. It is `None`
    /// for a forward chain.
    pub destination: Option<std::net::IpAddr>,
    /// Its destination port before any translation.
    pub called_port: u16,
}

/// What a rule does with a [`Request`].
#[derive(Debug, Default)]
pub struct RequestMatch {
    pub branches: Vec<Branch>,
    /// A packet that matches one of these passes over the rule, even if its verdict is certain.
    pub escapes: Vec<Residue>,
    /// The rule only applies up to some rate.
    pub is_limited: bool,
    /// It may change the packet's or the connection's mark.
    pub sets_mark: bool,
    /// It may save a packet from a later drop, for a reason that the request doesn't show.
    pub may_spare: bool,
    /// It applies to every packet.
    pub is_catch_all: bool,
}

#[derive(Debug)]
pub struct Branch {
    pub sources: AddressSet,
    pub verdict: Verdict,
    /// `None` if the verdict is certain for the sources.
    pub residue: Option<Residue>,
}

/// Reads a set by its name, and returns `None` for an unreadable one.
pub type SetReader<'a> = &'a mut dyn FnMut(&str) -> Option<Arc<SetContents>>;

/// The known properties of a packet. `None` means unknown.
#[derive(Clone, Debug)]
pub struct Packet {
    pub family: Family,
    pub input: Option<Link>,
    pub output: Option<Link>,
    /// Protocol and destination port.
    pub service: Option<(u8, u16)>,
    /// The state of its connection.
    pub state: u32,
    pub translated: bool,
}

/// An interface, by name and index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub name: String,
    pub index: u32,
}

/// Whether a rule matches a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuleMatch {
    No,
    Maybe,
    /// The packet matches, and the rule looks at no more than this.
    Yes(PacketDetail),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PacketDetail {
    Nothing,
    /// The input and output interfaces.
    Links,
    More,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    None,
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// The packet is handed to a program or a kernel module.
    Elsewhere,
}

/// The contents of a set or map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetContents {
    /// Each part of a key has its own range.
    pub is_concatenated: bool,
    pub elements: Vec<Member>,
}

/// The keys from `first` to `last`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub first: Vec<u8>,
    pub last: Vec<u8>,
    pub verdict: Verdict,
}

/// Evaluates a rule, and returns whether it matches and its verdict.
pub fn evaluate(list: &[u8], packet: &Packet, sets: SetReader<'_>) -> (RuleMatch, Verdict) {
    let mut machine = Evaluator::new(packet, None);
    for (name, data) in expressions(list) {
        machine.step(name, data, sets);
        if machine.verdict != Verdict::None {
            break;
        }
    }
    (machine.matched, machine.verdict)
}

/// Evaluates a rule for all sources at once. Only a request with a destination gets uncertain
/// branches.
pub fn evaluate_request<'a>(
    expressions: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    request: &'a Request,
    sets: SetReader<'_>,
) -> RequestMatch {
    let mut machine = Evaluator::new(&request.packet, Some(request));
    for (name, data) in expressions {
        machine.step(name, data, sets);
        let is_uncertain = machine.matched == RuleMatch::Maybe;
        if machine.matched == RuleMatch::No || is_uncertain && !machine.keeps_residue() {
            return RequestMatch::default();
        }
        if machine.verdict != Verdict::None {
            break;
        }
    }

    let Evaluator { matched, sources, verdict, residue, mut branches, escapes, .. } = machine;
    let is_catch_all = matched == RuleMatch::Yes(PacketDetail::Nothing) && sources.is_none();
    let all = sources.unwrap_or_else(values::all_sources);
    if branches.is_empty() {
        branches.push(Branch { sources: all.clone(), verdict, residue: None });
    }
    for branch in &mut branches {
        branch.sources = &branch.sources & &all;
        branch.residue = residue.iter().chain(&branch.residue).cloned().reduce(|a, b| a.and(&b));
    }
    let may_spare = |it: &Branch| match it.verdict {
        Verdict::None | Verdict::Drop => false,
        Verdict::Elsewhere => true,
        _ => matched == RuleMatch::Maybe || it.residue.is_some(),
    };
    let may_spare =
        machine.has_any_verdict || !escapes.is_empty() || branches.iter().any(may_spare);
    branches.retain(|it| {
        matched != RuleMatch::Maybe || it.residue.is_some() && !machine.is_unexplained
    });
    let Evaluator { is_limited, sets_mark, .. } = machine;
    RequestMatch { branches, escapes, is_limited, sets_mark, may_spare, is_catch_all }
}

/// Splits a rule into the names and attributes of its expressions.
pub fn expressions(list: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let all = attributes(list).into_iter();
    all.map(|(_, expression)| {
        (name_in(expression, 1), attribute(expression, 2).unwrap_or_default())
    })
}

/// Returns a text attribute without its terminator.
pub(super) fn name_in(data: &[u8], kind: u16) -> &[u8] {
    let name = attribute(data, kind).unwrap_or_default();
    name.strip_suffix(b"\0").unwrap_or(name)
}

/// Decodes a verdict from its netlink attributes.
pub fn read_verdict(data: &[u8]) -> Verdict {
    let Some(verdict) = attribute(data, VERDICT) else { return Verdict::None };
    let chain = || String::from_utf8_lossy(name_in(verdict, 2)).into_owned();
    match number(verdict, 1).map(|code| code as i32) {
        Some(DROP) => Verdict::Drop,
        Some(ACCEPT) => Verdict::Accept,
        Some(RETURN) => Verdict::Return,
        Some(JUMP) => Verdict::Jump(chain()),
        Some(GOTO) => Verdict::Goto(chain()),
        _ => Verdict::Elsewhere,
    }
}

struct Evaluator<'a> {
    packet: &'a Packet,
    request: Option<&'a Request>,
    registers: [Byte; REGISTERS_BYTES],
    matched: RuleMatch,
    /// The sources that still match, once the rule has looked at the source.
    sources: Option<AddressSet>,
    is_limited: bool,
    verdict: Verdict,
    /// The verdicts of a map whose key has the source, or is unknown.
    branches: Vec<Branch>,
    test: Test<'a>,
    /// What the last comparison has found in the registers.
    last_loads: Option<Test<'a>>,
    residue: Option<Residue>,
    escapes: Vec<Residue>,
    /// No comparison has followed an unknown expression, so that is a quota, for example.
    is_unexplained: bool,
    /// The verdict comes from a map that can't be read.
    has_any_verdict: bool,
    sets_mark: bool,
}

impl<'a> Evaluator<'a> {
    fn new(packet: &'a Packet, request: Option<&'a Request>) -> Self {
        Self {
            packet,
            request,
            registers: [Byte::Unknown; REGISTERS_BYTES],
            matched: RuleMatch::Yes(PacketDetail::Nothing),
            sources: None,
            is_limited: false,
            verdict: Verdict::None,
            branches: Vec::new(),
            test: Test::default(),
            last_loads: None,
            residue: None,
            escapes: Vec::new(),
            is_unexplained: false,
            has_any_verdict: false,
            sets_mark: false,
        }
    }

    /// A later packet is assumed to carry data.
    fn tcp_flags(&self) -> u8 {
        if self.packet.state == NEW { TCP_SYN } else { TCP_ACK | TCP_PUSH }
    }

    fn is_for_host(&self) -> bool {
        self.request.is_some() && !self.packet.translated
    }

    /// The rule isn't in a forward chain, which the kernel applies to a published port anyway.
    fn keeps_residue(&self) -> bool {
        self.request.is_some_and(|request| request.destination.is_some())
    }

    fn step(&mut self, name: &'a [u8], data: &'a [u8], sets: SetReader<'_>) {
        self.test.expressions.push((name, data));
        match name {
            b"counter" | b"log" | b"notrack" | b"last" => self.test = Test::default(),
            b"meta" => self.load_meta(data),
            b"payload" => self.load_payload(data),
            b"ct" => self.load_conntrack(data),
            b"fib" => self.load_route(data),
            b"bitwise" => self.mask(data),
            b"cmp" => self.compare(data),
            b"range" => self.compare_range(data),
            b"lookup" => self.look_up(data, sets),
            b"immediate" => match number(data, 1) {
                Some(VERDICT_REGISTER) => {
                    self.verdict = read_verdict(attribute(data, 2).unwrap_or_default());
                }
                to => self.store(to, &Byte::known(value_in(data, 2).unwrap_or_default())),
            },
            b"limit" => self.limit(number(data, 5)),
            b"connlimit" => self.limit(number(data, 2)),
            b"objref" if number(data, 1) == Some(OBJECT_COUNTER) => self.test = Test::default(),
            b"objref" => self.limit(None),
            // It adds to a set, and may have a limit for each element.
            b"dynset" if self.request.is_some() => {
                self.test = Test::default();
                let inner = attribute(data, 7).unwrap_or_default();
                if !inner.is_empty() {
                    self.step(name_in(inner, 1), attribute(inner, 2).unwrap_or_default(), sets);
                }
            }
            b"reject" => self.verdict = Verdict::Drop,
            b"masq" | b"nat" | b"redir" | b"tproxy" => self.verdict = Verdict::Accept,
            b"queue" => self.verdict = Verdict::Elsewhere,
            b"match" => self.legacy_match(data, sets),
            b"target" => {
                self.sets_mark |= matches!(name_in(data, 1), b"MARK" | b"CONNMARK");
                self.verdict = modules::verdict_of_target(name_in(data, 1));
            }
            _ => self.load_unknown(),
        }
    }

    fn load_unknown(&mut self) {
        self.registers.fill(Byte::Unknown);
        self.is_unexplained = true;
        self.matched = self.matched.min(RuleMatch::Maybe);
    }

    fn note(&mut self, requested: PacketDetail) {
        if let RuleMatch::Yes(before) = self.matched {
            self.matched = RuleMatch::Yes(before.max(requested));
        }
    }

    /// A request is within any limit. The lowest flag makes the rule match those that aren't.
    fn limit(&mut self, flags: Option<u32>) {
        self.is_limited = true;
        let is_over = flags.unwrap_or_default() & 1 != 0;
        self.decide(self.request.map_or(Condition::Unknown, |_| Condition::Known(!is_over)));
    }

    fn load_meta(&mut self, data: &[u8]) {
        let is_mark = number(data, 2) == Some(Meta::Mark as u32);
        let (Some(to), Some(key)) = (number(data, 1), number(data, 2)) else {
            return self.modify(is_mark);
        };
        self.test.reads_mark |= is_mark;
        let packet = self.packet;
        let name = |link: &Option<Link>| link.as_ref().map(|it| padded(&it.name).to_vec());
        let index = |link: &Option<Link>| link.as_ref().map(|it| it.index.to_ne_bytes().to_vec());
        let (requested, value) = match key {
            IN_NUMBER => (PacketDetail::Links, index(&packet.input)),
            OUT_NUMBER => (PacketDetail::Links, index(&packet.output)),
            key if key == Meta::InLink as u32 => (PacketDetail::Links, name(&packet.input)),
            key if key == Meta::OutLink as u32 => (PacketDetail::Links, name(&packet.output)),
            key if key == Meta::Family as u32 => {
                (PacketDetail::Links, Some(vec![packet.family.number()]))
            }
            ETHER_TYPE => (PacketDetail::Links, Some(packet.family.ether_type().to_vec())),
            key if key == Meta::Protocol as u32 => {
                (PacketDetail::More, packet.service.map(|(protocol, _)| vec![protocol]))
            }
            // A rule that admits only marked packets must close the port.
            key if key == Meta::Mark as u32 => {
                (PacketDetail::More, self.request.map(|_| vec![0; 4]))
            }
            PACKET_TYPE => (PacketDetail::More, self.request.map(|_| vec![libc::PACKET_HOST])),
            _ => (PacketDetail::More, None),
        };
        self.note(requested);
        self.store_known(to, value);
    }

    fn load_payload(&mut self, data: &[u8]) {
        let Some(to) = number(data, 1) else { return self.modify(false) };
        let offset = number(data, 3).unwrap_or_default() as usize;
        let length = (number(data, 4).unwrap_or_default() as usize).min(REGISTERS_BYTES);
        let header = match number(data, 2) {
            Some(base) if base == PayloadBase::Network as u32 => self.network_header(),
            Some(base) if base == PayloadBase::Transport as u32 => self.transport_header(),
            _ => [Byte::Unknown; HEADER_BYTES],
        };
        let byte = |at: usize| header.get(at).copied().unwrap_or(Byte::Unknown);
        self.note(PacketDetail::More);
        self.store(Some(to), &Vec::from_iter((offset..offset + length).map(byte)));
    }

    fn network_header(&self) -> [Byte; HEADER_BYTES] {
        let mut header = [Byte::Unknown; HEADER_BYTES];
        let family = self.packet.family;
        let (protocol_at, source_at) = if family == Family::V4 { (9, 12) } else { (6, 8) };
        if let Some((protocol, _)) = self.packet.service {
            header[protocol_at] = Byte::Known(protocol);
        }
        if let Some(request) = self.request {
            let destination = request.destination.map(|it| Byte::known(&octets(it)));
            let addresses = [Byte::source(family), destination.unwrap_or_default()].concat();
            header[source_at..][..addresses.len()].copy_from_slice(&addresses);
        }
        header
    }

    fn transport_header(&self) -> [Byte; HEADER_BYTES] {
        let mut header = [Byte::Unknown; HEADER_BYTES];
        let Some((protocol, port)) = self.packet.service else { return header };
        header[2..4].copy_from_slice(&Byte::known(&port.to_be_bytes()));
        if self.request.is_some() && protocol == libc::IPPROTO_TCP as u8 {
            header[TCP_FLAGS_OFFSET as usize] = Byte::Known(self.tcp_flags());
        }
        header
    }

    fn load_conntrack(&mut self, data: &[u8]) {
        let is_mark = number(data, 2) == Some(ConntrackKey::Mark as u32);
        let Some(to) = number(data, 1) else { return self.modify(is_mark) };
        self.test.reads_mark |= is_mark;
        let is_original = attribute(data, 3) == Some(&[0]);
        let value = match number(data, 2) {
            Some(key) if key == ConntrackKey::State as u32 => {
                Some(self.packet.state.to_ne_bytes().to_vec())
            }
            Some(key) if key == ConntrackKey::Status as u32 => {
                let status = if self.packet.translated { STATUS_DESTINATION_TRANSLATED } else { 0 };
                Some(status.to_ne_bytes().to_vec())
            }
            Some(key) if key == ConntrackKey::Mark as u32 => self.request.map(|_| vec![0; 4]),
            Some(CONNTRACK_CALLED_PORT) if is_original => {
                self.request.map(|it| it.called_port.to_be_bytes().to_vec())
            }
            _ => None,
        };
        self.note(PacketDetail::More);
        self.store_known(to, value);
    }

    fn load_route(&mut self, data: &[u8]) {
        let is_type = self.request.is_some() && number(data, 2) == Some(FIB_ADDRESS_TYPE);
        let kind = match number(data, 3).filter(|_| is_type) {
            Some(FIB_DESTINATION) if self.is_for_host() => libc::RTN_LOCAL,
            Some(key) if key & !FIB_IN_LINK == FIB_DESTINATION && self.packet.translated => {
                libc::RTN_UNICAST
            }
            _ => return self.load_unknown(),
        };
        self.store(number(data, 1), &Byte::known(&u32::from(kind).to_ne_bytes()));
    }

    fn mask(&mut self, data: &[u8]) {
        let length = (number(data, 3).unwrap_or_default() as usize).min(REGISTERS_BYTES);
        let mut value = vec![Byte::Unknown; length];
        if let (Some(mask), Some(flip)) = (value_in(data, 4), value_in(data, 5)) {
            let bytes = self.loaded(number(data, 1), length).into_iter().zip(mask).zip(flip);
            value = bytes.map(|((byte, mask), flip)| byte.masked(*mask, *flip)).collect();
        }
        self.store(number(data, 2), &value);
    }

    fn compare(&mut self, data: &[u8]) {
        let value = value_in(data, 3).unwrap_or_default();
        let lowest = vec![0; value.len()];
        let highest = vec![u8::MAX; value.len()];
        let within = |first: &[u8], last: &[u8]| self.within(number(data, 1), first, last);
        self.decide(match number(data, 2).unwrap_or_default() {
            0 => within(value, value),
            1 => !within(value, value),
            2 => !within(value, &highest),
            3 => within(&lowest, value),
            4 => !within(&lowest, value),
            5 => within(value, &highest),
            _ => Condition::Unknown,
        });
    }

    fn compare_range(&mut self, data: &[u8]) {
        let ends = value_in(data, 3).zip(value_in(data, 4));
        let within = ends.map(|(first, last)| self.within(number(data, 1), first, last));
        let within = within.unwrap_or(Condition::Unknown);
        self.decide(if number(data, 2).unwrap_or_default() == 0 { within } else { !within });
    }

    fn within(&self, from: Option<u32>, first: &[u8], last: &[u8]) -> Condition {
        let key = self.loaded(from, first.len());
        values::within(&key, first, last, key.len(), self.packet.family)
    }

    fn store_known(&mut self, to: u32, value: Option<Vec<u8>>) {
        self.store(Some(to), &value.map_or(vec![Byte::Unknown; 16], |it| Byte::known(&it)));
    }

    /// Like the kernel, this fills the rest of the last register with zeros.
    fn store(&mut self, to: Option<u32>, value: &[Byte]) {
        let place = to.and_then(register_offset).and_then(|at| self.registers.get_mut(at..));
        let padded = value.iter().copied().chain(std::iter::repeat(Byte::Known(0)));
        let padded = padded.take(value.len().next_multiple_of(4));
        for (to, from) in place.into_iter().flatten().zip(padded) {
            *to = from;
        }
    }

    fn loaded(&self, from: Option<u32>, length: usize) -> Vec<Byte> {
        let place = from.and_then(register_offset).and_then(|at| self.registers.get(at..));
        let known = place.into_iter().flatten().copied();
        known.chain(std::iter::repeat(Byte::Unknown)).take(length).collect()
    }
}

fn value_in(data: &[u8], kind: u16) -> Option<&[u8]> {
    attribute(attribute(data, kind)?, VALUE)
}

pub(super) fn number(data: &[u8], kind: u16) -> Option<u32> {
    attribute(data, kind)?.first_chunk().copied().map(u32::from_be_bytes)
}

/// The four 16-byte registers and the sixteen 4-byte ones are the same 64 bytes.
fn register_offset(register: u32) -> Option<usize> {
    match register {
        1..=4 => Some((register as usize - 1) * 16),
        8..=23 => Some((register as usize - 8) * 4),
        _ => None,
    }
}

const REGISTERS_BYTES: usize = 64;
const ETHER_TYPE: u32 = 1;
const IN_NUMBER: u32 = 4;
const OUT_NUMBER: u32 = 5;
const PACKET_TYPE: u32 = 19;
/// Enough for both addresses of IPv6.
const HEADER_BYTES: usize = 40;
