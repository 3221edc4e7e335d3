//! Restores the route that the kernel creates along with an address.
//!
//! If someone deletes that route, adding the address again doesn't bring it back.

use std::io;

use ipnet::IpNet;

use super::{RouteSocket, family_of, octets, route_header};
use crate::netlink::{CREATE, EXCLUSIVE, Message};

/// The kernel's metric for such routes. For IPv4 it is 0.
const IPV6_METRIC: u32 = 256;

/// The route is there, or the link or its address isn't ready for it.
const BENIGN: [i32; 5] = [libc::EEXIST, libc::ENETDOWN, libc::ENODEV, libc::EINVAL, libc::EACCES];

impl RouteSocket {
    /// Adds the route to the prefix of a link's address, and returns `true` if it was missing. This
    /// avoids listing the routes, of which a host may have very many.
    pub fn restore_prefix_route(&mut self, link: u32, address: IpNet) -> io::Result<bool> {
        self.add_prefix_route(libc::RT_TABLE_MAIN, link, address)
    }

    /// Copies that route into the local table, which comes before every routing rule. The copy
    /// disappears with its link.
    pub fn pin_prefix_route(&mut self, link: u32, address: IpNet) -> io::Result<()> {
        self.add_prefix_route(libc::RT_TABLE_LOCAL, link, address).map(drop)
    }

    fn add_prefix_route(&mut self, table: u8, link: u32, address: IpNet) -> io::Result<bool> {
        if address.prefix_len() == address.max_prefix_len() {
            return Ok(false);
        }

        let scope = match address {
            IpNet::V4(_) => libc::RT_SCOPE_LINK,
            IpNet::V6(_) => libc::RT_SCOPE_UNIVERSE,
        };
        let family = family_of(address.addr());
        let length = address.prefix_len();
        let header = route_header(family, length, scope, libc::RTN_UNICAST, libc::RTPROT_KERNEL);
        // Every link has the link-local prefix. The kernel still rejects an identical route.
        let is_shared = matches!(address, IpNet::V6(net) if net.addr().is_unicast_link_local());
        let flags = if is_shared { CREATE } else { CREATE | EXCLUSIVE };
        let message = Message::new(libc::RTM_NEWROUTE, flags, &header)
            .bytes(libc::RTA_DST, &octets(address.network()))
            .number(libc::RTA_TABLE, table.into())
            .number(libc::RTA_OIF, link);
        let message = match address {
            IpNet::V4(_) => message.bytes(libc::RTA_PREFSRC, &octets(address.addr())),
            IpNet::V6(_) => message.number(libc::RTA_PRIORITY, IPV6_METRIC),
        };

        match self.request(message) {
            Ok(()) => Ok(true),
            Err(error) if error.raw_os_error().is_some_and(|it| BENIGN.contains(&it)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
