//! The rtnetlink requests that depend on whether the kernel has IPv6.

use std::io;

use super::{RouteSocket, V6, link_header};
use crate::netlink::{Message, Response};
use crate::sysctl::kernel_has_ipv6;

impl RouteSocket {
    /// A kernel without IPv6 rejects a request for its rules, and responds to one for its routes
    /// with the routes of all other families.
    pub(crate) fn dump_family(
        &mut self,
        family: u8,
        message: Message,
    ) -> io::Result<Vec<Response>> {
        if family == V6 && !kernel_has_ipv6() {
            return Ok(Vec::new());
        }
        self.dump(message)
    }
}

/// Turns off automatic IPv6 addresses, and sets reverse path filtering.
pub fn harden_link(link: u32, strict_source: bool) -> Message {
    let message = Message::new(libc::RTM_NEWLINK, 0, &link_header(link, 0));
    message.nested(libc::IFLA_AF_SPEC, |mut families| {
        if kernel_has_ipv6() {
            families = families.nested(libc::AF_INET6 as u16, |v6| {
                v6.bytes(INET6_ADDR_GEN_MODE, &[GENERATE_NONE])
            });
        }
        families.nested(libc::AF_INET as u16, |v4| {
            v4.nested(INET_CONF, |conf| conf.number(CONF_RP_FILTER, strict_source.into()))
        })
    })
}

const INET6_ADDR_GEN_MODE: u16 = 8;
const GENERATE_NONE: u8 = 1;
const INET_CONF: u16 = 1;
const CONF_RP_FILTER: u16 = 8;
