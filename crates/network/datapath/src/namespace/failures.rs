//! Keeps a network whose VXLAN device can't be created from stopping the node's other networks.
//!
//! Its namespace follows the rest of the plan, and every comparison tries the device again. Until
//! that works, the node reports the cause and attaches no new container to the network.

use std::io;

use linux_net::route;
use netplan::{NamespaceId, link};
use types::{NetworkId, NetworkPart};

use crate::state::DataPathState;

impl DataPathState {
    /// Records the result of setting up a network's devices.
    pub(super) fn record_devices(
        &mut self,
        scope: NamespaceId,
        part: &NetworkPart,
        result: io::Result<()>,
    ) -> io::Result<()> {
        let Err(error) = result else {
            self.failed_networks.remove(&part.id);
            return Ok(());
        };

        let message = describe(part, self.vxlan_port().unwrap_or_default(), &error);
        if self.failed_networks.insert(part.id, message.clone()).as_ref() != Some(&message) {
            tracing::warn!("{message}");
        }

        // Routes to a missing link are left out, but the kernel rejects those to one that is down.
        let Some(handle) = self.handles.get_mut(&scope) else { return Ok(()) };
        let mut down = handle.refresh_links()?;
        down.retain(|it| !it.up && [link::VXLAN, link::FAR_VXLAN].contains(&it.name.as_str()));
        let deletions = down.iter().map(|it| route::delete_link(it.index)).collect();
        handle.route.batch(deletions, route::ABSENT)?;
        handle.refresh_links().map(drop)
    }

    /// Fails if the container would be added to a network that has no VXLAN device.
    pub(crate) fn check_networks(
        &self,
        id: &str,
        networks: impl Iterator<Item = NetworkId>,
    ) -> io::Result<()> {
        let known = self.planner.containers().get(id);
        for network in networks {
            let Some(message) = self.failed_networks.get(&network) else { continue };
            let scope = self.scope_of(network);
            let key = (scope != NamespaceId::Mesh).then_some(network);

            let is_attached = known.is_some_and(|known| known.link(key).is_some());
            let has_device =
                self.handles.get(&scope).is_some_and(|it| it.links().contains_key(link::VXLAN));
            if !is_attached && !has_device {
                return Err(io::Error::other(message.clone()));
            }
        }
        Ok(())
    }

    /// Returns the failures of the networks that the node is still on.
    pub(crate) fn network_failures(&mut self) -> Vec<String> {
        let planner = &self.planner;
        self.failed_networks.retain(|id, _| {
            planner.network(*id).is_some() || planner.ingress().is_some_and(|it| it.id == *id)
        });
        self.failed_networks.values().cloned().collect()
    }
}

fn describe(part: &NetworkPart, port: u16, error: &io::Error) -> String {
    let cause = match error.kind() {
        io::ErrorKind::AlreadyExists => {
            format!("another VXLAN device on this host uses its ID {}", part.vni)
        }
        io::ErrorKind::AddrInUse => format!("another program on this host uses UDP port {port}"),
        _ => format!("VXLAN device {}: {error}", part.vni),
    };
    format!("cannot set up network {}: {cause}", part.name)
}
