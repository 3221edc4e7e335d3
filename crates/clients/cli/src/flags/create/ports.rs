//! `--publish` and `--expose` for a standalone container. Unlike a service's, they allow host
//! addresses and a range of host ports to choose from.

use std::net::IpAddr;

use types::{PortRange, split_port_mapping};

use crate::flags::networking::{protocol, range};

/// The ports of one option.
#[derive(Clone, Debug)]
pub(super) struct Bindings(pub(super) Vec<Binding>);

#[derive(Clone, Debug)]
pub(super) struct Binding {
    /// The container's port, such as `80/tcp`.
    pub(super) port: String,
    pub(super) host_ip: String,
    /// A number, a range to choose from, or empty for any.
    pub(super) host_port: String,
}

/// `PORTS[/PROTOCOL]`.
pub(super) fn parse_expose(text: &str) -> Result<Bindings, String> {
    bindings("", "", text)
}

/// `[[ADDRESS:]PUBLISHED:]PORTS[/PROTOCOL]`, or `published=…,target=…,protocol=…`.
pub(super) fn parse_publish(text: &str) -> Result<Bindings, String> {
    if text.contains('=') {
        return parse_long(text);
    }
    let (address, published, target) = split_port_mapping(text);
    let address = unbracketed(address);
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        return Err(format!("`{address}` is not an IP address"));
    }
    bindings(address, published, target)
}

pub(super) fn unbracketed(address: &str) -> &str {
    address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address)
}

fn parse_long(text: &str) -> Result<Bindings, String> {
    let mut published = "";
    let mut target = "";
    let mut protocol = "tcp";
    for field in text.split(',') {
        match field.split_once('=') {
            Some(("published", value)) => published = value,
            Some(("target", value)) => target = value,
            Some(("protocol", value)) => protocol = value,
            _ => return Err(format!("invalid field `{field}`: use published, target or protocol")),
        }
    }
    bindings("", published, &format!("{target}/{protocol}"))
}

fn bindings(address: &str, published: &str, target: &str) -> Result<Bindings, String> {
    let (ports, name) = target.split_once('/').unwrap_or((target, "tcp"));
    let protocol = protocol(name)?.name();
    let targets = range(ports, "target")?;
    let host = (!published.is_empty()).then(|| range(published, "published")).transpose()?;
    let pairs = targets
        .map_to(host)
        .ok_or_else(|| format!("the ranges {published} and {ports} differ in length"))?;
    let binding = |(port, host): (u16, Option<PortRange>)| Binding {
        port: format!("{port}/{protocol}"),
        host_ip: address.to_owned(),
        host_port: host.map(|host| host.to_string()).unwrap_or_default(),
    };
    Ok(Bindings(pairs.map(binding).collect()))
}
