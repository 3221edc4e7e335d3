//! Allocates the addresses of containers on local networks.
//!
//! No two containers share an address. That of a stopped container is reused only if nothing else
//! is free.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use linux_net::devices;
use netplan::{LocalLink, NetworkPlanner, task_mac};
use types::{IpFamily, LocalNetwork};

use super::LocalNetworks;

impl LocalNetworks {
    /// Fills in a link's addresses: the requested ones, those that it already has, or free ones.
    pub(crate) fn assign_addresses(
        &self,
        planner: &NetworkPlanner,
        id: &str,
        network: &LocalNetwork,
        end: &mut LocalLink,
        known: Option<&LocalLink>,
    ) -> io::Result<()> {
        if network.spec.plugins.is_used() {
            return self.assign_from_plugins(id, network, end);
        }
        let mut taken = BTreeSet::new();
        for link in planner.containers().values().flat_map(|container| &container.links) {
            if link.network == Some(network.id) {
                taken.extend(link.v4.map(IpAddr::V4).into_iter().chain(link.v6.map(IpAddr::V6)));
            }
        }
        for family in IpFamily::ALL.into_iter().filter(|family| network.subnet(*family).is_some()) {
            let (requested, kept) = match family {
                IpFamily::V4 => (end.v4.map(IpAddr::V4), known.and_then(|k| k.v4).map(IpAddr::V4)),
                IpFamily::V6 => (end.v6.map(IpAddr::V6), known.and_then(|k| k.v6).map(IpAddr::V6)),
            };
            let address = match (requested, kept) {
                (Some(requested), kept) if kept == Some(requested) => requested,
                (Some(requested), _) if taken.contains(&requested) => {
                    return Err(io::Error::other(format!("Address already in use: {requested}")));
                }
                (Some(requested), _) => requested,
                (None, Some(kept)) if network.is_assignable(kept) => kept,
                (None, _) => {
                    let is_taken = |address| taken.contains(&address);
                    let is_known =
                        |address| is_taken(address) || self.released.contains(network.id, address);
                    let free = network
                        .first_free(family, is_known)
                        .or_else(|| network.first_free(family, is_taken));
                    free.ok_or_else(|| {
                        let name = &network.spec.name;
                        let family = family.name();
                        io::Error::other(format!(
                            "network {name} has no free {family} address left"
                        ))
                    })?
                }
            };
            match address {
                IpAddr::V4(v4) => end.v4 = Some(v4),
                IpAddr::V6(v6) => end.v6 = Some(v6),
            }
        }
        end.hardware = match devices::has_own_macs(network) {
            true => task_mac(end.v4, end.v6),
            false => [0; 6],
        };
        Ok(())
    }

    /// Fills in a link from what the network's plugins have provided.
    pub(crate) fn assign_from_plugins(
        &self,
        id: &str,
        network: &LocalNetwork,
        end: &mut LocalLink,
    ) -> io::Result<()> {
        let name = &network.spec.name;
        let endpoint = self.plugin_endpoints.get(&(id.to_owned(), network.id));
        let missing = || {
            io::Error::other(format!(
                "network {name}: its plugin has no endpoint for the container"
            ))
        };
        let endpoint = endpoint.ok_or_else(missing)?;
        end.v4 = endpoint.v4;
        end.v6 = endpoint.v6;
        let usual = devices::has_own_macs(network).then(|| task_mac(end.v4, end.v6));
        end.hardware = endpoint.mac.or(usual).unwrap_or_default();
        end.options.plugin = endpoint.link.clone().map(Box::new);
        Ok(())
    }
}
