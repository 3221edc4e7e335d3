//! Connects standalone containers, by moving each from its current attachments to the desired ones.
//!
//! Links that stay are not touched, and a failure is rolled back. Namespaces are created and
//! unmounted outside the data path's lock, so containers do not wait for each other's slow system
//! calls.

mod inbound;
mod plan;
mod ports;

use std::collections::BTreeSet;
use std::io;

use linux_net::netns::enter;
use netplan::{LocalContainer, LocalLink, NamespaceId};
use types::{Fault, NetworkId, PortProtocol};

pub(crate) use self::inbound::ClientSetUsage;
pub use self::ports::PortRequest;
use crate::drain::TrackedAddresses;
use crate::instance_names::check_id;
use crate::namespace::attach::RouteRestore;
use crate::namespace::pool::PooledNamespace;
use crate::state::DataPathState;
use crate::{DataPath, blocking};

/// The desired network state of a standalone container.
#[derive(Clone, Debug, Default)]
pub struct StandaloneNetworking {
    pub id: String,
    /// Names, resolvers and one link for each network. Addresses and names of interfaces that are
    /// left empty are kept or chosen.
    pub container: LocalContainer,
    pub ports: Vec<PortRequest>,
    pub reset: NamespaceReset,
}

/// What happens to the namespace that a container already has. It keeps its addresses and ports in
/// every case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NamespaceReset {
    #[default]
    Keep,
    /// The container gets a new namespace.
    Replace,
}

impl DataPath {
    /// Creates the container's namespace, or brings it to this state. If an address or a port is
    /// taken, or the kernel fails, nothing is changed.
    pub async fn attach_standalone(
        &self,
        wanted: StandaloneNetworking,
    ) -> Result<LocalContainer, Fault> {
        check_id(&wanted.id)?;
        let mut created = None;
        if wanted.container.linkless != Some(NetworkId::HOST)
            && (wanted.reset == NamespaceReset::Replace
                || !self.inner.containers.is_mounted(&wanted.id))
        {
            let inner = self.clone().inner;
            let make =
                move || enter(&inner.namespace, || PooledNamespace::create(inner.resolver_port));
            created = Some(blocking("cannot create a network namespace", make).await?);
        }
        let attach = move |node: &mut DataPathState| {
            let plan = match node.plan_standalone(&wanted) {
                Ok(plan) => plan,
                Err(fault) => return Ok(Err(fault)),
            };
            node.check_networks(&wanted.id, plan.links.iter().filter_map(|end| end.network))?;
            let stale = node.flows_to_former_link(&wanted.id, &plan);
            node.reset_namespace(&wanted.id, wanted.reset)?;
            node.apply_standalone(&wanted.id, &plan, created)?;
            if let Err(error) = node.flush_flows_for_bridge(&plan) {
                tracing::warn!(container.id = wanted.id, %error, "cannot flush stale UDP flows");
            }
            Ok(Ok((plan, stale)))
        };
        let (plan, stale) = self.try_with_node("cannot attach the container", attach).await?;
        self.flush_flows_soon(stale);
        Ok(plan)
    }

    /// Disconnects a container from the networks for which `leaves` returns `true`.
    pub async fn disconnect_standalone(
        &self,
        id: &str,
        leaves: impl Fn(&LocalLink) -> bool + Send + 'static,
    ) -> Result<(), Fault> {
        let id = id.to_owned();
        let part = move |node: &mut DataPathState| {
            let Some(before) = node.planner.containers().get(&id).cloned() else { return Ok(()) };
            let mut after = before.clone();
            after.links.retain(|end| end.network.is_some() && !leaves(end));
            node.plan_outbound(&mut after, &before)?;
            node.reshape(&id, &after)
        };
        self.with_node("cannot disconnect the container", part).await.map_err(Fault::from)
    }

    /// Removes the namespace and everything that leads to it. It is not an error if it is missing.
    pub async fn detach_standalone(&self, id: &str) -> Result<(), Fault> {
        let Some(container) = self.container(id).filter(|item| item.standalone) else {
            return Ok(());
        };
        // A child link of a host interface exists only inside the namespace, which may live on.
        if container.links.iter().any(|end| end.link.is_empty())
            && self.inner.containers.is_mounted(id)
        {
            self.disconnect_standalone(id, |end| end.link.is_empty()).await?;
        }
        // Links that vanish before the plan is updated would look like damage.
        let _alive = self.inner.containers.open_one(id);
        // Remove the mount first: the next daemon drops a record that has no mount.
        let step = "cannot detach the container";
        let id = id.to_owned();
        let namespaces = self.inner.containers.clone();
        let name = id.clone();
        blocking(step, move || namespaces.remove(&name)).await?;
        let flows = self.with_node(step, move |node| node.remove_standalone(&id, &container)).await;
        self.flush_flows_of_exited(flows?);
        Ok(())
    }
}

impl DataPathState {
    pub(crate) fn is_standalone(&self, id: &str) -> bool {
        self.planner.containers().get(id).is_some_and(|container| container.standalone)
    }

    /// Returns the addresses to which UDP flows lead, if the container's ports leave their link.
    fn flows_to_former_link(&self, id: &str, plan: &LocalContainer) -> TrackedAddresses {
        let former = self.planner.containers().get(id).and_then(LocalContainer::port_link);
        let stays =
            |end: &LocalLink| plan.port_link().is_some_and(|now| plan::is_same_link(end, now));
        former.filter(|end| publishes_udp(plan) && !stays(end)).map(flows_to).unwrap_or_default()
    }

    /// Removes a container's namespace, and with it whatever its last run did to its network.
    fn reset_namespace(&mut self, id: &str, reset: NamespaceReset) -> io::Result<()> {
        let known = self.planner.containers().get(id).filter(|_| self.containers.is_mounted(id));
        let Some(known) = known.cloned() else { return Ok(()) };
        if reset == NamespaceReset::Keep || known.linkless == Some(NetworkId::HOST) {
            return Ok(());
        }
        let changes =
            self.planner.attach(id, LocalContainer { links: Vec::new(), ..known.clone() });
        self.apply_changes(changes, &BTreeSet::new())?;
        self.remove_links(id, &known.links)?;
        self.containers.remove(id)
    }

    fn apply_standalone(
        &mut self,
        id: &str,
        plan: &LocalContainer,
        created: Option<PooledNamespace>,
    ) -> io::Result<()> {
        let known = self.planner.containers().get(id).filter(|_| self.containers.is_mounted(id));
        match known.cloned() {
            Some(before) => {
                self.reshape(id, plan).or_else(|error| self.reshape(id, &before).and(Err(error)))
            }
            None => self
                .connect_new_standalone(id, plan, created)
                .or_else(|error| self.remove_standalone(id, plan).and(Err(error))),
        }
    }

    fn connect_new_standalone(
        &mut self,
        id: &str,
        plan: &LocalContainer,
        created: Option<PooledNamespace>,
    ) -> io::Result<()> {
        self.records.write(id, plan)?;
        if let Some(created) = &created {
            self.containers.adopt(id, &created.namespace)?;
            self.resolvers.insert(id, created.resolver_port);
        } else if plan.linkless == Some(NetworkId::HOST) {
            self.containers.adopt(id, &self.namespace)?;
        }
        let changes = self.planner.attach(id, plan.clone());
        let connected = self.connect(id, RouteRestore::Elsewhere, created);
        self.apply_changes(changes, &BTreeSet::new())?;
        connected?.wait_for_addresses(plan)
    }

    /// Removes links before creating others, which may reuse their names and addresses.
    fn reshape(&mut self, id: &str, after: &LocalContainer) -> io::Result<()> {
        let mut staying = self.planner.containers().get(id).cloned().unwrap_or_default();
        self.remember_inside(id, &staying);
        let stays = |end: &LocalLink| after.links.iter().any(|new| plan::is_same_link(end, new));
        let gone: Vec<LocalLink> = staying.links.extract_if(.., |end| !stays(end)).collect();
        if !gone.is_empty() {
            let changes = self.planner.attach(id, staying);
            self.apply_changes(changes, &BTreeSet::new())?;
            self.remove_links(id, &gone)?;
        }
        self.change_attachments(id, after, after)
    }

    /// Returns the addresses to which UDP flows may still lead.
    fn remove_standalone(
        &mut self,
        id: &str,
        container: &LocalContainer,
    ) -> io::Result<TrackedAddresses> {
        let flows = match container.port_link() {
            _ if !publishes_udp(container) => TrackedAddresses::new(),
            Some(end) => flows_to(end),
            None => self.tracked_addresses(id),
        };
        self.detach(id)?;
        self.local_devices().release_addresses(container)?;
        Ok(flows)
    }
}

fn publishes_udp(container: &LocalContainer) -> bool {
    container.host_ports.iter().any(|port| port.protocol == PortProtocol::Udp)
}

/// The host translates the ports that are published on a link, so it tracks their flows.
fn flows_to(end: &LocalLink) -> TrackedAddresses {
    TrackedAddresses::from([(NamespaceId::Host, end.addresses().collect())])
}
