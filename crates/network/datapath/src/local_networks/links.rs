//! Creates and repairs the links between containers and local networks.

use std::io;
use std::os::fd::OwnedFd;

use linux_net::devices::{self, ChildLink};
use linux_net::route::{self, ABSENT, Link};
use netplan::{GATEWAY_MAC, LocalLink};
use types::{LocalNetwork, NetworkDriver};

use super::LocalDevices;
use super::host_devices::bridge_index;
use crate::namespace::attach::delete_pair;
use crate::namespace::container::Interface;
use crate::namespace::handle::NamespaceHandle;
use crate::namespace::inside::FarEnd;
use crate::namespace::veth::{VethEnd, add_pair};

impl LocalDevices<'_> {
    /// Creates a container's link to a local network, unless it exists.
    pub(crate) fn create_local_link(
        &mut self,
        id: &str,
        network: &LocalNetwork,
        (end, interface): (&LocalLink, &Interface),
        (far, far_end): (Option<&Link>, FarEnd),
        inside: &mut NamespaceHandle,
    ) -> io::Result<bool> {
        if let Some(link) = &end.options.plugin {
            return self.adopt_plugin_link(id, (end, link), (far, far_end));
        }
        let near = match end.link.is_empty() {
            true => None,
            false => self.host.index_of(&end.link)?,
        };
        let is_intact = match end.link.is_empty() {
            true => far.is_some_and(|link| link.up || far_end == FarEnd::Users),
            false => near.is_some() && far_end.accepts(far),
        };
        if is_intact {
            return Ok(false);
        }
        delete_pair((&mut self.host, near), (inside, far.map(|link| link.index)))?;
        for link in self.local.released.take_over(end) {
            // Its container is gone, but it responds for the address until it is deleted.
            self.host
                .route
                .batch(vec![route::delete_link(0).text(libc::IFLA_IFNAME, &link)], ABSENT)?;
        }
        let stands_on = self.device_index(network)?;
        let namespace = self.containers.open_one(id)?;
        if network.spec.driver != NetworkDriver::Bridge {
            self.create_child_link(network, (end, interface), stands_on, inside, &namespace)?;
            self.disable_ipv6_unless_needed(end, &namespace)?;
            return Ok(true);
        }
        let mtu = interface.mtu;
        let near = VethEnd { name: &end.link, mac: GATEWAY_MAC, mtu, namespace: None };
        let far =
            VethEnd { name: &interface.name, mac: end.hardware, mtu, namespace: Some(&namespace) };
        self.host.route.request(add_pair(&near, &far))?;
        let Some(port) = self.host.index_of(&end.link)? else {
            return Err(io::Error::other(format!("{} disappeared", end.link)));
        };
        if end.v6.is_none() {
            // A link-local address would be announced to every other container on the bridge.
            inside
                .route
                .request(route::harden_link(0, false).text(libc::IFLA_IFNAME, &interface.name))?;
        }
        self.disable_ipv6_unless_needed(end, &namespace)?;
        self.ignore_routers_on(&end.link)?;
        let alias = self.names.alias_of(id);
        self.host.route.batch(vec![route::harden_link(port, false)], &[])?;
        self.attach_to_bridge(network, port, stands_on)?;
        self.host.route.request(route::configure_link(port, &alias, mtu))?;
        Ok(true)
    }

    /// Returns the index of a network's bridge or parent, and creates it if it is missing.
    fn device_index(&mut self, network: &LocalNetwork) -> io::Result<u32> {
        let name = self.names.local_device(network);
        let mut device = self.host.route.link(&name)?;
        if device.is_none() {
            let host = self.host_links()?;
            self.ensure_local(network, &host)?;
            device = self.host.route.link(&name)?;
        }

        let index = match device {
            Some(device) if network.spec.driver == NetworkDriver::Bridge => bridge_index(&device),
            Some(device) => Ok(device.index),
            None => Err(io::Error::other(format!("interface {name} does not exist"))),
        };
        index.map_err(|error| io::Error::other(format!("network {}: {error}", network.spec.name)))
    }

    /// Creates a container's macvlan or ipvlan link.
    fn create_child_link(
        &mut self,
        network: &LocalNetwork,
        (end, interface): (&LocalLink, &Interface),
        parent: u32,
        inside: &mut NamespaceHandle,
        namespace: &OwnedFd,
    ) -> io::Result<()> {
        let name = self.link_names.generate(self.planner);
        let prefix = &self.names.link_prefix;
        let left = inside.refresh_links()?.into_iter().filter(|l| l.name.starts_with(prefix));
        let left = left.map(|link| route::delete_link(link.index)).collect();
        inside.route.batch(left, ABSENT)?;
        // Kernels up to 6.1 check the name in the requesting namespace, and the host has it too.
        let name = format!("{prefix}{name}");
        let part = ChildLink {
            name: &name,
            parent,
            mac: end.hardware,
            mtu: interface.mtu,
            namespace: Some(namespace),
        };
        self.host.route.request(devices::add_child_link(network, &part))?;
        let Some(index) = inside.index_of(&name)? else {
            return Err(io::Error::other(format!("{name} disappeared")));
        };
        inside.route.request(devices::rename(index, &interface.name))
    }

    fn attach_to_bridge(
        &mut self,
        network: &LocalNetwork,
        port: u32,
        bridge: u32,
    ) -> io::Result<()> {
        self.host.route.request(devices::set_master(port, bridge))?;
        match network.allows_icc() {
            true => Ok(()),
            false => self.host.route.request(devices::isolate(port, true)),
        }
    }

    /// Attaches the containers again after their bridge was recreated.
    pub(super) fn reattach_to_bridge(
        &mut self,
        network: &LocalNetwork,
        links: &[Link],
    ) -> io::Result<usize> {
        if network.spec.driver != NetworkDriver::Bridge {
            return Ok(0);
        }
        let device = self.names.local_device(network);
        let Some(bridge) = self.host.index_of(&device)? else { return Ok(0) };
        let ends: Vec<String> = self
            .planner
            .containers()
            .values()
            .flat_map(|container| &container.links)
            .filter(|end| end.network == Some(network.id))
            .map(|end| end.link.clone())
            .collect();
        let mut count = 0;
        for link in links.iter().filter(|link| link.master != bridge && ends.contains(&link.name)) {
            count += 1;
            self.attach_to_bridge(network, link.index, bridge)?;
        }
        Ok(count)
    }
}
