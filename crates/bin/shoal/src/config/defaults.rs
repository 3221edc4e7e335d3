//! Validates the settings that change the defaults of networks and containers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, Result, anyhow, bail, ensure};
use ipnet::{IpNet, Ipv4Net};
use serde::Deserialize;
use types::daemon::{ContainerDefaults, NetworkDefaults};
use types::limits::MESH_PREFIX;
use types::{
    DnsConfig, IpamPool, LocalNetwork, NetworkSpec, Ulimit, local_option,
    validate_local_network_spec,
};

use super::ConfigFile;

/// The value of `bridge` that turns the default bridge off.
pub(super) const NO_BRIDGE: &str = "none";

/// Default options for new networks, by driver.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NetworkOptions {
    #[serde(default)]
    bridge: BTreeMap<String, String>,
}

/// A resource limit, where -1 means none.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Limit {
    soft: i64,
    hard: i64,
}

pub(super) fn for_networks(file: &ConfigFile) -> Result<NetworkDefaults> {
    let address_pools = file.default_address_pools.clone().unwrap_or_default();
    for pool in &address_pools {
        let sizes = pool.base.prefix_len()..=pool.base.max_prefix_len() - 2;
        ensure!(
            sizes.contains(&pool.size),
            "default_address_pools: the size for {} must be from {} to {}",
            pool.base,
            sizes.start(),
            sizes.end()
        );
    }
    ensure!(
        file.mesh_subnet.is_none_or(|net| net.prefix_len() == MESH_PREFIX),
        "mesh_subnet: must be a /{MESH_PREFIX}"
    );
    let options = file.default_network_opts.as_ref().map(|options| options.bridge.clone());
    let mut options = options.unwrap_or_default();
    let mut take_switch = |key: &str| match options.remove(key).as_deref() {
        None => Ok(None),
        Some("true" | "1") => Ok(Some(true)),
        Some("false" | "0") => Ok(Some(false)),
        Some(_) => Err(anyhow!("default_network_opts: {key} must be true or false")),
    };
    let bridge_ipv6 = take_switch(local_option::ENABLE_IPV6)? == Some(true);
    let bridge_without_ipv4 = take_switch(local_option::ENABLE_IPV4)? == Some(false);

    let sample = NetworkSpec { options, ..bridge_named("sample") };
    validate_local_network_spec(&sample)
        .map_err(|fault| anyhow!("default_network_opts: {}", fault.message))?;
    Ok(NetworkDefaults {
        bridge: Some(default_bridge(file)?),
        is_bridge_disabled: file.bridge.as_deref() == Some(NO_BRIDGE),
        address_pools,
        bridge_options: sample.options,
        bridge_ipv6,
        bridge_without_ipv4,
        host_gateways: host_gateways(file)?,
        dns: dns(file)?,
        mesh_subnet: file.mesh_subnet.map(|net| net.trunc()),
    })
}

fn host_gateways(file: &ConfigFile) -> Result<Vec<IpAddr>> {
    let all = file.host_gateway_ip.iter().chain(file.host_gateway_ips.iter().flatten());
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = all.copied().partition(IpAddr::is_ipv4);
    ensure!(
        v4.len() <= 1 && v6.len() <= 1,
        "host_gateway_ips: use at most one IPv4 and one IPv6 address"
    );
    Ok([v4, v6].concat())
}

fn bridge_named(name: &str) -> NetworkSpec {
    NetworkSpec { name: name.to_owned(), ..LocalNetwork::predefined_bridge().spec }
}

fn default_bridge(file: &ConfigFile) -> Result<NetworkSpec> {
    // Validation rejects the reserved name, so the spec gets that last.
    let mut spec = bridge_named("sample");
    if let Some(bip) = file.bip.filter(|bip| bip.addr() == bip.network()) {
        bail!("bip: {bip} is a subnet: use the bridge's own address in it, such as 10.200.0.1/24");
    }
    if let Some(subnet) = file.bip.or(file.fixed_cidr) {
        let as_net = |net: Ipv4Net| IpNet::V4(net.trunc());
        spec.ipam.push(IpamPool {
            subnet: Some(as_net(subnet)),
            range: file.bip.and(file.fixed_cidr).map(as_net),
            gateway: file.bip.map(|bip| IpAddr::V4(bip.addr())),
            ..IpamPool::default()
        });
    }
    spec.ipv6 = file.ipv6.unwrap_or(false);
    if let Some(subnet) = file.fixed_cidr_v6.filter(|_| spec.ipv6) {
        spec.ipam.push(IpamPool { subnet: Some(subnet.trunc().into()), ..IpamPool::default() });
    }
    let options = [
        ("bridge.name", file.bridge.clone().filter(|name| name != NO_BRIDGE)),
        ("bridge.enable_icc", file.icc.filter(|icc| !icc).map(|icc| icc.to_string())),
        ("bridge.host_binding_ipv4", file.ip.map(|ip| ip.to_string())),
        ("driver.mtu", file.mtu.filter(|mtu| *mtu > 0).map(|mtu| mtu.to_string())),
    ];
    for (key, value) in options {
        spec.options.extend(value.map(|value| (format!("com.docker.network.{key}"), value)));
    }
    validate_local_network_spec(&spec).map_err(|fault| {
        anyhow!("bridge, bip, fixed_cidr, fixed_cidr_v6 or mtu: {}", fault.message)
    })?;
    Ok(NetworkSpec { name: "bridge".to_owned(), ..spec })
}

fn dns(file: &ConfigFile) -> Result<DnsConfig> {
    let words = |field: &str, words: &Option<Vec<String>>| {
        let words = words.clone().unwrap_or_default();
        match words.iter().find(|word| !types::is_valid_endpoint_name(word)) {
            Some(word) => bail!("{field}: {word:?} must be one word of printable characters"),
            None => Ok(words),
        }
    };
    Ok(DnsConfig {
        nameservers: file.dns.iter().flatten().map(ToString::to_string).collect(),
        search: words("dns_search", &file.dns_search)?,
        options: words("dns_opts", &file.dns_opts)?,
    })
}

pub(super) fn for_containers(file: &ConfigFile) -> Result<ContainerDefaults> {
    let mut defaults = ContainerDefaults { init: file.init.unwrap_or(false), ..Default::default() };
    // Checking after each setting lets the error name the one that is wrong.
    let check = |field: &str, defaults: &ContainerDefaults| {
        standalone::request::check_defaults(defaults)
            .map_err(|fault| anyhow!("{field}: {}", fault.message))
    };
    let retention = file.log_retention.as_deref().map(types::parse_duration).transpose();
    defaults.log_retention = retention.map_err(|reason| anyhow!("log_retention: {reason}"))?;
    defaults.log_driver.clone_from(&file.log_driver);
    defaults.log_options = file.log_opts.clone().unwrap_or_default();
    check("log_driver or log_opts", &defaults)?;
    for (name, Limit { soft, hard }) in file.default_ulimits.iter().flatten() {
        defaults.ulimits.push(Ulimit { name: name.clone(), soft: *soft, hard: *hard });
    }
    check("default_ulimits", &defaults)?;
    defaults.cgroupns_mode.clone_from(&file.default_cgroupns_mode);
    check("default_cgroupns_mode", &defaults)?;
    defaults.sandbox = super::sandbox::settings(file)?;
    defaults.ipc_mode.clone_from(&file.default_ipc_mode);
    ensure!(
        matches!(defaults.ipc_mode.as_deref(), None | Some("private" | "shareable")),
        "default_ipc_mode: use private or shareable"
    );
    if let Some(text) = &file.default_shm_size {
        let bytes = types::parse_size(text).filter(|bytes| i64::try_from(*bytes).is_ok());
        let problem = || format!("default_shm_size: `{text}` is not a size like 64M");
        defaults.shm_bytes = Some(bytes.with_context(problem)?);
    }
    Ok(defaults)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> ConfigFile {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn without_settings_the_default_bridge_is_the_built_in_one() {
        let defaults = for_networks(&file("icc = true")).unwrap();
        assert_eq!(defaults.default_bridge(), LocalNetwork::predefined_bridge());
    }

    #[test]
    fn errors_name_the_setting() {
        for text in [
            "bip = '10.200.0.0/24'",
            "fixed_cidr = '10.201.0.0/25'\nbip = '10.200.0.1/24'",
            "mtu = 5",
            "bridge = 'a/b'",
            "host_gateway_ips = ['10.0.0.1', '10.0.0.2']",
            "mesh_subnet = '10.1.0.0/29'",
            "default_address_pools = [{base = '10.8.0.0/16', size = 8}]",
            "default_address_pools = [{base = '10.8.0.0/16', size = 31}]",
            "default_network_opts.bridge.'com.docker.network.nosuch' = '1'",
            "dns_search = ['a b']",
            "log_driver = 'awslogs'",
            "log_opts = {max-size = 'x'}",
            "default_ulimits.nosuch = {soft = 1, hard = 1}",
            "default_ulimits.nofile = {soft = 2, hard = 1}",
            "default_shm_size = 'big'",
            "default_ipc_mode = 'host'",
            "default_cgroupns_mode = 'mine'",
        ] {
            let file = file(text);
            let error = for_networks(&file).err().or(for_containers(&file).err()).expect(text);
            let setting = text.split([' ', '.']).next().unwrap();
            assert!(error.to_string().contains(setting), "{text}: {error}");
        }
    }
}
