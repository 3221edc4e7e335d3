//! Delivers the traffic for a standalone container's published ports to its own address.
//!
//! For a container on a bridge, the host's table does the translation, and only the bridge needs
//! preparing. Traffic through the mesh is translated once more inside the container's namespace, so
//! that it reaches a process that listens only on the address of its host name, as with Docker. The
//! container's own NAT rules run first, and replies still return through the mesh.

use std::io;
use std::os::fd::OwnedFd;

use linux_net::netns::enter;
use linux_net::nft::table::{NftSocket, TableState};
use linux_net::{devices, route, sysctl};
use netplan::{LocalContainer, LocalLink, MARK, RETURN_TABLE, RouteKey, RouteTarget, StateChanges};
use types::PortProtocol;

use crate::firewall::tables::inbound;
use crate::namespace::handle::NamespaceHandle;
use crate::state::DataPathState;

impl DataPathState {
    /// Does nothing for a task, or for a container without published ports.
    pub(crate) fn redirect_inbound(
        &mut self,
        container: &LocalContainer,
        inside: &mut NamespaceHandle,
        namespace: &OwnedFd,
    ) -> io::Result<()> {
        if let Some(end) = container.port_link() {
            return self.prepare_bridge_for_ports(end);
        }
        let has_ports = container.standalone && !container.host_ports.is_empty();
        let Some(mesh) = container.link(None).filter(|_| has_ports) else { return Ok(()) };
        let Some(own) = container.links.iter().find_map(|end| end.v4) else { return Ok(()) };
        let back = RouteTarget::via(&mesh.interface, self.links.gateway_v4());
        let key = RouteKey { table: RETURN_TABLE, net: ipnet::Ipv4Net::default().into() };
        let rule = route::add_rule(route::V4, MARK, u32::MAX, RETURN_TABLE);
        let mut changes = StateChanges::default();
        changes.routes.push((key, back));
        inside.apply_after(vec![rule], &changes)?;

        let has_udp = container.host_ports.iter().any(|port| port.protocol == PortProtocol::Udp);
        enter(namespace, || {
            sysctl::loose_source(&mesh.interface);
            let mut socket = NftSocket::open()?;
            let table = inbound::table(&mesh.interface, own, has_udp);
            match socket.find(&table)? {
                TableState::Matching(_) => Ok(()),
                TableState::Missing | TableState::Different => {
                    socket.install(&table, &[]).map(drop)
                }
            }
        })
    }

    /// Lets the host reach the container from 127.0.0.1, and the container reach its own ports.
    fn prepare_bridge_for_ports(&mut self, end: &LocalLink) -> io::Result<()> {
        let Some(network) = self.local.of_link(end) else { return Ok(()) };
        let bridge = self.names.local_device(&network);
        enter(&self.namespace, || {
            sysctl::route_loopback(&bridge, true);
            Ok(())
        })?;
        match self.host.index_of(&end.link)? {
            Some(port) => self.host.route.request(devices::enable_hairpin(port)),
            None => Ok(()),
        }
    }
}
