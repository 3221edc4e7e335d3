//! Evaluates the matches and targets that iptables implements in kernel modules.
//!
//! The offsets are those of the structures in the kernel's `include/uapi/linux/netfilter/xt_*.h`.

use super::values::{self, Byte, Condition};
use super::{Evaluator, PacketDetail, SetReader, Verdict, name_in, number};
use crate::netlink::attribute;
use crate::nft::expression::NEW;
use crate::nft::module_lists::{ListLookup, service_key};

impl Evaluator<'_> {
    pub(super) fn legacy_match(&mut self, data: &[u8], sets: SetReader<'_>) {
        let info = attribute(data, 3).unwrap_or_default();
        let port = self.packet.service.map(|(_, port)| port);
        let is_request = self.request.is_some();
        let state = self.packet.state;
        let holds = match (name_in(data, 1), number(data, 2).unwrap_or_default()) {
            (b"comment", _) => return self.modify(false),
            // These are about rates and unusual headers, and so ban no client.
            (b"statistic" | b"quota" | b"rateest" | b"rt" | b"frag" | b"hbh" | b"dst", _)
                if is_request =>
            {
                Some(false)
            }
            (b"limit" | b"hashlimit" | b"connlimit", _) => return self.limit(None),
            (b"iprange", 1) if is_request => return self.decide(self.in_source_range(info)),
            (b"udp", _) => self.matches_ports(libc::IPPROTO_UDP as u8, info),
            (b"tcp", _) => self.matches_ports(libc::IPPROTO_TCP as u8, info),
            // An `xt_sctp_info` whose flags only ask for the destination ports at its start.
            (b"sctp", _) if (read_u32(info, 284), read_u32(info, 288)) == (Some(2), Some(0)) => {
                port.map(|port| (read_u16(info, 0)..=read_u16(info, 2)).contains(&Some(port)))
            }
            (b"multiport", 1) => port.and_then(|port| lists_port(info, port)),
            (b"conntrack", 2 | 3) if let Some(request) = self.request => {
                let state = if self.packet.translated { state | STATE_DNAT } else { state };
                // Revision 2 stores ports in another way.
                let port = (number(data, 2) == Some(3)).then_some(request.called_port);
                matches_connection(info, state, port)
            }
            // A forwarded packet can also match the state `DNAT`.
            (b"conntrack", 2 | 3) if state == NEW => {
                matches_connection(info, state, None).filter(|holds| *holds)
            }
            (b"state", _) if is_request => read_u32(info, 0).map(|states| states & state != 0),
            (b"addrtype", 1) => matches_local(info).filter(|_| self.is_for_host()),
            (b"mark" | b"connmark", 1) if is_request => {
                self.test.reads_mark = true;
                info.get(8).map(|inverted| (read_u32(info, 0) == Some(0)) == (*inverted == 0))
            }
            // `--set` only records the source.
            (b"recent", _) if is_request && info.get(8..10) == Some(&[2, 0]) => Some(true),
            // It counts hits, as in `ufw limit`, and the client is assumed to have none.
            (b"recent", _) if is_request && ListLookup::parse(data).is_none() => {
                info.get(9).map(|inverted| *inverted != 0)
            }
            (b"recent" | b"set", _) if is_request => return self.decide(self.in_list(data, sets)),
            _ => None,
        };
        self.note(PacketDetail::More);
        self.decide(holds.map_or(Condition::Unknown, Condition::Known));
    }

    /// Evaluates an `xt_udp` or `xt_tcp`.
    fn matches_ports(&self, protocol: u8, info: &[u8]) -> Option<bool> {
        const INVERT_DESTINATION: u8 = 2;
        const INVERT_FLAGS: u8 = 4;
        let (own, port) = self.packet.service?;
        if own != protocol {
            return Some(false);
        }

        let [option, mask, flags, inverted] = match protocol == libc::IPPROTO_TCP as u8 {
            true => *info.get(8..)?.first_chunk()?,
            false => [0, 0, 0, *info.get(8)?],
        };
        // The source range comes first. We don't know the source port, so it must allow any.
        let [from, to, low, high] = [0, 2, 4, 6].map(|at| read_u16(info, at));
        let is_known = (from?, to?, option) == (0, u16::MAX, 0)
            && inverted & !(INVERT_DESTINATION | INVERT_FLAGS) == 0
            && (mask == 0 || self.request.is_some());

        let has_flags = (self.tcp_flags() & mask == flags) == (inverted & INVERT_FLAGS == 0);
        let has_port = (low?..=high?).contains(&port) == (inverted & INVERT_DESTINATION == 0);
        (is_known || !has_port).then_some(has_flags && has_port)
    }

    /// Looks the source up in a module's list.
    fn in_list(&self, data: &[u8], sets: SetReader<'_>) -> Condition {
        let Some(lookup) = ListLookup::parse(data) else { return Condition::Unknown };
        let family = self.packet.family;
        let service = self.packet.service.filter(|_| lookup.has_port).unwrap_or_default();
        let key = [Byte::source(family), Byte::known(&service_key(service))].concat();
        let found =
            sets(&lookup.list.key()).map_or(Condition::Unknown, |it| it.find(&key, family).0);
        if lookup.is_inverted { !found } else { found }
    }

    /// Evaluates an `xt_iprange_mtinfo` that only has a range of sources.
    fn in_source_range(&self, info: &[u8]) -> Condition {
        const SOURCE: u8 = 1;
        const SOURCE_INVERTED: u8 = SOURCE | 1 << 4;
        let family = self.packet.family;
        let source = Byte::source(family);
        let end = |at: usize| &info[at..at + source.len()];
        let within = || values::within(&source, end(0), end(16), source.len(), family);
        match info.get(64) {
            Some(&SOURCE) => within(),
            Some(&SOURCE_INVERTED) => !within(),
            _ => Condition::Unknown,
        }
    }
}

pub(super) fn verdict_of_target(name: &[u8]) -> Verdict {
    match name {
        b"REJECT" | b"DROP" => Verdict::Drop,
        b"LOG" | b"NFLOG" | b"ULOG" | b"AUDIT" | b"MARK" | b"CONNMARK" | b"TCPMSS" | b"CT"
        | b"NOTRACK" | b"CLASSIFY" | b"DSCP" | b"TOS" | b"SET" | b"TRACE" | b"TTL" | b"HL" => {
            Verdict::None
        }
        _ => Verdict::Elsewhere,
    }
}

/// `XT_CONNTRACK_STATE_DNAT`.
const STATE_DNAT: u32 = 1 << 7;

/// Evaluates an `xt_conntrack_mtinfo3` for a client's packet. Returns `None` if it tests more than
/// the state, the direction and the called port.
fn matches_connection(info: &[u8], state: u32, called_port: Option<u16>) -> Option<bool> {
    const STATE: u16 = 1;
    const CALLED_PORT: u16 = 1 << 9;
    const DIRECTION: u16 = 1 << 12;
    const STATE_ALIAS: u16 = 1 << 13;
    let [first, flags, inverted, states, last] =
        [140, 146, 148, 150, 156].map(|at| read_u16(info, at).unwrap_or_default());
    let known = STATE | STATE_ALIAS | called_port.map_or(0, |_| CALLED_PORT | DIRECTION);

    let tests = [
        (STATE, u32::from(states) & state != 0),
        (CALLED_PORT, called_port.is_some_and(|port| (first..=last).contains(&port))),
        (DIRECTION, true),
    ];
    let passes = |(flag, holds): (u16, bool)| flags & flag == 0 || holds == (inverted & flag == 0);
    (flags & !known == 0).then(|| tests.into_iter().all(passes))
}

/// Evaluates an `xt_addrtype_info_v1` for a local destination; `None` if it is about the source.
fn matches_local(info: &[u8]) -> Option<bool> {
    const LOCAL: u16 = 1 << libc::RTN_LOCAL;
    const INVERT_DESTINATION: u32 = 2;
    let is_inverted = read_u32(info, 4)? & INVERT_DESTINATION != 0;
    (read_u16(info, 0)? == 0).then_some((read_u16(info, 2)? & LOCAL != 0) != is_inverted)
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

fn read_u32(info: &[u8], at: usize) -> Option<u32> {
    info.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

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
