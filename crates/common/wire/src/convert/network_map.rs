//! Conversions of the network map's parts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use types::{
    EndpointMode, EndpointPart, Fault, LocalNodePart, NetworkDriver, NetworkPart, PeerPart,
    PortPart, PortProtocol, PublishMode, ServicePart,
};

use super::{all, id, malformed, octets, optional_id, required, unknown};
use crate::{id_bytes, v1};

impl From<&LocalNodePart> for v1::OwnPart {
    fn from(own: &LocalNodePart) -> Self {
        Self {
            node: id_bytes(own.node.0),
            number: own.number,
            data_path_port: own.data_path_port.into(),
            encryption: Some((&own.encryption).into()),
            address: own.address.map(address_bytes).unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::OwnPart> for LocalNodePart {
    type Error = Fault;

    fn try_from(own: v1::OwnPart) -> Result<Self, Fault> {
        Ok(Self {
            node: id(&own.node, "own.node")?,
            number: own.number,
            data_path_port: port(own.data_path_port, "own.data_path_port")?,
            encryption: required(own.encryption, "own.encryption")?.try_into()?,
            address: (!own.address.is_empty())
                .then(|| address(&own.address, "own.address"))
                .transpose()?,
        })
    }
}

impl From<&NetworkPart> for v1::NetworkPart {
    fn from(network: &NetworkPart) -> Self {
        let subnet = |(net, gateway): &(ipnet::IpNet, IpAddr)| v1::SubnetPart {
            net: net.to_string(),
            gateway: address_bytes(*gateway),
        };
        Self {
            id: id_bytes(network.id.0),
            name: network.name.clone(),
            driver: network.driver as u32,
            vni: network.vni,
            mtu: network.mtu,
            ingress: network.ingress,
            internal: network.internal,
            encrypted: network.encrypted,
            subnets: network.subnets.iter().map(subnet).collect(),
            options: network.options.clone(),
            config_from: network.config_from.clone(),
            plugin: network.plugin.clone(),
        }
    }
}

impl TryFrom<v1::NetworkPart> for NetworkPart {
    type Error = Fault;

    fn try_from(network: v1::NetworkPart) -> Result<Self, Fault> {
        let subnet = |part: v1::SubnetPart| {
            let net = part.net.parse();
            let net = net.map_err(|_| malformed("network.subnets.net", "is not a subnet"))?;
            Ok((net, address(&part.gateway, "network.subnets.gateway")?))
        };
        let driver = number(network.driver);
        Ok(Self {
            id: id(&network.id, "network.id")?,
            name: network.name,
            driver: NetworkDriver::from_number(driver)
                .ok_or_else(|| unknown("network.driver", driver))?,
            vni: network.vni,
            mtu: network.mtu,
            ingress: network.ingress,
            internal: network.internal,
            encrypted: network.encrypted,
            subnets: network.subnets.into_iter().map(subnet).collect::<Result<_, Fault>>()?,
            options: network.options,
            config_from: network.config_from,
            plugin: network.plugin,
        })
    }
}

impl From<&PeerPart> for v1::PeerPart {
    fn from(peer: &PeerPart) -> Self {
        Self {
            network: id_bytes(peer.network.0),
            node: id_bytes(peer.node.0),
            name: peer.name.clone(),
            number: peer.number,
            address: address_bytes(peer.address),
            mtu: peer.mtu,
            encryption: peer.encryption.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<v1::PeerPart> for PeerPart {
    type Error = Fault;

    fn try_from(peer: v1::PeerPart) -> Result<Self, Fault> {
        Ok(Self {
            network: id(&peer.network, "peer.network")?,
            node: id(&peer.node, "peer.node")?,
            name: peer.name,
            number: peer.number,
            address: address(&peer.address, "peer.address")?,
            mtu: peer.mtu,
            encryption: peer.encryption.map(TryInto::try_into).transpose()?,
        })
    }
}

impl From<&ServicePart> for v1::ServicePart {
    fn from(service: &ServicePart) -> Self {
        // A node of 0.5 can't enforce a list. It takes such a port for a target of the proxy, and
        // so serves it only to other nodes.
        let withheld = |port: &PortPart| {
            let form = v1::PortPart::from(port);
            let audience = service.access.audience(port.protocol, port.published, port.target);
            match audience.is_restricted() {
                true => v1::PortPart { published: 0, listed: form.published, ..form },
                false => form,
            }
        };
        Self {
            network: id_bytes(service.network.0),
            service: id_bytes(service.service.0),
            name: service.name.clone(),
            stack: service.stack.clone(),
            aliases: service.aliases.clone(),
            mode: service.mode as u32,
            v4: v4_bytes(service.v4),
            v6: v6_bytes(service.v6),
            ports: service.ports.iter().map(withheld).collect(),
            access: super::port_access_to_wire(&service.access),
        }
    }
}

impl TryFrom<v1::ServicePart> for ServicePart {
    type Error = Fault;

    fn try_from(service: v1::ServicePart) -> Result<Self, Fault> {
        let mode = match service.mode {
            1 => EndpointMode::Vip,
            2 => EndpointMode::Dnsrr,
            other => return Err(unknown("service.mode", number(other))),
        };
        Ok(Self {
            network: id(&service.network, "service.network")?,
            service: id(&service.service, "service.service")?,
            name: service.name,
            stack: service.stack,
            aliases: service.aliases,
            mode,
            v4: v4(&service.v4, "service.v4")?,
            v6: v6(&service.v6, "service.v6")?,
            ports: all(service.ports)?,
            access: super::port_access(service.access)?,
        })
    }
}

impl From<&PortPart> for v1::PortPart {
    fn from(part: &PortPart) -> Self {
        Self {
            name: part.name.clone(),
            protocol: part.protocol as u32,
            target: part.target.into(),
            published: part.published.into(),
            mode: part.mode as u32,
            host: part.host.clone(),
            listed: 0,
        }
    }
}

impl TryFrom<v1::PortPart> for PortPart {
    type Error = Fault;

    fn try_from(part: v1::PortPart) -> Result<Self, Fault> {
        let protocol = number(part.protocol);
        let mode = match part.mode {
            1 => PublishMode::Ingress,
            2 => PublishMode::Host,
            other => return Err(unknown("port.mode", number(other))),
        };
        Ok(Self {
            name: part.name,
            protocol: PortProtocol::from_number(protocol)
                .ok_or_else(|| unknown("port.protocol", protocol))?,
            target: port(part.target, "port.target")?,
            published: port(part.published.max(part.listed), "port.published")?,
            mode,
            host: part.host,
        })
    }
}

impl From<&EndpointPart> for v1::EndpointPart {
    fn from(endpoint: &EndpointPart) -> Self {
        Self {
            network: id_bytes(endpoint.network.0),
            task: id_bytes(endpoint.task.0),
            service: endpoint.service.map(|id| id_bytes(id.0)).unwrap_or_default(),
            node: id_bytes(endpoint.node.0),
            number: endpoint.number,
            v4: v4_bytes(endpoint.v4),
            v6: v6_bytes(endpoint.v6),
            names: endpoint.names.clone(),
            serving: endpoint.serving,
            is_abandoned: endpoint.is_abandoned,
            own_ports: endpoint.own_ports.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::EndpointPart> for EndpointPart {
    type Error = Fault;

    fn try_from(endpoint: v1::EndpointPart) -> Result<Self, Fault> {
        Ok(Self {
            network: id(&endpoint.network, "endpoint.network")?,
            task: id(&endpoint.task, "endpoint.task")?,
            service: optional_id(&endpoint.service, "endpoint.service")?,
            node: id(&endpoint.node, "endpoint.node")?,
            number: endpoint.number,
            v4: v4(&endpoint.v4, "endpoint.v4")?,
            v6: v6(&endpoint.v6, "endpoint.v6")?,
            names: endpoint.names,
            serving: endpoint.serving,
            is_abandoned: endpoint.is_abandoned,
            own_ports: all(endpoint.own_ports)?,
        })
    }
}

fn number(value: u32) -> i32 {
    i32::try_from(value).unwrap_or(i32::MAX)
}

fn port(value: u32, field: &str) -> Result<u16, Fault> {
    u16::try_from(value).map_err(|_| malformed(field, "is not a port"))
}

fn address_bytes(address: IpAddr) -> Bytes {
    match address {
        IpAddr::V4(address) => v4_bytes(Some(address)),
        IpAddr::V6(address) => v6_bytes(Some(address)),
    }
}

fn v4_bytes(address: Option<Ipv4Addr>) -> Bytes {
    address.map(|address| Bytes::copy_from_slice(&address.octets())).unwrap_or_default()
}

fn v6_bytes(address: Option<Ipv6Addr>) -> Bytes {
    address.map(|address| Bytes::copy_from_slice(&address.octets())).unwrap_or_default()
}

fn address(bytes: &[u8], field: &str) -> Result<IpAddr, Fault> {
    match bytes.len() {
        4 => v4(bytes, field)?.map(IpAddr::V4),
        _ => v6(bytes, field)?.map(IpAddr::V6),
    }
    .ok_or_else(|| malformed(field, "is missing"))
}

fn v4(bytes: &[u8], field: &str) -> Result<Option<Ipv4Addr>, Fault> {
    octets::<4>(bytes, field).map(|octets| octets.map(Ipv4Addr::from))
}

fn v6(bytes: &[u8], field: &str) -> Result<Option<Ipv6Addr>, Fault> {
    octets::<16>(bytes, field).map(|octets| octets.map(Ipv6Addr::from))
}
