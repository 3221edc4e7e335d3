//! Applies the daemon's network settings: DNS servers, `host-gateway` and the default bridge.

use std::net::IpAddr;

use types::{DnsConfig, Fault, NetworkId};

use crate::NodeNetwork;

const HOST_RESOLV_CONF: &str = "/etc/resolv.conf";
const HOST_GATEWAY: &str = "host-gateway";

impl NodeNetwork {
    /// Returns the host's `resolv.conf`, as changed by the daemon's DNS settings.
    pub(crate) async fn host_resolvers(&self) -> String {
        let host = tokio::fs::read_to_string(HOST_RESOLV_CONF).await.unwrap_or_default();
        match self.defaults.dns == DnsConfig::default() {
            true => host,
            false => netd::direct_resolv_conf(&host, &self.defaults.dns),
        }
    }

    /// Returns the daemon's network settings.
    pub fn defaults(&self) -> &types::daemon::NetworkDefaults {
        &self.defaults
    }

    /// Returns `true` for a default bridge that is turned off, once its last containers have left.
    pub(crate) fn is_disabled(&self, network: NetworkId) -> bool {
        network == NetworkId::BRIDGE
            && self.defaults.is_bridge_disabled
            && self.local_networks.get(network).is_none()
    }

    /// Returns the addresses that `host-gateway` stands for, IPv4 first. Unless they are
    /// configured, they are the gateways of the default bridge, which this creates if necessary.
    pub async fn host_gateways(&self) -> Result<Vec<IpAddr>, Fault> {
        if !self.defaults.host_gateways.is_empty() {
            return Ok(self.defaults.host_gateways.clone());
        }

        self.ensure_bridge().await?;
        let bridge = self.local_networks.get(NetworkId::BRIDGE);
        Ok(bridge.iter().flat_map(|it| &it.subnets).map(|subnet| subnet.gateway).collect())
    }

    /// Replaces `host-gateway` with its addresses in entries of the form `name:address`.
    pub(crate) async fn resolve_host_gateway(
        &self,
        hosts: &[String],
    ) -> Result<Vec<String>, Fault> {
        let mut resolved = Vec::new();
        for entry in hosts {
            match entry.split_once(['=', ':']) {
                Some((name, HOST_GATEWAY)) => {
                    let gateways = self.host_gateways().await?;
                    resolved.extend(gateways.iter().map(|address| format!("{name}:{address}")));
                }
                _ => resolved.push(entry.clone()),
            }
        }
        Ok(resolved)
    }
}
