//! Connects a standalone container to networks, and disconnects it.
//!
//! The stored settings are the source of truth. A change is stored only after the network has
//! accepted it.

use docker_api::object::create::EndpointSettings;
use interfaces::network::NetworkSandbox;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node_network::{EndpointInfo, KnownNetwork, NamespaceReset, PluginRelease, StandaloneNetwork};
use types::{ErrorCode, Fault, container_id_for_name};

use crate::errors::{self, check_rules, failed};
use crate::request::{endpoints, ports as published};
use crate::{ContainerSettings, StandaloneContainer, Supervisor, spec};

impl Supervisor {
    pub async fn connect(
        &self,
        container: &StandaloneContainer,
        network: &str,
        mut endpoint: EndpointSettings,
    ) -> Result<(), Fault> {
        let _guard = self.lock_container(container).await?;
        let (_, network) = self.networks().resolve_network(network).await?;
        let mut settings = container.draft();
        if settings.endpoints.iter().any(|(name, _)| *name == network) {
            if container.snapshot().running {
                let name = &settings.name;
                let text = format!("endpoint with name {name} already exists in network {network}");
                return Err(Fault::new(ErrorCode::PermissionDenied, text));
            }
            settings.endpoints.retain(|(name, _)| *name != network);
        }
        self.networks().check_endpoint(&endpoints::parse(&network, &endpoint)?).await?;
        endpoint.network_id.clear();
        settings.endpoints.push((network.clone(), endpoint));
        endpoints::check_combination(&settings)?;
        self.change_network(container, settings).await?;
        let all = self.endpoint_facts(container);
        for facts in all.iter().filter(|facts| facts.network_name == network) {
            self.emit_endpoint(container, "connect", facts);
        }
        Ok(())
    }

    /// Disconnects a container, even from a network that no longer exists.
    pub async fn disconnect(
        &self,
        container: &StandaloneContainer,
        network: &str,
    ) -> Result<(), Fault> {
        let _guard = self.lock_container(container).await?;
        let mut settings = container.draft();
        let is_meant = |(name, item): &&(String, EndpointSettings)| {
            name == network || item.network_id == network
        };
        let network = match settings.endpoints.iter().find(is_meant) {
            Some((name, _)) => name.clone(),
            None => self.networks().resolve_network(network).await?.1,
        };
        let Some(at) = settings.endpoints.iter().position(|(name, _)| *name == network) else {
            let id = container_id_for_name(&container.id);
            return Err(failed(format!("container {id} is not connected to network {network}")));
        };
        let text = "cannot disconnect container from host network - container was created in host \
                    network mode";
        check_rules(&[(network == "host", text)])?;
        settings.endpoints.remove(at);
        let before = self.endpoint_facts(container);
        self.change_network(container, settings).await?;
        for facts in before.iter().filter(|facts| facts.network_name == network) {
            self.emit_endpoint(container, "disconnect", facts);
        }
        Ok(())
    }

    /// Removes a link, as `rm --link` does.
    pub async fn unlink(&self, container: &StandaloneContainer, alias: &str) -> Result<(), Fault> {
        let _guard = self.lock_container(container).await?;
        let mut settings = container.draft();
        let at = settings.links.iter().position(|link| link.alias == alias);
        let at = at.ok_or_else(|| errors::no_container(&format!("{}/{alias}", settings.name)))?;
        settings.links.remove(at);
        self.change_network(container, settings).await
    }

    /// Applies the settings to the network namespace, if there is one, and then stores them.
    pub(crate) async fn change_network(
        &self,
        container: &StandaloneContainer,
        mut settings: ContainerSettings,
    ) -> Result<(), Fault> {
        if !container.snapshot().attached {
            return self.store(container, settings).await;
        }
        // The flag lets the next daemon roll back a change that this one did not finish.
        self.store(container, ContainerSettings { network_in_flux: true, ..container.draft() })
            .await?;
        settings.network_in_flux = false;
        let changed = match self.apply_network(container, &mut settings).await {
            Ok(()) => self.store(container, settings).await,
            rejected => rejected,
        };
        if changed.is_err() {
            self.repair_network(container).await;
        }
        changed
    }

    /// Restores the namespace to the stored settings after an interrupted change.
    pub(crate) async fn repair_network(&self, container: &StandaloneContainer) {
        let mut settings = ContainerSettings { network_in_flux: false, ..container.draft() };
        if container.snapshot().attached
            && let Err(fault) = self.apply_network(container, &mut settings).await
        {
            tracing::warn!(
                container.name = settings.name,
                %fault,
                "cannot repair a container's network"
            );
            return;
        }
        self.store_best_effort(container, settings).await;
    }

    async fn apply_network(
        &self,
        container: &StandaloneContainer,
        settings: &mut ContainerSettings,
    ) -> Result<(), Fault> {
        let hosts = self.attach_network(container, settings, NamespaceReset::Keep).await?.hosts;
        self.runtime().set_hosts(&container.id, &hosts).await.or_fault(FaultStyle::Container)
    }

    /// Creates or updates the namespace, and records the IDs of its networks in `settings`.
    pub(crate) async fn attach_network(
        &self,
        container: &StandaloneContainer,
        settings: &mut ContainerSettings,
        reset: NamespaceReset,
    ) -> Result<NetworkSandbox, Fault> {
        let mut wanted =
            StandaloneNetwork { reset, ..self.network_config(&container.id, settings)? };
        wanted.access.claim.at = container.snapshot().started_by_user;
        let setup = self.networks().attach_standalone(&wanted).await?;
        container.publish(|now| now.attached = true);
        let all = self.endpoint_facts(container);
        for (name, endpoint) in &mut settings.endpoints {
            if let Some(facts) = all.iter().find(|facts| facts.network_name == *name) {
                endpoint.network_id = facts.network.for_clients();
            }
        }
        Ok(setup)
    }

    /// Decides how a new run gets rid of what the previous one did to its network.
    pub(crate) fn reset_for_run(&self, container: &StandaloneContainer) -> NamespaceReset {
        if !container.snapshot().attached {
            return NamespaceReset::Keep;
        }
        let others: Vec<_> = self.0.containers.lock().values().cloned().collect();
        let is_shared = others.iter().any(|other| {
            let settings = other.settings();
            let owner = settings.network_of().map(|name| crate::find(self.runtime(), name));
            owner.is_some_and(|owner| owner.is_ok_and(|owner| owner.id == container.id))
                && self.has_process(&other.id)
        });
        // Removing a tunnel from a shared namespace would send the others' traffic around the VPN.
        if is_shared { NamespaceReset::Keep } else { NamespaceReset::Replace }
    }

    pub(crate) async fn release_network(
        &self,
        container: &StandaloneContainer,
        release: PluginRelease,
    ) {
        if !container.snapshot().attached {
            return;
        }
        if let Err(fault) = self.networks().detach_standalone(&container.id, release).await {
            tracing::warn!(
                container.id = container.id,
                %fault,
                "cannot release a container's network"
            );
        }
        container.publish(|now| now.attached = false);
    }

    pub(crate) fn network_config(
        &self,
        id: &str,
        settings: &ContainerSettings,
    ) -> Result<StandaloneNetwork, Fault> {
        let all = settings.endpoints.iter().map(|(name, item)| endpoints::parse(name, item));
        let mut endpoints = all.collect::<Result<Vec<_>, Fault>>()?;
        for endpoint in &mut endpoints {
            if endpoint.network == "bridge" {
                let links = settings.links.iter().cloned();
                endpoint.links.extend(links.map(|link| (link.container, link.alias)));
            }
            // A link may refer to a container by ID, or to one that does not exist yet.
            for (name, _) in &mut endpoint.links {
                if let Ok(other) = crate::find(self.runtime(), name) {
                    *name = other.name;
                }
            }
        }
        let mut ports = published::requests(&settings.config, &settings.host)?;
        if endpoints.iter().all(|item| matches!(item.network.as_str(), "host" | "none")) {
            ports.clear();
        }
        Ok(StandaloneNetwork {
            id: id.to_owned(),
            name: settings.name.clone(),
            hostname: settings.config.hostname.clone(),
            domainname: settings.config.domainname.clone(),
            endpoints,
            access: crate::port_access::access(settings, &ports),
            ports,
            hosts: settings.host.extra_hosts.to_vec(),
            dns: spec::dns(&settings.host),
            may_nest: settings.host.privileged,
            reset: NamespaceReset::Keep,
        })
    }

    fn endpoint_facts(&self, container: &StandaloneContainer) -> Vec<EndpointInfo> {
        self.networks()
            .inspect_container(&container.id)
            .map(|facts| facts.endpoints)
            .unwrap_or_default()
    }

    pub(crate) fn emit_endpoints(&self, container: &StandaloneContainer, action: &str) {
        for facts in self.endpoint_facts(container) {
            self.emit_endpoint(container, action, &facts);
        }
    }

    fn emit_endpoint(&self, container: &StandaloneContainer, action: &str, facts: &EndpointInfo) {
        let network = facts.network.for_clients();
        let known = self.networks().network().find(&network);
        // The node forgets an overlay network when its last container leaves it.
        let driver = known.as_ref().map_or("overlay", KnownNetwork::driver_name);
        let id = container_id_for_name(&container.id);
        let all = [("container", id.as_str()), ("name", &facts.network_name), ("type", driver)];
        self.events().emit("network", action, &network, &all);
    }
}
