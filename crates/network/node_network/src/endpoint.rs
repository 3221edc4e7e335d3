//! Validates a standalone container's settings for one network, with Docker's error messages.
//!
//! No accepted string contains white space, and no sysctl can name another interface.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use datapath::{AttachedBy, LinkOptions, LocalLink};
use ipnet::IpNet;
use types::limits::NAMES_PER_CONTAINER_MAX;
use types::{ErrorCode, Fault, InterfaceOptions, NetworkId, is_valid_endpoint_name};

use crate::inventory::pick;
use crate::{KnownNetwork, NodeNetwork};

/// A standalone container's settings on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointConfig {
    /// A name or an ID, which is resolved at each attach.
    pub network: String,
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
    pub link_local: Vec<IpAddr>,
    pub aliases: Vec<String>,
    /// Names of other containers, each with an alias that only this container sees.
    pub links: Vec<(String, String)>,
    pub mac: Option<[u8; 6]>,
    pub driver_options: BTreeMap<String, String>,
    pub gateway_priority: i64,
}

/// The network that an endpoint names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetNetwork {
    pub id: NetworkId,
    pub name: String,
    /// The managers have to allocate the container's addresses.
    pub is_cluster: bool,
}

impl NodeNetwork {
    /// Finds a network without the managers. Local networks come first, so that a container stays
    /// on its network when the node joins a cluster that has one with the same name.
    pub fn find_target(&self, text: &str) -> Result<TargetNetwork, Fault> {
        let own = self.local_networks.all().into_iter().filter(|network| !network.swarm);
        let mut known: Vec<KnownNetwork> = own.map(KnownNetwork::Local).collect();
        if !known.iter().any(|item| item.name() == text) {
            let parts = self.parts();
            known.extend(
                parts.iter().flat_map(BTreeMap::values).cloned().map(KnownNetwork::Cluster),
            );
        }
        let found = pick(known, text)?;
        let is_cluster = matches!(found, KnownNetwork::Cluster(_));
        Ok(TargetNetwork { id: found.id(), name: found.name().to_owned(), is_cluster })
    }

    /// Rejects settings that can never work. `target` is `None` if the network is not known yet.
    pub fn check_endpoint(
        &self,
        endpoint: &EndpointConfig,
        target: Option<&TargetNetwork>,
    ) -> Result<(), Fault> {
        let mut problems = Vec::new();
        let requested =
            || endpoint.v4.map(IpAddr::V4).into_iter().chain(endpoint.v6.map(IpAddr::V6));
        let is_predefined = target.is_some_and(|target| target.id.is_predefined());
        if is_predefined && requested().next().is_some() {
            problems.push(
                "user-specified IP address is supported on user-defined networks only".into(),
            );
        }
        if is_predefined && !endpoint.aliases.is_empty() {
            problems.push(
                "network-scoped alias is supported only for containers in user defined networks"
                    .into(),
            );
        }
        problems.extend(endpoint.problems());
        if let Some(nets) = target.and_then(|target| self.local_subnets(target.id)) {
            let outside =
                requested().filter(|address| !nets.iter().any(|net| net.contains(address)));
            problems.extend(outside.map(|address| {
                format!("no configured subnet contains IP address {}", address.to_canonical())
            }));
        }
        if target.is_some_and(|target| target.is_cluster) && !endpoint.link_local.is_empty() {
            problems.push("link-local IP addresses are supported on local networks only".into());
        }
        if target
            .and_then(|target| self.local_networks.get(target.id))
            .is_some_and(|own| own.spec.config_only)
        {
            problems.push("cannot create endpoint on configuration-only network".into());
        }
        let list = match problems.as_slice() {
            [] => return Ok(()),
            [item] => item.clone(),
            all => format!("* {}", all.join("\n* ")),
        };
        Err(Fault::new(ErrorCode::Invalid, format!("invalid endpoint settings:\n{list}")))
    }

    /// Returns the subnets of a network whose addresses this node allocates.
    fn local_subnets(&self, id: NetworkId) -> Option<Vec<IpNet>> {
        match self.local_networks.get(id) {
            Some(own) => Some(own.nets().collect()),
            // It has no subnet until its first container, and never has IPv6.
            None if id == NetworkId::BRIDGE => Some(vec![IpNet::default()]),
            None => id.is_predefined().then(Vec::new),
        }
    }
}

impl EndpointConfig {
    /// Returns the problems that it would have on any network.
    fn problems(&self) -> Vec<String> {
        let mut all = Vec::new();
        let v6 = self.v6.filter(|v6| v6.is_unspecified() || v6.to_ipv4_mapped().is_some());
        all.extend(v6.map(|v6| format!("invalid IPv6 address: {v6}")));
        let routable = self.link_local.iter().filter(|address| match address {
            IpAddr::V4(v4) => !v4.is_link_local(),
            IpAddr::V6(v6) => !v6.is_unicast_link_local(),
        });
        all.extend(routable.map(|address| format!("invalid link-local IP address: {address}")));
        let names = self.aliases.iter().chain(self.links.iter().flat_map(|(a, b)| [a, b]));
        if names.clone().count() + self.link_local.len() > NAMES_PER_CONTAINER_MAX {
            return vec![format!("more than {NAMES_PER_CONTAINER_MAX} names and addresses")];
        }
        all.extend(
            names
                .filter(|name| !is_valid_endpoint_name(name))
                .map(|name| format!("invalid alias: {name:?}")),
        );
        all.extend(InterfaceOptions::parse(&self.driver_options).problems);
        all
    }

    /// Returns the link that a validated endpoint asks for.
    pub(crate) fn link(&self, target: &TargetNetwork) -> LocalLink {
        let InterfaceOptions { name, sysctls, .. } = InterfaceOptions::parse(&self.driver_options);
        LocalLink {
            network: Some(target.id),
            asked_by: if target.is_cluster { AttachedBy::Managers } else { AttachedBy::Node },
            interface: name.unwrap_or_default(),
            link: String::new(),
            v4: self.v4,
            v6: self.v6,
            hardware: self.mac.unwrap_or_default(),
            aliases: self.aliases.clone(),
            options: LinkOptions {
                has_ports: false,
                plugin: None,
                network_name: target.name.clone(),
                gateway_priority: self.gateway_priority,
                link_local: self.link_local.clone(),
                peer_aliases: self.links.clone(),
                sysctls,
            },
        }
    }
}
