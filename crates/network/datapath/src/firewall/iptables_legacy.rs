//! Reads the tables of iptables-legacy, which nftables does not list.
//!
//! A table is never changed, and reading it does not create it if it is missing.

mod translate;

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use linux_net::nft::expression::Family;

/// A translated table goes by its own name with this prefix.
pub(crate) const LEGACY_PREFIX: &str = "iptables-legacy/";

const FILTER: &str = "filter";
const NAT: &str = "nat";
/// Each table with its chains that can drop or mark a client's packet.
const TABLES: [(&str, &[Chain]); 5] = [
    ("raw", &[Chain::Prerouting]),
    ("mangle", &[Chain::Prerouting, Chain::Input, Chain::Forward]),
    (NAT, &[Chain::Prerouting]),
    (FILTER, &[Chain::Input, Chain::Forward]),
    ("security", &[Chain::Input, Chain::Forward]),
];

/// One built-in chain of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Chain {
    Prerouting,
    Input,
    Forward,
}

/// A table of one family, as the kernel returns it.
#[derive(Clone, Debug)]
pub(crate) struct LegacyTable {
    name: &'static str,
    family: Family,
    entries: Vec<u8>,
    hooks: [usize; HOOKS],
    underflows: [usize; HOOKS],
}

/// The parts of one rule that are needed here.
struct Entry<'a> {
    layout: &'static Layout,
    bytes: &'a [u8],
}

/// The offsets of a rule's fields.
struct Layout {
    in_link: usize,
    out_link: usize,
    protocol: usize,
    /// A byte of flags, followed by one that says which fields are inverted.
    flags: usize,
    goto_flag: u8,
    /// The size of the fields that are matched without a match extension.
    selector: usize,
    target: usize,
    /// The offset of the rule's match extensions.
    matches: usize,
}

impl LegacyTable {
    /// Reads the filter table of the calling thread's namespace. Returns `None` if there is none.
    pub(crate) fn read(family: Family) -> io::Result<Option<Self>> {
        Self::read_named(family, FILTER)
    }

    /// Reads the tables of both families that can close a port.
    pub(crate) fn read_all() -> io::Result<Vec<Self>> {
        let all = Family::ALL.into_iter().flat_map(|family| TABLES.map(|(name, _)| (family, name)));
        all.filter_map(|(family, name)| Self::read_named(family, name).transpose()).collect()
    }

    fn read_named(family: Family, name: &'static str) -> io::Result<Option<Self>> {
        let file = match family {
            Family::V4 => "/proc/thread-self/net/ip_tables_names",
            Family::V6 if !linux_net::sysctl::kernel_has_ipv6() => return Ok(None),
            Family::V6 => "/proc/thread-self/net/ip6_tables_names",
        };
        // The file doesn't exist if the kernel lacks legacy iptables.
        let names = fs::read_to_string(file).unwrap_or_default();
        if !names.lines().any(|line| line == name) {
            return Ok(None);
        }
        let socket = raw_socket(family)?;
        let mut info = [0; INFO_BYTES];
        info[..name.len()].copy_from_slice(name.as_bytes());
        get_option(&socket, family, GET_INFO, &mut info)?;
        let number = |at: usize| read_u32(&info, at) as usize;
        let size = number(INFO_SIZE).min(ENTRIES_BYTES_MAX);
        let mut answer = vec![0; ENTRIES_AT + size];
        answer[..name.len()].copy_from_slice(name.as_bytes());
        answer[NAME_BYTES..NAME_BYTES + 4].copy_from_slice(&(size as u32).to_ne_bytes());
        get_option(&socket, family, GET_ENTRIES, &mut answer)?;
        let at = |first: usize| std::array::from_fn(|hook| number(first + 4 * hook));
        Ok(Some(Self {
            name,
            family,
            entries: answer.split_off(ENTRIES_AT),
            hooks: at(INFO_HOOKS),
            underflows: at(INFO_UNDERFLOWS),
        }))
    }

    /// Returns `true` if the chain drops by default, through its policy or a catch-all rule.
    pub(crate) fn drops(&self, chain: Chain) -> bool {
        let policy = self.entry(self.underflows[chain.hook()]);
        policy.is_some_and(|policy| policy.verdict() == Some(DROP))
            || self.rules(chain).any(|rule| rule.rejects_all())
    }

    /// Returns `true` if the chain's own rules accept everything from and to an interface.
    pub(crate) fn allows_link(&self, link: &str) -> bool {
        let named = |name: Option<&[u8]>| name.is_some_and(|name| is_name(name, link));
        let accepts = |entry: &Entry<'_>| entry.verdict() == Some(ACCEPT) && entry.has_no_matches();
        let into = self.rules(Chain::Forward).any(|rule| accepts(&rule) && named(rule.in_link()));
        let out = self.rules(Chain::Forward).any(|rule| accepts(&rule) && named(rule.out_link()));
        into && out
    }

    /// Returns `true` if one of the chain's own rules accepts UDP on a port.
    pub(crate) fn allows_udp_port(&self, port: u16) -> bool {
        self.allows_port(libc::IPPROTO_UDP as u8, port)
    }

    /// The same for any protocol.
    pub(crate) fn allows_port(&self, protocol: u8, port: u16) -> bool {
        let accepts = |rule: Entry<'_>| {
            rule.verdict() == Some(ACCEPT)
                && rule.protocol() == Some(protocol.into())
                && rule.ports().is_none_or(|(low, high)| (low..=high).contains(&port))
        };
        self.rules(Chain::Input).any(accepts)
    }

    fn rules(&self, chain: Chain) -> impl Iterator<Item = Entry<'_>> {
        let end = self.underflows[chain.hook()];
        let all = self.entries_from(self.hooks[chain.hook()]);
        all.take_while(move |(at, _)| *at < end).map(|(_, entry)| entry)
    }

    /// Lists the entries up to the end of the table, each with its offset.
    fn entries_from(&self, mut next: usize) -> impl Iterator<Item = (usize, Entry<'_>)> {
        std::iter::from_fn(move || {
            let at = next;
            let entry = self.entry(at)?;
            next += entry.length()?;
            Some((at, entry))
        })
    }

    fn entry(&self, at: usize) -> Option<Entry<'_>> {
        let layout = match self.family {
            Family::V4 => &V4,
            Family::V6 => &V6,
        };
        Some(Entry { layout, bytes: self.entries.get(at..)? })
    }
}

impl Chain {
    fn hook(self) -> usize {
        match self {
            Self::Prerouting => 0,
            Self::Input => 1,
            Self::Forward => 2,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Prerouting => "PREROUTING",
            Self::Input => "INPUT",
            Self::Forward => "FORWARD",
        }
    }
}

impl Entry<'_> {
    fn read_u16(&self, at: usize) -> Option<usize> {
        self.bytes.get(at..)?.first_chunk().map(|bytes| usize::from(u16::from_ne_bytes(*bytes)))
    }

    /// Returns `None` for an invalid length, with which the walk would never end.
    fn length(&self) -> Option<usize> {
        self.read_u16(self.layout.target + 2).filter(|length| *length > self.layout.matches)
    }

    fn target(&self) -> Option<usize> {
        self.read_u16(self.layout.target)
    }

    /// Returns the verdict of the standard target, whose name is empty.
    fn verdict(&self) -> Option<i32> {
        let target = self.bytes.get(self.target()?..)?;
        let verdict = target.get(TARGET_HEAD..)?.first_chunk()?;
        (*target.get(2)? == 0).then(|| i32::from_ne_bytes(*verdict))
    }

    fn rejects_all(&self) -> bool {
        let asks_nothing = self.target() == Some(self.layout.matches)
            && self
                .bytes
                .get(..self.layout.selector)
                .is_some_and(|all| all.iter().all(|b| *b == 0));
        let name = self.target().and_then(|target| self.bytes.get(target + 2..));
        let rejects = name.is_some_and(|name| name.starts_with(b"REJECT\0"));
        asks_nothing && (rejects || self.verdict() == Some(DROP))
    }

    fn has_no_matches(&self) -> bool {
        self.target() == Some(self.layout.matches) && self.protocol() == Some(0)
    }

    fn in_link(&self) -> Option<&[u8]> {
        self.bytes.get(self.layout.in_link..self.layout.in_link + NAME)
    }

    fn out_link(&self) -> Option<&[u8]> {
        self.bytes.get(self.layout.out_link..self.layout.out_link + NAME)
    }

    fn protocol(&self) -> Option<u16> {
        self.read_u16(self.layout.protocol).map(|protocol| protocol as u16)
    }

    /// Returns the destination ports that the rule matches, or `None` if it does not say.
    fn ports(&self) -> Option<(u16, u16)> {
        let matches = self.bytes.get(self.layout.matches..self.target()?)?;
        // Both matches begin with the same fields.
        if !matches!(matches.get(2..6)?, b"udp\0" | b"tcp\0") {
            return None;
        }
        let port = |at: usize| matches.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes);
        Some((port(TARGET_HEAD + 4)?, port(TARGET_HEAD + 6)?))
    }
}

fn is_name(bytes: &[u8], name: &str) -> bool {
    bytes.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.first() == Some(&0))
}

fn read_u32(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

fn raw_socket(family: Family) -> io::Result<OwnedFd> {
    let domain = i32::from(family.number());
    // SAFETY: socket takes no pointers.
    let fd =
        unsafe { libc::socket(domain, libc::SOCK_RAW | libc::SOCK_CLOEXEC, libc::IPPROTO_RAW) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn level(family: Family) -> libc::c_int {
    match family {
        Family::V4 => libc::IPPROTO_IP,
        Family::V6 => libc::IPPROTO_IPV6,
    }
}

fn get_option(
    socket: &OwnedFd,
    family: Family,
    option: libc::c_int,
    buffer: &mut [u8],
) -> io::Result<()> {
    let mut length = buffer.len() as libc::socklen_t;
    // SAFETY: buffer and length are live during the call, and the length is the buffer's.
    let result = unsafe {
        let fd = socket.as_raw_fd();
        let level = level(family);
        libc::getsockopt(fd, level, option, buffer.as_mut_ptr().cast(), &raw mut length)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

const V4: Layout = Layout {
    in_link: 16,
    out_link: 32,
    protocol: 80,
    flags: 82,
    goto_flag: 2,
    selector: 84,
    target: 88,
    matches: 112,
};
const V6: Layout = Layout {
    in_link: 64,
    out_link: 80,
    protocol: 128,
    flags: 131,
    goto_flag: 4,
    selector: 133,
    target: 140,
    matches: 168,
};

const HOOKS: usize = 5;
const NAME: usize = 16;
/// The size of the header of a match or target.
const TARGET_HEAD: usize = 32;
const DROP: i32 = -1;
const ACCEPT: i32 = -2;

const GET_INFO: libc::c_int = 64;
const GET_ENTRIES: libc::c_int = 65;
const NAME_BYTES: usize = 32;
const INFO_HOOKS: usize = 36;
const INFO_UNDERFLOWS: usize = 56;
const INFO_SIZE: usize = 80;
const INFO_BYTES: usize = 84;
const ENTRIES_AT: usize = 40;

/// Legacy tables can be very large.
const ENTRIES_BYTES_MAX: usize = 64 << 20;

#[cfg(test)]
mod tests {
    use testkit::netns::Namespace;

    use super::*;

    /// Sets the policy of the table's chains, and adds rules to the first chain.
    fn set_policy(family: Family, name: &str, verdict: i32) {
        let socket = raw_socket(family).unwrap();
        let mut info = [0; INFO_BYTES];
        info[..name.len()].copy_from_slice(name.as_bytes());
        get_option(&socket, family, GET_INFO, &mut info).unwrap();
        let size = read_u32(&info, INFO_SIZE) as usize;
        let mut answer = vec![0; ENTRIES_AT + size];
        answer[..name.len()].copy_from_slice(name.as_bytes());
        answer[NAME_BYTES..NAME_BYTES + 4].copy_from_slice(&(size as u32).to_ne_bytes());
        get_option(&socket, family, GET_ENTRIES, &mut answer).unwrap();
        let mut entries = answer.split_off(ENTRIES_AT);
        let layout = if family == Family::V4 { &V4 } else { &V6 };
        for hook in [1, 2].into_iter().filter(|hook| read_u32(&info, NAME_BYTES) & 1 << hook != 0) {
            let at = read_u32(&info, INFO_UNDERFLOWS + 4 * hook) as usize;
            let entry = Entry { layout, bytes: &entries[at..] };
            let place = at + entry.target().unwrap() + TARGET_HEAD;
            entries[place..place + 4].copy_from_slice(&verdict.to_ne_bytes());
        }
        // name, valid_hooks, num_entries, size, hook_entry, underflow, num_counters, counters
        let mut replace = info[..36].to_vec();
        let count = read_u32(&info, 76);
        replace.extend(count.to_ne_bytes());
        replace.extend((size as u32).to_ne_bytes());
        replace.extend(&info[INFO_HOOKS..76]);
        replace.extend(count.to_ne_bytes());
        let counters = vec![0u64; 2 * count as usize];
        replace.extend((counters.as_ptr() as u64).to_ne_bytes());
        replace.extend(entries);
        // SAFETY: the message and the counters that it points to are live during the call.
        let result = unsafe {
            let fd = socket.as_raw_fd();
            let level = level(family);
            libc::setsockopt(fd, level, 64, replace.as_ptr().cast(), replace.len() as u32)
        };
        assert_eq!(result, 0, "{}", io::Error::last_os_error());
    }

    #[test]
    fn the_policy_of_a_legacy_table_is_read_without_creating_one() {
        Namespace::create().enter(|| {
            for family in Family::ALL {
                assert!(LegacyTable::read(family).unwrap().is_none(), "there is none yet");
                let socket = raw_socket(family).unwrap();
                let mut info = [0; INFO_BYTES];
                info[..FILTER.len()].copy_from_slice(FILTER.as_bytes());
                // Requesting the table creates it.
                if let Err(error) = get_option(&socket, family, GET_INFO, &mut info) {
                    testkit::skip(format!(
                        "this kernel has no legacy tables of {family:?}: {error}"
                    ));
                    continue;
                }
                let table = LegacyTable::read(family).unwrap().unwrap();
                assert!(!table.drops(Chain::Forward) && !table.drops(Chain::Input));
                set_policy(family, FILTER, DROP);
                let table = LegacyTable::read(family).unwrap().unwrap();
                assert!(table.drops(Chain::Forward) && table.drops(Chain::Input));
                assert!(!table.allows_link("gw0") && !table.allows_udp_port(4789));
                set_policy(family, FILTER, ACCEPT);
                assert!(!LegacyTable::read(family).unwrap().unwrap().drops(Chain::Forward));

                set_policy(family, "mangle", DROP);
                let tables = LegacyTable::read_all().unwrap();
                let mut chains = tables.iter().flat_map(|table| table.to_ruleset().base_chains);
                let closer = chains.find(|it| it.drops && it.family == family.number()).unwrap();
                assert_eq!((&*closer.table, &*closer.name), ("iptables-legacy/mangle", "INPUT"));

                set_policy(family, NAT, ACCEPT);
                let tables = LegacyTable::read_all().unwrap();
                let mut chains = tables.iter().flat_map(|table| table.to_ruleset().base_chains);
                let late = chains.find(|it| it.is_after_dnat && it.family == family.number());
                assert_eq!(late.unwrap().table, "iptables-legacy/nat", "it may set a mark");
            }
        });
    }

    /// Builds a table whose forward chain has one rule and a policy.
    fn table(family: Family, rule: impl FnOnce(&mut Vec<u8>, &Layout)) -> LegacyTable {
        let layout = if family == Family::V4 { &V4 } else { &V6 };
        let mut first = vec![0; layout.matches];
        rule(&mut first, layout);
        let target = first.len();
        first[layout.target..][..2].copy_from_slice(&(target as u16).to_ne_bytes());
        first.extend([40, 0]);
        first.resize(target + TARGET_HEAD, 0);
        first.extend(ACCEPT.to_ne_bytes());
        first.extend([0; 4]);
        let length = first.len();
        first[layout.target + 2..][..2].copy_from_slice(&(length as u16).to_ne_bytes());
        LegacyTable {
            name: FILTER,
            family,
            entries: first,
            hooks: [0; HOOKS],
            underflows: [length; HOOKS],
        }
    }

    #[test]
    fn accepting_rules_are_found() {
        for family in Family::ALL {
            let both = table(family, |rule, layout| {
                rule[layout.in_link..][..3].copy_from_slice(b"gw0");
                rule[layout.out_link..][..3].copy_from_slice(b"gw0");
            });
            assert!(
                both.allows_link("gw0") && !both.allows_link("gw") && !both.allows_udp_port(4789)
            );
            let item = table(family, |rule, layout| {
                rule[layout.in_link..][..3].copy_from_slice(b"gw0");
            });
            assert!(!item.allows_link("gw0"), "only one direction");
            let port = table(family, |rule, layout| {
                rule[layout.protocol..][..2].copy_from_slice(&17u16.to_ne_bytes());
                let mut requested = vec![48, 0];
                requested.extend(b"udp\0");
                requested.resize(TARGET_HEAD, 0);
                for number in [0, u16::MAX, 4_000, 5_000] {
                    requested.extend(number.to_ne_bytes());
                }
                requested.resize(48, 0);
                rule.extend(requested);
            });
            assert!(port.allows_udp_port(4_789) && !port.allows_udp_port(5_001));
            assert!(!port.allows_link("gw0"));
        }
    }

    #[test]
    fn a_catch_all_reject_counts_as_the_default() {
        for (family, layout) in [(Family::V4, &V4), (Family::V6, &V6)] {
            let with = |name: &[u8], verdict: i32, link: &[u8]| {
                let mut table = table(family, |rule, layout| {
                    rule[layout.in_link..][..link.len()].copy_from_slice(link);
                });
                table.entries[layout.matches + 2..][..name.len()].copy_from_slice(name);
                let place = layout.matches + TARGET_HEAD;
                table.entries[place..place + 4].copy_from_slice(&verdict.to_ne_bytes());
                table.drops(Chain::Forward)
            };
            assert!(with(b"REJECT", 0, b"") && with(b"", DROP, b""));
            assert!(!with(b"", ACCEPT, b"") && !with(b"LOG", 0, b""));
            assert!(!with(b"REJECT", 0, b"eth1") && !with(b"", DROP, b"eth1"));
        }
    }

    #[test]
    fn a_malformed_table_has_no_rules_and_no_policy() {
        for bytes in [Vec::new(), vec![0; 300], vec![0xff; 300]] {
            for at in [0, 150, 299, 4_000] {
                let hooks = [0; HOOKS];
                let underflows = [at; HOOKS];
                let table = LegacyTable {
                    name: FILTER,
                    family: Family::V4,
                    entries: bytes.clone(),
                    hooks,
                    underflows,
                };
                assert!(!table.drops(Chain::Forward) || bytes.first() == Some(&0xff));
                assert!(!table.allows_udp_port(4_789) && !table.allows_link("gw0"));
            }
        }
    }
}
