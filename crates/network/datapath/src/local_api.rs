//! The data path's API for local networks: creating and removing them, and connecting running
//! containers.
//!
//! If connecting a container fails, it is left as it was.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use netplan::{AttachedBy, LocalContainer};
use types::limits::NETWORKS_PER_CONTAINER_MAX;
use types::{
    Attachment, ErrorCode, Fault, LocalNetwork, NetworkId, NetworkMapUpdate, NetworkPart,
    NetworkSpec, Subnet,
};

use crate::namespace::attach::{RouteRestore, missing_links};
use crate::state::DataPathState;
use crate::{DataPath, DataPathError};

/// How to connect a container to a network.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// Missing addresses are allocated.
    pub attachment: Attachment,
    /// Additional names on this network.
    pub aliases: Vec<String>,
}

impl DataPath {
    /// Sets the node's local networks at startup.
    pub async fn set_local(&self, networks: Vec<LocalNetwork>) -> Result<(), DataPathError> {
        self.with_node("cannot create the node's local networks", move |node| {
            node.set_local(networks)
        })
        .await
    }

    /// Chooses subnets for a new local network. Fails if the requested ones are in use, or none is
    /// free.
    pub async fn plan_local(
        &self,
        spec: NetworkSpec,
        pools: Vec<types::daemon::AddressPool>,
    ) -> Result<Vec<Subnet>, Fault> {
        self.try_with_node("cannot choose subnets", move |node| {
            node.local_devices().plan_local(&spec, &pools)
        })
        .await
    }

    /// Creates a local network, unless it exists. If that fails, nothing of it is left.
    pub async fn create_local(&self, network: LocalNetwork) -> Result<(), Fault> {
        self.try_with_node("cannot create the network", move |node| node.create_local(&network))
            .await
    }

    /// Removes a local network. Fails if a container is on it.
    pub async fn remove_local(&self, id: NetworkId) -> Result<(), Fault> {
        self.try_with_node("cannot remove the network", move |node| node.remove_local(id)).await
    }

    /// Connects a running container to a local network. If that fails, nothing has changed.
    pub async fn connect_container(&self, id: &str, options: ConnectOptions) -> Result<(), Fault> {
        let id = id.to_owned();
        self.try_with_node("cannot connect the container", move |node| {
            node.connect_container(&id, &options)
        })
        .await
    }

    /// Disconnects a container from a network. Fails if it is not connected, or if its service
    /// requires the network.
    pub async fn disconnect_container(&self, id: &str, network: NetworkId) -> Result<(), Fault> {
        let id = id.to_owned();
        self.try_with_node("cannot disconnect the container", move |node| {
            node.disconnect_container(&id, network)
        })
        .await
    }

    /// Returns this node's containers with their attachments.
    #[must_use]
    pub fn containers(&self) -> Vec<(String, LocalContainer)> {
        self.inner
            .attached()
            .iter()
            .map(|(id, container)| (id.clone(), container.clone()))
            .collect()
    }

    #[must_use]
    pub fn container(&self, id: &str) -> Option<LocalContainer> {
        self.inner.attached().get(id).cloned()
    }

    /// Returns the path of the routing mesh's network namespace.
    #[must_use]
    pub fn mesh_namespace(&self) -> std::path::PathBuf {
        self.inner.sandboxes.path(crate::state::MESH)
    }

    /// Returns the path of a container's network namespace.
    #[must_use]
    pub fn netns(&self, id: &str) -> std::path::PathBuf {
        self.inner.containers.path(id)
    }

    /// Returns the local networks that exist in the kernel.
    #[must_use]
    pub fn local(&self) -> Vec<LocalNetwork> {
        self.inner.node().local.all().cloned().collect()
    }

    /// Returns the cluster networks that this node is on.
    #[must_use]
    pub fn overlays(&self) -> Vec<NetworkPart> {
        let node = self.inner.node();
        node.planner.networks().chain(node.planner.ingress()).cloned().collect()
    }

    /// Returns the peers, services and endpoints of a cluster network.
    #[must_use]
    pub fn members(&self, network: NetworkId) -> NetworkMapUpdate {
        self.inner.node().planner.members(network)
    }

    pub(crate) async fn try_with_node<T: Send + 'static>(
        &self,
        step: &'static str,
        work: impl FnOnce(&mut DataPathState) -> io::Result<Result<T, Fault>> + Send + 'static,
    ) -> Result<T, Fault> {
        self.with_node(step, work).await?
    }
}

impl DataPathState {
    fn connect_container(
        &mut self,
        id: &str,
        options: &ConnectOptions,
    ) -> io::Result<Result<(), Fault>> {
        let network = options.attachment.network;
        let before = match self.check_join(id, network) {
            Ok(container) => container,
            Err(fault) => return Ok(Err(fault)),
        };
        if let Err(fault) = self.check_addresses(options) {
            return Ok(Err(fault));
        }
        let mut after = before.clone();
        let planned =
            self.plan_link(id, &mut after, &before, &options.attachment, AttachedBy::Node);
        if let Err(error) = planned {
            return Ok(Err(Fault::new(ErrorCode::Conflict, error.to_string())));
        }
        if let Some(end) = after.links.last_mut() {
            end.aliases.clone_from(&options.aliases);
        }
        match self.change_attachments(id, &before, &after) {
            Ok(()) => Ok(Ok(())),
            Err(error) => {
                self.change_attachments(id, &after, &before)?;
                Ok(Err(Fault::new(ErrorCode::FailedPrecondition, error.to_string())))
            }
        }
    }

    fn check_join(&self, id: &str, network: NetworkId) -> Result<LocalContainer, Fault> {
        let container =
            self.planner.containers().get(id).filter(|_| self.containers.is_mounted(id));
        let Some(container) = container.cloned() else {
            return Err(Fault::new(ErrorCode::NotFound, format!("No such container: {id}")));
        };
        let refuse = |code, message| Err(Fault::new(code, message));
        if container.links.is_empty() {
            let message =
                "container cannot be connected to a network: its network mode is host or none";
            return refuse(ErrorCode::FailedPrecondition, message.to_owned());
        }
        let name = container.names.first().map_or(id, String::as_str);
        let title = self.local.get(&network).map_or("", |known| known.spec.name.as_str());
        if container.links.iter().any(|end| end.network == Some(network)) {
            let message = format!("endpoint with name {name} already exists in network {title}");
            return refuse(ErrorCode::Conflict, message);
        }
        if container.links.len() >= NETWORKS_PER_CONTAINER_MAX {
            let message =
                format!("container {name} is already on {NETWORKS_PER_CONTAINER_MAX} networks");
            return refuse(ErrorCode::FailedPrecondition, message);
        }
        Ok(container)
    }

    fn check_addresses(&self, options: &ConnectOptions) -> Result<(), Fault> {
        let network = options.attachment.network;
        let Some(known) = self.local.get(&network) else {
            return Err(Fault::new(ErrorCode::NotFound, format!("network {network} not found")));
        };
        // Plugins have checked the addresses that they provide.
        for address in options.attachment.addresses().filter(|_| !known.spec.plugins.is_used()) {
            let flag = if address.is_ipv4() { "--ip" } else { "--ip6" };
            if network == NetworkId::BRIDGE {
                let message =
                    "user specified IP address is supported on user defined networks only";
                return Err(Fault::invalid(flag, message));
            }
            if !known.is_assignable(address) {
                let nets: Vec<String> = known.nets().map(|net| net.to_string()).collect();
                let message = format!(
                    "{address} is not a valid container address on network {}: its subnets are {}",
                    known.spec.name,
                    nets.join(", ")
                );
                return Err(Fault::invalid(flag, message));
            }
            if let Some(other) = self.address_owner(network, address) {
                let message = format!("Address already in use: {address} belongs to {other}");
                return Err(Fault { code: ErrorCode::Conflict, ..Fault::invalid(flag, message) });
            }
        }
        Ok(())
    }

    pub(crate) fn address_owner(&self, network: NetworkId, address: IpAddr) -> Option<String> {
        let (id, container) = self.planner.containers().iter().find(|(_, container)| {
            container.links.iter().any(|end| {
                let own = end.v4.map(IpAddr::V4).into_iter().chain(end.v6.map(IpAddr::V6));
                end.network == Some(network) && own.into_iter().any(|held| held == address)
            })
        })?;
        Some(container.names.first().unwrap_or(id).clone())
    }

    fn disconnect_container(
        &mut self,
        id: &str,
        network: NetworkId,
    ) -> io::Result<Result<(), Fault>> {
        let title = self
            .local
            .get(&network)
            .map_or_else(|| network.to_string(), |known| known.spec.name.clone());
        let Some(before) = self.planner.containers().get(id).cloned() else {
            let message = format!("No such container: {id}");
            return Ok(Err(Fault::new(ErrorCode::NotFound, message)));
        };
        let name = before.names.first().map_or(id, String::as_str);
        let end = before.links.iter().find(|end| end.network == Some(network));
        let fault = match end.map(|end| end.asked_by) {
            Some(AttachedBy::Node) => None,
            None => Some(Fault::new(
                ErrorCode::NotFound,
                format!("container {name} is not connected to network {title}"),
            )),
            Some(AttachedBy::Service | AttachedBy::Managers) => Some(Fault::new(
                ErrorCode::FailedPrecondition,
                format!("container {name} is attached to network {title} by its service"),
            )),
        };
        if let Some(fault) = fault {
            return Ok(Err(fault));
        }
        let mut after = before.clone();
        after.links.retain(|end| end.network != Some(network));
        self.change_attachments(id, &before, &after).map(Ok)
    }

    /// Changes a container from one set of attachments to another.
    pub(crate) fn change_attachments(
        &mut self,
        id: &str,
        before: &LocalContainer,
        after: &LocalContainer,
    ) -> io::Result<()> {
        self.records.write(id, after)?;
        let changes = self.planner.attach(id, after.clone());
        let connected = self.connect(id, RouteRestore::Elsewhere, None);
        self.apply_changes(changes, &BTreeSet::new())?;
        self.remove_links(id, &missing_links(before, after))?;
        connected?.wait_for_addresses(after)
    }
}
