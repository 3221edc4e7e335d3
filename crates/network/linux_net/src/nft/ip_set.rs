//! Reads the IP sets that iptables rules refer to, as fail2ban and CrowdSec use them for bans.
//!
//! The numbers are those of the kernel's `include/uapi/linux/netfilter/ipset/ip_set.h`.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use netplan::address_range;

use super::evaluate::{name_in, number};
use super::expression::Family;
use super::module_lists::Entries;
use super::table::NftSocket;
use crate::netlink::{BYTE_ORDER, Message, attribute, attributes};

impl NftSocket {
    /// Returns the set's entries of one family, or `None` if its keys are more than an address and
    /// a port.
    pub(super) fn ip_set(&mut self, index: u16, family: Family) -> io::Result<Option<Entries>> {
        let query = message(GET_BY_INDEX).bytes(INDEX | BYTE_ORDER, &index.to_be_bytes());
        let response = self.raw().query(query)?;
        let name = name_in(response.get(4..).unwrap_or_default(), SET_NAME);
        self.entries_in(&String::from_utf8_lossy(name), family)
    }

    fn entries_in(&mut self, name: &str, family: Family) -> io::Result<Option<Entries>> {
        let responses = self.raw().dump(message(LIST).text(SET_NAME, name))?;
        let parts = Vec::from_iter(responses.iter().filter_map(|response| response.get(4..)));
        let Some(head) = parts.first() else { return Ok(None) };
        let lists = parts.iter().filter_map(|part| attribute(part, ENTRIES));
        let entries = lists.flat_map(attributes).map(|(_, entry)| entry);

        let mut all = Entries::new();
        match name_in(head, TYPE_NAME) {
            b"hash:ip" | b"hash:net" | b"bitmap:ip" | b"hash:ip,port" | b"hash:net,port" => {
                let prefix = attribute(head, HEADER).and_then(|it| attribute(it, NETMASK));
                let parse =
                    |entry: &[u8]| Some((parse_entry(entry, prefix)?, parse_service(entry)));
                let mut entries = Vec::from_iter(entries.filter_map(parse));
                entries.retain(|((subnet, _), _)| Family::of(subnet.addr()) == family);
                // The most specific entry decides.
                entries.sort_by_key(|((subnet, _), _)| subnet.prefix_len());
                for ((subnet, is_exception), service) in entries {
                    let addresses = all.entry(service).or_default();
                    match is_exception {
                        true => addresses.remove(address_range(subnet)),
                        false => addresses.insert(address_range(subnet)),
                    }
                }
            }
            // The kernel allows no list inside a list.
            b"list:set" => {
                for entry in entries {
                    let name = String::from_utf8_lossy(name_in(entry, MEMBER_NAME));
                    let Some(own) = self.entries_in(&name, family)? else { return Ok(None) };
                    for (service, addresses) in own {
                        all.entry(service).or_default().extend(addresses);
                    }
                }
            }
            _ => return Ok(None),
        }
        Ok(Some(all))
    }
}

/// Also returns whether the entry is marked `nomatch`.
fn parse_entry(entry: &[u8], set_prefix: Option<&[u8]>) -> Option<(IpNet, bool)> {
    let (_, bytes) = attributes(attribute(entry, ADDRESS)?).pop()?;
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    let subnet = match attribute(entry, PREFIX).or(set_prefix) {
        Some(prefix) => IpNet::new(address, *prefix.first()?).ok()?,
        None => IpNet::from(address),
    };
    Some((subnet, number(entry, ENTRY_FLAGS).unwrap_or_default() & NO_MATCH != 0))
}

fn parse_service(entry: &[u8]) -> Option<(u8, u16)> {
    let port = u16::from_be_bytes(*attribute(entry, PORT)?.first_chunk()?);
    Some((*attribute(entry, PORT_PROTOCOL)?.first()?, port))
}

fn message(command: u16) -> Message {
    Message::new(SUBSYSTEM << 8 | command, 0, &[0; 4]).bytes(PROTOCOL, &[PROTOCOL_VERSION])
}

const SUBSYSTEM: u16 = 6;
const PROTOCOL_VERSION: u8 = 7;
const LIST: u16 = 7;
const GET_BY_INDEX: u16 = 15;

const PROTOCOL: u16 = 1;
const SET_NAME: u16 = 2;
const TYPE_NAME: u16 = 3;
const HEADER: u16 = 7;
const ENTRIES: u16 = 8;
const INDEX: u16 = 11;

const ADDRESS: u16 = 1;
const PREFIX: u16 = 3;
const PORT: u16 = 4;
const PORT_PROTOCOL: u16 = 7;
const ENTRY_FLAGS: u16 = 8;
const MEMBER_NAME: u16 = 18;
const NETMASK: u16 = 20;
const NO_MATCH: u32 = 1 << 2;
