//! `Network`, and the bodies that create, connect and disconnect one.
//!
//! As in Docker, the allocated VNI and MTU are shown among the options.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::Timestamp;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::json;
use types::{
    ErrorCode, Fault, IpFamily, IpamPool, Labels, NetworkDriver, NetworkPlugins, NetworkSpec,
    Subnet, TunnelCheck,
};

use super::{is_default, time};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub name: String,
    pub id: String,
    #[serde(with = "time")]
    pub created: Timestamp,
    pub scope: String,
    pub driver: String,
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: bool,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    pub internal: bool,
    pub attachable: bool,
    pub ingress: bool,
    pub config_from: ConfigFrom,
    pub config_only: bool,
    pub options: BTreeMap<String, String>,
    pub labels: Labels,
    /// The containers on the responding node, by ID.
    pub containers: BTreeMap<String, NetworkContainerInfo>,
    #[serde(skip_serializing_if = "is_default")]
    pub peers: Vec<NetworkPeer>,
    /// By name.
    #[serde(skip_serializing_if = "is_default")]
    pub services: BTreeMap<String, NetworkService>,
    /// For an encrypted network, the responding node's tunnels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnels: Option<Vec<TunnelStatus>>,
    /// Use of the addresses, when a single network is inspected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<serde_json::Value>,
}

impl Network {
    /// Counts the addresses in use. As in Docker, a subnet's ends and its gateway are among them.
    #[must_use]
    pub fn status_of(subnets: &[Subnet], held: &[IpAddr]) -> serde_json::Value {
        let count = |subnet: &Subnet| {
            let ends = [subnet.net.network(), subnet.net.broadcast(), subnet.gateway];
            let ends = ends.into_iter().filter(|address| !subnet.is_assignable(*address));
            let used = ends.chain(held.iter().copied());
            let used: BTreeSet<_> = used.filter(|address| subnet.net.contains(address)).collect();
            let in_range = used.iter().filter_map(|address| subnet.offset_of(*address)).count();
            let free = subnet.size().saturating_sub(in_range as u64);
            (subnet.net.to_string(), json!({ "IPsInUse": used.len(), "DynamicIPsAvailable": free }))
        };
        let subnets: BTreeMap<_, _> = subnets.iter().map(count).collect();
        json!({ "IPAM": { "Subnets": subnets } })
    }

    /// Returns the fields that follow from a specification, no matter who made the network.
    #[must_use]
    pub fn from_spec(spec: &NetworkSpec, subnets: &[Subnet]) -> Self {
        let config = |subnet: &Subnet| IpamConfig {
            subnet: subnet.net.to_string(),
            ip_range: subnet.range.map(|range| range.to_string()).unwrap_or_default(),
            gateway: subnet.gateway.to_string(),
            ..IpamConfig::default()
        };
        Self {
            name: spec.name.clone(),
            driver: spec.driver_name().to_owned(),
            enable_ipv4: spec.ipv4,
            enable_ipv6: spec.has_family(IpFamily::V6),
            ipam: Ipam::new(&spec.plugins, subnets.iter().map(config).collect()),
            internal: spec.internal,
            attachable: spec.attachable,
            ingress: spec.ingress,
            config_from: ConfigFrom { network: spec.config_from.clone() },
            config_only: spec.config_only,
            options: spec.options.clone(),
            labels: spec.labels.clone(),
            ..Self::default()
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    pub driver: String,
    pub options: Option<BTreeMap<String, String>>,
    pub config: Vec<IpamConfig>,
}

impl Ipam {
    fn new(plugins: &NetworkPlugins, config: Vec<IpamConfig>) -> Self {
        let driver = if plugins.ipam.is_empty() { "default" } else { &plugins.ipam };
        let options = Some(plugins.ipam_options.clone()).filter(|options| !options.is_empty());
        Self { driver: driver.to_owned(), options, config }
    }

    /// Returns `true` unless it names a plugin, or the null driver.
    pub(crate) fn is_default(&self) -> bool {
        matches!(self.driver.as_str(), "" | "default")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    #[serde(skip_serializing_if = "is_default")]
    pub subnet: String,
    #[serde(rename = "IPRange", skip_serializing_if = "is_default")]
    pub ip_range: String,
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: String,
    #[serde(skip_serializing_if = "is_default")]
    pub auxiliary_addresses: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigFrom {
    pub network: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkContainerInfo {
    pub name: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub mac_address: String,
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
}

/// A node on the network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkPeer {
    pub name: String,
    #[serde(rename = "IP")]
    pub ip: String,
    #[serde(rename = "NodeID", skip_serializing_if = "is_default")]
    pub node_id: String,
    #[serde(skip_serializing_if = "is_default")]
    pub tasks: u32,
    /// `healthy`, or `unhealthy` with what is wrong with its paths to others.
    pub health: String,
    pub problems: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<PeerKeys>,
}

/// A node's WireGuard state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeerKeys {
    pub backend: String,
    /// Public halves by generation.
    pub keys: BTreeMap<String, String>,
    pub sends_with: u32,
    #[serde(rename = "UDPSegmentation")]
    pub udp_segmentation: bool,
}

/// The tunnel to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TunnelStatus {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub name: String,
    #[serde(rename = "IP")]
    pub ip: String,
    pub encryption: String,
    pub generation: u32,
    /// `None`: there was no handshake, or none that still counts.
    pub handshake_age_ms: Option<u64>,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub drops: BTreeMap<String, u64>,
    pub problem: String,
    /// For a peer in another site: the path, and why it isn't direct.
    #[serde(skip_serializing_if = "is_default")]
    pub path: String,
    #[serde(skip_serializing_if = "is_default")]
    pub reason: String,
}

impl From<TunnelCheck> for TunnelStatus {
    /// The caller fills in the peer.
    fn from(check: TunnelCheck) -> Self {
        Self {
            encryption: check.backend.name().to_owned(),
            generation: check.generation,
            handshake_age_ms: check.handshake_age.map(|age| age.0),
            sent_bytes: check.sent_bytes,
            received_bytes: check.received_bytes,
            drops: check.drops,
            problem: check.problem,
            path: check.path,
            reason: check.reason,
            ..Self::default()
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkService {
    #[serde(rename = "VIP")]
    pub vip: String,
    /// One per address family.
    #[serde(rename = "VIPs")]
    pub vips: Vec<String>,
    /// Such as `Target: 80, Publish: 8080`.
    pub ports: Vec<String>,
    #[serde(rename = "LocalLBIndex")]
    pub local_lb_index: u32,
    pub tasks: Vec<NetworkTask>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkTask {
    pub name: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    #[serde(rename = "EndpointIP")]
    pub endpoint_ip: String,
    pub info: BTreeMap<String, String>,
}

/// The body of `POST /networks/create`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkRequest {
    pub name: String,
    pub driver: String,
    pub scope: String,
    #[serde(rename = "EnableIPv4", skip_serializing_if = "Option::is_none")]
    pub enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6", skip_serializing_if = "Option::is_none")]
    pub enable_ipv6: Option<bool>,
    #[serde(rename = "IPAM", skip_serializing_if = "Option::is_none")]
    pub ipam: Option<Ipam>,
    pub internal: bool,
    pub attachable: bool,
    pub ingress: bool,
    pub config_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_from: Option<ConfigFrom>,
    pub options: BTreeMap<String, String>,
    pub labels: Labels,
}

impl From<&NetworkSpec> for NetworkRequest {
    fn from(spec: &NetworkSpec) -> Self {
        let text = |value: Option<String>| value.unwrap_or_default();
        let pool = |pool: &IpamPool| IpamConfig {
            subnet: text(pool.subnet.map(|net| net.to_string())),
            ip_range: text(pool.range.map(|net| net.to_string())),
            gateway: text(pool.gateway.map(|at| at.to_string())),
            auxiliary_addresses: pool
                .aux
                .iter()
                .map(|(name, at)| (name.clone(), at.to_string()))
                .collect(),
        };
        let config = spec.ipam.iter().map(pool).collect();
        Self {
            name: spec.name.clone(),
            driver: spec.driver_name().to_owned(),
            scope: String::new(),
            enable_ipv4: Some(spec.ipv4),
            enable_ipv6: Some(spec.ipv6),
            ipam: Some(Ipam::new(&spec.plugins, config)),
            internal: spec.internal,
            attachable: spec.attachable,
            ingress: spec.ingress,
            config_only: spec.config_only,
            config_from: Some(ConfigFrom { network: spec.config_from.clone() }),
            options: spec.options.clone(),
            labels: spec.labels.clone(),
        }
    }
}

impl NetworkRequest {
    /// `true` if the request is for the cluster: an overlay is, unless the scope says otherwise.
    #[must_use]
    pub fn is_cluster_scoped(&self) -> bool {
        match self.scope.as_str() {
            "swarm" => true,
            "local" => false,
            _ => self.driver == "overlay" && !self.config_only,
        }
    }

    /// # Errors
    /// Names the field that cannot be read.
    pub fn spec(self) -> Result<NetworkSpec, Fault> {
        let of_cluster = self.is_cluster_scoped();
        let driver = match self.driver.as_str() {
            "" | "default" => NetworkDriver::Bridge,
            name => NetworkDriver::from_name(name).unwrap_or(NetworkDriver::Plugin),
        };
        let ipam = self.ipam.unwrap_or_default();
        let mut plugins = NetworkPlugins::default();
        if driver == NetworkDriver::Plugin {
            plugins.driver = self.driver;
        }
        if !ipam.is_default() {
            plugins.ipam = ipam.driver;
        }
        plugins.ipam_options = ipam.options.unwrap_or_default();
        if self.enable_ipv4 == Some(false) && !self.enable_ipv6.unwrap_or(false) && of_cluster {
            // Docker's message, which here applies to networks without IPv6.
            let message = "IPv4 cannot be disabled in a Swarm scoped network without IPv6";
            return Err(Fault::invalid("--ipv4", message));
        }
        let pools = ipam.config.into_iter().filter(|pool| !is_default(pool));
        Ok(NetworkSpec {
            name: self.name,
            labels: self.labels,
            driver,
            attachable: self.attachable,
            ingress: self.ingress,
            internal: self.internal,
            ipv4: self.enable_ipv4.unwrap_or(true),
            ipv6: self.enable_ipv6.unwrap_or(false),
            ipam: pools.map(pool).collect::<Result<_, _>>()?,
            options: self.options,
            config_only: self.config_only,
            config_from: self.config_from.unwrap_or_default().network,
            plugins,
        })
    }
}

fn pool(config: IpamConfig) -> Result<IpamPool, Fault> {
    fn read<T: std::str::FromStr>(field: &str, text: &str) -> Result<Option<T>, Fault> {
        match text {
            "" => Ok(None),
            text => text.parse().map(Some).map_err(|_| {
                Fault::invalid(field, format!("`{text}` is not a valid address for this field"))
            }),
        }
    }
    let aux = |(name, text): (String, String)| {
        let address = read("--aux-address", &text)?;
        let missing = || Fault::invalid("--aux-address", format!("{name} has no address"));
        Ok((name.clone(), address.ok_or_else(missing)?))
    };
    Ok(IpamPool {
        subnet: read::<IpNet>("--subnet", &config.subnet)?,
        range: read::<IpNet>("--ip-range", &config.ip_range)?,
        gateway: read("--gateway", &config.gateway)?,
        aux: config.auxiliary_addresses.into_iter().map(aux).collect::<Result<_, Fault>>()?,
    })
}

/// The body of `POST /networks/{id}/connect`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Connect {
    pub container: String,
    pub endpoint_config: EndpointConfig,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointConfig {
    #[serde(rename = "IPAMConfig")]
    pub ipam_config: FixedAddresses,
    pub links: Vec<String>,
    pub aliases: Vec<String>,
    pub driver_opts: BTreeMap<String, String>,
    pub mac_address: String,
    pub gw_priority: i64,
}

impl EndpointConfig {
    /// Fails with an error that names any unsupported option.
    pub fn reject_unsupported(&self) -> Result<(), Fault> {
        let wanted = [
            ("--link", !self.links.is_empty()),
            ("--driver-opt", !self.driver_opts.is_empty()),
            ("MacAddress", !self.mac_address.is_empty()),
            ("--gw-priority", self.gw_priority != 0),
        ];
        match wanted.into_iter().find(|(_, is_wanted)| *is_wanted) {
            Some((field, _)) => {
                let fault = Fault::invalid(field, "is not supported by this version");
                Err(Fault { code: ErrorCode::Unimplemented, ..fault })
            }
            None => Ok(()),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FixedAddresses {
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
}

/// The body of `POST /networks/{id}/disconnect`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Disconnect {
    pub container: String,
    pub force: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(text: &str) -> NetworkRequest {
        crate::decode_json(text.as_bytes()).unwrap()
    }

    #[test]
    fn docker_cli_requests_are_parsed() {
        let spec = request(
            r#"{"Driver":"overlay","Scope":"","IPAM":{"Driver":"default","Options":{},"Config":
            [{"Subnet":"10.9.0.0/24","Gateway":"10.9.0.1"},{}]},"Internal":false,"Attachable":true,
            "ConfigFrom":null,"Options":{"encrypted":""},"Labels":{"a":"b"},"Name":"ov1"}"#,
        );
        assert!(spec.is_cluster_scoped());
        let spec = spec.spec().unwrap();
        assert!(spec.attachable && spec.is_encrypted() && spec.ipv4 && !spec.ipv6);
        assert_eq!(spec.ipam.len(), 1);
        assert_eq!(spec.ipam[0].gateway, Some("10.9.0.1".parse().unwrap()));
        assert_eq!(NetworkRequest::from(&spec).spec().unwrap(), spec);
        let own = request(r#"{"Name":"br1","Driver":"bridge","IPAM":null}"#);
        assert!(!own.is_cluster_scoped());
        assert_eq!(own.spec().unwrap().driver, NetworkDriver::Bridge);
    }

    #[test]
    fn other_drivers_are_plugins() {
        let spec = request(r#"{"Driver":"weave","IPAM":{"Driver":"dhcp"}}"#).spec().unwrap();
        assert_eq!((spec.driver_name(), spec.plugins.ipam_plugin()), ("weave", Some("dhcp")));
        assert_eq!(NetworkRequest::from(&spec).spec().unwrap(), spec);
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (text, field) in [
            (r#"{"Driver":"overlay","EnableIPv4":false}"#, "--ipv4"),
            (r#"{"IPAM":{"Config":[{"Subnet":"10.0.0.0"}]}}"#, "--subnet"),
            (r#"{"IPAM":{"Config":[{"AuxiliaryAddresses":{"a":"x"}}]}}"#, "--aux-address"),
        ] {
            assert_eq!(request(text).spec().unwrap_err().field, field, "{text}");
        }
    }
}
