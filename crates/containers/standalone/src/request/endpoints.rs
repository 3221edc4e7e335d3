//! Parses a container's per-network settings, and checks which networks can be combined.

use std::str::FromStr;

use docker_api::object::create::EndpointSettings;
use node_network::EndpointConfig;
use types::Fault;

use crate::ContainerSettings;
use crate::errors::{check_rules, invalid};

pub(crate) fn parse(network: &str, settings: &EndpointSettings) -> Result<EndpointConfig, Fault> {
    let addresses = &settings.addresses;
    let link_local = addresses.link_local.iter().map(|text| address("link-local IP", text));
    let links = settings.links.iter().map(|link| parse_link(link));
    let mac = &settings.mac_address;
    let wrong_mac = || invalid(format!("invalid MAC address {mac}"));
    Ok(EndpointConfig {
        network: network.to_owned(),
        v4: address("IPv4", &addresses.v4)?,
        v6: address("IPv6", &addresses.v6)?,
        link_local: link_local.filter_map(Result::transpose).collect::<Result<_, Fault>>()?,
        aliases: settings.aliases.to_vec(),
        links: links.map(|(name, alias)| (name.to_owned(), alias.to_owned())).collect(),
        mac: (!mac.is_empty()).then(|| parse_mac(mac).ok_or_else(wrong_mac)).transpose()?,
        driver_options: (*settings.driver_opts).clone(),
        gateway_priority: settings.gw_priority,
    })
}

/// Parses an address. An empty string gives `None`.
pub(super) fn address<T: FromStr>(kind: &str, text: &str) -> Result<Option<T>, Fault> {
    let parsed = (!text.is_empty()).then(|| text.parse()).transpose();
    parsed.map_err(|_| invalid(format!("invalid {kind} address: {text}")))
}

fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let byte = |pair: &str| {
        let is_pair = pair.len() == 2 && pair.bytes().all(|digit| digit.is_ascii_hexdigit());
        u8::from_str_radix(pair, 16).ok().filter(|_| is_pair)
    };
    text.split([':', '-']).map(byte).collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// Parses `db`, `db:data` or `/db:/web/data` (as `inspect` shows it) into container and alias.
pub(crate) fn parse_link(text: &str) -> (&str, &str) {
    let (name, alias) = text.split_once(':').unwrap_or((text, text));
    (name.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or(alias))
}

pub(crate) fn check_combination(settings: &ContainerSettings) -> Result<(), Fault> {
    let has = |network: &str| settings.endpoints.iter().any(|(name, _)| name == network);
    let several = settings.endpoints.len() > 1;
    let is_on_host = settings.host.network_mode == "host";
    check_rules(&[
        (
            settings.network_of().is_some() || (is_on_host && several),
            "container sharing network namespace with another container or host cannot be \
             connected to any other network",
        ),
        (
            has("host") && !is_on_host,
            "cannot connect container to host network - container must be created in host network \
             mode",
        ),
        (
            has("none") && several,
            "container cannot be connected to multiple networks with one of the networks in \
             private (none) mode",
        ),
    ])
}
