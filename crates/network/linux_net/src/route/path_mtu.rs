//! Removes the path MTU that the kernel has learned for an IPv6 address, and would keep for ten
//! minutes.

use std::io;
use std::net::Ipv6Addr;

use super::{RouteSocket, UNROUTED, number, route_header};
use crate::netlink::{Message, attribute};

impl RouteSocket {
    pub fn forget_path_mtu(&mut self, address: Ipv6Addr) -> io::Result<()> {
        let mut header = route_header(libc::AF_INET6 as u8, 128, 0, 0, 0);
        let message = |kind: u16, header: &[u8]| {
            Message::new(kind, 0, header).bytes(libc::RTA_DST, &address.octets())
        };
        let route = match self.0.query(message(libc::RTM_GETROUTE, &header)) {
            Err(error) if UNROUTED.contains(&error.raw_os_error().unwrap_or_default()) => {
                return Ok(());
            }
            route => route?,
        };

        // The kernel keeps what it has learned in a clone of the route.
        let is_clone = number(route.get(8..12)).is_some_and(|it| it & libc::RTM_F_CLONED != 0);
        let table = number(route.get(12..).and_then(|rest| attribute(rest, libc::RTA_TABLE)));
        let Some(table) = table.filter(|_| is_clone) else { return Ok(()) };
        header[8..].copy_from_slice(&libc::RTM_F_CLONED.to_ne_bytes());
        let deletion = message(libc::RTM_DELROUTE, &header).number(libc::RTA_TABLE, table);
        self.batch(vec![deletion], &[libc::ESRCH])
    }
}
