//! Cluster networks: their specs, subnets and ports, and the addresses that tasks and services have
//! on them.
//!
//! An address has one owner at a time, and always lies in a subnet of its network.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;

use crate::{Labels, NetworkId, ObjectMeta, PortSpec, has_labels, limits};

/// Desired properties of a network, as a user sets them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSpec {
    pub name: String,
    pub labels: Labels,
    pub driver: NetworkDriver,
    /// Standalone containers may join.
    pub attachable: bool,
    /// The one network of the routing mesh.
    pub ingress: bool,
    /// No outbound traffic, and no published ports.
    pub internal: bool,
    pub ipv4: bool,
    pub ipv6: bool,
    /// The requested subnets. A family without one gets a subnet from the cluster's pools.
    pub ipam: Vec<IpamPool>,
    /// Docker's driver options, such as `com.docker.network.driver.mtu` and `encrypted`.
    pub options: BTreeMap<String, String>,
    /// Not a real network, only settings for other networks on its node.
    pub config_only: bool,
    /// The config-only network that each node creates this network from. Empty if there is none.
    pub config_from: String,
    pub plugins: crate::NetworkPlugins,
}

impl NetworkSpec {
    /// The options that an overlay network supports, under Docker's names.
    pub const OVERLAY_OPTIONS: [&str; 5] =
        [Self::MTU, Self::VNI, Self::ENCRYPTED, Self::OVERLAP, Self::DSR];
    /// The option that sets the MTU.
    pub const MTU: &str = "com.docker.network.driver.mtu";
    /// Option of the VXLAN network identifier.
    pub const VNI: &str = "com.docker.network.driver.overlay.vxlanid_list";
    /// Option of an encrypted data path.
    pub const ENCRYPTED: &str = "encrypted";
    /// Docker's option for direct server return. It has no effect, since replies never pass a load
    /// balancer here.
    pub const DSR: &str = "dsr";
    /// The option that lets subnets overlap with other networks that also set it.
    pub const OVERLAP: &str = "overlap";

    /// The dual-stack ingress network of a new cluster.
    #[must_use]
    pub fn ingress() -> Self {
        Self { name: "ingress".into(), ingress: true, ipv4: true, ipv6: true, ..Self::default() }
    }

    /// Returns the name of the built-in driver or of the plugin.
    #[must_use]
    pub fn driver_name(&self) -> &str {
        self.driver.name_or(&self.plugins.driver)
    }

    /// The MTU asked for.
    #[must_use]
    pub fn mtu(&self) -> Option<u32> {
        self.options.get(Self::MTU)?.parse().ok()
    }

    /// The VXLAN network identifier asked for.
    #[must_use]
    pub fn vni(&self) -> Option<u32> {
        self.options.get(Self::VNI)?.parse().ok()
    }

    /// `true` if the network's traffic between nodes is encrypted: the option is given by name
    /// alone, as Docker does, or with a value that means yes.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.is_option_set(Self::ENCRYPTED)
    }

    /// `true` if the requested subnets may be those of another network that allows the same: no
    /// container is on both.
    #[must_use]
    pub fn may_overlap(&self) -> bool {
        self.is_option_set(Self::OVERLAP)
    }

    fn is_option_set(&self, option: &str) -> bool {
        self.options.get(option).is_some_and(|value| ["", "true", "1"].contains(&&**value))
    }

    /// The encapsulation overhead in bytes, for an underlay of the given address family.
    #[must_use]
    pub fn overhead(&self, underlay: IpFamily) -> u32 {
        match (self.is_encrypted(), underlay) {
            (true, _) => limits::ENCRYPTED_OVERHEAD,
            (false, IpFamily::V4) => limits::VXLAN_OVERHEAD_V4,
            (false, IpFamily::V6) => limits::VXLAN_OVERHEAD_V6,
        }
    }

    /// `true` if the network is to have subnets of this family.
    #[must_use]
    pub fn has_family(&self, family: IpFamily) -> bool {
        match family {
            IpFamily::V4 => self.ipv4,
            IpFamily::V6 => self.ipv6 || self.ingress,
        }
    }

    /// The subnets asked for of one family.
    pub fn pools_of(&self, family: IpFamily) -> impl Iterator<Item = &IpamPool> {
        let of =
            move |pool: &&IpamPool| pool.subnet.is_some_and(|net| IpFamily::of_net(net) == family);
        self.ipam.iter().filter(of)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    V4 = 4,
    V6 = 6,
}

impl IpFamily {
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    #[must_use]
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    #[must_use]
    pub const fn of_net(net: IpNet) -> Self {
        match net {
            IpNet::V4(_) => Self::V4,
            IpNet::V6(_) => Self::V6,
        }
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetworkDriver {
    #[default]
    Overlay = 1,
    Bridge = 2,
    Host = 3,
    None = 4,
    Macvlan = 5,
    Ipvlan = 6,
    /// A plugin, whose name is stored next to this value.
    Plugin = 7,
}

impl NetworkDriver {
    /// The built-in drivers.
    pub const ALL: [Self; 6] =
        [Self::Overlay, Self::Bridge, Self::Host, Self::None, Self::Macvlan, Self::Ipvlan];

    /// `true` if each node creates the network locally, with its own subnets and addresses.
    #[must_use]
    pub const fn is_per_node(self) -> bool {
        matches!(self, Self::Bridge | Self::Macvlan | Self::Ipvlan | Self::Plugin)
    }

    /// Docker's name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Overlay => "overlay",
            Self::Bridge => "bridge",
            Self::Host => "host",
            // Docker's driver of the network `none`.
            Self::None => "null",
            Self::Macvlan => "macvlan",
            Self::Ipvlan => "ipvlan",
            Self::Plugin => "plugin",
        }
    }

    /// Like [`Self::name`], but returns `plugin` if the driver is a plugin.
    #[must_use]
    pub fn name_or(self, plugin: &str) -> &str {
        if self == Self::Plugin { plugin } else { self.name() }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|driver| driver.name() == name)
    }

    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        Self::ALL.into_iter().chain([Self::Plugin]).find(|driver| *driver as i32 == number)
    }
}

/// One subnet that a user asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpamPool {
    pub subnet: Option<IpNet>,
    /// Addresses are allocated from this range only.
    pub range: Option<IpNet>,
    /// `None`: the first address of the subnet.
    pub gateway: Option<IpAddr>,
    /// Reserved addresses by name. Only for local networks.
    pub aux: BTreeMap<String, IpAddr>,
}

impl IpamPool {
    /// Returns a subnet such as `0.0.0.0/26`, which asks for any free subnet of that size.
    #[must_use]
    pub fn size_request(&self) -> Option<IpNet> {
        let is_alone = self.range.is_none() && self.gateway.is_none() && self.aux.is_empty();
        self.subnet.filter(|net| is_alone && net.addr().is_unspecified())
    }
}

/// One subnet of a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subnet {
    pub net: IpNet,
    pub range: Option<IpNet>,
    /// The containers' next hop. It is the same on every node, and never allocated.
    pub gateway: IpAddr,
    /// Where the search for the next free address begins, as an offset in `range` or `net`.
    pub cursor: u64,
}

impl Subnet {
    /// Creates a subnet with nothing allocated. The default gateway is its first address.
    #[must_use]
    pub fn new(net: IpNet, range: Option<IpNet>, gateway: Option<IpAddr>) -> Self {
        let first = address_at(net, u64::from(!is_point_to_point(net)));
        Self { net: net.trunc(), range, gateway: gateway.unwrap_or(first), cursor: 0 }
    }

    #[must_use]
    pub const fn family(&self) -> IpFamily {
        IpFamily::of_net(self.net)
    }

    /// Returns the range that addresses are allocated from.
    #[must_use]
    pub fn pool(&self) -> IpNet {
        self.range.unwrap_or(self.net)
    }

    /// The number of addresses in the pool, including those that can't be assigned.
    #[must_use]
    pub fn size(&self) -> u64 {
        let pool = self.pool();
        1_u64.checked_shl(u32::from(pool.max_prefix_len() - pool.prefix_len())).unwrap_or(u64::MAX)
    }

    /// The address at an offset in the pool. Offsets wrap around.
    #[must_use]
    pub fn address_at(&self, offset: u64) -> IpAddr {
        address_at(self.pool(), offset % self.size())
    }

    /// Where in the pool an address is; `None`: outside.
    #[must_use]
    pub fn offset_of(&self, address: IpAddr) -> Option<u64> {
        let pool = self.pool();
        if !pool.contains(&address) {
            return None;
        }
        u64::try_from(address_to_u128(address) - address_to_u128(pool.network())).ok()
    }

    /// `true` if the address can be allocated: it is inside the subnet, and neither the gateway nor
    /// one of the ends. The first address of an IPv6 subnet belongs to its routers (RFC 4291,
    /// 2.6.1), the last one of an IPv4 subnet is its broadcast address.
    #[must_use]
    pub fn is_assignable(&self, address: IpAddr) -> bool {
        let is_end = address == self.net.network()
            || (self.family() == IpFamily::V4 && address == self.net.broadcast());
        self.net.contains(&address)
            && address != self.gateway
            && (!is_end || is_point_to_point(self.net))
    }
}

/// A subnet of two addresses reserves neither (RFC 3021, RFC 6164).
fn is_point_to_point(net: IpNet) -> bool {
    net.prefix_len() + 1 == net.max_prefix_len()
}

/// `true` if the two networks have an address in common.
#[must_use]
pub fn nets_overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

fn address_to_u128(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(v4.to_bits()),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

fn address_at(net: IpNet, offset: u64) -> IpAddr {
    match net.network() {
        IpAddr::V4(v4) => IpAddr::V4(v4.to_bits().wrapping_add(offset as u32).into()),
        IpAddr::V6(v6) => IpAddr::V6(v6.to_bits().wrapping_add(u128::from(offset)).into()),
    }
}

/// A network of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    pub id: NetworkId,
    pub meta: ObjectMeta,
    pub spec: Arc<NetworkSpec>,
    /// VXLAN network identifier, 24 bits; zero until given.
    pub vni: u32,
    /// Zero until it has been derived.
    pub mtu: u32,
    /// Empty until allocated. A full network gets another subnet.
    pub subnets: Vec<Subnet>,
}

impl Network {
    /// Tasks may be attached: the VNI and subnets are given, or its nodes choose them.
    #[must_use]
    pub fn is_allocated(&self) -> bool {
        self.spec.driver.is_per_node() || (self.vni != 0 && !self.subnets.is_empty())
    }

    /// The subnet that an address lies in.
    #[must_use]
    pub fn subnet_of(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.net.contains(&address))
    }
}

/// Addresses that a task holds on one network. The order of a task's attachments is the order of
/// its interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attachment {
    pub network: NetworkId,
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
}

impl Attachment {
    /// `true` if it is on the network of `asked` and has every address that `asked` names.
    #[must_use]
    pub fn satisfies(&self, requested: &Self) -> bool {
        self.network == requested.network
            && requested.addresses().all(|address| self.addresses().any(|own| own == address))
    }

    /// An attachment to a predefined network, where the cluster allocates no addresses.
    #[must_use]
    pub const fn without_addresses(network: NetworkId) -> Self {
        Self { network, v4: None, v6: None }
    }

    /// Sets the address of its family.
    pub fn set(&mut self, address: IpAddr) {
        match address {
            IpAddr::V4(v4) => self.v4 = Some(v4),
            IpAddr::V6(v6) => self.v6 = Some(v6),
        }
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.v4.map(IpAddr::V4).into_iter().chain(self.v6.map(IpAddr::V6))
    }
}

/// How a service's name resolves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointMode {
    /// By one virtual address, balanced.
    #[default]
    Vip = 1,
    /// To the addresses of its tasks.
    Dnsrr = 2,
}

impl EndpointMode {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Vip => "vip",
            Self::Dnsrr => "dnsrr",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "vip" => Some(Self::Vip),
            "dnsrr" => Some(Self::Dnsrr),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortProtocol {
    /// Numbered as IP does (RFC 5237 registry).
    #[default]
    Tcp = 6,
    Udp = 17,
    Sctp = 132,
}

impl PortProtocol {
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }

    /// An empty name selects Docker's default, TCP.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" => Some(Self::Tcp),
            name => Self::ALL.into_iter().find(|protocol| protocol.name() == name),
        }
    }

    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| *protocol as i32 == number)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PublishMode {
    /// On every node, by the mesh.
    #[default]
    Ingress = 1,
    /// On the nodes of its tasks, by each task for itself.
    Host = 2,
}

impl PublishMode {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Host => "host",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "ingress" => Some(Self::Ingress),
            "host" => Some(Self::Host),
            _ => None,
        }
    }
}

/// A port that must be reserved on a node, so that no host process takes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortBinding {
    pub protocol: PortProtocol,
    pub port: u16,
    /// `None`: on all addresses of the node, of both families.
    pub address: Option<IpAddr>,
}

impl PortBinding {
    /// `true` if the two can't be bound at the same time.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        (self.protocol, self.port) == (other.protocol, other.port)
            && (self.address.is_none() || other.address.is_none() || self.address == other.address)
    }
}

/// The virtual addresses of a service on one network.
pub type VirtualAddress = Attachment;

/// Virtual addresses and ports allocated to a service, with the dynamic ports filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceEndpoint {
    /// In the order of the service's networks.
    pub vips: Vec<VirtualAddress>,
    /// In the order of the spec; a dynamic port of mode host stays zero, for each node chooses one.
    pub ports: Vec<PortSpec>,
}

impl ServiceEndpoint {
    /// Its virtual addresses on one network.
    #[must_use]
    pub fn vip(&self, network: NetworkId) -> Option<&VirtualAddress> {
        self.vips.iter().find(|vip| vip.network == network)
    }

    /// Ports of the mesh, as every node publishes them.
    pub fn mesh_ports(&self) -> impl Iterator<Item = &PortSpec> {
        self.ports.iter().filter(|port| port.mode == PublishMode::Ingress)
    }
}

/// Network attachments allocated to a task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskNetwork {
    /// One for each network of its service, in that order: eth0, eth1…
    pub attachments: Vec<Attachment>,
    /// Its address on the ingress network, when its service publishes a port by the mesh.
    pub mesh: Option<Attachment>,
    /// Networks that were connected while the task ran, in that order.
    pub connected: Vec<NetworkConnection>,
}

impl TaskNetwork {
    /// All attachments: the service's networks, the ingress network, and networks connected later.
    pub fn all(&self) -> impl Iterator<Item = &Attachment> {
        let connected = self.connected.iter().map(|connection| &connection.attachment);
        self.attachments.iter().chain(&self.mesh).chain(connected)
    }

    /// The task's connection to a network that was added while it ran.
    #[must_use]
    pub fn connection(&self, network: NetworkId) -> Option<&NetworkConnection> {
        self.connected.iter().find(|connection| connection.attachment.network == network)
    }

    /// Drops everything on a network that was removed.
    pub fn remove_network(&mut self, network: NetworkId) {
        self.attachments.retain(|item| item.network != network);
        self.mesh = self.mesh.filter(|item| item.network != network);
        self.connected.retain(|connection| connection.attachment.network != network);
    }
}

/// A running task's attachment to a network that is not in its service's spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConnection {
    pub attachment: Attachment,
    /// Further names of the task there.
    pub aliases: Vec<String>,
}

/// A port of a node that leads to one task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    pub protocol: PortProtocol,
    pub target: u16,
    /// Zero: a free one, chosen when the container is attached.
    pub published: u16,
    /// Address or interface that it is bound to; empty: all.
    pub host: String,
}

/// Selection of unused networks to remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneFilter {
    /// Only networks created before this time. Zero means any.
    pub until: base::Timestamp,
    /// Labels that they have. An empty value takes any.
    pub labels: Labels,
    /// Labels that they do not have.
    pub not_labels: Labels,
}

impl PruneFilter {
    /// `true` if an unused network with these labels and this creation time should be removed.
    #[must_use]
    pub fn matches(&self, labels: &Labels, created: base::Timestamp) -> bool {
        (self.until == base::Timestamp::ZERO || created < self.until)
            && has_labels(labels, &self.labels)
            && (self.not_labels.is_empty() || !has_labels(labels, &self.not_labels))
    }
}
