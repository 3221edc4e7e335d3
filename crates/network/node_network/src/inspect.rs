//! Describes a container's current networks, addresses and ports, for `inspect`.
//!
//! This waits neither for the kernel nor for the managers.

use std::net::IpAddr;
use std::path::PathBuf;

use datapath::LocalLink;
use ipnet::IpNet;
use types::{HostPort, IpFamily, NetworkId};

use crate::NodeNetwork;

/// The network state of a running container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerNetworkInfo {
    pub netns: PathBuf,
    pub endpoints: Vec<EndpointInfo>,
    /// An empty `host` stands for all addresses of both families.
    pub ports: Vec<HostPort>,
}

/// A running container on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointInfo {
    pub network: NetworkId,
    pub network_name: String,
    pub endpoint_id: String,
    /// Empty if the container has no MAC address of its own.
    pub mac: String,
    /// Addresses with their prefix lengths.
    pub v4: Option<(IpAddr, u8)>,
    pub v6: Option<(IpAddr, u8)>,
    pub gateway4: Option<IpAddr>,
    pub gateway6: Option<IpAddr>,
}

impl NodeNetwork {
    /// Returns `None` if the container is not attached.
    pub fn inspect(&self, id: &str) -> Option<ContainerNetworkInfo> {
        let container = self.path.container(id)?;
        let bare = LocalLink { network: container.linkless, ..LocalLink::default() };
        let ends = container.links.iter().chain([&bare]);
        Some(ContainerNetworkInfo {
            netns: self.path.netns(id),
            endpoints: ends.filter_map(|end| self.endpoint_info(id, end)).collect(),
            ports: datapath::chosen_ports(&container),
        })
    }

    fn endpoint_info(&self, id: &str, end: &LocalLink) -> Option<EndpointInfo> {
        let network = end.network?;
        let own = self.local_networks.get(network);
        let part = self.parts().as_ref().and_then(|parts| parts.get(&network).cloned());
        let (network_name, mut nets): (String, Vec<IpNet>) = match (&own, part) {
            (Some(own), _) => (own.spec.name.clone(), own.nets().collect()),
            (None, Some(part)) => (part.name, part.subnets.iter().map(|(net, _)| *net).collect()),
            _ if network == NetworkId::HOST => ("host".into(), Vec::new()),
            _ if network == NetworkId::NONE => ("none".into(), Vec::new()),
            // The daemon has not reached the managers since it started.
            _ if end.options.network_name.is_empty() => (network.to_string(), Vec::new()),
            _ => (end.options.network_name.clone(), Vec::new()),
        };
        if let Some(link) = &end.options.plugin {
            nets.clone_from(&link.addresses);
        }
        let gateway = |family: IpFamily| match &end.options.plugin {
            Some(link) => {
                let mut defaults = link.routes.iter().filter(|(net, _)| net.prefix_len() == 0);
                defaults.find(|(net, _)| IpFamily::of_net(*net) == family)?.1
            }
            None => own.as_ref()?.gateway(family),
        };
        let prefixed = |address: IpAddr| {
            let net = nets.iter().find(|net| net.contains(&address)).copied();
            (address, net.unwrap_or_else(|| address.into()).prefix_len())
        };
        Some(EndpointInfo {
            network,
            network_name,
            endpoint_id: types::endpoint_id(id, network),
            mac: format_mac(end.hardware),
            v4: end.v4.map(|v4| prefixed(v4.into())),
            v6: end.v6.map(|v6| prefixed(v6.into())),
            gateway4: gateway(IpFamily::V4),
            gateway6: gateway(IpFamily::V6),
        })
    }
}

pub(crate) fn format_mac(hardware: [u8; 6]) -> String {
    match hardware == [0; 6] {
        true => String::new(),
        false => hardware.map(|byte| format!("{byte:02x}")).join(":"),
    }
}
