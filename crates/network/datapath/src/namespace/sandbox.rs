//! Creates, adopts and removes the namespaces of overlay networks and of the mesh, with their links
//! and tables.
//!
//! A VXLAN device lives in its sandbox, but sends and receives in the host's namespace. For an
//! encrypted network, and towards other sites, it does so only in the tunnel's namespace.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use linux_net::netlink::Message;
use linux_net::netns::{enter, is_in_user_namespace};
use linux_net::route::{self, TargetDevice, Vxlan};
use linux_net::source_rule::{RulePriority, SourceRule, add_source_rule};
use linux_net::sysctl;
use netplan::{
    FAR_MARK, FAR_RETURN_TABLE, HOST_MAC, HOST_MARK, HOST_TABLE, MARK, MARK_MASK, MESH_MAC,
    NamespaceId, RETURN_TABLE, far_mac, link, node_mac, set, tunnel_v4,
};
use types::site::FAR_MTU;
use types::{NetworkId, NetworkPart};

use crate::firewall::tables::host::HostTable;
use crate::firewall::tables::{self, OWN_TABLE, guard};
use crate::firewall::{egress, user_namespace};
use crate::namespace::handle::{NamespaceHandle, Ownership};
use crate::namespace::veth::{self, VethEnd, add_pair};
use crate::state::{DataPathState, MESH, TUNNEL};

impl DataPathState {
    /// Creates a namespace, its links and its list of tables, unless they exist.
    pub(crate) fn ensure(&mut self, scope: NamespaceId) -> io::Result<()> {
        match scope {
            NamespaceId::Tunnel => self.ensure_tunnel(),
            NamespaceId::Host => self.ensure_host(),
            NamespaceId::Mesh => self.ensure_mesh(),
            NamespaceId::Overlay(id) => {
                let Some(part) = self.planner.network(id).cloned() else { return Ok(()) };
                let known = self.handles.contains_key(&scope);
                self.ensure_handle(scope)?;
                self.set_overlay_table(id, &part, known)?;
                self.ensure_devices(scope, &part)?;
                self.ensure_responder(scope)
            }
        }
    }

    /// A namespace in which an earlier daemon balanced keeps doing so, because connections to a
    /// virtual IP may still be open.
    fn set_overlay_table(
        &mut self,
        id: NetworkId,
        part: &NetworkPart,
        known: bool,
    ) -> io::Result<()> {
        let Some(handle) = self.handles.get_mut(&NamespaceId::Overlay(id)) else { return Ok(()) };
        if !known && handle.has_set(OWN_TABLE, set::CLASS)? {
            self.planner.keep_balanced(id);
        }
        if !self.planner.is_balanced(id) {
            handle.set_tables("plain".to_owned(), || vec![tables::overlay::plain()]);
            return Ok(());
        }
        let gateways: Vec<IpAddr> = part.subnets.iter().map(|(_, g)| *g).collect();
        handle.set_tables(format!("{gateways:?}"), || vec![tables::overlay::balancing(&gateways)]);
        Ok(())
    }

    fn ensure_host(&mut self) -> io::Result<()> {
        self.ensure_mesh_link()?;
        self.claim_forwarding()?;

        let table = HostTable {
            name: &self.names.table,
            gateway: &self.names.gateway,
            link_prefix: &self.names.link_prefix,
            links: self.links,
            vxlan_port: self.vxlan_port(),
            has_timeouts: self.kernel.timeouts,
        };
        let forwarding = self.forwarding_table();
        // An earlier daemon's filter stays until this one knows which bridges to admit.
        let is_self_contained = self.local.is_loaded() || self.forwarding.is_first_start;
        let sources = &self.host_info.routed_sources;
        let inputs = format!("{table:?} {forwarding:?} {is_self_contained} {sources:?}");
        self.host.set_tables(inputs, || {
            let filter = forwarding.map(|it| it.table());
            let filter = filter.map(|it| if is_self_contained { it.self_contained() } else { it });
            [table.table(), guard::host_table(&self.names, sources)]
                .into_iter()
                .chain(filter)
                .collect()
        });

        let gateway = self.names.gateway.clone();
        // The administrator can turn IPv6 off and on at any time.
        self.host.has_ipv6 = enter(&self.namespace, move || {
            sysctl::gateway(&gateway);
            sysctl::accept_own_addresses(&gateway, !sources.is_empty());
            Ok(sysctl::has_ipv6(&gateway))
        })?;
        Ok(())
    }

    fn ensure_mesh(&mut self) -> io::Result<()> {
        self.ensure_handle(NamespaceId::Mesh)?;
        self.ensure_mesh_link()?;
        let gateways = [self.links.gateway_v4().into(), self.links.gateway_v6().into()];
        let ingress = self.planner.ingress().cloned();
        let port = self.vxlan_port();
        if let Some(part) = &ingress {
            self.ensure_devices(NamespaceId::Mesh, part)?;
            self.ensure_responder(NamespaceId::Mesh)?;
        }
        let has_hook = self.kernel.egress_hook;
        let has_far = self.planner.has_far_peers();
        let Some(handle) = self.handles.get_mut(&NamespaceId::Mesh) else { return Ok(()) };
        let mut returns = vec![(link::VXLAN, MARK, RETURN_TABLE)];
        returns.extend(has_far.then_some((link::FAR_VXLAN, FAR_MARK, FAR_RETURN_TABLE)));
        // A hook belongs to its device, and is removed with it.
        let mut devices = Vec::new();
        for (name, mark, _) in returns.iter().filter(|_| !is_in_user_namespace()) {
            devices.extend(handle.index(name)?.map(|index| (*name, *mark, index)));
        }
        let hooked = if has_hook { &devices[..] } else { &[] };
        handle.set_tables(format!("{gateways:?} {port:?} {hooked:?} {has_far}"), || {
            let mut all =
                vec![tables::mesh::table(&gateways, port, has_far), guard::mesh_table(self.links)];
            let hooks = hooked.iter().map(|(name, mark, _)| (*name, *mark));
            all.extend((!hooked.is_empty()).then(|| tables::mesh::return_table(hooks)));
            all.extend(is_in_user_namespace().then(user_namespace::unmark_table));
            all
        });
        // Everything else works without it, and its absence was logged at startup.
        for (_, mark, device) in devices.into_iter().filter(|_| !has_hook) {
            if let Err(error) = egress::ensure(handle, device, mark) {
                tracing::debug!(%error, "cannot set up the return path to clients on other nodes");
            }
        }

        returns.push((link::UP, HOST_MARK, HOST_TABLE));
        let v6 = handle.has_ipv6.then(|| IpAddr::V6(self.links.mesh_v6()));
        for source in std::iter::once(self.links.mesh_v4().into()).chain(v6) {
            let family = route::family_of(source);
            let mut rules: Vec<Message> = returns
                .iter()
                .map(|(_, mark, table)| route::add_rule(family, *mark, MARK_MASK, *table))
                .collect();
            // The mesh's own resets and ICMP errors have no mark.
            let own = SourceRule { source, table: HOST_TABLE, order: RulePriority::Before };
            rules.push(add_source_rule(&own));
            handle.route.batch(rules, route::PRESENT)?;
        }
        Ok(())
    }

    pub(crate) fn sandbox_name(scope: NamespaceId) -> String {
        match scope {
            NamespaceId::Overlay(id) => id.to_string(),
            NamespaceId::Tunnel => TUNNEL.to_owned(),
            NamespaceId::Mesh | NamespaceId::Host => MESH.to_owned(),
        }
    }

    pub(crate) fn sandbox_exists(&self, scope: NamespaceId) -> bool {
        self.sandboxes.is_mounted(&Self::sandbox_name(scope))
    }

    pub(crate) fn ensure_handle(&mut self, scope: NamespaceId) -> io::Result<()> {
        let name = Self::sandbox_name(scope);
        let switches = if scope == NamespaceId::Tunnel { sysctl::tunnel } else { sysctl::router };
        if !self.sandboxes.is_mounted(&name) {
            self.handles.remove(&scope);
            let handle = self.sandboxes.create(&name, move || {
                switches();
                let mut handle = NamespaceHandle::open(Ownership::Own)?;
                if let Some(loopback) = handle.index(link::LOOPBACK)? {
                    handle.route.request(route::set_up(loopback))?;
                }
                Ok(handle)
            })?;
            self.handles.insert(scope, handle);
        } else if !self.handles.contains_key(&scope) {
            let handle = self.sandboxes.enter(&name, move || {
                switches();
                NamespaceHandle::open(Ownership::Own)
            })?;
            self.handles.insert(scope, handle);
        }
        Ok(())
    }

    fn ensure_devices(&mut self, scope: NamespaceId, part: &NetworkPart) -> io::Result<()> {
        let result = self.try_ensure_devices(scope, part);
        self.record_devices(scope, part, result)
    }

    fn try_ensure_devices(&mut self, scope: NamespaceId, part: &NetworkPart) -> io::Result<()> {
        self.ensure_vxlan(scope, part, link::VXLAN)?;
        if self.planner.has_far_peers() && !part.encrypted {
            let far = NetworkPart { encrypted: true, mtu: part.mtu.min(FAR_MTU), ..part.clone() };
            return self.ensure_vxlan(scope, &far, link::FAR_VXLAN);
        }
        let has_map = self.has_network_map();
        let Some(handle) = self.handles.get_mut(&scope).filter(|_| has_map) else { return Ok(()) };
        let Some(index) = handle.links().get(link::FAR_VXLAN).copied() else { return Ok(()) };
        handle.route.batch(vec![route::delete_link(index)], route::ABSENT)?;
        handle.invalidate();
        handle.refresh_links().map(drop)
    }

    /// Ensures a network's VXLAN device, and recreates one that differs. That includes one whose
    /// underlay is in the wrong namespace: this alone guarantees that an encrypted network can only
    /// use the tunnel.
    fn ensure_vxlan(
        &mut self,
        scope: NamespaceId,
        part: &NetworkPart,
        name: &str,
    ) -> io::Result<()> {
        let Some(own) = self.planner.own() else { return Ok(()) };
        let number = own.number;
        let port = own.data_path_port;
        let placed = self.host_info.address.map(|current| own.address.unwrap_or(current));
        let local = if part.encrypted { Some(tunnel_v4(number).into()) } else { placed };
        let Some(local) = local else { return Ok(()) };
        let hardware = if name == link::VXLAN { node_mac(number) } else { far_mac(number) };
        let mtu = netplan::device_mtu(part.mtu);
        let wanted = Vxlan { vni: part.vni, port, local: Some(local) };
        let underlay = if part.encrypted {
            self.ensure_handle(NamespaceId::Tunnel)?;
            self.sandboxes.open_one(TUNNEL)?
        } else {
            self.namespace.try_clone()?
        };
        let Some(handle) = self.handles.get_mut(&scope) else { return Ok(()) };
        let there = handle.refresh_links()?.into_iter().find(|link| link.name == name);
        if let Some(link) = there {
            let underlay = handle.route.namespace_id(&underlay)?;
            if (link.vxlan, link.mac) == (Some(wanted), hardware)
                && underlay.is_some()
                && link.underlay == underlay
            {
                if !link.up || link.mtu != mtu {
                    handle.route.request(route::configure_link(link.index, &part.name, mtu))?;
                }
                return Ok(());
            }
            handle.route.batch(vec![route::delete_link(link.index)], route::ABSENT)?;
        }
        let namespace = self.sandboxes.open_one(&Self::sandbox_name(scope))?;
        let device = TargetDevice { name, mtu, namespace: &namespace };
        self.create_vxlan(part, || route::add_vxlan(&device, &wanted, hardware, !part.encrypted))?;
        let Some(handle) = self.handles.get_mut(&scope) else { return Ok(()) };
        handle.refresh_links()?;
        let Some(index) = handle.index(name)? else { return Ok(()) };
        handle.invalidate();
        handle.route.batch(
            vec![route::harden_link(index, false), route::configure_link(index, &part.name, mtu)],
            &[],
        )
    }

    /// Runs inside the namespace that is to carry the device's packets.
    fn create_vxlan(&mut self, part: &NetworkPart, make: impl Fn() -> Message) -> io::Result<()> {
        let underlay = match part.encrypted {
            true => self.handles.get_mut(&NamespaceId::Tunnel),
            false => Some(&mut self.host),
        };
        let has_failed = self.failed_networks.contains_key(&part.id);
        let limit = Instant::now() + if has_failed { Duration::ZERO } else { DEVICE_TIMEOUT };
        let Some(underlay) = underlay else {
            return Err(io::Error::other("the tunnel's namespace is missing"));
        };
        loop {
            match underlay.route.request(make()) {
                // The device of a removed namespace disappears some time later.
                Err(error)
                    if error.raw_os_error() == Some(libc::EEXIST) && Instant::now() < limit =>
                {
                    std::thread::sleep(DEVICE_RETRY);
                }
                result => return result,
            }
        }
    }

    /// Ensures the veth pair between the host and the mesh.
    fn ensure_mesh_link(&mut self) -> io::Result<()> {
        let near = self.host_link()?;
        let Some(handle) = self.handles.get_mut(&NamespaceId::Mesh) else { return Ok(()) };
        let far = handle.refresh_links()?.into_iter().find(|link| link.name == link::UP);
        if let (Some(near), Some(far)) = (&near, &far)
            && near.up
            && far.up
        {
            for (handle, link, mac) in [(&mut self.host, near, HOST_MAC), (handle, far, MESH_MAC)] {
                if (link.mac, link.mtu) != (mac, LINK_MTU) {
                    handle.route.request(veth::configure(link.index, mac, LINK_MTU))?;
                    // The kernel drops a link's neighbors with its old address.
                    handle.invalidate();
                }
            }
            return Ok(());
        }
        // Without its peer, the link is useless.
        if let Some(near) = near {
            self.host.route.batch(vec![route::delete_link(near.index)], route::ABSENT)?;
        } else if let Some(far) = far {
            handle.route.batch(vec![route::delete_link(far.index)], route::ABSENT)?;
        }
        let namespace = self.sandboxes.open_one(MESH)?;
        let near =
            VethEnd { name: &self.names.gateway, mac: HOST_MAC, mtu: LINK_MTU, namespace: None };
        let far =
            VethEnd { name: link::UP, mac: MESH_MAC, mtu: LINK_MTU, namespace: Some(&namespace) };
        self.host.route.request(add_pair(&near, &far))?;
        handle.refresh_links()?;
        self.host.refresh_links()?;
        handle.invalidate();
        self.host.invalidate();
        let alias = self.names.alias.clone();
        if let Some(index) = handle.index(link::UP)? {
            let all = vec![
                route::harden_link(index, false),
                route::configure_link(index, &alias, LINK_MTU),
            ];
            handle.route.batch(all, &[])?;
        }
        if let Some(index) = self.host.index(&self.names.gateway)? {
            let all = vec![
                route::harden_link(index, false),
                route::configure_link(index, &alias, LINK_MTU),
            ];
            self.host.route.batch(all, &[])?;
        }
        let gateway = self.names.gateway.clone();
        enter(&self.namespace, move || {
            sysctl::gateway(&gateway);
            Ok(())
        })
    }

    /// Returns the host's end of the link to the mesh.
    pub(crate) fn host_link(&mut self) -> io::Result<Option<route::Link>> {
        let links = self.host.refresh_links()?;
        Ok(links.into_iter().find(|link| link.name == self.names.gateway))
    }

    /// Removes a namespace. Its device is deleted first, because the kernel would do that only
    /// later.
    pub(crate) fn remove_sandbox(&mut self, name: &str) -> io::Result<()> {
        let group = self.names.group;
        let removed = self.sandboxes.enter(name, move || {
            let mut handle = NamespaceHandle::open(Ownership::Container)?;
            let ours = |link: &route::Link| is_device(&link.name);
            let devices = handle.refresh_links()?.into_iter().filter(ours);
            let devices: Vec<u32> = devices.map(|link| link.index).collect();
            handle.route.delete_links(&devices, group)
        });
        if let Err(error) = removed {
            tracing::debug!(name, %error, "cannot remove the interfaces of a network namespace");
        }
        self.sandboxes.remove(name)
    }
}

/// Returns `true` for the devices that hold a port in another namespace.
fn is_device(name: &str) -> bool {
    [link::VXLAN, link::FAR_VXLAN, link::FAR_TUNNEL].contains(&name)
        || link::TUNNELS.contains(&name)
}

/// The MTU between the host and the mesh. Outbound packets are limited by the uplink's own.
const LINK_MTU: u32 = 65_535;

/// How long the device of a dying namespace may block the creation of a new one.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(5);
const DEVICE_RETRY: Duration = Duration::from_millis(20);
