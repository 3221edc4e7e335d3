//! Allocates the addresses of containers on local networks.
//!
//! No two containers share an address. That of a stopped container is reused only if nothing else
//! is free.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use netplan::{LocalLink, task_hardware};
use types::{Family, LocalNetwork};

use crate::kernel::devices;
use crate::node::Node;

impl Node {
    /// Fills in a link's addresses: the requested ones, those that it already has, or free ones.
    pub(crate) fn place_locally(
        &self,
        network: &LocalNetwork,
        end: &mut LocalLink,
        known: Option<&LocalLink>,
    ) -> io::Result<()> {
        let mut taken = BTreeSet::new();
        for link in self.planner.containers().values().flat_map(|container| &container.links) {
            if link.network == Some(network.id) {
                taken.extend(link.v4.map(IpAddr::V4).into_iter().chain(link.v6.map(IpAddr::V6)));
            }
        }
        for family in Family::ALL.into_iter().filter(|family| network.subnet(*family).is_some()) {
            let (asked, kept) = match family {
                Family::V4 => (end.v4.map(IpAddr::V4), known.and_then(|k| k.v4).map(IpAddr::V4)),
                Family::V6 => (end.v6.map(IpAddr::V6), known.and_then(|k| k.v6).map(IpAddr::V6)),
            };
            let address = match (asked, kept) {
                (Some(asked), kept) if kept == Some(asked) => asked,
                (Some(asked), _) if taken.contains(&asked) => {
                    return Err(io::Error::other(format!("Address already in use: {asked}")));
                }
                (Some(asked), _) => asked,
                (None, Some(kept)) if network.may_hold(kept) => kept,
                (None, _) => {
                    let is_taken = |address| taken.contains(&address);
                    let is_known =
                        |address| is_taken(address) || self.departed.had(network.id, address);
                    let free =
                        network.free(family, is_known).or_else(|| network.free(family, is_taken));
                    free.ok_or_else(|| {
                        let (name, family) = (&network.spec.name, family.name());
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
        end.hardware = match devices::has_own_hardware(network) {
            true => task_hardware(end.v4, end.v6),
            false => [0; 6],
        };
        Ok(())
    }
}
