//! Delivers the traffic for a standalone container's published ports to its own address.
//!
//! For a container on a bridge, the host's table does the translation, and only the bridge needs
//! preparing. Traffic through the mesh is translated once more inside the container's namespace, so
//! that it reaches a process that listens only on the address of its host name, as with Docker. The
//! container's own NAT rules run first, and replies still return through the mesh.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use linux_net::netns::{enter, is_in_user_namespace};
use linux_net::nft::table::{NftSocket, TableState};
use linux_net::{connection_limits, devices, route, sysctl};
use netplan::{LocalContainer, LocalLink, MARK, RETURN_TABLE, RouteKey, RouteTarget, StateChanges};
use types::PortProtocol;

use crate::firewall::tables::inbound::{InboundTable, OVERFLOWS};
use crate::namespace::handle::NamespaceHandle;
use crate::state::DataPathState;

/// How long a full set is reported after its last overflow.
const OVERFLOW_NOTICE: Duration = Duration::from_secs(60);

/// Whether a container's set of UDP clients is full, as of its last audit.
#[derive(Debug)]
pub(crate) struct ClientSetUsage {
    overflows: u64,
    overflowed_at: Option<Instant>,
}

impl ClientSetUsage {
    fn record(&mut self, overflows: u64) {
        self.overflowed_at.take_if(|at| at.elapsed() >= OVERFLOW_NOTICE);
        if std::mem::replace(&mut self.overflows, overflows) < overflows {
            self.overflowed_at = Some(Instant::now());
        }
    }
}

impl DataPathState {
    /// Does nothing for a task, or for a container without published ports.
    pub(crate) fn redirect_inbound(
        &mut self,
        id: &str,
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
        // In a user namespace, nftables may not write to a packet's header.
        let has_clients = has_udp && !is_in_user_namespace();
        let has_timeouts = self.kernel.timeouts;
        let overflows = enter(namespace, || {
            sysctl::loose_source(&mesh.interface);
            let clients = has_clients.then(connection_limits::client_set);
            let table = InboundTable { mesh: &mesh.interface, own, clients, has_timeouts }.table();

            let mut socket = NftSocket::open()?;
            let counts = if has_clients { socket.counts(&table)? } else { BTreeMap::new() };
            if !matches!(socket.find(&table)?, TableState::Matching(_)) {
                socket.install(&table, &[])?;
            }
            Ok(counts.get(OVERFLOWS).copied().unwrap_or_default())
        })?;

        let first = ClientSetUsage { overflows, overflowed_at: None };
        self.client_sets.entry(id.to_owned()).or_insert(first).record(overflows);
        Ok(())
    }

    /// Describes the containers that have recently had more UDP clients than they can reply to.
    pub(crate) fn full_client_sets(&self) -> Vec<String> {
        let full = self.client_sets.iter().filter(|(_, usage)| usage.overflowed_at.is_some());
        let describe = |(id, _): (&String, _)| {
            let name = self.planner.containers().get(id)?.names.first().unwrap_or(id);
            Some(format!(
                "the table of UDP clients of container {name} is full, so new clients get no \
                 reply: raise net.netfilter.nf_conntrack_max above {}",
                connection_limits::client_set().elements_max
            ))
        };
        full.filter_map(describe).collect()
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
