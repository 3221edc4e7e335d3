//! Deletes the UDP flows that would bypass a published port after it has changed.
//!
//! The kernel translates a flow once, at its first datagram. A client that keeps sending, such as
//! syslog or WireGuard, would otherwise never reach a container that started after it.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use linux_net::conntrack;
use linux_net::netlink::NetlinkSocket;
use linux_net::netns::enter;
use netplan::{LocalContainer, NamespaceId};
use types::{NetworkMapUpdate, PortProtocol};

use crate::drain::TrackedAddresses;
use crate::state::DataPathState;

impl DataPathState {
    /// Call this once the kernel has a change. After a failure, the next call tries again.
    pub(crate) fn flush_flows_of_changed_ports(&mut self) -> io::Result<()> {
        let now = self.planner.forwarded_udp_ports();
        if now == self.udp_ports {
            return Ok(());
        }

        let before = &self.udp_ports;
        let opened = now.iter().filter(|(key, served)| **served && before.get(*key) != Some(&true));
        let opened: BTreeSet<u16> = opened.map(|(key, _)| key.port).collect();
        let closed = before.keys().filter(|key| !now.contains_key(*key));
        let closed: BTreeSet<u16> = closed.map(|key| key.port).collect();

        let mut host: BTreeSet<IpAddr> =
            self.host.route.addresses()?.into_iter().map(|(_, net)| net.addr()).collect();
        host.extend(self.host.route.floating_addresses()?.into_iter().map(|(_, address)| address));
        let mesh = self.mesh_addresses();
        // Whichever program takes a closed port needs its clients too.
        self.delete_flows(NamespaceId::Host, &mesh, &closed)?;
        self.delete_flows(NamespaceId::Host, &host, &opened)?;
        // While a port has no backend, its flows end in the mesh, and those of tasks at the host.
        self.delete_flows(NamespaceId::Mesh, &(&host | &mesh), &opened)?;

        self.udp_ports = now;
        Ok(())
    }

    /// The ports of a container on a bridge may have led through the mesh until now.
    pub(crate) fn flush_flows_for_bridge(&self, container: &LocalContainer) -> io::Result<()> {
        if container.port_link().is_none() {
            return Ok(());
        }
        self.delete_flows(NamespaceId::Host, &self.mesh_addresses(), &udp_ports(container))
    }

    /// Returns the addresses whose flows could keep a published port's clients after the container
    /// has exited. A task that has crashed isn't drained. One that sends while it stops opens an
    /// outbound flow, and its client's datagrams then count as replies.
    pub(crate) fn published_port_flows(&self, id: &str) -> TrackedAddresses {
        let is_published = |container: &LocalContainer| {
            !udp_ports(container).is_empty()
                || self.has_published_udp && self.is_on_ingress(container)
        };
        if !self.planner.containers().get(id).is_some_and(is_published) {
            return TrackedAddresses::new();
        }

        let mut addresses = self.tracked_addresses(id);
        addresses.retain(|scope, _| *scope == NamespaceId::Mesh);
        addresses
    }

    /// Adds the backends that stopped serving while no daemon ran here. `map` must be full.
    pub(crate) fn add_missed_departures(
        &mut self,
        map: &NetworkMapUpdate,
        departed: &mut TrackedAddresses,
    ) {
        for (scope, handle) in &mut self.handles {
            let listed = handle.listed_udp_backends().unwrap_or_default();
            if !listed.is_empty() {
                departed.entry(*scope).or_default().extend(listed);
            }
        }

        let serving = map.endpoints.iter().filter(|part| part.serving);
        let serving = serving.map(|part| (self.scope_of(part.network), part.v4, part.v6));
        // A container with a host port needn't be in the map.
        let links = self.planner.containers().values().filter_map(|container| container.link(None));
        for (scope, v4, v6) in serving.chain(links.map(|end| (NamespaceId::Mesh, end.v4, end.v6))) {
            let Some(addresses) = departed.get_mut(&scope) else { continue };
            for address in v4.map(IpAddr::V4).into_iter().chain(v6.map(IpAddr::V6)) {
                addresses.remove(&address);
            }
        }
    }

    fn mesh_addresses(&self) -> BTreeSet<IpAddr> {
        BTreeSet::from([IpAddr::V4(self.links.mesh_v4()), IpAddr::V6(self.links.mesh_v6())])
    }

    fn delete_flows(
        &self,
        scope: NamespaceId,
        servers: &BTreeSet<IpAddr>,
        ports: &BTreeSet<u16>,
    ) -> io::Result<()> {
        if ports.is_empty() {
            return Ok(());
        }

        let Some(namespace) = self.namespace_of(scope)? else { return Ok(()) };
        enter(&namespace, || {
            let mut socket = NetlinkSocket::open(libc::NETLINK_NETFILTER)?;
            conntrack::delete_udp_flows_on(&mut socket, servers, ports)
        })
    }
}

fn udp_ports(container: &LocalContainer) -> BTreeSet<u16> {
    let udp = container.host_ports.iter().filter(|port| port.protocol == PortProtocol::Udp);
    udp.map(|port| port.published).collect()
}
