//! Keeps IPv6 router advertisements from configuring the host or a container that has only IPv4.
//!
//! Any container can send them, because it has `CAP_NET_RAW`. New links are protected before they
//! come up, and the links of an older release when the daemon starts.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use linux_net::netns::enter;
use linux_net::route::{self, ABSENT, RouteSocket, V6};
use linux_net::sysctl;
use netplan::LocalLink;

use super::LocalDevices;

impl LocalDevices<'_> {
    /// Makes the host ignore advertisements and redirects on a link that Shoal has created.
    pub(crate) fn ignore_routers_on(&self, link: &str) -> io::Result<()> {
        enter(self.namespace, || {
            sysctl::ignore_routers(link);
            Ok(())
        })
    }

    /// Protects the links that already exist, and removes the routes that were advertised on them.
    pub(crate) fn protect_existing_links(&mut self) -> io::Result<()> {
        let mut links = self.host.refresh_links()?;
        links.retain(|link| {
            link.alias == self.names.alias || link.name.starts_with(&self.names.link_prefix)
        });
        links.iter().try_for_each(|link| self.ignore_routers_on(&link.name))?;

        let mut routes = self.host.route.routes(V6)?;
        routes.retain(|route| {
            route.protocol == ADVERTISED && links.iter().any(|link| link.index == route.link)
        });
        let removals = routes.iter().map(|route| {
            route::delete_route(route.table, route.net).number(libc::RTA_OIF, route.link)
        });
        self.host.route.batch(removals.collect(), ABSENT)
    }

    /// The user's sysctls are set later, so they can turn it on again.
    pub(super) fn disable_ipv6_unless_needed(
        &self,
        end: &LocalLink,
        container: &OwnedFd,
    ) -> io::Result<()> {
        if !self.is_ipv4_only(end) {
            return Ok(());
        }
        enter(container, || {
            sysctl::disable_ipv6(&end.interface);
            Ok(())
        })
    }

    /// Returns `true` for a link to a local network on which the container has no IPv6 address.
    fn is_ipv4_only(&self, end: &LocalLink) -> bool {
        end.network.is_some_and(|network| self.local.contains(&network))
            && end.options.plugin.is_none()
            && end.v6.is_none()
            && !end.options.link_local.iter().any(IpAddr::is_ipv6)
    }

    /// Turns IPv6 off on the IPv4-only links that an older release has created.
    pub(super) fn protect_existing_containers(&self) {
        for (id, container) in self.planner.containers() {
            let ends = container.links.iter().filter(|end| self.is_ipv4_only(end));
            for end in ends.filter(|end| end.options.sysctls.is_empty()) {
                let disabled = self.containers.enter(id, || disable_unused_ipv6(&end.interface));
                if let Err(error) = disabled {
                    tracing::warn!(container.id = id, %error, "cannot turn off IPv6");
                }
            }
        }
    }
}

/// A container that has a routable address may be serving on it, and keeps it until it restarts.
fn disable_unused_ipv6(interface: &str) -> io::Result<()> {
    let mut socket = RouteSocket::open()?;
    let index = socket.index_of(interface)?;
    let is_used = socket.addresses()?.into_iter().any(|(link, net)| {
        Some(link) == index && matches!(net.addr(), IpAddr::V6(v6) if !v6.is_unicast_link_local())
    });
    if !is_used {
        sysctl::disable_ipv6(interface);
    }
    Ok(())
}

/// `RTPROT_RA`.
const ADVERTISED: u8 = 9;
