//! Parses exposed and published ports in Docker's notation.

use std::collections::BTreeSet;

use docker_api::object::create::{ContainerCreateConfig, HostBinding, HostConfig};
use node_network::PortRequest;
use types::{Fault, PortProtocol};

use super::endpoints::address;
use crate::errors::invalid;

/// Parses `80`, `53/udp` or `80-90/tcp` into first port, last port and protocol.
#[must_use]
pub fn parse_range(text: &str) -> Option<(u16, u16, PortProtocol)> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, ""));
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let first = first.parse().ok()?;
    let last = last.parse().ok()?;
    (first <= last).then_some((first, last, PortProtocol::from_name(&protocol.to_lowercase())?))
}

/// Returns the exposed ports. Ranges from an image are expanded and invalid entries are skipped.
#[must_use]
pub fn exposed(config: &ContainerCreateConfig) -> BTreeSet<(u16, PortProtocol)> {
    let ranges = config.exposed_ports.keys().filter_map(|text| parse_range(text));
    let ports = ranges.flat_map(|(first, last, kind)| (first..=last).map(move |port| (port, kind)));
    ports.take(EXPOSED_MAX).collect()
}

/// Returns the ports requested with `-p` and `-P`.
pub(crate) fn requests(
    config: &ContainerCreateConfig,
    host: &HostConfig,
) -> Result<Vec<PortRequest>, Fault> {
    let wrong = |text: &str| invalid(format!("invalid port specification: \"{text}\""));
    let mut unbound = if host.publish_all_ports { exposed(config) } else { BTreeSet::new() };
    let mut all = Vec::new();
    let any = [HostBinding::default()];
    for (key, bindings) in &host.port_bindings {
        let port = parse_range(key).filter(|(first, last, _)| first == last && *first > 0);
        let (target, _, protocol) = port.ok_or_else(|| wrong(key))?;
        unbound.remove(&(target, protocol));
        for binding in if bindings.is_empty() { &any[..] } else { bindings } {
            let text = if binding.host_port.is_empty() { "0" } else { &binding.host_port };
            let (first, last, _) = parse_range(text).ok_or_else(|| wrong(text))?;
            let host = address("host IP", &binding.host_ip)?;
            all.push(PortRequest { protocol, target, host, first, last });
        }
    }
    for (target, protocol) in unbound {
        all.push(PortRequest { protocol, target, host: None, first: 0, last: 0 });
    }
    Ok(all)
}

/// Number of ports across all protocols. Only overlapping ranges can exceed it.
const EXPOSED_MAX: usize = 3 << 16;
