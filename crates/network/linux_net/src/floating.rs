//! Adds floating IPs to the host's interfaces, and tells them from the host's own addresses.
//!
//! The kernel doesn't choose one as a source address, because an IPv4 address gets the host scope
//! and an IPv6 address is deprecated. Each expires unless it is renewed, so none stays behind when
//! no process is left to give it up.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crate::netlink::{CREATE, Message, REPLACE, attribute};
use crate::route::{
    ABSENT, IFA_F_NOPREFIXROUTE, Link, Route, RouteSocket, delete_address, family_of, link_header,
    number, octets, parse_address, parse_link,
};

/// Shorter than the time after which a silent node counts as down.
pub const LIFETIME: Duration = Duration::from_secs(12);
pub const LOOPBACK_LINK: u32 = 1;

/// Marks an address as floating. The metric has no other effect, since the address has no route.
const METRIC: u32 = 0x5348;
const IFA_RT_PRIORITY: u16 = 9;

/// Lists the floating IPs in the calling thread's namespace.
pub fn floating_addresses() -> io::Result<Vec<IpAddr>> {
    Ok(RouteSocket::open()?.floating_addresses()?.into_iter().map(|(_, it)| it).collect())
}

pub(crate) fn is_floating(response: &[u8]) -> bool {
    response.get(8..).and_then(|rest| number(attribute(rest, IFA_RT_PRIORITY))) == Some(METRIC)
}

impl RouteSocket {
    /// Lists the floating IPs with their links.
    pub fn floating_addresses(&mut self) -> io::Result<Vec<(u32, IpAddr)>> {
        let responses = self.dump(Message::new(libc::RTM_GETADDR, 0, &[0; 8]))?;
        let marked = responses.iter().filter(|it| is_floating(it));
        Ok(marked
            .filter_map(|it| parse_address(it))
            .map(|(link, net)| (link, net.addr()))
            .collect())
    }

    /// Adds the address for [`LIFETIME`], or renews it.
    pub fn add_floating(&mut self, link: u32, address: IpAddr) -> io::Result<()> {
        let bytes = octets(address);
        let header = [family_of(address), bytes.len() as u8 * 8, 0, libc::RT_SCOPE_HOST];
        let header = [header, link.to_ne_bytes()].concat();
        // The preferred and the valid lifetime, followed by two times that the kernel sets.
        let lifetimes = [0, LIFETIME.as_secs() as u32, 0, 0].map(u32::to_ne_bytes).concat();

        let message = Message::new(libc::RTM_NEWADDR, CREATE | REPLACE, &header)
            .bytes(libc::IFA_LOCAL, &bytes)
            .bytes(libc::IFA_ADDRESS, &bytes)
            .bytes(libc::IFA_CACHEINFO, &lifetimes)
            .number(libc::IFA_FLAGS, libc::IFA_F_NODAD | IFA_F_NOPREFIXROUTE)
            .number(IFA_RT_PRIORITY, METRIC);
        self.request(message)
    }

    /// Removes the address, unless somebody else has added it.
    pub fn remove_floating(&mut self, address: IpAddr) -> io::Result<()> {
        let found = self.floating_addresses()?.into_iter().filter(|(_, it)| *it == address);
        self.batch(found.map(|(link, _)| delete_address(link, address.into())).collect(), ABSENT)
    }

    /// Finds an Ethernet interface that has a carrier, and is on the address's subnet.
    pub fn link_on_subnet(&mut self, address: IpAddr) -> io::Result<Option<Link>> {
        let mut routes = self.routes(family_of(address))?;
        routes.retain(|route| is_subnet_of(route, address));
        routes.sort_by_key(|route| std::cmp::Reverse(route.net.prefix_len()));

        for route in routes {
            let request = Message::new(libc::RTM_GETLINK, 0, &link_header(route.link, 0));
            let response = self.0.query(request)?;
            let is_ethernet = response.get(2..4) == Some(&libc::ARPHRD_ETHER.to_ne_bytes()[..]);
            let flags = number(response.get(8..12)).unwrap_or_default();
            if is_ethernet && flags & libc::IFF_LOWER_UP as u32 != 0 {
                return Ok(parse_link(&response));
            }
        }
        Ok(None)
    }
}

fn is_subnet_of(route: &Route, address: IpAddr) -> bool {
    let is_direct = route.kind == libc::RTN_UNICAST && route.via.is_none() && route.link != 0;
    let net = route.net;
    is_direct && net.prefix_len() > 0 && net.network() < address && address < net.broadcast()
}
