//! Connects containers to networks, and disconnects them.
//!
//! A container's record is written before its first link is created, so nothing is ever left
//! without an owner.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

use interfaces::network::{ContainerNetwork, HostPort, NetworkSandbox};
use linux_net::netns::enter;
use linux_net::{devices, route, sysctl};
use netplan::{AttachedBy, HostPortPlan, LocalContainer, LocalLink, NamespaceId, link, task_mac};
use types::{Attachment, LocalNetwork, NetworkDriver, NetworkId, PortProtocol};

use crate::namespace::container::{self, ConnectResult, Interface};
use crate::namespace::dns_redirect;
use crate::namespace::handle::{NamespaceHandle, Ownership};
use crate::namespace::inside::{FarEnd, NamespaceState};
use crate::namespace::pool::{PooledNamespace, PreparedPair, first_network};
use crate::namespace::veth::VethPair;
use crate::state::DataPathState;

impl DataPathState {
    /// Connects a container, or repairs its connections. `begun` is told which links are being
    /// created. [`DataPathState::after_attach`] does the work that nobody waits for.
    pub(crate) fn attach(
        &mut self,
        wanted: &ContainerNetwork,
        started: impl FnOnce(&LocalContainer),
    ) -> io::Result<NetworkSandbox> {
        // Check this before taking a namespace from the pool, or each failed attempt would waste
        // one.
        for item in wanted.attachments.iter().chain(&wanted.connected) {
            if !self.is_local(item.network) {
                self.known_network(item.network)?;
            }
        }
        let attachments = wanted.attachments.iter().chain(&wanted.connected).chain(&wanted.mesh);
        self.check_networks(&wanted.id, attachments.map(|item| item.network))?;

        if !wanted.host_ports.is_empty() {
            self.follow_firewall()?;
        }

        let created = self.new_namespace(wanted)?;
        let container = self.plan_container(wanted, created.as_ref())?;
        let known = self.planner.containers().get(&wanted.id).cloned();
        let mut gone = Vec::new();
        if let Some(known) = known.filter(|known| *known != container) {
            match extends(&known, &container) {
                // Links that stay are not touched.
                true => gone = missing_links(&known, &container),
                false => self.disconnect(&wanted.id)?,
            }
        }
        self.records.write(&wanted.id, &container)?;
        self.ensure_namespace(wanted, created.as_ref())?;
        started(&container);
        // Create the links first, because the routes to the container need them.
        let changes = self.planner.attach(&wanted.id, container.clone());
        let connected = self.connect(&wanted.id, RouteRestore::Elsewhere, created);
        self.apply_changes(changes, &BTreeSet::new())?;
        connected?.wait_for_addresses(&container)?;
        if !wanted.driver_options.is_empty() {
            // An earlier attempt may have created the links, and then failed to set these.
            set_sysctls(&self.containers.open_one(&wanted.id)?, &Vec::from_iter(&container.links))?;
        }
        self.remove_links(&wanted.id, &gone)?;
        Ok(NetworkSandbox {
            netns: self.containers.path(&wanted.id),
            hosts: container::host_lines(wanted, &container)?,
            resolv_conf: None,
            host_ports: container::chosen_ports(&container),
        })
    }

    /// Labels the links that were created ahead of time with their container, and prepares more.
    pub(crate) fn after_attach(&mut self, wanted: &ContainerNetwork) {
        let alias = self.names.alias_of(&wanted.id);
        let container = self.planner.containers().get(&wanted.id);
        for end in container.into_iter().flat_map(|container| &container.links) {
            let scope = end.network.map_or(NamespaceId::Mesh, NamespaceId::Overlay);
            let Some(space) = self.handles.get_mut(&scope) else { continue };
            let named = devices::set_alias(0, &alias).text(libc::IFLA_IFNAME, &end.link);
            if let Err(error) = space.route.request(named) {
                tracing::debug!(%error, link = end.link, "a link has no alias");
            }
        }
        self.refill_pool(self.plannable(wanted));
    }

    /// Plans the container's links. It reuses those that came with its namespace in `made`, or that
    /// it already has, if they match the request.
    fn plan_container(
        &mut self,
        wanted: &ContainerNetwork,
        created: Option<&PooledNamespace>,
    ) -> io::Result<LocalContainer> {
        let known = self.planner.containers().get(&wanted.id).cloned().unwrap_or_default();
        let mut plan = LocalContainer {
            host_ports: self.choose_ports(wanted, &known)?,
            access: wanted.access.clone(),
            names: wanted.names.clone(),
            nameservers: wanted.dns.nameservers.clone(),
            search: wanted.dns.search.clone(),
            dns_options: wanted.dns.options.clone(),
            ..LocalContainer::default()
        };
        if matches!(first_network(wanted), Some(NetworkId::HOST | NetworkId::NONE)) {
            plan.linkless = first_network(wanted);
            return Ok(plan);
        }
        let mut outward = wanted.attachments.is_empty();
        for attachment in &wanted.attachments {
            outward |= !self.is_local(attachment.network)
                && !self.known_network(attachment.network)?.internal;
            self.plan_link(&wanted.id, &mut plan, &known, attachment, AttachedBy::Service)?;
        }
        container::apply_driver_options(wanted, &known, &mut plan)?;
        for end in &mut plan.links {
            if let Some(created) = created.and_then(|created| created.link(end.network)) {
                end.link.clone_from(&created.planned.near);
                end.hardware = created.mac;
            }
        }
        plan.outward = outward;
        if self.is_on_mesh(wanted) {
            let before = known.links.iter().find(|end| end.network.is_none());
            let prepared = created.and_then(|created| created.link(None));
            let mut mesh = self.plan_mesh_link(wanted.mesh, before, prepared)?;
            mesh.interface = container::free_interface(&plan, None);
            plan.links.push(mesh);
        }
        let mut later: Vec<LocalLink> = known.links.clone();
        later.retain(|end| {
            let requested = |item: &Attachment| Some(item.network) == end.network;
            match end.asked_by {
                AttachedBy::Service => false,
                AttachedBy::Managers => wanted.connected.iter().any(requested),
                AttachedBy::Node => true,
            }
        });
        plan.links.extend(later);
        for attachment in &wanted.connected {
            self.plan_link(&wanted.id, &mut plan, &known, attachment, AttachedBy::Managers)?;
        }
        Ok(plan)
    }

    /// A container needs no link to the mesh if it publishes no ports, and is only on local and
    /// internal networks. A running container keeps the link that it has.
    pub(crate) fn is_on_mesh(&self, wanted: &ContainerNetwork) -> bool {
        let leads_out = |item: &Attachment| {
            !self.is_local(item.network)
                && self.planner.network(item.network).is_none_or(|part| !part.internal)
        };
        let known = self.planner.containers().get(&wanted.id);

        wanted.attachments.is_empty()
            || wanted.attachments.iter().any(leads_out)
            || wanted.mesh.is_some()
            || !wanted.host_ports.is_empty()
            || known.is_some_and(|known| known.link(None).is_some())
    }

    /// Returns `true` if the container's link to the mesh has an address on the ingress network.
    pub(crate) fn is_on_ingress(&self, container: &LocalContainer) -> bool {
        let address = container.link(None).and_then(|end| end.v4);
        address.is_some_and(|address| !self.links.v4.contains(&address))
    }

    /// Returns `true` for a local network, or one on which containers have no links.
    fn is_local(&self, network: NetworkId) -> bool {
        self.local.contains(&network) || matches!(network, NetworkId::HOST | NetworkId::NONE)
    }

    fn known_network(&self, network: NetworkId) -> io::Result<&types::NetworkPart> {
        self.planner.network(network).ok_or_else(|| {
            io::Error::other(format!("network {network} is not known on this node yet"))
        })
    }

    /// Adds a link to one network to the plan, reusing the known one if it matches the request.
    pub(crate) fn plan_link(
        &mut self,
        id: &str,
        plan: &mut LocalContainer,
        known: &LocalContainer,
        attachment: &Attachment,
        asked_by: AttachedBy,
    ) -> io::Result<()> {
        let is_it = |link: &&LocalLink| link.network == Some(attachment.network);
        let known = known.links.iter().find(is_it);
        let mut end = container::local_link(attachment, asked_by);
        let network = self.local.get(&attachment.network).cloned();
        if let Some(network) = &network {
            self.local.assign_addresses(&self.planner, id, network, &mut end, known)?;
        }
        self.check_ipv6(&end).map_err(io::Error::other)?;

        let same = |a: &LocalLink, b: &LocalLink| (a.v4, a.v6) == (b.v4, b.v6);
        match known.filter(|known| same(known, &end) && known.asked_by == asked_by) {
            Some(known) => {
                end.link.clone_from(&known.link);
                end.hardware = known.hardware;
            }
            None => end.link = self.new_end_name(network.as_ref()),
        }
        let there = plan.links.iter().position(|link| link.network == Some(attachment.network));
        match there {
            Some(place) => {
                end.interface.clone_from(&plan.links[place].interface);
                plan.links[place] = end;
            }
            None => {
                end.interface = container::free_interface(plan, None);
                plan.links.push(end);
            }
        }
        Ok(())
    }

    pub(crate) fn plan_mesh_link(
        &mut self,
        ingress: Option<Attachment>,
        before: Option<&LocalLink>,
        prepared: Option<&PreparedPair>,
    ) -> io::Result<LocalLink> {
        let local = |address: &Ipv4Addr| self.links.v4.contains(address);
        let (v4, v6) = match (ingress, before) {
            (Some(mesh), _) => (mesh.v4, mesh.v6),
            (None, Some(LocalLink { v4: Some(v4), v6, .. })) if local(v4) => (Some(*v4), *v6),
            (None, _) => {
                let ends = self.planner.containers().values().flat_map(|c| &c.links);
                let taken: BTreeSet<Ipv4Addr> = ends.filter_map(|end| end.v4).collect();
                let v4 = self.links.first_free(&taken).ok_or_else(|| {
                    io::Error::other(format!("no address is left in {}", self.links.v4))
                })?;
                (Some(v4), Some(self.links.paired_v6(v4)))
            }
        };
        let v6 = v6.filter(|_| self.containers_have_ipv6());
        let (link, hardware) = match before {
            _ if let Some(created) = prepared => (created.planned.near.clone(), created.mac),
            Some(before) if (before.v4, before.v6) == (v4, v6) => {
                (before.link.clone(), before.hardware)
            }
            _ => (self.link_names.generate(&self.planner), task_mac(v4, v6)),
        };
        Ok(LocalLink { link, v4, v6, hardware, ..LocalLink::default() })
    }

    /// Returns a name for Shoal's end of a new link. A macvlan or ipvlan link has no such end.
    pub(crate) fn new_end_name(&mut self, network: Option<&LocalNetwork>) -> String {
        match network.map(|network| network.spec.driver) {
            None => self.link_names.generate(&self.planner),
            Some(NetworkDriver::Bridge) => {
                let name = self.link_names.generate(&self.planner);
                format!("{}{name}", self.names.link_prefix)
            }
            Some(_) => String::new(),
        }
    }

    /// Returns the requested host ports, and picks free ones where none was specified.
    fn choose_ports(
        &self,
        wanted: &ContainerNetwork,
        known: &LocalContainer,
    ) -> io::Result<Vec<HostPortPlan>> {
        let mut all: Vec<HostPortPlan> = Vec::new();
        for (number, port) in wanted.host_ports.iter().enumerate() {
            let kept = known.host_ports.get(number).filter(|kept| {
                (kept.protocol, kept.target, &kept.host) == (port.protocol, port.target, &port.host)
                    && (port.published == 0 || port.published == kept.published)
            });
            if let Some(kept) = kept {
                all.push(kept.clone());
                continue;
            }
            let HostPort { protocol, target, published, ref host } = *port;
            let mut plan = HostPortPlan { protocol, published, target, host: host.clone() };
            if published == 0 {
                plan.published = self.free_port(&plan, &all)?;
            } else if self.planner.is_taken(&plan, &all) {
                let name = protocol.name();
                return Err(io::Error::other(format!(
                    "port {published}/{name} is already in use on this node"
                )));
            }
            all.push(plan);
        }
        Ok(all)
    }

    /// Picks a port that no process of the host uses either.
    pub(crate) fn free_port(
        &self,
        port: &HostPortPlan,
        besides: &[HostPortPlan],
    ) -> io::Result<u16> {
        let protocol = port.protocol;
        let mut plan = port.clone();
        for _ in 0..FREE_PORT_ATTEMPTS {
            plan.published = enter(&self.namespace, move || {
                Ok(match protocol {
                    PortProtocol::Udp => UdpSocket::bind(ANY)?.local_addr()?.port(),
                    PortProtocol::Tcp | PortProtocol::Sctp => {
                        TcpListener::bind(ANY)?.local_addr()?.port()
                    }
                })
            })?;
            let is_yielded = self.host_programs.addresses_of((protocol, plan.published)).is_some();
            if !is_yielded && !self.planner.is_taken(&plan, besides) {
                return Ok(plan.published);
            }
        }
        Err(io::Error::other("no free port is left on this node"))
    }

    /// Creates the missing links, and configures the container's ends. A namespace that was just
    /// `made` has none yet.
    pub(crate) fn connect(
        &mut self,
        id: &str,
        lead: RouteRestore,
        created: Option<PooledNamespace>,
    ) -> io::Result<ConnectResult> {
        let known = self.planner.containers().get(id).cloned();
        let Some(container) = known.filter(|container| !container.links.is_empty()) else {
            return Ok(ConnectResult::default());
        };
        let new = created.is_some();
        let (mut inside, namespace, there, prepared) = match created {
            Some(PooledNamespace { inside, namespace, links, .. }) => {
                (inside, namespace, Vec::new(), links)
            }
            None => {
                let namespace = self.containers.open_one(id)?;
                let mut inside = enter(&namespace, || NamespaceHandle::open(Ownership::Container))?;
                let there = inside.refresh_links()?;
                (inside, namespace, there, Vec::new())
            }
        };
        let known = self.interfaces(&container);
        let alias = self.names.alias_of(id);
        // Do this first, because one link's new name may be another's old one.
        let claimed = self.claim(prepared, &known, &alias, &mut inside)?;
        let mut laid = claimed.clone();
        let far_end = if container.standalone && !new { FarEnd::Users } else { FarEnd::Ours };
        far_end.restore_loopback(&there, &mut inside)?;
        for (end, interface) in &known {
            let far = there.iter().find(|link| link.name == interface.name);
            if let Some(network) = self.local.of_link(end) {
                let link = (*end, interface);
                let mut devices = self.local_devices();
                if devices.create_local_link(id, &network, link, (far, far_end), &mut inside)? {
                    laid.push(*end);
                }
                continue;
            }
            let scope = end.network.map_or(NamespaceId::Mesh, NamespaceId::Overlay);
            let Some(space) = self.handles.get_mut(&scope) else { continue };
            if claimed.contains(end) {
                continue;
            }
            // A link left from an earlier namespace is detected when its name conflicts.
            let near = if new { None } else { space.index_of(&end.link)? };
            if near.is_some() && far_end.accepts_with_mac(far, end.hardware) {
                continue;
            }
            delete_pair((space, near), (&mut inside, far.map(|link| link.index)))?;
            VethPair { end, interface, alias: &alias }.create(space, &namespace)?;
            laid.push(*end);
        }
        if !laid.is_empty() {
            let lost = self.set_up(&mut inside, &known, (&laid, &claimed), lead)?;
            self.recreate_lost_links(&lost, &known, (&mut inside, &namespace), &alias)?;
            set_sysctls(&namespace, &laid)?;
        }
        let state = match new {
            true => NamespaceState::New,
            false if !laid.is_empty() && there.len() <= 1 => NamespaceState::Empty,
            false if laid.is_empty() => NamespaceState::Unchanged,
            false => NamespaceState::Extended,
        };
        let differing = self.configure(id, &container, &mut inside, state)?;
        self.redirect_inbound(id, &container, &mut inside, &namespace)?;
        dns_redirect::guard_named_links(&container, &namespace)?;
        Ok(ConnectResult { differing, inside: (!laid.is_empty()).then_some(inside) })
    }

    /// Returns the container's links whose networks are known on this node.
    pub(super) fn interfaces<'a>(
        &self,
        container: &'a LocalContainer,
    ) -> Vec<(&'a LocalLink, Interface)> {
        let mtu = self.uplink_mtu();
        let ingress = self.planner.ingress().filter(|_| !container.standalone);
        let interface = |end: &LocalLink| match end.network {
            None => Some(Interface::mesh(end, ingress, self.links, mtu)),
            Some(network) => match self.local.get(&network) {
                Some(own) => Some(Interface::local(end, own, mtu)),
                None => Some(Interface::overlay(end, self.planner.network(network)?)),
            },
        };
        container.links.iter().filter_map(|end| Some((end, interface(end)?))).collect()
    }

    /// Compares a container's links and the inside of its namespace with the plan, repairs them,
    /// and returns the number of differences.
    pub(crate) fn repair_container(&mut self, id: &str) -> io::Result<usize> {
        if !self.containers.is_mounted(id) {
            return Ok(0);
        }
        let connected = self.connect(id, RouteRestore::Here, None);
        let redirected = usize::from(self.repair_resolver(id)?);
        Ok(connected?.differing + redirected)
    }

    /// Lists the containers that have lost a link. It asks the kernel only about the links that
    /// were missing when their namespace was last compared.
    pub(crate) fn disconnected_containers(&mut self) -> Vec<String> {
        let mut lost = Vec::new();
        for (id, container) in self.planner.containers() {
            let is_missing = |end: &LocalLink| {
                let scope = end.network.map_or(NamespaceId::Mesh, NamespaceId::Overlay);
                let handle = match self.local.of_link(end) {
                    Some(_) => Some(&mut self.host),
                    None => self.handles.get_mut(&scope),
                };
                let unlisted = handle.filter(|handle| !handle.links().contains_key(&end.link));
                unlisted.is_some_and(|handle| matches!(handle.index_of(&end.link), Ok(None)))
            };

            let mut ends = container.links.iter().filter(|end| !end.link.is_empty());
            if ends.any(is_missing) && self.containers.is_mounted(id) {
                lost.push(id.clone());
            }
        }
        lost
    }

    /// Removes a container from all of its networks.
    pub(crate) fn detach(&mut self, id: &str) -> io::Result<()> {
        if let Some(links) = self.planner.containers().get(id).map(|it| it.links.clone()) {
            self.local_devices().return_plugin_links(id, &links);
        }
        self.disconnect(id)?;
        self.resolvers.remove(id);
        self.applied.remove(id);
        self.containers.remove(id)?;
        self.records.remove(id)
    }

    /// Removes everything that leads to the container. Its links disappear with its namespace, or
    /// are cleaned up later.
    fn disconnect(&mut self, id: &str) -> io::Result<()> {
        let changes = self.planner.detach(id);
        self.apply_changes(changes, &BTreeSet::new())
    }

    /// Removes the links of containers that no longer exist, all at once.
    pub(crate) fn remove_stale_links(&mut self) -> io::Result<()> {
        let containers = self.planner.containers().values();
        let mut known: BTreeSet<String> = containers
            .flat_map(|container| container.links.iter().map(|end| end.link.clone()))
            .collect();
        known.extend(self.pool.links().cloned());
        let group = self.names.group;
        for space in self.handles.values_mut() {
            let links: Vec<u32> = space
                .refresh_links()?
                .into_iter()
                .filter(|link| link.name.starts_with(link::TASK_PREFIX))
                .filter(|link| !known.contains(&link.name))
                .map(|link| link.index)
                .collect();
            space.route.delete_links(&links, group)?;
        }
        let prefix = format!("{}{}", self.names.link_prefix, link::TASK_PREFIX);
        let links = self.host.refresh_links()?.into_iter();
        let stale = links.filter(|l| l.name.starts_with(&prefix) && !known.contains(&l.name));
        let stale: Vec<u32> = stale.map(|link| link.index).collect();
        self.host.route.delete_links(&stale, group)
    }
}

/// Deletes a veth pair through whichever of its ends exists.
pub(crate) fn delete_pair(
    near: (&mut NamespaceHandle, Option<u32>),
    far: (&mut NamespaceHandle, Option<u32>),
) -> io::Result<()> {
    match (near, far) {
        ((space, Some(index)), _) | (_, (space, Some(index))) => {
            space.route.batch(vec![route::delete_link(index)], route::ABSENT)
        }
        _ => Ok(()),
    }
}

fn set_sysctls(namespace: &OwnedFd, ends: &[&LocalLink]) -> io::Result<()> {
    let mut ends = ends.iter().filter(|end| !end.options.sysctls.is_empty());
    ends.try_for_each(|end| {
        enter(namespace, || sysctl::interface(&end.interface, &end.options.sysctls))
    })
}

/// Returns `true` if `now` has the same service and mesh links, and the same ports, as `known`.
fn extends(known: &LocalContainer, now: &LocalContainer) -> bool {
    let first = |container: &LocalContainer| -> Vec<LocalLink> {
        let own = container.links.iter().filter(|end| end.asked_by == AttachedBy::Service);
        own.cloned().collect()
    };
    first(known) == first(now) && known.outward == now.outward && known.host_ports == now.host_ports
}

/// Returns the links of `known` that `now` lacks.
pub(crate) fn missing_links(known: &LocalContainer, now: &LocalContainer) -> Vec<LocalLink> {
    known.links.iter().filter(|end| !now.links.contains(end)).cloned().collect()
}

/// Who restores the routes and neighbours of links that were recreated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteRestore {
    Here,
    /// The plan's changes, which are applied afterwards.
    Elsewhere,
}

const ANY: (Ipv4Addr, u16) = (Ipv4Addr::UNSPECIFIED, 0);

/// The host picks ports at random, and a few are taken.
const FREE_PORT_ATTEMPTS: usize = 16;
