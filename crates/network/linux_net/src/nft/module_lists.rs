//! The lists of sources that iptables modules keep outside of any table: IP sets, and the lists of
//! `-m recent`. Both are read as sets of an address, a protocol and a port.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

use netplan::AddressSet;

use super::evaluate::{Member, SetContents, Verdict, name_in, number};
use super::expression::Family;
use super::foreign::RANGES_MAX;
use super::recent::RecentList;
use super::table::NftSocket;
use crate::netlink::attribute;

/// No name of a set of nftables starts with this.
pub(super) const KEY_PREFIX: char = '\0';

/// The addresses that are listed for one protocol and port, or under `None` for all.
pub(super) type Entries = BTreeMap<Option<(u8, u16)>, AddressSet>;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ModuleList {
    /// By its index.
    IpSet(u16),
    Recent(RecentList),
}

/// A match that looks up the source address.
pub(super) struct ListLookup {
    pub(super) list: ModuleList,
    /// It also looks up the destination port.
    pub(super) has_port: bool,
    pub(super) is_inverted: bool,
}

impl ListLookup {
    /// `data` has the attributes of a match, with an `xt_set_info` or an `xt_recent_mtinfo`.
    pub(super) fn parse(data: &[u8]) -> Option<Self> {
        const INVERTED: u8 = 1;
        const FIRST_IS_SOURCE: u8 = 2;
        const SECOND_IS_SOURCE: u8 = 4;
        let info = attribute(data, 3)?;
        match (name_in(data, 1), number(data, 2)?) {
            (b"set", 1..) => {
                let [low, high, dimensions, flags] = *info.first_chunk()?;
                (flags & FIRST_IS_SOURCE != 0).then_some(Self {
                    list: ModuleList::IpSet(u16::from_ne_bytes([low, high])),
                    has_port: dimensions > 1 && flags & SECOND_IS_SOURCE == 0,
                    is_inverted: flags & INVERTED != 0,
                })
            }
            (b"recent", _) => Some(Self {
                list: ModuleList::Recent(RecentList::parse(info)?),
                has_port: false,
                is_inverted: *info.get(9)? != 0,
            }),
            _ => None,
        }
    }
}

impl ModuleList {
    /// The name for a [`super::evaluate::SetReader`].
    pub(super) fn key(&self) -> String {
        format!("{KEY_PREFIX}{self:?}")
    }

    /// Returns `None` if the list has keys of another kind.
    pub(super) fn read(
        &self,
        socket: &mut NftSocket,
        namespace: &OwnedFd,
        family: Family,
    ) -> io::Result<Option<Entries>> {
        match self {
            Self::IpSet(index) => socket.ip_set(*index, family),
            Self::Recent(list) => Ok(Some([(None, list.read(namespace, family)?)].into())),
        }
    }
}

/// The part of a key that follows the address.
pub(super) fn service_key((protocol, port): (u8, u16)) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [0, protocol, high, low]
}

/// Returns `None` if there are too many.
pub(super) fn contents(entries: &Entries, family: Family) -> Option<SetContents> {
    if entries.values().map(AddressSet::len).sum::<usize>() > RANGES_MAX {
        return None;
    }

    let key = |address: &u128, service: (u8, u16)| {
        [&address.to_be_bytes()[16 - family.bytes() as usize..], &service_key(service)].concat()
    };
    let members = entries.iter().flat_map(|(service, addresses)| {
        addresses.iter().map(move |range| Member {
            first: key(range.start(), service.unwrap_or((0, 0))),
            last: key(range.end(), service.unwrap_or((u8::MAX, u16::MAX))),
            verdict: Verdict::None,
        })
    });
    Some(SetContents { is_concatenated: true, elements: members.collect() })
}
