//! Describes this node's underlay to the managers: the MTU of its data path address, and the
//! networks that the host has routes to.
//!
//! Shoal's own links and routes are left out.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use linux_net::route::{V4, V6};
use types::limits::REPORTED_ROUTES_MAX;

use crate::state::DataPathState;

impl DataPathState {
    pub(crate) fn survey(&mut self, address: Option<IpAddr>) -> io::Result<types::DataPath> {
        let addresses = self.host.route.addresses()?;
        let own = |(_, net): &&(u32, IpNet)| Some(net.addr()) == address;
        let link = addresses.iter().find(own).map(|(link, _)| *link);
        let links = self.host.route.links()?;
        let mtu = links.iter().find(|item| Some(item.index) == link).map_or(0, |item| item.mtu);
        let gateway =
            links.iter().find(|item| item.name == self.names.gateway).map(|item| item.index);
        let mut routes: Vec<IpNet> = Vec::new();
        for family in [V4, V6] {
            let all = self.host.route.routes(family)?.into_iter();
            let others =
                all.filter(|route| Some(route.link) != gateway && route.kind == libc::RTN_UNICAST);
            routes.extend(others.map(|route| route.net).filter(|net| is_specific(*net)));
        }
        routes.sort_unstable();
        routes.dedup();
        routes.truncate(REPORTED_ROUTES_MAX);
        let encryption = self.survey_encryption(link)?;
        Ok(types::DataPath { address, mtu, routes, encryption, ..Default::default() })
    }
}

/// Returns `false` for a default route and for link-local routes.
fn is_specific(net: IpNet) -> bool {
    let link_local = match net.addr() {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_multicast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.is_multicast(),
    };
    net.prefix_len() > 0 && !link_local && !net.addr().is_loopback()
}
