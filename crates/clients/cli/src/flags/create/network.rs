//! The network, port and DNS options of a standalone container. `--ip`, `--network-alias` and the
//! like apply to the first network.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::Serialize;
use serde_json::{Map, Value as Json, json};

use super::ports::{Bindings, parse_expose, parse_publish, unbracketed};
use super::{merge_objects, non_empty, parse_pair};
use crate::error::CliError;
use crate::flags::mounts::fields;
use crate::flags::values::labels;

#[derive(clap::Args, Debug, Serialize)]
#[command(next_help_heading = "Networks")]
#[serde(rename_all = "PascalCase")]
pub(super) struct Networking {
    /// Publish a port or port range on the host, such as 8080:80 or 127.0.0.1::53/udp
    #[arg(short, long, value_name = "[[ADDRESS:]PORT:]PORT", value_parser = parse_publish)]
    #[serde(skip)]
    publish: Vec<Bindings>,
    /// Publish all exposed ports on free host ports
    #[arg(short = 'P', long = "publish-all")]
    publish_all_ports: bool,
    /// Expose a port or port range
    #[arg(long, value_name = "PORT", value_parser = parse_expose)]
    #[serde(skip)]
    expose: Vec<Bindings>,
    /// Network to connect to: a name, host, none or container:NAME; or name=NETWORK with alias, ip,
    /// ip6, mac-address, link-local-ip, driver-opt and gw-priority [default: bridge]
    #[arg(long, alias = "net", value_name = "NETWORK", value_parser = parse_network)]
    #[serde(skip)]
    network: Vec<(String, Endpoint)>,
    /// Add a DNS alias for the container on its first network
    #[arg(long, alias = "net-alias", value_name = "NAME")]
    #[serde(skip)]
    network_alias: Vec<String>,
    /// IPv4 address on the first network
    #[arg(long, value_name = "ADDRESS")]
    #[serde(skip)]
    ip: Option<Ipv4Addr>,
    /// IPv6 address on the first network
    #[arg(long, value_name = "ADDRESS")]
    #[serde(skip)]
    ip6: Option<Ipv6Addr>,
    /// Link-local address on the first network
    #[arg(long, value_name = "ADDRESS")]
    #[serde(skip)]
    link_local_ip: Vec<IpAddr>,
    /// MAC address on the first network
    #[arg(long, value_name = "ADDRESS", value_parser = parse_mac)]
    #[serde(skip)]
    mac_address: Option<String>,
    /// Link to another container, as NAME or NAME:ALIAS
    #[arg(long = "link", value_name = "CONTAINER", value_parser = parse_link)]
    links: Option<Vec<String>>,
    /// Add an entry to /etc/hosts; the address can be host-gateway
    #[arg(long = "add-host", value_name = "NAME:ADDRESS", value_parser = parse_host)]
    extra_hosts: Option<Vec<String>>,
    /// DNS server
    #[arg(long, value_name = "ADDRESS")]
    dns: Option<Vec<IpAddr>>,
    /// DNS resolver option, such as ndots:2
    #[arg(long = "dns-option", alias = "dns-opt", value_name = "OPTION")]
    dns_options: Option<Vec<String>>,
    /// DNS search domain, or . for none
    #[arg(long, value_name = "DOMAIN", value_parser = parse_domain)]
    dns_search: Option<Vec<String>>,
}

// A container's settings on one network; also the options of `network connect`.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// IPv4 address, such as 172.30.100.104
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<Ipv4Addr>,
    /// IPv6 address, such as 2001:db8::33
    #[arg(long, value_name = "ADDRESS")]
    ip6: Option<Ipv6Addr>,
    /// Add a DNS alias for the container on the network
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    alias: Vec<String>,
    /// Link to another container, as NAME or NAME:ALIAS
    #[arg(long, value_name = "CONTAINER", value_parser = parse_link)]
    link: Vec<String>,
    /// Link-local address
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    link_local_ip: Vec<IpAddr>,
    /// Network driver option
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    driver_opt: Vec<(String, String)>,
    /// Gateway priority; the network with the highest priority provides the default route
    #[arg(long, value_name = "N")]
    gw_priority: Option<i64>,
    #[arg(skip)]
    mac_address: Option<String>,
}

impl Endpoint {
    pub(crate) fn config(&self) -> Json {
        let addresses = merge_objects([json!({
            "IPv4Address": self.ip, "IPv6Address": self.ip6,
            "LinkLocalIPs": non_empty(&self.link_local_ip),
        })]);
        merge_objects([json!({
            "IPAMConfig": (addresses != json!({})).then_some(addresses),
            "Aliases": non_empty(&self.alias), "Links": non_empty(&self.link),
            "DriverOpts": non_empty(&self.driver_opt).map(labels),
            "GwPriority": self.gw_priority, "MacAddress": self.mac_address,
        })])
    }
}

impl Networking {
    fn mode(&self) -> &str {
        self.network.first().map_or("default", |(name, _)| name)
    }

    pub(super) fn exposed(&self) -> impl Iterator<Item = String> {
        let all = self.publish.iter().chain(&self.expose).flat_map(|bindings| &bindings.0);
        all.map(|binding| binding.port.clone())
    }

    pub(super) fn host_config(&self) -> Json {
        let mut ports: BTreeMap<&str, Vec<Json>> = BTreeMap::new();
        for binding in self.publish.iter().flat_map(|bindings| &bindings.0) {
            let host = json!({ "HostIp": binding.host_ip, "HostPort": binding.host_port });
            ports.entry(&binding.port).or_default().push(host);
        }
        merge_objects([json!(self), json!({ "NetworkMode": self.mode(), "PortBindings": ports })])
    }

    pub(super) fn endpoints(&self) -> Result<Map<String, Json>, CliError> {
        let first = (self.mode().to_owned(), self.first_endpoint()?);
        let mut all = Map::new();
        // `NetworkMode` is enough, and may not even name a network.
        if self.network.len() == 1 && first.1 == Endpoint::default() {
            return Ok(all);
        }
        for (name, endpoint) in [&first].into_iter().chain(self.network.iter().skip(1)) {
            if !endpoint.alias.is_empty() && !is_user_defined(name) {
                return Err(CliError::usage("--network-alias", "needs a user-defined network"));
            }
            if all.insert(name.clone(), endpoint.config()).is_some() {
                return Err(CliError::usage("--network", format!("`{name}` is given twice")));
            }
        }
        Ok(all)
    }

    fn first_endpoint(&self) -> Result<Endpoint, CliError> {
        let mut first = self.network.first().map(|(_, first)| first.clone()).unwrap_or_default();
        set_once("--ip", &mut first.ip, &self.ip)?;
        set_once("--ip6", &mut first.ip6, &self.ip6)?;
        set_once("--network-alias", &mut first.alias, &self.network_alias)?;
        set_once("--link-local-ip", &mut first.link_local_ip, &self.link_local_ip)?;
        set_once("--mac-address", &mut first.mac_address, &self.mac_address)?;
        if is_user_defined(self.mode()) {
            first.link = self.links.clone().unwrap_or_default();
        }
        Ok(first)
    }
}

fn set_once<T>(option: &str, field: &mut T, given: &T) -> Result<(), CliError>
where
    T: Clone + Default + PartialEq,
{
    if *field == T::default() {
        field.clone_from(given);
    } else if *given != T::default() {
        return Err(CliError::usage(option, "is also set in --network"));
    }
    Ok(())
}

fn is_user_defined(mode: &str) -> bool {
    !matches!(mode, "" | "default" | "bridge" | "host" | "none") && !mode.starts_with("container:")
}

fn parse_network(text: &str) -> Result<(String, Endpoint), String> {
    fn parsed<T: FromStr>(key: &str, value: &str) -> Result<T, String> {
        value.parse().map_err(|_| format!("invalid value for {key}: {value}"))
    }
    let mut name = None;
    let mut endpoint = Endpoint::default();
    if !text.contains('=') {
        return Ok((text.to_owned(), endpoint));
    }
    for field in fields(text)? {
        let (key, value) = parse_pair(field.trim())?;
        match key.to_ascii_lowercase().as_str() {
            "name" => name = Some(value),
            "alias" => endpoint.alias.push(value),
            "ip" => endpoint.ip = Some(parsed(&key, &value)?),
            "ip6" => endpoint.ip6 = Some(parsed(&key, &value)?),
            "link-local-ip" => endpoint.link_local_ip.push(parsed(&key, &value)?),
            "mac-address" => endpoint.mac_address = Some(parse_mac(&value)?),
            "driver-opt" => endpoint.driver_opt.push(parse_pair(&value)?),
            "gw-priority" => endpoint.gw_priority = Some(parsed(&key, &value)?),
            _ => return Err(format!("invalid field key {key}")),
        }
    }
    Ok((name.ok_or("the field name is missing")?, endpoint))
}

fn parse_mac(text: &str) -> Result<String, String> {
    let bytes: Vec<&str> = text.split([':', '-']).collect();
    let is_byte = |text: &&str| text.len() == 2 && text.bytes().all(|c| c.is_ascii_hexdigit());
    match bytes.len() == 6 && bytes.iter().all(is_byte) {
        true => Ok(bytes.join(":").to_ascii_lowercase()),
        false => Err("expected a MAC address, such as 92:d0:c6:0a:29:33".into()),
    }
}

fn parse_link(text: &str) -> Result<String, String> {
    match text.is_empty() || text.matches(':').count() > 1 {
        true => Err("use NAME or NAME:ALIAS".into()),
        false => Ok(text.to_owned()),
    }
}

fn parse_host(text: &str) -> Result<String, String> {
    let parts = text.split_once(['=', ':']).filter(|(name, _)| !name.is_empty());
    let (name, address) = parts.ok_or("use NAME:ADDRESS")?;
    let address = unbracketed(address);
    if address != "host-gateway" && address.parse::<IpAddr>().is_err() {
        return Err(format!("`{address}` is not an IP address"));
    }
    Ok(format!("{name}:{address}"))
}

fn parse_domain(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        let is_plain = label.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-');
        is_plain && !label.is_empty() && label.trim_matches('-') == label
    };
    match text == "." || text.split_terminator('.').all(is_label) && !text.is_empty() {
        true => Ok(text.to_owned()),
        false => Err(format!("`{text}` is not a domain")),
    }
}
