//! Builds and parses rtnetlink messages for links, addresses, routes, neighbours and VXLAN
//! forwarding entries.
//!
//! Creating something that exists, or removing something that does not, is not an error.

mod families;
mod path_mtu;
mod prefix_routes;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, OwnedFd};

use ipnet::IpNet;
use netplan::MacAddress;

pub use self::families::harden_link;
use crate::netlink::{CREATE, EXCLUSIVE, Message, NetlinkSocket, REPLACE, Response, attribute};

/// A link as the kernel lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// Free text that Shoal sets. It is empty if there is none.
    pub alias: String,
    pub up: bool,
    pub mtu: u32,
    pub mac: MacAddress,
    /// The bridge that it is a port of, or zero.
    pub master: u32,
    /// For example `veth` or `bridge`. It is empty for a physical device.
    pub kind: String,
    pub vxlan: Option<Vxlan>,
    /// The namespace that carries its packets, as a namespace ID relative to the link's namespace.
    /// `None` means the link's own.
    pub underlay: Option<i32>,
    /// The length of its transmit queue.
    pub queue: u32,
}

/// The parameters of a VXLAN device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vxlan {
    pub vni: u32,
    pub port: u16,
    pub local: Option<IpAddr>,
}

/// A route of any table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub table: u32,
    pub net: IpNet,
    pub kind: u8,
    pub protocol: u8,
    /// Zero if there is none.
    pub link: u32,
    pub via: Option<IpAddr>,
    pub source: Option<IpAddr>,
    pub mtu: u32,
}

/// A permanent neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    pub link: u32,
    pub address: IpAddr,
    pub mac: MacAddress,
}

/// An rtnetlink socket in one network namespace.
#[derive(Debug)]
pub struct RouteSocket(pub NetlinkSocket);

impl RouteSocket {
    pub fn open() -> io::Result<Self> {
        Ok(Self(NetlinkSocket::open(libc::NETLINK_ROUTE)?))
    }

    pub fn links(&mut self) -> io::Result<Vec<Link>> {
        let answers = self.0.dump(get_links())?;
        Ok(answers.iter().filter_map(|response| parse_link(response)).collect())
    }

    /// Returns a link's index, or `None` if it does not exist.
    pub fn index_of(&mut self, name: &str) -> io::Result<Option<u32>> {
        Ok(self.link(name)?.map(|link| link.index))
    }

    pub fn link(&mut self, name: &str) -> io::Result<Option<Link>> {
        match self.0.query(get_links().text(libc::IFLA_IFNAME, name)) {
            Ok(response) => Ok(parse_link(&response)),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Addresses with their prefixes, by link. Floating IPs don't count as the host's own.
    pub fn addresses(&mut self) -> io::Result<Vec<(u32, IpNet)>> {
        let answers = self.0.dump(Message::new(libc::RTM_GETADDR, 0, &[0; 8]))?;
        let own = answers.iter().filter(|response| !crate::floating::is_floating(response));
        Ok(own.filter_map(|response| parse_address(response)).collect())
    }

    /// Lists the routes of all tables for one family, including local ones.
    pub fn routes(&mut self, family: u8) -> io::Result<Vec<Route>> {
        let header = route_header(family, 0, 0, 0, 0);
        let answers = self.dump_family(family, Message::new(libc::RTM_GETROUTE, 0, &header))?;
        Ok(answers.iter().filter_map(|response| parse_route(response)).collect())
    }

    /// Returns `true` if the address belongs to this namespace.
    pub fn is_local(&mut self, address: IpAddr) -> io::Result<bool> {
        let octets = octets(address);
        let header = route_header(family_of(address), octets.len() as u8 * 8, 0, 0, 0);
        let message = Message::new(libc::RTM_GETROUTE, 0, &header).bytes(libc::RTA_DST, &octets);
        match self.0.query(message) {
            Ok(response) => Ok(response.get(7) == Some(&libc::RTN_LOCAL)),
            Err(error) if UNROUTED.contains(&error.raw_os_error().unwrap_or_default()) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Permanent neighbours of one family.
    pub fn neighbours(&mut self, family: u8) -> io::Result<Vec<Neighbour>> {
        let header = neighbour_header(family, 0, 0, 0);
        let answers = self.dump_family(family, Message::new(libc::RTM_GETNEIGH, 0, &header))?;
        Ok(answers.iter().filter_map(|response| parse_neighbour(response)).collect())
    }

    /// Forwarding entries of one VXLAN device.
    pub fn forwarding(&mut self, link: u32) -> io::Result<Vec<(MacAddress, IpAddr)>> {
        let header = neighbour_header(libc::AF_BRIDGE as u8, 0, 0, 0);
        let answers = match self.0.dump(Message::new(libc::RTM_GETNEIGH, 0, &header)) {
            // A kernel without bridge support returns this instead of an empty list.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Vec::new(),
            answers => answers?,
        };
        let entries = answers.iter().filter_map(|response| parse_forwarding(response));
        Ok(entries.filter(|(index, ..)| *index == link).map(|(_, h, a)| (h, a)).collect())
    }

    /// Returns this namespace's ID for another one, if it has assigned one.
    pub fn namespace_id(&mut self, namespace: &OwnedFd) -> io::Result<Option<i32>> {
        let message = Message::new(libc::RTM_GETNSID, 0, &[0; 4]);
        let response = self.0.query(message.number(NETNSA_FD, namespace.as_raw_fd() as u32))?;
        let id = response.get(4..).and_then(|rest| number(attribute(rest, NETNSA_NSID)));
        Ok(id.map(u32::cast_signed).filter(|id| *id >= 0))
    }

    pub fn dump(&mut self, message: Message) -> io::Result<Vec<Response>> {
        self.0.dump(message)
    }

    pub fn request(&mut self, message: Message) -> io::Result<()> {
        self.0.request(message)
    }

    /// Sends all messages, and returns the first error that is not in `benign`.
    pub fn batch(&mut self, messages: Vec<Message>, benign: &[i32]) -> io::Result<()> {
        let per_packet = match safefs::is_in_user_namespace() {
            true => MESSAGES_PER_SMALL_PACKET,
            false => MESSAGES_PER_PACKET,
        };

        let mut messages = messages;
        let mut result = Ok(());
        while !messages.is_empty() {
            let rest = messages.split_off(messages.len().min(per_packet));
            for (_, error) in self.0.batch_each(messages)? {
                let code = error.raw_os_error().unwrap_or_default();
                if !benign.contains(&code) && result.is_ok() {
                    result = Err(error);
                }
            }
            messages = rest;
        }
        result
    }

    /// Deletes many links in about the time of one, by moving them into the otherwise unused
    /// `group` and deleting that.
    pub fn delete_links(&mut self, links: &[u32], group: u32) -> io::Result<()> {
        if let [link] = links {
            return self.batch(vec![delete_link(*link)], ABSENT);
        }
        let into = |link: &u32| {
            Message::new(libc::RTM_NEWLINK, 0, &link_header(*link, 0)).number(IFLA_GROUP, group)
        };
        self.batch(links.iter().map(into).collect(), ABSENT)?;
        if links.is_empty() {
            return Ok(());
        }
        let message = Message::new(libc::RTM_DELLINK, 0, &link_header(0, 0));
        self.batch(vec![message.number(IFLA_GROUP, group)], ABSENT)
    }
}

/// Requests all links without their statistics, which are most of a response.
fn get_links() -> Message {
    let message = Message::new(libc::RTM_GETLINK, 0, &link_header(0, 0));
    message.number(libc::IFLA_EXT_MASK, WITHOUT_COUNTS)
}

/// A device to create in a namespace other than that of the request.
#[derive(Clone, Copy, Debug)]
pub struct TargetDevice<'a> {
    pub name: &'a str,
    pub mtu: u32,
    pub namespace: &'a OwnedFd,
}

impl TargetDevice<'_> {
    pub fn message(&self) -> Message {
        Message::new(libc::RTM_NEWLINK, CREATE | EXCLUSIVE, &link_header(0, 0))
            .text(libc::IFLA_IFNAME, self.name)
            .number(libc::IFLA_MTU, self.mtu)
            .number(libc::IFLA_NET_NS_FD, self.namespace.as_raw_fd() as u32)
    }
}

/// Creates a VXLAN device whose socket stays in the namespace of the request. Without `sums`,
/// packets have no outer UDP checksum.
pub fn add_vxlan(device: &TargetDevice<'_>, vxlan: &Vxlan, mac: MacAddress, sums: bool) -> Message {
    device.message().bytes(libc::IFLA_ADDRESS, &mac).nested(libc::IFLA_LINKINFO, |info| {
        info.text(libc::IFLA_INFO_KIND, "vxlan").nested(libc::IFLA_INFO_DATA, |data| {
            let data = data
                .number(VXLAN_ID, vxlan.vni)
                .bytes(VXLAN_LEARNING, &[0])
                .bytes(VXLAN_PORT, &vxlan.port.to_be_bytes());
            let data = if sums { data } else { data.bytes(VXLAN_UDP_CSUM, &[0]) };
            match vxlan.local {
                Some(IpAddr::V4(local)) => data.bytes(VXLAN_LOCAL, &local.octets()),
                Some(IpAddr::V6(local)) => data.bytes(VXLAN_LOCAL6, &local.octets()),
                None => data,
            }
        })
    })
}

/// Sets the alias and the MTU, and brings the link up.
pub fn configure_link(link: u32, alias: &str, mtu: u32) -> Message {
    Message::new(libc::RTM_NEWLINK, 0, &link_header(link, libc::IFF_UP as u32))
        .text(libc::IFLA_IFALIAS, alias)
        .number(libc::IFLA_MTU, mtu)
}

/// Sets the length of the transmit queue.
pub fn set_queue(link: u32, packets: u32) -> Message {
    let message = Message::new(libc::RTM_NEWLINK, 0, &link_header(link, 0));
    message.number(libc::IFLA_TXQLEN, packets)
}

pub fn set_up(link: u32) -> Message {
    Message::new(libc::RTM_NEWLINK, 0, &link_header(link, libc::IFF_UP as u32))
}

pub fn set_down(link: u32) -> Message {
    let mut header = link_header(link, 0);
    header[12..].copy_from_slice(&(libc::IFF_UP as u32).to_ne_bytes());
    Message::new(libc::RTM_NEWLINK, 0, &header)
}

pub fn delete_link(link: u32) -> Message {
    Message::new(libc::RTM_DELLINK, 0, &link_header(link, 0))
}

/// Adds an address without a route to its prefix.
pub fn add_address(link: u32, net: IpNet) -> Message {
    let message = address_message(libc::RTM_NEWADDR, CREATE | REPLACE, link, net, true);
    match net.addr().is_ipv4() && net.prefix_len() < 31 {
        true => message.bytes(libc::IFA_BROADCAST, &octets(net.broadcast())),
        false => message,
    }
}

/// Adds an address together with the route to its prefix.
pub fn add_connected_address(link: u32, net: IpNet) -> Message {
    address_message(libc::RTM_NEWADDR, CREATE | REPLACE, link, net, false)
}

pub fn delete_address(link: u32, net: IpNet) -> Message {
    address_message(libc::RTM_DELADDR, 0, link, net, true)
}

fn address_message(kind: u16, flags: u16, link: u32, net: IpNet, alone: bool) -> Message {
    let mut header = [0; 8];
    header[0] = family_of(net.addr());
    header[1] = net.prefix_len();
    header[4..8].copy_from_slice(&link.to_ne_bytes());
    let mut marks = libc::IFA_F_NODAD;
    if alone {
        marks |= IFA_F_NOPREFIXROUTE;
    }
    let octets = octets(net.addr());
    Message::new(kind, flags, &header)
        .bytes(libc::IFA_LOCAL, &octets)
        .bytes(libc::IFA_ADDRESS, &octets)
        .number(libc::IFA_FLAGS, marks)
}

/// The target of a route, as it appears in a message.
#[derive(Clone, Copy, Debug)]
pub struct RouteTo {
    /// `None` for an `unreachable` route.
    pub link: Option<u32>,
    pub via: Option<IpAddr>,
    /// The nexthop object that stands for the link and the gateway.
    pub hop: Option<u32>,
    pub source: Option<IpAddr>,
    pub mtu: u32,
}

pub fn add_route(table: u32, net: IpNet, to: RouteTo) -> Message {
    let family = family_of(net.addr());
    let scope = match (to.link, to.via) {
        (Some(_), None) if family == V4 => libc::RT_SCOPE_LINK,
        _ => libc::RT_SCOPE_UNIVERSE,
    };
    let kind = if to.link.is_some() { libc::RTN_UNICAST } else { libc::RTN_UNREACHABLE };
    let mut header = route_header(family, net.prefix_len(), scope, kind, PROTOCOL);
    if to.via.is_some() && to.hop.is_none() {
        header[8..12].copy_from_slice(&RTNH_F_ONLINK.to_ne_bytes());
    }
    let mut message = Message::new(libc::RTM_NEWROUTE, CREATE | REPLACE, &header)
        .bytes(libc::RTA_DST, &octets(net.network()))
        .number(libc::RTA_TABLE, table);
    if let Some(link) = to.link.filter(|_| to.hop.is_none()) {
        message = message.number(libc::RTA_OIF, link);
    }
    message = match to.via {
        Some(_) if let Some(hop) = to.hop => message.number(RTA_NH_ID, hop),
        Some(via) if family_of(via) == family => message.bytes(libc::RTA_GATEWAY, &octets(via)),
        Some(via) => {
            let family = u16::from(family_of(via)).to_ne_bytes();
            message.bytes(RTA_VIA, &[&family, &octets(via)[..]].concat())
        }
        None => message,
    };
    if let Some(source) = to.source {
        message = message.bytes(libc::RTA_PREFSRC, &octets(source));
    }
    match to.mtu {
        0 => message,
        mtu => message.nested(libc::RTA_METRICS, |metrics| metrics.number(RTAX_MTU, mtu)),
    }
}

pub fn delete_route(table: u32, net: IpNet) -> Message {
    let header = route_header(family_of(net.addr()), net.prefix_len(), SCOPE_ANY, 0, 0);
    Message::new(libc::RTM_DELROUTE, 0, &header)
        .bytes(libc::RTA_DST, &octets(net.network()))
        .number(libc::RTA_TABLE, table)
}

/// Adds a permanent neighbour entry, so that the address is never resolved.
pub fn add_neighbour(link: u32, address: IpAddr, mac: MacAddress) -> Message {
    let header = neighbour_header(family_of(address), link, libc::NUD_PERMANENT, 0);
    Message::new(libc::RTM_NEWNEIGH, CREATE | REPLACE, &header)
        .bytes(libc::NDA_DST, &octets(address))
        .bytes(libc::NDA_LLADDR, &mac)
}

pub fn delete_neighbour(link: u32, address: IpAddr) -> Message {
    let header = neighbour_header(family_of(address), link, 0, 0);
    Message::new(libc::RTM_DELNEIGH, 0, &header).bytes(libc::NDA_DST, &octets(address))
}

pub fn add_forwarding(link: u32, mac: MacAddress, at: IpAddr) -> Message {
    let state = libc::NUD_PERMANENT | libc::NUD_NOARP;
    let header = neighbour_header(libc::AF_BRIDGE as u8, link, state, libc::NTF_SELF);
    Message::new(libc::RTM_NEWNEIGH, CREATE | REPLACE, &header)
        .bytes(libc::NDA_LLADDR, &mac)
        .bytes(libc::NDA_DST, &octets(at))
}

pub fn delete_forwarding(link: u32, mac: MacAddress) -> Message {
    let header = neighbour_header(libc::AF_BRIDGE as u8, link, 0, libc::NTF_SELF);
    Message::new(libc::RTM_DELNEIGH, 0, &header).bytes(libc::NDA_LLADDR, &mac)
}

/// Adds a rule that routes packets with a matching mark by another table.
pub fn add_rule(family: u8, mark: u32, mask: u32, table: u32) -> Message {
    let header = rule_header(family, FR_ACT_TO_TABLE);
    Message::new(libc::RTM_NEWRULE, CREATE | EXCLUSIVE, &header)
        .number(FRA_FWMARK, mark)
        .number(FRA_FWMASK, mask)
        .number(FRA_TABLE, table)
        .number(FRA_PRIORITY, RULE_PRIORITY)
}

/// `ifinfomsg`; flags are set and named in the change mask.
pub fn link_header(index: u32, flags: u32) -> [u8; 16] {
    let mut header = [0; 16];
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..12].copy_from_slice(&flags.to_ne_bytes());
    header[12..16].copy_from_slice(&flags.to_ne_bytes());
    header
}

/// `rtmsg`; the table is an attribute.
fn route_header(family: u8, prefix: u8, scope: u8, kind: u8, protocol: u8) -> [u8; 12] {
    [family, prefix, 0, 0, libc::RT_TABLE_UNSPEC, protocol, scope, kind, 0, 0, 0, 0]
}

fn neighbour_header(family: u8, link: u32, state: u16, flags: u8) -> [u8; 12] {
    let mut header = [0u8; 12];
    header[0] = family;
    header[4..8].copy_from_slice(&link.to_ne_bytes());
    header[8..10].copy_from_slice(&state.to_ne_bytes());
    header[10] = flags;
    header
}

/// `fib_rule_hdr`.
pub fn rule_header(family: u8, action: u8) -> [u8; 12] {
    let mut header = [0u8; 12];
    header[0] = family;
    header[7] = action;
    header
}

pub(crate) fn parse_link(response: &[u8]) -> Option<Link> {
    let index = number(response.get(4..8))?;
    let flags = number(response.get(8..12))?;
    let rest = response.get(16..)?;
    let text = |kind| {
        let bytes = attribute(rest, kind).unwrap_or_default();
        String::from_utf8_lossy(bytes.strip_suffix(b"\0").unwrap_or(bytes)).into_owned()
    };
    let info = attribute(rest, libc::IFLA_LINKINFO).unwrap_or_default();
    let kind = attribute(info, libc::IFLA_INFO_KIND).unwrap_or_default();
    let data = attribute(info, libc::IFLA_INFO_DATA).unwrap_or_default();
    let vxlan = kind.starts_with(b"vxlan").then(|| Vxlan {
        vni: number(attribute(data, VXLAN_ID)).unwrap_or_default(),
        port: attribute(data, VXLAN_PORT)
            .and_then(|bytes| bytes.first_chunk().copied())
            .map_or(0, u16::from_be_bytes),
        local: attribute(data, VXLAN_LOCAL)
            .or_else(|| attribute(data, VXLAN_LOCAL6))
            .and_then(parse_ip),
    });
    Some(Link {
        index,
        name: text(libc::IFLA_IFNAME),
        alias: text(libc::IFLA_IFALIAS),
        up: flags & libc::IFF_UP as u32 != 0,
        mtu: number(attribute(rest, libc::IFLA_MTU)).unwrap_or_default(),
        mac: attribute(rest, libc::IFLA_ADDRESS)
            .and_then(|bytes| bytes.first_chunk().copied())
            .unwrap_or_default(),
        master: number(attribute(rest, libc::IFLA_MASTER)).unwrap_or_default(),
        kind: String::from_utf8_lossy(kind.strip_suffix(b"\0").unwrap_or(kind)).into_owned(),
        vxlan,
        underlay: number(attribute(rest, IFLA_LINK_NETNSID)).map(u32::cast_signed),
        queue: number(attribute(rest, libc::IFLA_TXQLEN)).unwrap_or_default(),
    })
}

pub(crate) fn parse_address(response: &[u8]) -> Option<(u32, IpNet)> {
    let rest = response.get(8..)?;
    let address =
        attribute(rest, libc::IFA_LOCAL).or_else(|| attribute(rest, libc::IFA_ADDRESS))?;
    Some((number(response.get(4..8))?, IpNet::new(parse_ip(address)?, *response.get(1)?).ok()?))
}

fn parse_route(response: &[u8]) -> Option<Route> {
    let family = *response.first()?;
    let prefix = *response.get(1)?;
    let rest = response.get(12..)?;
    let destination = match attribute(rest, libc::RTA_DST) {
        Some(bytes) => parse_ip(bytes)?,
        None if family == V4 => Ipv4Addr::UNSPECIFIED.into(),
        None => Ipv6Addr::UNSPECIFIED.into(),
    };
    let gateway = attribute(rest, libc::RTA_GATEWAY);
    let via = gateway.or_else(|| attribute(rest, RTA_VIA).and_then(|bytes| bytes.get(2..)));
    let metrics = attribute(rest, libc::RTA_METRICS).unwrap_or_default();
    Some(Route {
        table: number(attribute(rest, libc::RTA_TABLE)).unwrap_or(u32::from(*response.get(4)?)),
        net: IpNet::new(destination, prefix).ok()?,
        kind: *response.get(7)?,
        protocol: *response.get(5)?,
        link: number(attribute(rest, libc::RTA_OIF)).unwrap_or_default(),
        via: via.and_then(parse_ip),
        source: attribute(rest, libc::RTA_PREFSRC).and_then(parse_ip),
        mtu: number(attribute(metrics, RTAX_MTU)).unwrap_or_default(),
    })
}

fn parse_neighbour(response: &[u8]) -> Option<Neighbour> {
    let state = u16::from_ne_bytes(*response.get(8..10)?.first_chunk()?);
    if state & libc::NUD_PERMANENT == 0 {
        return None;
    }
    let rest = response.get(12..)?;
    Some(Neighbour {
        link: number(response.get(4..8))?,
        address: parse_ip(attribute(rest, libc::NDA_DST)?)?,
        mac: *attribute(rest, libc::NDA_LLADDR)?.first_chunk()?,
    })
}

fn parse_forwarding(response: &[u8]) -> Option<(u32, MacAddress, IpAddr)> {
    let rest = response.get(12..)?;
    let mac = *attribute(rest, libc::NDA_LLADDR)?.first_chunk()?;
    let at = parse_ip(attribute(rest, libc::NDA_DST)?)?;
    Some((number(response.get(4..8))?, mac, at))
}

pub fn number(bytes: Option<&[u8]>) -> Option<u32> {
    bytes?.first_chunk().copied().map(u32::from_ne_bytes)
}

pub fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => bytes.first_chunk::<4>().map(|b| IpAddr::from(*b)),
        16 => bytes.first_chunk::<16>().map(|b| IpAddr::from(*b)),
        _ => None,
    }
}

pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

pub fn family_of(address: IpAddr) -> u8 {
    if address.is_ipv4() { V4 } else { V6 }
}

pub const V4: u8 = libc::AF_INET as u8;
pub const V6: u8 = libc::AF_INET6 as u8;

/// Shoal's routes are marked as static, like those of an administrator.
pub const PROTOCOL: u8 = libc::RTPROT_STATIC;

/// The errors for removing something that does not exist.
pub const ABSENT: &[i32] =
    &[libc::ENODEV, libc::ESRCH, libc::ENOENT, libc::EADDRNOTAVAIL, libc::EINVAL];

/// The errors for an address that has no route.
const UNROUTED: &[i32] = &[libc::ENETUNREACH, libc::EHOSTUNREACH, libc::EACCES];

/// The errors for creating something that already exists.
pub const PRESENT: &[i32] = &[libc::EEXIST];

/// Keeps a packet far below the size of the send buffer.
const MESSAGES_PER_PACKET: usize = 10_000;
/// A user namespace can't enlarge the receive buffer, which must hold an error for each message.
const MESSAGES_PER_SMALL_PACKET: usize = 200;

const SCOPE_ANY: u8 = libc::RT_SCOPE_NOWHERE;
const WITHOUT_COUNTS: u32 = 1 << 3;
const IFLA_GROUP: u16 = 27;
const VXLAN_ID: u16 = 1;
const VXLAN_LOCAL: u16 = 4;
const VXLAN_LEARNING: u16 = 7;
const VXLAN_PORT: u16 = 15;
const VXLAN_LOCAL6: u16 = 17;
const VXLAN_UDP_CSUM: u16 = 18;
const IFLA_LINK_NETNSID: u16 = 37;
const NETNSA_NSID: u16 = 1;
const NETNSA_FD: u16 = 3;
pub(crate) const IFA_F_NOPREFIXROUTE: u32 = 0x200;
const RTA_NH_ID: u16 = 30;
pub const RTNH_F_ONLINK: u32 = 4;
const RTA_VIA: u16 = 18;
const RTAX_MTU: u16 = 2;
pub const FR_ACT_TO_TABLE: u8 = 1;
pub const FRA_PRIORITY: u16 = 6;
pub const FRA_FWMARK: u16 = 10;
pub const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;

/// Comes before the rule for the main table.
const RULE_PRIORITY: u32 = 100;
