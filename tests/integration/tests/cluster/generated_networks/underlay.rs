//! Rewires a lab into a scenario's underlay. The switch becomes a router with the clients behind
//! it. Like a provider, it drops packets whose source belongs on another link.

use std::net::IpAddr;

use anyhow::Result;
use integration::{Host, Lab};
use testkit::netns;

use super::scenario::{Families, NODES, Underlay};

/// The ingress network's gateway, one of its first tasks, a free address, and one on an overlay.
const CLIENTS_IN_POOLS: [&str; 4] = ["10.0.0.1", "10.0.0.3", "10.0.0.250", "10.0.1.250"];
const CLIENTS: [&str; 2] = ["198.51.100.7", "2001:db8::7"];
const ROUTER: usize = 254;
const FIRST_SUBNET: usize = 0;
const SECOND_SUBNET: usize = 7;
const SPOOF_FILTER: &str = "nft table inet provider { chain spoofed { type filter hook forward \
    priority 0; fib saddr . iif oif missing drop; }; }";

/// A host's link, and the router's interface at its other end.
struct Cable<'a> {
    host: &'a Host,
    device: &'a str,
    router_device: &'a str,
    subnet: usize,
    table: &'a str,
}

impl Underlay {
    /// Returns the addresses on which a node's published ports must respond.
    pub(super) fn addresses_of(&self, node: usize) -> Vec<IpAddr> {
        let mut all = self.on_first_link(node);
        if self.second_uplink == Some(node) {
            all.extend(self.numbered(SECOND_SUBNET, node));
        }
        all
    }

    pub(super) fn advertised_by(&self, node: usize) -> IpAddr {
        let number = if self.advertises_second_address { node + 10 } else { node };
        self.numbered(FIRST_SUBNET, number)[0]
    }

    pub(super) fn clients(&self) -> Vec<IpAddr> {
        let in_pools = CLIENTS_IN_POOLS.iter().filter(|_| self.has_clients_in_pools);
        self.usable(CLIENTS.iter().chain(in_pools))
    }

    pub(super) fn build(&self, lab: &Lab) -> Result<()> {
        on_router(lab, "busybox sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")?;
        on_router(lab, SPOOF_FILTER)?;

        for node in NODES {
            let host = lab.host(node);
            let port = format!("port{node}");
            let mtu = self.mtus[node - 1];
            ip(host, &format!("link set eth0 mtu {mtu}"))?;
            on_router(lab, &format!("ip link set {port} mtu {mtu}"))?;
            let router_device = if self.is_routed { &port } else { "br0" };
            self.connect(lab, &Cable::first(host, router_device), &self.on_first_link(node))?;
        }
        self.connect(lab, &Cable::first(lab.client(), "port200"), &self.clients())?;

        let Some(node) = self.second_uplink else { return Ok(()) };
        let host = lab.host(node);
        let peer = format!("peer name eth1 netns {}", host.namespace());
        on_router(lab, &format!("ip link add second type veth {peer}"))?;
        let cable = Cable {
            device: "eth1",
            subnet: SECOND_SUBNET,
            table: "10",
            ..Cable::first(host, "second")
        };
        let addresses = self.numbered(SECOND_SUBNET, node);
        self.connect(lab, &cable, &addresses)?;
        addresses.iter().try_for_each(|address| {
            ip(host, &format!("{} rule add from {address} lookup 10", family_flag(*address)))
        })
    }

    fn connect(&self, lab: &Lab, cable: &Cable<'_>, addresses: &[IpAddr]) -> Result<()> {
        let Cable { host, device, router_device, subnet, table } = *cable;
        on_router(lab, &format!("ip link set {router_device} nomaster up"))?;
        ip(host, &format!("addr flush dev {device} scope global"))?;
        ip(host, &format!("link set {device} up"))?;

        for address in addresses {
            let prefix = match (router_device, address) {
                ("br0", IpAddr::V4(_)) => "/24",
                ("br0", IpAddr::V6(_)) => "/64",
                _ => "",
            };
            ip(host, &format!("addr add {address}{prefix} dev {device} nodad"))?;
            on_router(lab, &format!("ip route add {address} dev {router_device}"))?;
        }
        for gateway in self.numbered(subnet, ROUTER) {
            on_router(lab, &format!("ip addr replace {gateway} dev {router_device} nodad"))?;
            ip(host, &format!("route add {gateway} dev {device}"))?;
            ip(host, &format!("route add default via {gateway} dev {device} table {table}"))?;
        }
        Ok(())
    }

    /// Brings a node's link up again. The router has lost its routes over that link.
    pub(super) fn reconnect(&self, lab: &Lab, node: usize) -> Result<()> {
        lab.host(node).reconnect()?;
        if self.is_routed {
            for address in self.on_first_link(node) {
                on_router(lab, &format!("ip route replace {address} dev port{node}"))?;
            }
            for gateway in self.numbered(FIRST_SUBNET, ROUTER) {
                on_router(lab, &format!("ip addr replace {gateway} dev port{node} nodad"))?;
            }
        }
        Ok(())
    }

    fn on_first_link(&self, node: usize) -> Vec<IpAddr> {
        let mut all = self.numbered(FIRST_SUBNET, node);
        all.extend(self.advertises_second_address.then(|| self.advertised_by(node)));
        all
    }

    fn numbered(&self, subnet: usize, host: usize) -> Vec<IpAddr> {
        self.usable([format!("10.254.{subnet}.{host}"), format!("fd54:5348:{subnet}::{host}")])
    }

    fn usable(&self, addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<IpAddr> {
        let is_usable = |address: &IpAddr| match self.families {
            Families::Both => true,
            Families::V4 => address.is_ipv4(),
            Families::V6 => address.is_ipv6(),
        };
        addresses.into_iter().map(|text| text.as_ref().parse().unwrap()).filter(is_usable).collect()
    }
}

impl<'a> Cable<'a> {
    fn first(host: &'a Host, router_device: &'a str) -> Self {
        Self { host, device: "eth0", router_device, subnet: FIRST_SUBNET, table: "main" }
    }
}

fn family_flag(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "-4" } else { "-6" }
}

fn ip(host: &Host, line: &str) -> Result<()> {
    Ok(netns::run(&format!("ip -n {} {line}", host.namespace())).map(drop)?)
}

fn on_router(lab: &Lab, line: &str) -> Result<()> {
    Ok(netns::run(&format!("nsenter --net=/run/netns/{} {line}", lab.switch())).map(drop)?)
}
