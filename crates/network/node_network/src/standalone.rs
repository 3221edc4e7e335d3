//! Attaches and detaches standalone containers on this node: first the data path, then ports and
//! DNS.
//!
//! When a call returns, either names resolve and ports respond, or everything is as it was before.
//! Addresses on cluster networks come with the request.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use datapath::{
    AttachedBy, HostPortPlan, LocalContainer, LocalLink, NamespaceReset, PortRequest,
    StandaloneNetworking,
};
use interfaces::network::NetworkSandbox;
use interfaces::runtime_faults::internal;
use types::daemon::NESTED_RESOLVER;
use types::limits::NETWORKS_PER_CONTAINER_MAX;
use types::port_access::PortAccess;
use types::{DnsConfig, ErrorCode, Fault, NetworkId, is_valid_endpoint_name};

use crate::inspect::format_mac;
use crate::plugins::EndpointRequest;
use crate::{EndpointConfig, NodeNetwork, PluginRelease, TargetNetwork, networks_of};

/// The network settings of a standalone container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StandaloneNetwork {
    pub id: String,
    pub name: String,
    pub hostname: String,
    pub domainname: String,
    /// The first is the primary one. Without any, the container has only loopback.
    pub endpoints: Vec<EndpointConfig>,
    pub ports: Vec<PortRequest>,
    pub access: PortAccess,
    /// Lines for `/etc/hosts`, as `name:address`.
    pub hosts: Vec<String>,
    pub dns: DnsConfig,
    /// The container is privileged, so it may run containers of its own.
    pub may_nest: bool,
    pub reset: NamespaceReset,
}

impl NodeNetwork {
    /// Returns the standalone container with this ID, if it is attached.
    pub fn standalone(&self, id: &str) -> Option<LocalContainer> {
        self.path.container(id).filter(|container| container.standalone)
    }

    pub fn standalone_ids(&self) -> Vec<String> {
        let all = self.path.containers().into_iter();
        all.filter(|(_, container)| container.standalone).map(|(id, _)| id).collect()
    }

    /// Validates the settings and turns them into links. `targets` has the network of each
    /// endpoint.
    pub fn plan_standalone(
        &self,
        wanted: &StandaloneNetwork,
        targets: &[TargetNetwork],
    ) -> Result<LocalContainer, Fault> {
        check_combination(&wanted.name, targets, self.standalone(&wanted.id).as_ref())?;
        let DnsConfig { nameservers, search, options: dns_options } = wanted.dns.clone();
        let mut words = nameservers.iter().chain(&search).chain(&dns_options);
        if let Some(word) = words.find(|word| !is_valid_endpoint_name(word)) {
            return Err(Fault::new(ErrorCode::Invalid, format!("invalid DNS setting {word:?}")));
        }
        let short = format!("{:.12}", types::container_id_for_name(&wanted.id));
        let mut names = vec![wanted.name.clone(), short, wanted.hostname.clone()];
        names.retain(|name| is_valid_endpoint_name(name));
        names.dedup();
        let access = wanted.access.clone();
        let mut plan = LocalContainer {
            names,
            access,
            nameservers,
            search,
            dns_options,
            ..LocalContainer::default()
        };
        for (endpoint, target) in wanted.endpoints.iter().zip(targets) {
            self.check_endpoint(endpoint, Some(target))?;
            if let Some(mac) = endpoint.mac.filter(|mac| mac[0] & 1 == 1).map(format_mac) {
                let message = format!(
                    "error setting interface MAC to {mac:?}: cannot assign requested address"
                );
                return Err(Fault::new(ErrorCode::Internal, message));
            }
            match target.id {
                NetworkId::HOST | NetworkId::NONE => plan.linkless = Some(target.id),
                id if self.is_disabled(id) && targets.len() == 1 => {
                    plan.linkless = Some(NetworkId::NONE)
                }
                _ => plan.links.push(endpoint.link(target)),
            }
        }
        Ok(plan)
    }

    /// Applies a container's plan. Calls for the same container must not overlap.
    pub async fn attach_standalone(
        &self,
        wanted: &StandaloneNetwork,
        plan: LocalContainer,
    ) -> Result<NetworkSandbox, Fault> {
        let has_plugin_link =
            |known: LocalContainer| known.links.iter().any(|end| end.options.plugin.is_some());
        if wanted.reset == NamespaceReset::Replace
            && self.standalone(&wanted.id).is_some_and(has_plugin_link)
        {
            // A plugin may have set up the old namespace, so it has to join the container again.
            self.detach_standalone(&wanted.id, PluginRelease::Wait).await?;
        }
        let attached = self.try_attach_standalone(wanted, plan).await;
        self.release_plugin_endpoints(&wanted.id, PluginRelease::Wait).await;
        attached
    }

    async fn try_attach_standalone(
        &self,
        wanted: &StandaloneNetwork,
        plan: LocalContainer,
    ) -> Result<NetworkSandbox, Fault> {
        let id = &wanted.id;
        let mut hosts = datapath::extra_hosts(&self.resolve_host_gateway(&wanted.hosts).await?)
            .map_err(|error| Fault::invalid("--add-host", error.to_string()))?;
        self.ensure_local(networks_of(&plan).collect()).await?;
        let requests =
            plan.links.iter().zip(&wanted.endpoints).filter_map(EndpointRequest::for_standalone);
        let plugins = self.prepare_plugin_endpoints(id, requests.collect()).await?;
        let before = self.standalone(id);
        let published = before.as_ref().map_or(&[][..], |before| &before.host_ports);
        let ports = self.ports_to_publish(wanted, &plan, published);
        if wanted.reset == NamespaceReset::Replace && before.is_some() {
            // netd's sockets would keep the old namespace alive.
            self.stop_resolver(id).await.map_err(internal)?;
        }
        let request =
            StandaloneNetworking { id: id.clone(), container: plan, ports, reset: wanted.reset };
        let (container, host) =
            tokio::join!(self.path.attach_standalone(request), self.host_resolvers());
        drop(plugins);
        let container = container?;
        if let Err(fault) = self.publish(id, before.as_ref(), &container, &host).await {
            if let Err(fault) = self.roll_back(wanted, before).await {
                tracing::warn!(
                    container.id = id,
                    %fault,
                    "cannot undo a failed network attachment"
                );
            }
            return Err(fault);
        }
        hosts.extend(self.host_lines(wanted, &container));
        let resolv_conf = match container.linkless {
            Some(NetworkId::HOST) => netd::direct_resolv_conf(&host, &wanted.dns),
            _ => netd::resolv_conf_with(name_servers(wanted, &container), &host, &wanted.dns),
        };
        let netns = self.path.netns(id);
        let host_ports = datapath::chosen_ports(&container);
        Ok(NetworkSandbox { netns, hosts, resolv_conf: Some(resolv_conf), host_ports })
    }

    /// Gives the ports that name no host address the default of the container's networks, if any.
    /// A port in `published` keeps its address, so that a change of networks never exposes it.
    pub(crate) fn ports_to_publish(
        &self,
        wanted: &StandaloneNetwork,
        container: &LocalContainer,
        published: &[HostPortPlan],
    ) -> Vec<datapath::PortRequest> {
        let default = networks_of(container).find_map(|id| {
            // The default bridge takes new settings only when it is unused. This one can't wait.
            let configured = (id == NetworkId::BRIDGE).then(|| self.defaults.default_bridge());
            let configured = configured.and_then(|bridge| bridge.host_binding());
            configured.or_else(|| self.local_networks.get(id)?.host_binding())
        });
        let is_requested = |kept: &HostPortPlan| {
            wanted
                .ports
                .iter()
                .any(|port| port.host.is_some() && port.host == kept.host.parse().ok())
        };
        let mut ports = wanted.ports.clone();
        for port in ports.iter_mut().filter(|it| it.host.is_none_or(|host| host.is_unspecified())) {
            let kept = published.iter().filter(|kept| {
                (kept.protocol, kept.target) == (port.protocol, port.target)
                    && (port.first == 0
                        || (port.first..=port.last.max(port.first)).contains(&kept.published))
            });
            let kept = kept.min_by_key(|kept| (!kept.is_on_all_addresses(), is_requested(kept)));
            port.host = kept.map_or(default, own_address).or(port.host);
        }
        ports
    }

    /// Reserves the container's ports, starts its resolver, and publishes its names.
    async fn publish(
        &self,
        id: &str,
        before: Option<&LocalContainer>,
        container: &LocalContainer,
        host: &str,
    ) -> Result<(), Fault> {
        if container.linkless == Some(NetworkId::HOST) {
            return Ok(());
        }
        if before.map_or(&[][..], |before| &before.host_ports) != container.host_ports {
            self.reserve_for(container).await?;
        }
        let (port, ()) = tokio::join!(self.start_resolver(id, container, host), self.sync_dns());
        self.path.set_resolver(id, port.map_err(internal)?).await.map_err(Fault::from)
    }

    async fn reserve_for(&self, container: &LocalContainer) -> Result<(), Fault> {
        let failed = || Fault::new(ErrorCode::Internal, "cannot reserve host ports");
        let held = self.reserve().await.ok_or_else(failed)?.into_iter().find(|held| {
            let mut own = container.host_ports.iter();
            own.any(|own| {
                (own.protocol, own.published, own_address(own))
                    == (held.protocol, held.port, held.address)
            })
        });
        let Some(held) = held else { return Ok(()) };
        let at = SocketAddr::new(held.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), held.port);
        let protocol = held.protocol.name();
        let message = format!("failed to bind host port {at}/{protocol}: address already in use");
        Err(Fault::new(ErrorCode::Internal, message))
    }

    async fn roll_back(
        &self,
        wanted: &StandaloneNetwork,
        before: Option<LocalContainer>,
    ) -> Result<(), Fault> {
        let Some(mut container) = before else {
            return self.detach_standalone(&wanted.id, PluginRelease::Wait).await;
        };
        container.links.retain(|end| end.network.is_some());
        let ports = match container.host_ports.is_empty() {
            true => Vec::new(),
            false => self.ports_to_publish(wanted, &container, &container.host_ports),
        };
        let id = wanted.id.clone();
        let request = StandaloneNetworking { id, container, ports, reset: NamespaceReset::Keep };
        self.path.attach_standalone(request).await?;
        self.sync_dns().await;
        self.update_resolver(&wanted.id).await.map_err(internal)
    }

    /// Removes the container's namespace, which frees its names, addresses and ports.
    pub async fn detach_standalone(&self, id: &str, release: PluginRelease) -> Result<(), Fault> {
        let Some(container) = self.standalone(id) else { return Ok(()) };
        // Do this first: after a crash in between, nothing would record that netd holds the
        // namespace.
        let released = self.stop_resolver(id).await;
        self.path.detach_standalone(id).await?;
        self.sync_dns().await;
        if !container.host_ports.is_empty() {
            self.reserve().await;
        }
        self.release_plugin_endpoints(id, release).await;
        released.map_err(internal)
    }

    /// Disconnects a container from all cluster networks except those in `kept`.
    pub async fn disconnect_from_cluster(
        &self,
        id: &str,
        kept: Vec<NetworkId>,
    ) -> Result<(), Fault> {
        let leaves = move |end: &LocalLink| {
            end.asked_by == AttachedBy::Managers
                && end.network.is_some_and(|id| !kept.contains(&id))
        };
        if !self.standalone(id).is_some_and(|container| container.links.iter().any(&leaves)) {
            return Ok(());
        }
        self.path.disconnect_standalone(id, leaves).await?;
        self.release_plugin_endpoints(id, PluginRelease::Wait).await;
        self.release_node_scoped().await;
        self.update_resolver(id).await.map_err(internal)
    }
}

/// Returns the one address that a port is published on.
fn own_address(port: &HostPortPlan) -> Option<IpAddr> {
    port.host.parse().ok().filter(|_| !port.is_on_all_addresses())
}

/// Returns the servers for a container's `resolv.conf`. A container engine inside it skips loopback
/// addresses, and kind replaces 127.0.0.11 with the gateway, so both need the other address.
fn name_servers(wanted: &StandaloneNetwork, container: &LocalContainer) -> &'static [Ipv4Addr] {
    let mut networks = networks_of(container).peekable();
    if networks.peek().is_some() && networks.all(|network| network == NetworkId::BRIDGE) {
        &[NESTED_RESOLVER]
    } else if wanted.may_nest {
        &[netd::RESOLVER, NESTED_RESOLVER]
    } else {
        &[netd::RESOLVER]
    }
}

/// Rejects networks that a container cannot be on at the same time, or cannot switch to from its
/// current ones.
fn check_combination(
    name: &str,
    targets: &[TargetNetwork],
    known: Option<&LocalContainer>,
) -> Result<(), Fault> {
    let has = |id| targets.iter().any(|target| target.id == id);
    let was_on_host = known.map(|known| known.linkless == Some(NetworkId::HOST));
    let twice = targets.iter().enumerate().find(|(at, item)| targets[..*at].contains(item));
    let (code, message) = if let Some((_, TargetNetwork { name: network, .. })) = twice {
        (
            ErrorCode::PermissionDenied,
            format!("endpoint with name {name} already exists in network {network}"),
        )
    } else if has(NetworkId::HOST) && (targets.len() > 1 || was_on_host == Some(false)) {
        let message = match targets[0].id == NetworkId::HOST && was_on_host != Some(false) {
            true => {
                "container sharing network namespace with another container or host cannot be \
                     connected to any other network"
            }
            false => {
                "cannot connect container to host network - container must be created in \
                      host network mode"
            }
        };
        (ErrorCode::Invalid, message.to_owned())
    } else if !has(NetworkId::HOST) && was_on_host == Some(true) {
        let message = "cannot disconnect container from host network - container was created in \
                       host network mode";
        (ErrorCode::Invalid, message.to_owned())
    } else if has(NetworkId::NONE) && targets.len() > 1 {
        let message = "container cannot be connected to multiple networks with one of the \
                       networks in private (none) mode";
        (ErrorCode::Invalid, message.to_owned())
    } else if targets.len() > NETWORKS_PER_CONTAINER_MAX {
        (
            ErrorCode::Invalid,
            format!("a container can be on at most {NETWORKS_PER_CONTAINER_MAX} networks"),
        )
    } else {
        return Ok(());
    };
    Err(Fault::new(code, message))
}
