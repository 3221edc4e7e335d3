//! Adds and removes local networks and their links, and updates the parts of the data path that
//! depend on them: the plan, the host's table and other firewalls.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use linux_net::route::{self, ABSENT};
use netplan::{BridgePolicy, LocalContainer, LocalLink, NamespaceId};
use types::{ErrorCode, Fault, LocalNetwork, NetworkDriver, NetworkId};

use super::LocalDevices;
use super::host_devices::creation_failed;
use crate::namespace::handle::{NamespaceHandle, Ownership};
use crate::state::DataPathState;

impl DataPathState {
    pub(crate) fn local_devices(&mut self) -> LocalDevices<'_> {
        LocalDevices {
            uplink_mtu: self.uplink_mtu(),
            local: &mut self.local,
            host: &mut self.host,
            link_names: &mut self.link_names,
            names: &self.names,
            namespace: &self.namespace,
            containers: &self.containers,
            planner: &self.planner,
        }
    }

    /// Adds a network and creates its devices. Fails if the kernel does not support it.
    pub(crate) fn create_local(&mut self, network: &LocalNetwork) -> io::Result<Result<(), Fault>> {
        if self.local.get(&network.id) == Some(network) {
            return Ok(Ok(()));
        }

        if let Err(fault) = self.check_ipv6_network(network)? {
            return Ok(Err(fault));
        }

        let mut devices = self.local_devices();
        let host = devices.host_links()?;
        if let Err(fault) = devices.check_local(network, &host.links) {
            return Ok(Err(fault));
        }

        devices.local.networks.insert(network.id, network.clone());
        let created = match devices.ensure_local(network, &host) {
            Ok(_) if network.spec.driver == NetworkDriver::Bridge => self.sync_bridges().map(Ok),
            Ok(_) if network.spec.driver == NetworkDriver::Plugin => Ok(Ok(())),
            Ok(_) => devices.try_child_link(network),
            Err(error) => Err(error),
        };

        let rejected = match created {
            Ok(Ok(())) => return Ok(Ok(())),
            Ok(Err(fault)) => fault,
            Err(error) => creation_failed(network, &error),
        };
        self.local.networks.remove(&network.id);
        self.local_devices().delete_devices(network)?;
        self.sync_bridges()?;
        Ok(Err(rejected))
    }

    /// Sets the node's networks at startup. One that cannot be created now is retried later.
    pub(crate) fn set_local(&mut self, networks: Vec<LocalNetwork>) -> io::Result<()> {
        self.local.networks = networks.into_iter().map(|network| (network.id, network)).collect();
        if self.forwarding.is_first_start {
            self.local_devices().protect_existing_containers();
        }
        self.repair_local_networks();
        self.sync_bridges()?;
        self.host.refresh_links()?;
        let mut result = Ok(());
        for id in self.disconnected_containers() {
            result = result.and(self.repair_container(&id).map(drop));
        }
        result
    }

    /// Removes a network that has no containers, and the devices that were created for it.
    pub(crate) fn remove_local(&mut self, id: NetworkId) -> io::Result<Result<(), Fault>> {
        let Some(network) = self.local.get(&id).cloned() else { return Ok(Ok(())) };
        let on = |end: &LocalLink| end.network == Some(id);
        let users: Vec<String> = self
            .planner
            .containers()
            .iter()
            .filter(|(_, container)| container.links.iter().any(on))
            .map(|(user, container)| {
                let name = container.names.first().unwrap_or(user);
                format!("name:{name:?} id:\"{:.12}\"", types::endpoint_id(user, id))
            })
            .collect();
        if !users.is_empty() {
            let name = &network.spec.name;
            let users = users.join(", ");
            let message = format!(
                "error while removing network: network {name} has active endpoints ({users})"
            );
            return Ok(Err(Fault::new(ErrorCode::Conflict, message)
                .hint("disconnect them first: shoal network disconnect")));
        }
        self.local.networks.remove(&id);
        self.sync_bridges()?;
        self.local_devices().delete_devices(&network)?;
        // Its gateway was an address of the host.
        self.refresh_host_info()?;
        // The links of former containers go away with their namespaces, which can take a while.
        self.remove_stale_links()?;
        Ok(Ok(()))
    }

    /// Updates the bridges in the host's table.
    fn sync_bridges(&mut self) -> io::Result<()> {
        let bridges: BTreeMap<String, BridgePolicy> = self
            .local
            .all()
            .filter(|network| network.spec.driver == NetworkDriver::Bridge)
            .map(|network| (self.names.local_device(network), BridgePolicy::of(network)))
            .collect();
        let named = self.local.is_loaded.then(|| self.named_bridges());
        let changes = self.planner.set_bridges(bridges);
        self.apply_changes(changes, &BTreeSet::new())?;

        // The forwarding filter has rules for each named bridge.
        self.local.is_loaded = true;
        if named != Some(self.named_bridges()) {
            self.repair_scope(NamespaceId::Host)?;
        }

        // The gateways are addresses of the host, too.
        self.refresh_host_info()?;
        self.open_firewalls().map(drop)
    }

    /// Removes links that a running container no longer has.
    pub(crate) fn remove_links(&mut self, id: &str, gone: &[LocalLink]) -> io::Result<()> {
        let kept: Vec<String> = match self.planner.containers().get(id) {
            Some(LocalContainer { links, .. }) => {
                links.iter().map(|end| end.interface.clone()).collect()
            }
            None => return Ok(()),
        };
        self.local_devices().return_plugin_links(id, gone);
        for end in gone.iter().filter(|end| end.options.plugin.is_none()) {
            let is_own = end.network.is_some_and(|network| self.local.contains(&network));
            let scope = end.network.map_or(NamespaceId::Mesh, NamespaceId::Overlay);
            let space = if is_own { Some(&mut self.host) } else { self.handles.get_mut(&scope) };
            if let Some(space) = space.filter(|_| !end.link.is_empty()) {
                if let Some(near) = space.index_of(&end.link)? {
                    space.route.batch(vec![route::delete_link(near)], ABSENT)?;
                }
                continue;
            }
            if kept.contains(&end.interface) || !self.containers.is_mounted(id) {
                continue;
            }
            let interface = end.interface.clone();
            self.containers.enter(id, move || {
                let mut inside = NamespaceHandle::open(Ownership::Container)?;
                match inside.index_of(&interface)? {
                    Some(index) => inside.route.batch(vec![route::delete_link(index)], ABSENT),
                    None => Ok(()),
                }
            })?;
        }
        Ok(())
    }
}
