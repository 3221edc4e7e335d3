//! Lists the ports that a node publishes, each with its owner and audience, and leaves out the
//! addresses on which a host program has had the port.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use types::port_access::{Audience, PortAccess, PortClaim, address_of_host};
use types::web::{HTTP_PORT, HTTPS_PORT};
use types::{PortBinding, PortProtocol, ServicePart};

use crate::mesh::{bindings_of, is_mesh, is_routable};
use crate::planner::{LocalContainer, LocalLink, NamespaceChanges, NetworkPlanner};

/// The addresses on which host programs have had each port. An unspecified one stands for all.
pub type YieldedPorts = BTreeMap<(PortProtocol, u16), BTreeSet<IpAddr>>;

/// One port of a service or a container.
#[derive(Clone, Copy, Debug)]
pub struct Publication<'a> {
    pub owner: PortOwner<'a>,
    pub protocol: PortProtocol,
    pub published: u16,
    pub(crate) target: u16,
    /// An address, an interface, or empty for all addresses.
    pub host: &'a str,
    pub(crate) access: &'a PortAccess,
    /// `None` for a port of the routing mesh.
    pub(crate) container: Option<&'a LocalContainer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortOwner<'a> {
    Service(&'a str),
    Container(&'a str),
}

impl fmt::Display for PortOwner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => write!(f, "service {name}"),
            Self::Container(name) => write!(f, "container {name}"),
        }
    }
}

impl<'a> Publication<'a> {
    #[must_use]
    pub fn audience(&self) -> &'a Audience {
        self.access.audience(self.protocol, self.published, self.target)
    }

    /// Returns the port that its packets have when the host forwards them.
    #[must_use]
    pub fn forwarded_port(&self) -> u16 {
        if self.bridge().is_some() { self.target } else { self.published }
    }

    /// Returns the link that the host forwards it to, unless it goes through the mesh.
    #[must_use]
    pub fn bridge(&self) -> Option<&'a LocalLink> {
        self.container?.port_link()
    }
}

impl LocalContainer {
    pub(crate) fn owner(&self) -> PortOwner<'_> {
        let name = self.names.first().map_or("", String::as_str);
        match self.standalone {
            true => PortOwner::Container(name),
            // The name of a task's container is SERVICE.SLOT.ID.
            false => PortOwner::Service(name.rsplitn(3, '.').last().unwrap_or(name)),
        }
    }
}

impl NetworkPlanner {
    /// Lists the ports of the mesh, and then those of the containers.
    pub fn publications(&self) -> impl Iterator<Item = Publication<'_>> {
        let mesh = self.ingress_services().flat_map(|service| {
            service.ports.iter().filter(|port| is_mesh(port)).map(|port| Publication {
                owner: PortOwner::Service(&service.name),
                protocol: port.protocol,
                published: port.published,
                target: port.target,
                host: &port.host,
                access: &service.access,
                container: None,
            })
        });
        mesh.chain(self.containers.values().flat_map(|container| {
            container.host_ports.iter().map(move |port| Publication {
                owner: container.owner(),
                protocol: port.protocol,
                published: port.published,
                target: port.target,
                host: &port.host,
                access: &container.access,
                container: Some(container),
            })
        }))
    }

    fn ingress_services(&self) -> impl Iterator<Item = &ServicePart> {
        self.ingress.iter().flat_map(|table| table.services.values())
    }

    /// Returns the latest claim to a port. A service with a route claims the proxy's ports.
    #[must_use]
    pub fn claim_to(&self, (protocol, port): (PortProtocol, u16)) -> PortClaim {
        let owners =
            self.publications().filter(|it| (it.protocol, it.published) == (protocol, port));
        let is_proxys = protocol == PortProtocol::Tcp && [HTTP_PORT, HTTPS_PORT].contains(&port);
        let has_route = |it: &&ServicePart| is_proxys && !it.ports.iter().all(is_mesh);
        let sites = self.ingress_services().filter(has_route);
        let sites = sites.map(|it| PortClaim { waits: false, ..it.access.claim });
        owners.map(|it| it.access.claim).chain(sites).max().unwrap_or_default()
    }

    /// Returns the bindings that a port on `host` asks for.
    #[must_use]
    pub fn requested_bindings(
        &self,
        protocol: PortProtocol,
        port: u16,
        host: &str,
    ) -> Vec<PortBinding> {
        bindings_of(protocol, port, host, &self.node_addresses)
    }

    /// Returns what host programs leave of those. For example, if one has had 127.0.0.53:53, port
    /// 53 of all addresses becomes that port of each of the node's other addresses.
    pub(crate) fn remaining_bindings(&self, port: &Publication<'_>) -> Vec<PortBinding> {
        let requested = self.requested_bindings(port.protocol, port.published, port.host);
        let Some(yielded) = self.yielded.get(&(port.protocol, port.published)) else {
            return requested;
        };
        if yielded.iter().any(IpAddr::is_unspecified) {
            return Vec::new();
        }

        let own = self.node_addresses.values().flatten().chain(&self.floating_addresses);
        let own = own.copied().filter(|it| is_routable(*it) || it.is_ipv4());
        let own = Vec::from_iter(own.filter(|it| serves_family(port.host, *it)));
        let addresses = requested.iter().flat_map(|it| it.address.map_or(own.clone(), |a| vec![a]));
        let binding = |address| PortBinding { address: Some(address), ..requested[0] };
        addresses.filter(|address| !yielded.contains(address)).map(binding).collect()
    }

    /// Returns the requested bindings that a host program keeps other hosts from reaching.
    pub fn yielded_bindings(&self) -> impl Iterator<Item = &PortBinding> {
        self.requested.iter().filter(|binding| {
            let mut all = self.yielded.get(&(binding.protocol, binding.port)).into_iter().flatten();
            all.any(|it| {
                it.is_unspecified() || binding.address.map_or(!it.is_loopback(), |own| own == *it)
            })
        })
    }

    pub fn set_yielded(&mut self, yielded: YieldedPorts) -> NamespaceChanges {
        self.yielded = yielded;
        self.replan_ports()
    }

    /// Changes who may connect to a container's ports.
    pub fn set_port_access(&mut self, id: &str, access: PortAccess) -> NamespaceChanges {
        if let Some(container) = self.containers.get_mut(id) {
            container.access = access;
        }
        self.replan_ports()
    }

    pub(crate) fn replan_ports(&mut self) -> NamespaceChanges {
        let mut all = NamespaceChanges::new();
        self.update_ports(&mut all);
        self.finalize(all)
    }
}

/// `0.0.0.0` means all IPv4 addresses and `::` all IPv6 addresses, as in Docker.
#[must_use]
pub fn serves_family(host: &str, address: IpAddr) -> bool {
    address_of_host(host).is_none_or(|own| own.is_ipv4() == address.is_ipv4())
}
