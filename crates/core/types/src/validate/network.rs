//! Validates cluster networks, and the networks, ports and DNS settings of a service.
//!
//! Conflicts with other objects, such as a subnet or port that is in use, are detected in `state`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::{validate_labels, validate_list, validate_name, validate_text};
use crate::limits::{
    ADDRESS_POOLS_MAX, ENCRYPTED_OVERHEAD, FIXED_ADDRESSES_MAX, MTU_MAX, MTU_MIN, MTU_V6_MIN,
    NETWORKS_PER_SERVICE_MAX, PORTS_PER_SERVICE_MAX, SUBNETS_PER_NETWORK_MAX, VNI_MAX,
};
use crate::replay::Gate;
use crate::{
    DnsConfig, EndpointMode, ErrorCode, Fault, IpFamily, IpamPool, NetworkAttachment,
    NetworkDriver, NetworkId, NetworkSpec, PortSpec, PublishMode, ServiceMode, ServiceSpec, Subnet,
    nets_overlap,
};

/// The smallest VNI that a user may choose, as in Docker.
const CHOSEN_VNI_MIN: u32 = 256;
/// Prefix lengths that a subnet may have: room for two tasks at least.
const PREFIX_V4: std::ops::RangeInclusive<u8> = 8..=29;
const PREFIX_V6: std::ops::RangeInclusive<u8> = 32..=120;
/// Bytes of an interface's name (IFNAMSIZ, without its end).
const INTERFACE_BYTES_MAX: usize = 15;
/// Characters of a domain name (RFC 1035, section 2.3.4).
const DOMAIN_CHARS_MAX: usize = 253;

/// Rejects an invalid network, without looking at other networks.
pub fn validate_network_spec(spec: &NetworkSpec) -> Result<(), Fault> {
    validate_name("name", &spec.name)?;
    if NetworkId::from_predefined_name(&spec.name).is_some() {
        let message = format!("network with name {} already exists: every node has it", spec.name);
        return Err(Fault { code: ErrorCode::Conflict, ..Fault::invalid("name", message) });
    }
    validate_labels("--label", &spec.labels)?;
    if spec.config_only {
        return Err(operator_fields_error("--config-only"));
    }
    if !spec.plugins.ipam.is_empty() {
        let message = "a swarm-scoped network cannot name an IPAM driver";
        return Err(Fault::invalid("--ipam-driver", message)
            .hint("unless it is an overlay, set the driver on each node's --config-only network"));
    }
    if spec.driver.is_per_node() {
        return validate_per_node_network(spec);
    }
    if spec.driver != NetworkDriver::Overlay {
        let message = format!("a swarm-scoped network cannot use driver {}", spec.driver.name());
        return Err(
            Fault::invalid("--driver", message).hint("use the overlay driver, or --scope local")
        );
    }
    if !spec.config_from.is_empty() {
        let message = "an overlay network cannot use a per-node configuration";
        return Err(Fault::invalid("--config-from", message)
            .hint("specify the driver: --driver macvlan, ipvlan or bridge"));
    }
    if !spec.ipv4 && !spec.ipv6 {
        return Err(Fault::invalid("--ipv4", "IPv4 or IPv6 must be enabled"));
    }
    if spec.ingress && spec.attachable {
        return Err(Fault::invalid("--ingress", "ingress network cannot be attachable"));
    }
    if spec.ingress && spec.internal {
        return Err(Fault::invalid("--ingress", "ingress network cannot be internal"));
    }
    if spec.ingress && !spec.ipv4 {
        return Err(Fault::invalid("--ipv4", "ingress network must have IPv4 enabled"));
    }
    validate_options(spec)?;
    if spec.ipam.iter().any(|pool| !pool.aux.is_empty()) {
        let message =
            "not supported on swarm-scoped networks, because the cluster allocates their addresses";
        return Err(Fault::invalid("--aux-address", message)
            .hint("use --ip-range to keep part of the subnet free for other hosts"));
    }
    validate_pools(spec, &CLUSTER_SUBNETS)
}

/// Docker's error for a network whose name another one has, on this node or in the cluster.
#[must_use]
pub fn network_name_taken(name: &str) -> Fault {
    let message = format!("network with name {name} already exists");
    Fault { code: ErrorCode::Conflict, ..Fault::invalid("name", message) }
        .hint("choose another name, or remove that network with `shoal network rm`")
}

/// Validates a cluster network that each node creates locally.
fn validate_per_node_network(spec: &NetworkSpec) -> Result<(), Fault> {
    let driver = spec.driver_name();
    super::network_plugins::validate_network_plugins(spec)?;
    if spec.driver == NetworkDriver::Plugin && spec.attachable {
        // The scheduler keeps tasks off nodes that lack the plugin, but it does not place
        // standalone containers.
        let message = "a swarm-scoped network of a plugin cannot be attachable";
        return Err(Fault::invalid("--attachable", message)
            .hint("create a local network for standalone containers"));
    }
    if spec.ingress {
        let message = format!("the ingress network must be an overlay, not a {driver}");
        return Err(Fault::invalid("--ingress", message));
    }
    if !spec.config_from.is_empty() {
        return validate_config_from(spec);
    }
    let hint = "create one on each node with --config-only, then pass its name to --config-from";
    if !matches!(spec.driver, NetworkDriver::Bridge | NetworkDriver::Plugin) {
        let message =
            format!("a swarm-scoped {driver} network needs a configuration network on each node");
        return Err(Fault::invalid("--config-from", message).hint(hint));
    }
    if !spec.ipam.is_empty() || spec.ipv6 || !spec.ipv4 {
        let field = if spec.ipam.is_empty() { "--ipv6" } else { "--subnet" };
        let message = "each node manages its own addresses on this kind of network";
        return Err(Fault::invalid(field, message).hint(hint));
    }
    super::local_network::validate_options(spec)
}

/// Checks that a network which refers to a configuration sets nothing that belongs in the
/// configuration.
pub(super) fn validate_config_from(spec: &NetworkSpec) -> Result<(), Fault> {
    validate_name("--config-from", &spec.config_from)?;
    let refuse = |field: &str, what: &str| {
        let message =
            format!("{what} are not supported if the network depends on a configuration network");
        Err(Fault::invalid(field, message).hint("set it on the configuration network instead"))
    };
    if !spec.options.is_empty() {
        return refuse("--opt", "network driver options");
    }
    if !spec.plugins.ipam.is_empty() {
        return refuse("--ipam-driver", "IPAM drivers");
    }
    if !spec.ipam.is_empty() {
        return refuse("--subnet", "user specified configurations");
    }
    if spec.ipv6 || !spec.ipv4 {
        return refuse("--ipv6", "user specified configurations");
    }
    Ok(())
}

/// Docker's error for fields that a config-only network can't have.
pub(super) fn operator_fields_error(field: &str) -> Fault {
    let message = "configuration network can only contain network specific fields. Network \
                   operator fields like [ ingress | internal | attachable | scope ] are not \
                   supported.";
    Fault::invalid(field, message)
}

/// Rejects pools that are too small for a subnet. The defaults are Docker's: `10.0.0.0/8` and /24.
pub fn validate_address_pools(pools: &[String], mask: u32) -> Result<(), Fault> {
    let mask = if mask == 0 { POOL_MASK } else { mask };
    let length = "--default-addr-pool-mask-length";
    if !PREFIX_V4.contains(&u8::try_from(mask).unwrap_or(u8::MAX)) {
        let min = PREFIX_V4.start();
        let max = PREFIX_V4.end();
        return Err(Fault::invalid(length, format!("must be between {min} and {max}")));
    }
    if pools.len() > ADDRESS_POOLS_MAX {
        let message = format!("at most {ADDRESS_POOLS_MAX} pools are allowed");
        return Err(Fault::invalid("--default-addr-pool", message));
    }
    let mut seen: Vec<IpNet> = Vec::new();
    for text in pools {
        let bad =
            |reason: String| Err(Fault::invalid("--default-addr-pool", format!("{text} {reason}")));
        let Ok(IpNet::V4(net)) = text.parse() else {
            return bad("is not an IPv4 network such as 10.0.0.0/8".into());
        };
        if net != net.trunc() {
            return bad(format!("has host bits set: it should be {}", net.trunc()));
        }
        if u32::from(net.prefix_len()) > mask {
            return bad(format!("is smaller than a single subnet (/{mask})"));
        }
        if let Some(other) = seen.iter().find(|other| nets_overlap(**other, net.into())) {
            return bad(format!("overlaps with {other}"));
        }
        seen.push(net.into());
    }
    Ok(())
}

/// Docker's default address pool.
pub const POOL_DEFAULT: &str = "10.0.0.0/8";
/// The default prefix length of subnets from the pools.
pub const POOL_MASK: u32 = 24;

fn validate_options(spec: &NetworkSpec) -> Result<(), Fault> {
    for (key, value) in &spec.options {
        let bad = |message: String| Err(Fault::invalid("--opt", message));
        match key.as_str() {
            NetworkSpec::MTU => validate_mtu(spec, value)?,
            NetworkSpec::VNI => {
                if !spec.vni().is_some_and(|vni| (CHOSEN_VNI_MIN..=VNI_MAX).contains(&vni)) {
                    return bad(format!(
                        "{key}={value}: must be one number between {CHOSEN_VNI_MIN} and {VNI_MAX}"
                    ));
                }
            }
            NetworkSpec::OVERLAP if spec.ingress => {
                return bad(format!(
                    "{key}: the ingress network cannot overlap with other networks"
                ));
            }
            NetworkSpec::ENCRYPTED | NetworkSpec::OVERLAP | NetworkSpec::DSR => {
                if !["", "true", "1", "false", "0"].contains(&value.as_str()) {
                    return bad(format!("{key}={value}: must be true, false or empty"));
                }
            }
            _ => {
                let known = NetworkSpec::OVERLAY_OPTIONS.join(", ");
                return bad(format!("unknown option {key}: overlay networks support {known}"));
            }
        }
    }
    Ok(())
}

pub(super) fn validate_mtu(spec: &NetworkSpec, value: &str) -> Result<(), Fault> {
    let min = if spec.has_family(IpFamily::V6) { MTU_V6_MIN } else { MTU_MIN };
    let max = if spec.is_encrypted() { MTU_MAX - ENCRYPTED_OVERHEAD } else { MTU_MAX };
    if value.parse().is_ok_and(|mtu: u32| (min..=max).contains(&mtu)) {
        return Ok(());
    }
    let key = NetworkSpec::MTU;
    let message = format!("{key}={value}: must be between {min} and {max} bytes");
    Err(Fault::invalid("--opt", message))
}

pub(super) fn validate_pools(spec: &NetworkSpec, rules: &SubnetRules) -> Result<(), Fault> {
    if spec.ipam.len() > SUBNETS_PER_NETWORK_MAX {
        let message = format!("at most {SUBNETS_PER_NETWORK_MAX} subnets are allowed");
        return Err(Fault::invalid("--subnet", message));
    }
    let mut seen: Vec<IpNet> = Vec::new();
    for pool in &spec.ipam {
        let net = validate_pool(spec, pool, rules)?;
        if let Some(other) = seen.iter().find(|other| nets_overlap(**other, net)) {
            let message = format!("subnet {net} overlaps with subnet {other} of the same network");
            return Err(Fault::invalid("--subnet", message));
        }
        seen.push(net);
    }
    Ok(())
}

fn validate_pool(spec: &NetworkSpec, pool: &IpamPool, rules: &SubnetRules) -> Result<IpNet, Fault> {
    let Some(net) = pool.subnet else {
        let message = "every ip-range or gateway must have a corresponding subnet";
        return Err(Fault::invalid("--subnet", message));
    };
    let bad = |message: String| Err(Fault::invalid("--subnet", message));
    if net != net.trunc() {
        return bad(format!("invalid subnet {net}: it should be {}", net.trunc()));
    }
    let family = IpFamily::of_net(net);
    if !spec.has_family(family) {
        let flag = if family == IpFamily::V6 { "--ipv6" } else { "--ipv4" };
        return bad(format!("subnet {net} needs {}: add {flag}", family.name()));
    }
    let lengths = if family == IpFamily::V6 { &rules.prefix_v6 } else { &rules.prefix_v4 };
    if !lengths.contains(&net.prefix_len()) {
        let min = lengths.start();
        let max = lengths.end();
        return bad(format!("subnet {net} must have a prefix length between /{min} and /{max}"));
    }
    if rules.takes_size_requests && pool.size_request().is_some() {
        return Ok(net);
    }
    if RESERVED_RANGES
        .iter()
        .chain(rules.reserved)
        .filter_map(|text| text.parse().ok())
        .any(|other| nets_overlap(other, net))
    {
        return bad(format!(
            "subnet {net} is in a reserved range: use a subnet such as 10.1.0.0/24"
        ));
    }
    if let Some(range) = pool.range
        && (range != range.trunc() || !net.contains(&range))
    {
        let message = format!("ip-range {range} must be within subnet {net}");
        return Err(Fault::invalid("--ip-range", message));
    }
    if let Some(gateway) = pool.gateway {
        // With another gateway the address counts as any other.
        let other = if gateway == net.network() { net.broadcast() } else { net.network() };
        if !Subnet::new(net, None, Some(other)).is_assignable(gateway) {
            let message = format!("gateway {gateway} must be within subnet {net}");
            return Err(Fault::invalid("--gateway", message));
        }
    }
    Ok(net)
}

/// This host, loopback, multicast and IPv6 link-local addresses: RFC 6890.
const RESERVED_RANGES: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", "::/16", "fe80::/10", "fec0::/10", "ff00::/8"];

/// The subnets that a kind of network may have.
pub(super) struct SubnetRules {
    prefix_v4: std::ops::RangeInclusive<u8>,
    prefix_v6: std::ops::RangeInclusive<u8>,
    /// In addition to [`RESERVED_RANGES`].
    reserved: &'static [&'static str],
    /// The leader resolves such a request before it stores a cluster network.
    takes_size_requests: bool,
}

const CLUSTER_SUBNETS: SubnetRules = SubnetRules {
    prefix_v4: PREFIX_V4,
    prefix_v6: PREFIX_V6,
    reserved: &["169.254.0.0/16"],
    takes_size_requests: false,
};

/// One container is enough here. Emulators of cloud services need link-local subnets, so only the
/// resolver for nested containers and the metadata service of the host's own cloud are kept free.
pub(super) const LOCAL_SUBNETS: SubnetRules = SubnetRules {
    prefix_v4: 8..=31,
    prefix_v6: 32..=127,
    reserved: &["169.254.0.11/32", "169.254.169.254/32"],
    takes_size_requests: true,
};

/// Validates the networks and ports of a service.
pub(super) fn validate_service_networking(spec: &ServiceSpec, level: u32) -> Result<(), Fault> {
    validate_ports(spec)?;
    let networks = &spec.task.networks;
    if networks.len() > NETWORKS_PER_SERVICE_MAX {
        let message = format!("at most {NETWORKS_PER_SERVICE_MAX} networks are allowed");
        return Err(Fault::invalid("--network", message));
    }
    let mut seen = BTreeSet::new();
    for network in networks {
        validate_attachment(spec, network, level)?;
        if !seen.insert(network.target.as_str()) {
            let message = format!("service is already attached to network {}", network.target);
            return Err(Fault::invalid("--network", message));
        }
        let Some(own) = predefined(&network.target) else { continue };
        let name = if own == NetworkId::HOST { "host" } else { "none" };
        if own != NetworkId::BRIDGE && networks.len() > 1 {
            let message = format!("network {name} cannot be combined with other networks");
            return Err(Fault::invalid("--network", message));
        }
        // On the host's network, such a port is already where the user wants it.
        let is_in_place = |port: &PortSpec| {
            own == NetworkId::HOST
                && Gate::HostNetworkPorts.is_in(level)
                && port.mode == PublishMode::Host
                && port.published == port.target
                && port.host.is_empty()
        };
        if own != NetworkId::BRIDGE && !spec.ports().iter().all(is_in_place) {
            let message = format!("a port cannot be published by a service on network {name}");
            return Err(Fault::invalid("--publish", message));
        }
    }
    Ok(())
}

fn predefined(target: &str) -> Option<NetworkId> {
    let by_id = || target.parse::<NetworkId>().ok();
    NetworkId::from_predefined_name(target).or_else(by_id).filter(|id| id.is_predefined())
}

fn validate_attachment(
    spec: &ServiceSpec,
    network: &NetworkAttachment,
    level: u32,
) -> Result<(), Fault> {
    let bad = |message: String| Err(Fault::invalid("--network", message));
    let name = &network.target;
    if name.is_empty() || name.len() > DOMAIN_CHARS_MAX {
        return bad("specify a network: --network NAME or --network name=NAME,alias=OTHER".into());
    }
    let is_any_name = |alias: &String| crate::is_valid_endpoint_name(alias);
    match Gate::FreeNames.is_in(level) && network.aliases.iter().all(is_any_name) {
        true => validate_list("--network", &network.aliases)?,
        false => validate_aliases("--network", &network.aliases)?,
    }
    // Later managers keep them, as Docker does, and no driver reads them.
    if let Some(key) =
        network.driver_options.keys().next().filter(|_| !Gate::FullSpecs.is_in(level))
    {
        return bad(format!(
            "unknown driver option {key}: overlay networks have no per-service options"
        ));
    }
    let fixed = || network.addresses.iter().chain(&network.vips);
    if fixed().next().is_none() {
        return Ok(());
    }
    if predefined(name).is_some() {
        return bad(format!("network {name} does not support fixed addresses"));
    }
    if !network.addresses.is_empty() && !matches!(spec.mode, ServiceMode::Replicated(_)) {
        return bad(
            "fixed task addresses require replicated mode, because each address belongs to a slot"
                .into(),
        );
    }
    if network.addresses.len() > FIXED_ADDRESSES_MAX {
        return bad(format!("at most {FIXED_ADDRESSES_MAX} fixed addresses are allowed"));
    }
    let mut seen = BTreeSet::new();
    if let Some(twice) = fixed().find(|address| !seen.insert(**address)) {
        return bad(format!("address {twice} is specified twice"));
    }
    for family in IpFamily::ALL {
        if network.vips.iter().filter(|at| IpFamily::of(**at) == family).count() > 1 {
            return bad(format!("at most one {} virtual address is allowed", family.name()));
        }
    }
    if !network.vips.is_empty() && spec.endpoint_mode() == EndpointMode::Dnsrr {
        return bad("endpoint mode dnsrr has no virtual address".into());
    }
    Ok(())
}

/// Validates the aliases of a container or service on one network.
pub fn validate_aliases(flag: &str, aliases: &[String]) -> Result<(), Fault> {
    validate_list(flag, aliases)?;
    match aliases.iter().find(|alias| !is_domain(alias)) {
        Some(alias) => Err(Fault::invalid(flag, format!("alias `{alias}` must be a DNS name"))),
        None => Ok(()),
    }
}

fn validate_ports(spec: &ServiceSpec) -> Result<(), Fault> {
    let ports = spec.ports();
    if ports.len() > PORTS_PER_SERVICE_MAX {
        let message = format!(
            "at most {PORTS_PER_SERVICE_MAX} ports are allowed: for a larger range, put the \
             service on the network `host`"
        );
        return Err(Fault::invalid("--publish", message));
    }
    if spec.endpoint_mode() == EndpointMode::Dnsrr && spec.needs_ingress() {
        let message =
            "EndpointSpec: port published with ingress mode can't be used with dnsrr mode";
        return Err(Fault::invalid("--publish", message)
            .hint("publish it with mode=host, or use --endpoint-mode vip"));
    }
    let mut names = BTreeSet::new();
    let mut taken = BTreeSet::new();
    for port in ports {
        validate_port(port)?;
        if !port.name.is_empty() && !names.insert((port.protocol, port.name.to_lowercase())) {
            let message = format!("port name {} is used twice", port.name);
            return Err(Fault::invalid("--publish", message));
        }
    }
    for port in ports.iter().filter(|port| port.published != 0) {
        // One port of the mesh has one owner, whatever address it is bound to.
        let host = if port.mode == PublishMode::Host { port.host.as_str() } else { "" };
        let key = (port.protocol, port.published);
        let others = [PublishMode::Ingress, PublishMode::Host];
        let clash = taken.contains(&(key, port.mode, host))
            || others.iter().any(|mode| *mode != port.mode && published(&taken, key, *mode))
            || (port.mode == PublishMode::Host && taken.contains(&(key, port.mode, "")))
            || (host.is_empty() && published(&taken, key, port.mode));
        if clash {
            let message = "EndpointSpec: duplicate published ports provided";
            let hint = format!(
                "port {}/{} is published twice: change or remove one of the two",
                port.published,
                port.protocol.name()
            );
            return Err(Fault::invalid("--publish", message).hint(hint));
        }
        taken.insert((key, port.mode, host));
    }
    Ok(())
}

type PublishedPorts<'a> = BTreeSet<((crate::PortProtocol, u16), PublishMode, &'a str)>;

fn published(
    taken: &PublishedPorts<'_>,
    key: (crate::PortProtocol, u16),
    mode: PublishMode,
) -> bool {
    taken.range((key, mode, "")..).next().is_some_and(|found| (found.0, found.1) == (key, mode))
}

fn validate_port(port: &PortSpec) -> Result<(), Fault> {
    if port.target == 0 {
        return Err(Fault::invalid("--publish", "a target port between 1 and 65535 is required"));
    }
    if !port.name.is_empty() && !is_dns_label(&port.name) {
        let message = format!("port name `{}` must be a DNS label", port.name);
        return Err(Fault::invalid("--publish", message));
    }
    let host = port.host.as_str();
    if !is_interface_name(host) && host.parse::<IpAddr>().is_err() {
        let message = format!("`{host}` is neither an address nor the name of an interface");
        return Err(Fault::invalid("--publish", message));
    }
    Ok(())
}

/// The empty string counts as valid.
pub(super) fn is_interface_name(name: &str) -> bool {
    name.len() <= INTERFACE_BYTES_MAX
        && name.bytes().all(|b| b.is_ascii_graphic() && b != b'/' && b != b':')
        && !matches!(name, "." | "..")
}

pub(super) fn validate_dns(dns: &DnsConfig) -> Result<(), Fault> {
    validate_list("--dns", &dns.nameservers)?;
    validate_list("--dns-search", &dns.search)?;
    validate_list("--dns-option", &dns.options)?;
    if let Some(bad) = dns.nameservers.iter().find(|text| text.parse::<IpAddr>().is_err()) {
        return Err(Fault::invalid("--dns", format!("`{bad}` is not an address")));
    }
    // A lone dot is Docker's way to say: no search domain at all.
    if let Some(bad) = dns.search.iter().find(|name| *name != "." && !is_domain(name)) {
        return Err(Fault::invalid("--dns-search", format!("`{bad}` is not a domain name")));
    }
    let word = |text: &String| !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic());
    match dns.options.iter().find(|text| !word(text)) {
        Some(bad) => Err(Fault::invalid("--dns-option", format!("`{bad}` must be one word"))),
        None => Ok(()),
    }
}

/// Lines `name:address`, where the address may be `host-gateway`.
pub(super) fn validate_extra_hosts(hosts: &[String], level: u32) -> Result<(), Fault> {
    validate_list("--host", hosts)?;
    for line in hosts {
        validate_text("--host", line)?;
        let good = line.split_once(':').is_some_and(|(name, address)| {
            let address =
                address.strip_prefix('[').map_or(address, |rest| rest.trim_end_matches(']'));
            // Docker writes any name into the file. Spaces give one address several names.
            let is_name = is_domain(name)
                || Gate::FreeNames.is_in(level)
                    && name.split(' ').all(crate::is_valid_endpoint_name)
                    && !name.contains('#');
            is_name && (address == "host-gateway" || address.parse::<IpAddr>().is_ok())
        });
        if !good {
            let message = format!("`{line}` must be name:address or name:host-gateway");
            return Err(Fault::invalid("--host", message));
        }
    }
    Ok(())
}

fn is_dns_label(text: &str) -> bool {
    let bytes = text.as_bytes();
    let edge = |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_alphanumeric() || *b == b'_');
    bytes.len() <= 63
        && edge(bytes.first())
        && edge(bytes.last())
        && bytes.iter().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(b))
}

/// `true` for DNS labels joined by dots, with an optional trailing dot.
fn is_domain(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    name.len() <= DOMAIN_CHARS_MAX && name.split('.').all(is_dns_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(options: &[(&str, &str)]) -> NetworkSpec {
        let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        NetworkSpec {
            name: "back".into(),
            ipv4: true,
            options: options.collect(),
            ..NetworkSpec::default()
        }
    }

    #[test]
    fn the_encrypted_option_is_parsed_strictly() {
        for (value, encrypted) in
            [("", true), ("true", true), ("1", true), ("false", false), ("0", false)]
        {
            let mut spec = network(&[("encrypted", value)]);
            assert_eq!(validate_network_spec(&spec), Ok(()), "{value}");
            assert_eq!(spec.is_encrypted(), encrypted, "{value}");
            // That of the mesh may be one, too.
            spec.ingress = true;
            assert_eq!(validate_network_spec(&spec), Ok(()), "{value}");
        }
        for value in ["yes", "True", "2", " "] {
            let fault = validate_network_spec(&network(&[("encrypted", value)])).unwrap_err();
            assert_eq!(fault.field, "--opt");
            assert!(fault.message.contains("must be true, false or empty"), "{}", fault.message);
        }
        let spec = NetworkSpec { driver: NetworkDriver::Bridge, ..network(&[("encrypted", "")]) };
        assert_eq!(validate_network_spec(&spec).unwrap_err().field, "--opt");
        let fault = super::super::validate_local_network_spec(&spec).unwrap_err();
        assert!(fault.message.starts_with("unknown option encrypted"), "{}", fault.message);
    }

    #[test]
    fn a_network_may_overlap_when_its_option_says_so() {
        for (value, may) in [("", true), ("true", true), ("0", false), ("false", false)] {
            let spec = network(&[("overlap", value)]);
            validate_network_spec(&spec).unwrap();
            assert_eq!(spec.may_overlap(), may, "{value}");
        }
        assert!(!network(&[]).may_overlap());
        let fault = validate_network_spec(&network(&[("overlap", "maybe")])).unwrap_err();
        assert_eq!(fault.field, "--opt");
        let ingress = NetworkSpec { ingress: true, ..network(&[("overlap", "")]) };
        let fault = validate_network_spec(&ingress).unwrap_err();
        assert!(fault.message.contains("the ingress network"), "{}", fault.message);
    }

    #[test]
    fn the_mtu_of_an_encrypted_network_leaves_room_for_the_tunnel() {
        let max = (MTU_MAX - ENCRYPTED_OVERHEAD).to_string();
        let good = network(&[("encrypted", ""), (NetworkSpec::MTU, &max)]);
        assert_eq!(validate_network_spec(&good), Ok(()));
        let large = MTU_MAX.to_string();
        assert_eq!(validate_network_spec(&network(&[(NetworkSpec::MTU, &large)])), Ok(()));
        let bad = network(&[("encrypted", ""), (NetworkSpec::MTU, &large)]);
        assert_eq!(validate_network_spec(&bad).unwrap_err().field, "--opt");
    }
}
