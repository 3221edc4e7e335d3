//! The responses of network and IPAM plugins, and the checks that they must pass.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::Deserialize;
use types::IpFamily;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct DriverCapabilities {
    pub(super) scope: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct IpamCapabilities {
    #[serde(rename = "RequiresMACAddress")]
    pub(super) requires_mac_address: bool,
    pub(super) requires_request_replay: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct AddressSpaces {
    pub(super) local_default_address_space: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct PoolResponse {
    #[serde(rename = "PoolID")]
    pub(super) pool_id: String,
    pub(super) pool: String,
    pub(super) data: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct AddressResponse {
    pub(super) address: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct EndpointResponse {
    pub(super) interface: EndpointInterface,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct EndpointInterface {
    pub(super) address: String,
    #[serde(rename = "AddressIPv6")]
    pub(super) address_v6: String,
    pub(super) mac_address: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct JoinResponse {
    pub(super) interface_name: InterfaceName,
    gateway: String,
    #[serde(rename = "GatewayIPv6")]
    gateway_v6: String,
    static_routes: Vec<StaticRoute>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct InterfaceName {
    pub(super) src_name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StaticRoute {
    destination: String,
    /// Zero for a route through `next_hop`, and one for a destination on the link.
    route_type: i64,
    next_hop: String,
}

/// A value in a response that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} {value:?} is not {expected}")]
pub(super) struct BadValue {
    field: &'static str,
    value: String,
    expected: &'static str,
}

impl BadValue {
    pub(super) fn new(field: &'static str, value: &str, expected: &'static str) -> Self {
        Self { field, value: value.chars().take(80).collect(), expected }
    }
}

impl JoinResponse {
    /// Returns each destination with its next hop. The gateways become default routes.
    pub(super) fn routes(&self) -> Result<Vec<(IpNet, Option<IpAddr>)>, BadValue> {
        if self.static_routes.len() > ROUTES_MAX {
            return Err(BadValue::new("StaticRoutes", "…", "a list of at most 256 routes"));
        }
        let mut routes = Vec::new();
        for (field, text, everything) in [
            ("Gateway", &self.gateway, IpAddr::from(Ipv4Addr::UNSPECIFIED)),
            ("GatewayIPv6", &self.gateway_v6, IpAddr::from(Ipv6Addr::UNSPECIFIED)),
        ] {
            if !text.is_empty() {
                let gateway = parse_address(field, text, IpFamily::of(everything))?;
                routes.push((IpNet::new_assert(everything, 0), Some(gateway.addr())));
            }
        }
        for route in &self.static_routes {
            let wrong = |_| BadValue::new("Destination", &route.destination, "a subnet");
            let net = route.destination.parse::<IpNet>().map_err(wrong)?.trunc();
            let via = (route.route_type == 0)
                .then(|| parse_address("NextHop", &route.next_hop, IpFamily::of_net(net)));
            routes.push((net, via.transpose()?.map(|hop| hop.addr())));
        }
        Ok(routes)
    }
}

/// Parses the address of a host, with or without a prefix length.
pub(super) fn parse_address(
    field: &'static str,
    text: &str,
    family: IpFamily,
) -> Result<IpNet, BadValue> {
    let net = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let is_usable = |net: &IpNet| {
        let address = net.addr();
        let is_special =
            address.is_unspecified() || address.is_loopback() || address.is_multicast();
        IpFamily::of(address) == family && net.prefix_len() > 0 && !is_special
    };
    let expected = match family {
        IpFamily::V4 => "a usable IPv4 address",
        IpFamily::V6 => "a usable IPv6 address",
    };
    net.ok().filter(is_usable).ok_or_else(|| BadValue::new(field, text, expected))
}

pub(super) fn parse_mac(text: &str) -> Result<[u8; 6], BadValue> {
    let bytes = text.split([':', '-']).map(|pair| u8::from_str_radix(pair, 16).ok());
    let mac = bytes.collect::<Option<Vec<u8>>>().and_then(|bytes| <[u8; 6]>::try_from(bytes).ok());
    let mac = mac.filter(|mac| mac[0] & 1 == 0 && *mac != [0; 6]);
    mac.ok_or_else(|| BadValue::new("MacAddress", text, "a unicast MAC address"))
}

const ROUTES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn routes(response: serde_json::Value) -> Result<Vec<String>, String> {
        let response: JoinResponse = serde_json::from_value(response).unwrap();
        let routes = response.routes().map_err(|error| error.to_string())?;
        Ok(routes.iter().map(|(net, via)| format!("{net} {via:?}")).collect())
    }

    #[test]
    fn gateways_and_static_routes_become_one_list() {
        let on_link = json!({ "Destination": "169.254.1.1/32", "RouteType": 1 });
        let beyond = json!({ "Destination": "10.1.2.3/16", "NextHop": "10.0.0.9" });
        let found = routes(json!({ "Gateway": "169.254.1.1", "StaticRoutes": [on_link, beyond] }));
        let wanted =
            ["0.0.0.0/0 Some(169.254.1.1)", "169.254.1.1/32 None", "10.1.0.0/16 Some(10.0.0.9)"];
        assert_eq!(found.unwrap(), wanted);
    }

    #[test]
    fn a_bad_value_is_named() {
        let error = routes(json!({ "Gateway": "fd00::1" })).unwrap_err();
        assert_eq!(error, "Gateway \"fd00::1\" is not a usable IPv4 address");
        assert!(routes(json!({ "StaticRoutes": [{ "Destination": "10.0.0.0/8" }] })).is_err());
        for text in ["127.0.0.1/8", "0.0.0.0/0", "224.0.0.1", "10.0.0.1/0", "10.0.0.1/33", "x"] {
            assert!(parse_address("Address", text, IpFamily::V4).is_err(), "{text}");
        }
        assert_eq!(parse_mac("02:42:0a:00:00:FF"), Ok([2, 0x42, 10, 0, 0, 255]));
        for text in ["01:00:5e:00:00:01", "00:00:00:00:00:00", "02:42", ""] {
            assert!(parse_mac(text).is_err(), "{text}");
        }
    }
}
