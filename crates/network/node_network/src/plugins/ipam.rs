//! Requests pools and addresses from an IPAM plugin.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use plugin_client::Plugin;
use serde::{Deserialize, Serialize};
use serde_json::json;
use types::{Fault, IpFamily, IpamPool, NetworkSpec};

use super::ledger::{RecordGuard, UndoCall};
use super::responses::{
    AddressResponse, AddressSpaces, BadValue, IpamCapabilities, PoolResponse, parse_address,
};

/// What an IPAM plugin has allocated for a network.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Pools {
    pub(super) address_space: String,
    /// The plugin chooses an address by the container's MAC address.
    pub(super) needs_mac: bool,
    pub(super) all: Vec<Pool>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Pool {
    id: String,
    pub(super) subnet: IpNet,
}

/// Requests a pool and a gateway for each address family, and returns them as subnets for the spec.
pub(super) async fn request_pools(
    guard: &mut RecordGuard,
    plugin: &Plugin,
    spec: &NetworkSpec,
) -> Result<Vec<IpamPool>, Fault> {
    let capabilities = match plugin.call("IpamDriver.GetCapabilities", &json!({})).await {
        Err(error) if error.is_rejection() => IpamCapabilities::default(),
        result => result?,
    };
    if capabilities.requires_request_replay {
        let message = format!(
            "plugin {} keeps no state of its own (RequiresRequestReplay), which is not supported",
            plugin.name()
        );
        return Err(Fault::invalid("--ipam-driver", message));
    }
    let spaces: AddressSpaces =
        plugin.call("IpamDriver.GetDefaultAddressSpaces", &json!({})).await?;
    guard.record.pools.address_space = spaces.local_default_address_space;
    guard.record.pools.needs_mac = capabilities.requires_mac_address;
    let mut subnets = Vec::new();
    for family in IpFamily::ALL.into_iter().filter(|family| spec.has_family(*family)) {
        subnets.push(request_pool(guard, plugin, spec, family).await?);
    }
    Ok(subnets)
}

async fn request_pool(
    guard: &mut RecordGuard,
    plugin: &Plugin,
    spec: &NetworkSpec,
    family: IpFamily,
) -> Result<IpamPool, Fault> {
    const METHOD: &str = "IpamDriver.RequestPool";
    let invalid = |error: BadValue| plugin.invalid_response(METHOD, &error.to_string());
    let wanted = spec.pools_of(family).next().cloned().unwrap_or_default();
    let text = |net: Option<IpNet>| net.map(|net| net.to_string()).unwrap_or_default();
    let request = json!({
        "AddressSpace": guard.record.pools.address_space,
        "Pool": text(wanted.subnet),
        "SubPool": text(wanted.range),
        "Options": spec.plugins.ipam_options,
        "V6": family == IpFamily::V6,
    });
    let response: PoolResponse =
        guard.call_ipam(plugin, (METHOD, &request), UndoCall::ReleasePool).await?;
    let subnet = parse_address("Pool", &response.pool, family).map_err(invalid)?.trunc();
    if wanted.subnet.is_some_and(|wanted| wanted.trunc() != subnet) {
        return Err(invalid(BadValue::new("Pool", &response.pool, "the requested subnet")).into());
    }
    let pool = Pool { id: response.pool_id, subnet };
    let gateway = match response.data.get(GATEWAY).filter(|_| wanted.gateway.is_none()) {
        Some(text) => parse_address(GATEWAY, text, family).map_err(invalid)?.addr(),
        None => {
            let options = BTreeMap::from([("RequestAddressType", GATEWAY.to_owned())]);
            request_address(guard, plugin, &pool, wanted.gateway, options).await?.addr()
        }
    };
    if !subnet.contains(&gateway) {
        return Err(invalid(BadValue::new(GATEWAY, &gateway.to_string(), "in the pool")).into());
    }
    for address in wanted.aux.values() {
        request_address(guard, plugin, &pool, Some(*address), BTreeMap::new()).await?;
    }
    guard.record.pools.all.push(pool);
    Ok(IpamPool { subnet: Some(subnet), gateway: Some(gateway), ..wanted })
}

/// Returns an address in the pool, with the pool's prefix length.
pub(super) async fn request_address(
    guard: &mut RecordGuard,
    plugin: &Plugin,
    pool: &Pool,
    wanted: Option<IpAddr>,
    options: BTreeMap<&str, String>,
) -> Result<IpNet, Fault> {
    const METHOD: &str = "IpamDriver.RequestAddress";
    let invalid = |error: BadValue| plugin.invalid_response(METHOD, &error.to_string());
    let address = wanted.map(|address| address.to_string()).unwrap_or_default();
    let request = json!({ "PoolID": pool.id, "Address": address, "Options": options });
    let undo = UndoCall::ReleaseAddress(pool.id.clone());
    let AddressResponse { address: text } =
        guard.call_ipam(plugin, (METHOD, &request), undo).await?;
    let address =
        parse_address("Address", &text, IpFamily::of_net(pool.subnet)).map_err(invalid)?.addr();
    if !pool.subnet.contains(&address) {
        return Err(invalid(BadValue::new("Address", &text, "in the network's subnet")).into());
    }
    if wanted.is_some_and(|wanted| wanted != address) {
        return Err(invalid(BadValue::new("Address", &text, "the requested address")).into());
    }
    Ok(IpNet::new_assert(address, pool.subnet.prefix_len()))
}

const GATEWAY: &str = "com.docker.network.gateway";
