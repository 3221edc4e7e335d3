//! Plans the links of a standalone container: their addresses and names, and whether it needs one
//! to the mesh.
//!
//! Nothing is changed in the kernel here. Existing links are kept wherever they match the request.

use std::cmp::Reverse;
use std::io;
use std::net::Ipv6Addr;

use linux_net::devices;
use netplan::{LocalContainer, LocalLink, task_mac};
use types::{ErrorCode, Fault, LocalNetwork, NetworkDriver, NetworkId};

use super::{NamespaceReset, StandaloneNetworking};
use crate::local_networks::LocalNetworks;
use crate::namespace::container::free_interface;
use crate::state::DataPathState;

/// Not `ethN`, because those are numbered by the container's networks, as in Docker.
const MESH_INTERFACE: &str = "mesh0";

impl DataPathState {
    pub(super) fn plan_standalone(
        &mut self,
        wanted: &StandaloneNetworking,
    ) -> Result<LocalContainer, Fault> {
        let mut known = self.planner.containers().get(&wanted.id).cloned().unwrap_or_default();
        if wanted.reset != NamespaceReset::Keep {
            // A new run has no open connections, so its ports may take another path.
            known.links.retain(|end| end.network.is_some());
            known.links.iter_mut().for_each(|end| end.options.has_ports = false);
        }
        let mut plan = LocalContainer { standalone: true, ..wanted.container.clone() };
        let name = plan.names.first().unwrap_or(&wanted.id).clone();
        name_interfaces(&mut plan, &known, &self.local)?;
        for end in &mut plan.links {
            self.assign_link(&wanted.id, &name, end, known.link(end.network))?;
        }
        if let Some(network) = plan.links.first().and_then(|end| end.network) {
            let ports = if self.way_out(&plan, &known).is_some() { &wanted.ports[..] } else { &[] };
            plan.host_ports =
                self.plan_ports(ports, &known.host_ports, plan.access.claim).map_err(|reason| {
                    let id = types::endpoint_id(&wanted.id, network);
                    let head = "driver failed programming external connectivity on endpoint";
                    Fault::new(ErrorCode::Internal, format!("{head} {name} ({id}): {reason}"))
                })?;
        }
        self.plan_outbound(&mut plan, &known).map_err(internal)?;
        Ok(plan)
    }

    /// Chooses the link on which published ports arrive. Adds the link to the mesh if no bridge can
    /// take them, or if an overlay network has the default route.
    pub(super) fn plan_outbound(
        &mut self,
        plan: &mut LocalContainer,
        known: &LocalContainer,
    ) -> io::Result<()> {
        let way_out = self.way_out(plan, known);
        plan.outward = way_out.is_some_and(|(_, is_own)| !is_own);
        if way_out.is_none() {
            plan.host_ports.clear();
        }
        let port_network = self.choose_port_network(plan, known);
        for end in &mut plan.links {
            end.options.has_ports = port_network.is_some() && end.network == port_network;
        }
        if plan.outward || (!plan.host_ports.is_empty() && port_network.is_none()) {
            let mesh = self.plan_mesh_link(None, known.link(None), None)?;
            plan.links.push(LocalLink { interface: MESH_INTERFACE.to_owned(), ..mesh });
        }
        Ok(())
    }

    /// Returns the link that a new container's ports would arrive on if it started now, with the
    /// addresses that it would get.
    pub(crate) fn expected_port_link(&self, mut plan: LocalContainer) -> Option<LocalLink> {
        plan.links.retain_mut(|end| {
            self.local.of_link(end).is_some_and(|mut network| {
                // A plugin can't be asked yet, but it picks from the same subnet.
                network.spec.plugins = Default::default();
                self.local.assign_addresses(&self.planner, "", &network, end, None).is_ok()
            })
        });
        let network = self.choose_port_network(&plan, &LocalContainer::default())?;
        plan.link(Some(network)).cloned()
    }

    /// Returns the priority of the network with the default route, and whether it is a local one.
    /// A container that is only on internal networks has none, and publishes no ports.
    fn way_out(&self, plan: &LocalContainer, known: &LocalContainer) -> Option<(i64, bool)> {
        let ways = plan.links.iter().filter_map(|end| {
            let own = self.local.get(&end.network?);
            let is_internal = match own {
                Some(own) => own.spec.internal,
                None => {
                    self.planner.network(end.network?).map_or(!known.outward, |part| part.internal)
                }
            };
            (!is_internal).then_some((end.options.gateway_priority, own.is_some()))
        });
        ways.max()
    }

    /// Returns the bridge network that gets the published ports. A running container's ports stay
    /// on their link as long as it has that link, so that open connections survive.
    fn choose_port_network(
        &self,
        plan: &LocalContainer,
        known: &LocalContainer,
    ) -> Option<NetworkId> {
        let previous = known.port_link().and_then(|end| end.network);
        let is_on_mesh =
            previous.is_none() && known.link(None).is_some() && !known.host_ports.is_empty();
        if plan.host_ports.is_empty() || is_on_mesh {
            return None;
        }
        // netd forwards IPv6 only for ports on all addresses or on ::1, and applies no list.
        let is_single = |address: Ipv6Addr| !address.is_loopback() && !address.is_unspecified();
        let lists = plan.access.rules.iter().filter_map(|rule| rule.audience.restriction());
        let needs_v6 = plan.host_ports.iter().any(|port| port.host.parse().is_ok_and(is_single))
            || plan
                .access
                .rules
                .iter()
                .any(|rule| rule.audience == types::port_access::Audience::Private)
            || lists.flat_map(|list| list.iter()).any(|subnet| subnet.addr().is_ipv6());
        let suitable = plan.links.iter().filter(|end| {
            let is_open_bridge = self.local.of_link(end).is_some_and(|network| {
                network.spec.driver == NetworkDriver::Bridge && !network.spec.internal
            });
            is_open_bridge && end.v4.is_some() && (end.v6.is_some() || !needs_v6)
        });
        let rank =
            |end: &&LocalLink| (end.network != previous, Reverse(end.options.gateway_priority));
        suitable.min_by_key(rank)?.network
    }

    /// Fills in the addresses and the name of Shoal's end.
    fn assign_link(
        &mut self,
        id: &str,
        name: &str,
        end: &mut LocalLink,
        known: Option<&LocalLink>,
    ) -> Result<(), Fault> {
        let requested = end.hardware;
        let own = self.local.of_link(end);
        match &own {
            Some(network) if network.spec.plugins.is_used() => {
                self.local.assign_from_plugins(id, network, end).map_err(internal)?;
            }
            Some(network) => {
                self.check_free(network, end, known)?;
                let last = self.local.released().last_of(network.id, name);
                let is_free = last
                    .addresses()
                    .all(|address| self.address_owner(network.id, address).is_none());
                self.local
                    .assign_addresses(
                        &self.planner,
                        id,
                        network,
                        end,
                        known.or(is_free.then_some(&last)),
                    )
                    .map_err(internal)?;
            }
            None if known.is_some() || self.is_overlay(end.network) => {
                end.hardware = task_mac(end.v4, end.v6);
            }
            None => {
                let message = format!("network {} not found", end.options.network_name);
                return Err(Fault::new(ErrorCode::NotFound, message));
            }
        }
        self.check_ipv6(end).map_err(|text| Fault::new(ErrorCode::FailedPrecondition, text))?;

        if requested != [0; 6] {
            end.hardware = requested;
        }
        end.link = match known.filter(|known| is_same_link(known, end)) {
            Some(known) => known.link.clone(),
            None => self.new_end_name(own.as_ref()),
        };
        Ok(())
    }

    fn is_overlay(&self, network: Option<NetworkId>) -> bool {
        network.and_then(|id| self.planner.network(id)).is_some()
    }

    fn check_free(
        &self,
        network: &LocalNetwork,
        end: &LocalLink,
        known: Option<&LocalLink>,
    ) -> Result<(), Fault> {
        if end.hardware != [0; 6] && !devices::has_own_macs(network) {
            let message = format!(
                "interfaces on network {} share the MAC address of its parent",
                network.spec.name
            );
            return Err(Fault::invalid("--mac-address", message));
        }
        for address in end.addresses() {
            let is_own = known.is_some_and(|known| known.addresses().any(|own| own == address));
            if !is_own
                && (!network.is_assignable(address)
                    || self.address_owner(network.id, address).is_some())
            {
                return Err(Fault::new(ErrorCode::PermissionDenied, "Address already in use"));
            }
        }
        Ok(())
    }
}

/// Gives each link its requested name, its current name, or the first free one, such as `eth0`.
fn name_interfaces(
    plan: &mut LocalContainer,
    known: &LocalContainer,
    networks: &LocalNetworks,
) -> Result<(), Fault> {
    for end in plan.links.iter_mut().filter(|end| end.interface.is_empty()) {
        end.interface =
            known.link(end.network).map(|known| known.interface.clone()).unwrap_or_default();
    }
    for at in 0..plan.links.len() {
        let name = plan.links[at].interface.as_str();
        if name.is_empty() {
            let network = plan.links[at].network.and_then(|id| networks.get(&id));
            plan.links[at].interface =
                free_interface(plan, network.and_then(LocalNetwork::interface_prefix));
        } else if ["lo", MESH_INTERFACE].contains(&name)
            || plan.links[..at].iter().any(|end| end.interface == name)
        {
            let message = format!("the container already has an interface {name}");
            return Err(Fault::new(ErrorCode::Conflict, message));
        }
    }
    Ok(())
}

/// Returns `true` if both are the same in the kernel. Names and priorities may differ.
pub(super) fn is_same_link(a: &LocalLink, b: &LocalLink) -> bool {
    (a.network, &a.interface, a.v4, a.v6, a.hardware)
        == (b.network, &b.interface, b.v4, b.v6, b.hardware)
        && a.options.link_local == b.options.link_local
        && a.options.sysctls == b.options.sysctls
}

fn internal(error: std::io::Error) -> Fault {
    Fault::new(ErrorCode::Internal, base::chain(&error).to_string())
}
