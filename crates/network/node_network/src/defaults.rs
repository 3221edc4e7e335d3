//! Applies the daemon's network settings: DNS servers, `host-gateway` and the default bridge.

use std::net::IpAddr;

use types::{DnsConfig, ErrorCode, Fault, NetworkId};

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

    /// Returns the address that `host-gateway` stands for. Unless one is configured, that is the
    /// gateway of the default bridge, which this creates if necessary.
    pub async fn host_gateway(&self) -> Result<IpAddr, Fault> {
        if let Some(address) = self.defaults.host_gateway {
            return Ok(address);
        }
        self.ensure_bridge().await?;
        let bridge = self.local_networks.get(NetworkId::BRIDGE);
        let gateway = bridge.and_then(|bridge| Some(bridge.subnets.first()?.gateway));
        gateway.ok_or_else(|| Fault::new(ErrorCode::Internal, "the default bridge has no gateway"))
    }

    /// Replaces `host-gateway` with its address in entries of the form `name:address`.
    pub(crate) async fn resolve_host_gateway(
        &self,
        hosts: &[String],
    ) -> Result<Vec<String>, Fault> {
        let mut resolved = Vec::new();
        for entry in hosts {
            resolved.push(match entry.split_once(['=', ':']) {
                Some((name, HOST_GATEWAY)) => format!("{name}:{}", self.host_gateway().await?),
                _ => entry.clone(),
            });
        }
        Ok(resolved)
    }
}
