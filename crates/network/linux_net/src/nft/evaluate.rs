//! Evaluates any nftables or iptables-nft rule against a packet that is only partly known.
//!
//! Nothing unknown is ever assumed to match. A rule that depends on an unknown property may or may
//! not apply.

use super::expression::{
    ACCEPT, ConntrackKey, DROP, Family, GOTO, JUMP, Meta, NEW, PayloadBase, RETURN, VALUE,
};
use super::expression::{VERDICT, VERDICT_REGISTER};
use crate::netlink::{attribute, attributes};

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

#[derive(Clone, Debug, PartialEq, Eq)]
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
#[derive(Clone, Debug, Default)]
pub struct SetContents {
    /// Its keys are the bounds of ranges.
    pub ranges: bool,
    pub elements: Vec<Member>,
}

#[derive(Clone, Debug)]
pub struct Member {
    pub key: Vec<u8>,
    /// This key is the first one after a range.
    pub ends: bool,
    pub verdict: Verdict,
}

/// Evaluates a rule, and returns whether it matches and its verdict. `sets` reads the sets that it
/// refers to, and returns `None` for an unreadable one.
pub fn evaluate(
    list: &[u8],
    packet: &Packet,
    sets: &mut dyn FnMut(&str) -> Option<SetContents>,
) -> (RuleMatch, Verdict) {
    let mut machine = Evaluator {
        packet,
        registers: [None; REGISTERS_BYTES],
        matched: RuleMatch::Yes(PacketDetail::Nothing),
        verdict: Verdict::None,
    };
    for (_, expression) in attributes(list) {
        let name = attribute(expression, 1).unwrap_or_default();
        let name = name.strip_suffix(b"\0").unwrap_or(name);
        machine.step(name, attribute(expression, 2).unwrap_or_default(), sets);
        if machine.verdict != Verdict::None {
            break;
        }
    }
    (machine.matched, machine.verdict)
}

/// Decodes a verdict from its netlink attributes.
pub fn read_verdict(data: &[u8]) -> Verdict {
    let Some(verdict) = attribute(data, VERDICT) else { return Verdict::None };
    let chain = || {
        let name = attribute(verdict, 2).unwrap_or_default();
        String::from_utf8_lossy(name.strip_suffix(b"\0").unwrap_or(name)).into_owned()
    };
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
    registers: [Option<u8>; REGISTERS_BYTES],
    matched: RuleMatch,
    verdict: Verdict,
}

impl Evaluator<'_> {
    fn step(
        &mut self,
        name: &[u8],
        data: &[u8],
        sets: &mut dyn FnMut(&str) -> Option<SetContents>,
    ) {
        match name {
            b"counter" | b"log" | b"notrack" | b"last" => {}
            b"meta" => self.load_meta(data),
            b"payload" => self.load_payload(data),
            b"ct" => self.load_conntrack(data),
            b"bitwise" => self.mask(data),
            b"cmp" => self.compare(data),
            b"range" => self.compare_range(data),
            b"lookup" => self.look_up(data, sets),
            b"immediate" => match number(data, 1) {
                Some(VERDICT_REGISTER) => {
                    self.verdict = read_verdict(attribute(data, 2).unwrap_or_default());
                }
                Some(to) => {
                    let value = attribute(data, 2).and_then(|data| attribute(data, VALUE));
                    let value: Vec<_> =
                        value.unwrap_or_default().iter().copied().map(Some).collect();
                    self.store(Some(to), &value);
                }
                None => {}
            },
            b"reject" => self.verdict = Verdict::Drop,
            b"masq" | b"nat" | b"redir" | b"tproxy" => self.verdict = Verdict::Accept,
            b"queue" => self.verdict = Verdict::Elsewhere,
            b"match" => self.legacy_match(data),
            b"target" => self.legacy_target(data),
            _ => self.mark_uncertain(),
        }
    }

    fn mark_uncertain(&mut self) {
        self.matched = self.matched.min(RuleMatch::Maybe);
    }

    fn note(&mut self, requested: PacketDetail) {
        if let RuleMatch::Yes(before) = self.matched {
            self.matched = RuleMatch::Yes(before.max(requested));
        }
    }

    /// `None` means that the result is unknown.
    fn decide(&mut self, is_so: Option<bool>) {
        match is_so {
            Some(true) => {}
            Some(false) => self.matched = RuleMatch::No,
            None => self.mark_uncertain(),
        }
    }

    fn load_meta(&mut self, data: &[u8]) {
        // Without a destination register, the expression modifies the packet.
        let (Some(to), Some(key)) = (number(data, 1), number(data, 2)) else { return };
        let packet = self.packet;
        let link = |link: &Option<Link>, by_name: bool| match link {
            Some(link) if by_name => {
                let mut name = [Some(0); 16];
                for (to, from) in name.iter_mut().zip(link.name.bytes()) {
                    *to = Some(from);
                }
                name.to_vec()
            }
            Some(link) => link.index.to_ne_bytes().map(Some).to_vec(),
            None => vec![None; 16],
        };
        let (requested, value) = match key {
            IN_NUMBER => (PacketDetail::Links, link(&packet.input, false)),
            OUT_NUMBER => (PacketDetail::Links, link(&packet.output, false)),
            key if key == Meta::InLink as u32 => (PacketDetail::Links, link(&packet.input, true)),
            key if key == Meta::OutLink as u32 => (PacketDetail::Links, link(&packet.output, true)),
            key if key == Meta::Family as u32 => {
                (PacketDetail::Links, vec![Some(packet.family.number())])
            }
            ETHER_TYPE => (PacketDetail::Links, packet.family.ether_type().map(Some).to_vec()),
            key if key == Meta::Protocol as u32 => {
                (PacketDetail::More, vec![packet.service.map(|(protocol, _)| protocol)])
            }
            _ => (PacketDetail::More, vec![None; 16]),
        };
        self.note(requested);
        self.store(Some(to), &value);
    }

    fn load_payload(&mut self, data: &[u8]) {
        let Some(to) = number(data, 1) else { return };
        let base = number(data, 2);
        let offset = number(data, 3).unwrap_or_default();
        let length = number(data, 4).unwrap_or_default().min(REGISTERS_BYTES as u32);
        let [high, low] =
            self.packet.service.map_or([None; 2], |(_, port)| port.to_be_bytes().map(Some));
        let protocol_at = if self.packet.family == Family::V4 { 9 } else { 6 };
        let byte = |at: u32| match (base, at) {
            (Some(base), 2) if base == PayloadBase::Transport as u32 => high,
            (Some(base), 3) if base == PayloadBase::Transport as u32 => low,
            (Some(base), at) if base == PayloadBase::Network as u32 && at == protocol_at => {
                self.packet.service.map(|(protocol, _)| protocol)
            }
            _ => None,
        };
        let value: Vec<_> = (offset..offset.saturating_add(length)).map(byte).collect();
        self.note(PacketDetail::More);
        self.store(Some(to), &value);
    }

    fn load_conntrack(&mut self, data: &[u8]) {
        let Some(to) = number(data, 1) else { return };
        let value = match number(data, 2) {
            Some(key) if key == ConntrackKey::State as u32 => {
                self.packet.state.to_ne_bytes().map(Some).to_vec()
            }
            Some(key) if key == ConntrackKey::Status as u32 => {
                let status = if self.packet.translated { STATUS_DESTINATION_TRANSLATED } else { 0 };
                status.to_ne_bytes().map(Some).to_vec()
            }
            _ => vec![None; 16],
        };
        self.note(PacketDetail::More);
        self.store(Some(to), &value);
    }

    fn mask(&mut self, data: &[u8]) {
        let length = number(data, 3).unwrap_or_default() as usize;
        let part = |kind| attribute(data, kind).and_then(|data| attribute(data, VALUE));
        let (Some(mask), Some(flip)) = (part(4), part(5)) else {
            return self.store(number(data, 2), &vec![None; length.min(16)]);
        };
        let from = self.loaded(number(data, 1), length);
        let value: Vec<_> = from
            .iter()
            .zip(mask.iter().zip(flip))
            .map(|(byte, (mask, flip))| match (byte, mask) {
                (_, 0) => Some(*flip),
                (byte, mask) => byte.map(|byte| byte & mask ^ flip),
            })
            .collect();
        self.store(number(data, 2), &value);
    }

    fn compare(&mut self, data: &[u8]) {
        let value = attribute(data, 3).and_then(|data| attribute(data, VALUE)).unwrap_or_default();
        let from = self.loaded(number(data, 1), value.len());
        let whole: Option<Vec<u8>> = from.iter().copied().collect();
        let order = whole.map(|bytes| bytes.as_slice().cmp(value));
        let differs = from.iter().zip(value).any(|(byte, own)| byte.is_some_and(|b| b != *own));
        let equal = if differs { Some(false) } else { order.map(std::cmp::Ordering::is_eq) };
        self.decide(match number(data, 2).unwrap_or_default() {
            0 => equal,
            1 => equal.map(|equal| !equal),
            2 => order.map(std::cmp::Ordering::is_lt),
            3 => order.map(std::cmp::Ordering::is_le),
            4 => order.map(std::cmp::Ordering::is_gt),
            5 => order.map(std::cmp::Ordering::is_ge),
            _ => None,
        });
    }

    fn compare_range(&mut self, data: &[u8]) {
        let end = |kind| attribute(data, kind).and_then(|data| attribute(data, VALUE));
        let (Some(low), Some(high)) = (end(3), end(4)) else { return self.mark_uncertain() };
        let value: Option<Vec<u8>> =
            self.loaded(number(data, 1), low.len()).iter().copied().collect();
        let within = value.map(|value| low <= value.as_slice() && value.as_slice() <= high);
        let wanted = number(data, 2).unwrap_or_default() == 0;
        self.decide(within.map(|within| within == wanted));
    }

    fn look_up(&mut self, data: &[u8], sets: &mut dyn FnMut(&str) -> Option<SetContents>) {
        let name = attribute(data, 1).unwrap_or_default();
        let name = String::from_utf8_lossy(name.strip_suffix(b"\0").unwrap_or(name)).into_owned();
        let members = if self.matched == RuleMatch::No { None } else { sets(&name) };
        let Some(members) = members else {
            self.unknown_map(number(data, 3));
            return self.mark_uncertain();
        };
        let length = members.elements.first().map_or(0, |member| member.key.len());
        let key: Option<Vec<u8>> = self.loaded(number(data, 2), length).iter().copied().collect();
        let Some(key) = key else {
            self.unknown_map(number(data, 3));
            return self.mark_uncertain();
        };
        let found = members.find(&key);
        let is_wanted = number(data, 5).unwrap_or_default() & 1 == 0;
        self.decide(Some(found.is_some() == is_wanted));
        match (number(data, 3), found) {
            (Some(VERDICT_REGISTER), Some(member)) => self.verdict = member.verdict.clone(),
            (Some(to), _) => self.store(Some(to), &[None; 16]),
            (None, _) => {}
        }
    }

    /// Handles a map that is not read, whose result is therefore unknown.
    fn unknown_map(&mut self, to: Option<u32>) {
        match to {
            Some(VERDICT_REGISTER) => self.verdict = Verdict::Elsewhere,
            Some(to) => self.store(Some(to), &[None; 16]),
            None => {}
        }
    }

    /// Evaluates a match that iptables implements in a module.
    fn legacy_match(&mut self, data: &[u8]) {
        let name = attribute(data, 1).unwrap_or_default();
        let info = attribute(data, 3).unwrap_or_default();
        let protocol = match name.strip_suffix(b"\0").unwrap_or(name) {
            b"comment" => return,
            b"udp" => libc::IPPROTO_UDP as u8,
            b"tcp" => libc::IPPROTO_TCP as u8,
            other => {
                self.note(PacketDetail::More);
                return self.decide(match (other, number(data, 2), self.packet.service) {
                    (b"conntrack", Some(2 | 3), _) if self.packet.state == NEW => {
                        matches_new(info).then_some(true)
                    }
                    (b"multiport", Some(1), Some((_, port))) => lists_port(info, port),
                    _ => None,
                });
            }
        };
        self.note(PacketDetail::More);
        let short = |at: usize| read_u16(info, at);
        // The source range comes first. We don't know the source port, so it must allow any.
        let ends = (short(0), short(2), short(4), short(6));
        let (Some(from), Some(to), Some(low), Some(high)) = ends else {
            return self.mark_uncertain();
        };
        // The remaining conditions of these modules, and their inversion flags.
        let rest = info.get(8..).unwrap_or_default();
        let is_plain = (from, to) == (0, u16::MAX) && rest.iter().all(|byte| *byte == 0);
        match self.packet.service {
            Some((own, _)) if own != protocol => self.matched = RuleMatch::No,
            Some((_, port)) if is_plain => self.decide(Some((low..=high).contains(&port))),
            _ => self.mark_uncertain(),
        }
    }

    /// Sets the verdict of a target that iptables implements in a module.
    fn legacy_target(&mut self, data: &[u8]) {
        let name = attribute(data, 1).unwrap_or_default();
        self.verdict = match name.strip_suffix(b"\0").unwrap_or(name) {
            b"REJECT" | b"DROP" => Verdict::Drop,
            b"LOG" | b"NFLOG" | b"ULOG" | b"AUDIT" | b"MARK" | b"CONNMARK" | b"TCPMSS" | b"CT"
            | b"NOTRACK" | b"CLASSIFY" | b"DSCP" | b"TOS" | b"SET" | b"TRACE" | b"TTL" | b"HL" => {
                Verdict::None
            }
            _ => Verdict::Elsewhere,
        };
    }

    fn store(&mut self, to: Option<u32>, value: &[Option<u8>]) {
        let place = to.and_then(register_offset).and_then(|at| self.registers.get_mut(at..));
        for (to, from) in place.into_iter().flatten().zip(value) {
            *to = *from;
        }
    }

    fn loaded(&self, from: Option<u32>, length: usize) -> Vec<Option<u8>> {
        let place = from.and_then(register_offset).and_then(|at| self.registers.get(at..));
        let known = place.into_iter().flatten().copied();
        known.chain(std::iter::repeat(None)).take(length).collect()
    }
}

impl SetContents {
    fn find(&self, key: &[u8]) -> Option<&Member> {
        if !self.ranges {
            return self.elements.iter().find(|member| member.key == key);
        }
        // The nearest boundary at or below the key. Where two ranges meet there is one of each
        // kind.
        let below = self.elements.iter().filter(|member| member.key.as_slice() <= key);
        below.max_by_key(|member| (&member.key, !member.ends)).filter(|member| !member.ends)
    }
}

/// Returns `true` if an `xt_conntrack_mtinfo2` matches only on states, and NEW is one of them.
fn matches_new(info: &[u8]) -> bool {
    const STATE: u16 = 1;
    const STATE_ALIAS: u16 = 1 << 13;
    let [flags, inverted, states] =
        [146, 148, 150].map(|at| read_u16(info, at).unwrap_or_default());
    flags & !STATE_ALIAS == STATE && inverted == 0 && u32::from(states) & NEW != 0
}

/// Looks for a destination port in an `xt_multiport_v1`; `None` if it is about other ports.
fn lists_port(info: &[u8], port: u16) -> Option<bool> {
    const DESTINATION: u8 = 1;
    let [DESTINATION, count, .., inverted] = *info.first_chunk::<48>()? else { return None };
    let is_listed = (0..usize::from(count.min(15))).any(|at| {
        let last = at + usize::from(info[32 + at] != 0);
        (read_u16(info, 2 + 2 * at)..=read_u16(info, 2 + 2 * last)).contains(&Some(port))
    });
    Some(is_listed == (inverted == 0))
}

fn read_u16(info: &[u8], at: usize) -> Option<u16> {
    info.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes)
}

fn number(data: &[u8], kind: u16) -> Option<u32> {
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
const STATUS_DESTINATION_TRANSLATED: u32 = 1 << 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_ports_has_single_ones_and_ranges() {
        let mut info = [0; 48];
        info[..2].copy_from_slice(&[1, 3]);
        info[2..8].copy_from_slice(&[80, 8000, 8010].map(u16::to_ne_bytes).concat());
        info[33] = 1;
        let listed = [80, 81, 8005, 8011].map(|port| lists_port(&info, port));
        assert_eq!(listed, [true, false, true, false].map(Some));
        assert_eq!(lists_port(&info[..47], 80), None);
    }
}
