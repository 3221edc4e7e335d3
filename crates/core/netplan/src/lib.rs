//! Computes the network state that one node's kernel should have.
//!
//! From the managers' network map and the node's containers, the [`NetworkPlanner`] derives the
//! routes, neighbours, VXLAN forwarding entries and nftables set elements of each network
//! namespace, and the smallest change from one state to the next. The `datapath` crate applies
//! those changes.
//!
//! The desired state depends only on the network map and the containers, not on the order in which
//! they were learned. The one exception is which load balancer slot a backend has.

mod access;
mod balance;
mod element_keys;
mod ipv4_only;
pub mod key_rotation;
mod local_networks;
mod lost_endpoints;
mod mesh;
mod mtu;
mod network_map;
mod node_addresses;
mod overlay;
mod planner;
mod ports;
pub mod probes;
mod publications;
mod sites;
mod sources;
mod state;
mod suspicion;
mod tunnel;
mod update;

pub use access::{Ban, Entrance, HostFirewall, PortBans};
pub use balance::{CLASSES, SlotChange, class_of, rearrange};
pub use element_keys::ElementBytes;
pub use ipv4_only::ipv4_route;
pub use local_networks::{BridgePolicy, UsedSubnets, choose_subnets};
pub use lost_endpoints::{LostAddresses, LostEndpoint};
pub use mesh::{FAR_RETURN_TABLE, HOST_TABLE, MeshSubnets, RETURN_TABLE, is_routable};
pub use mtu::{device_mtu, route_mtu};
pub use node_addresses::{
    FAR_MARK, GATEWAY_MAC, HOST_MAC, HOST_MARK, MARK, MARK_MASK, MESH_MAC, RETURN_HOP, RETURN_MAC,
    far_mac, link_v4, link_v6, mark_of, node_mac, number_of, task_mac, tunnel_v4, vxlan_for,
};
pub use overlay::MAIN_TABLE;
pub use planner::{
    AttachedBy, HostPortPlan, LinkOptions, LocalContainer, LocalLink, NamespaceId, NetworkPlanner,
    PluginLink,
};
pub use publications::{PortOwner, Publication, YieldedPorts, serves_family};
pub use sources::{AddressSet, PREFIX_STEP, address_range, without};
pub use state::{
    DesiredState, ElementEdit, ElementValue, Elements, LinkName, MacAddress, RouteKey, RouteTarget,
    StateChanges, SurplusPolicy,
};
pub use tunnel::TunnelNode;
pub use update::{PendingUpdate, ROUTES_AT_ONCE};

/// Names of links inside our namespaces.
pub mod link {
    pub const LOOPBACK: &str = "lo";
    pub const VXLAN: &str = "vx";
    /// An unencrypted network's VXLAN device for peers in other sites. It sends through the tunnel.
    pub const FAR_VXLAN: &str = "vx1";
    /// The device for other sites in the tunnel namespace.
    pub const FAR_TUNNEL: &str = "far0";
    /// The mesh namespace's link to the host.
    pub const UP: &str = "up";
    /// The prefix of every link to a container.
    pub const TASK_PREFIX: &str = "t";
    /// The WireGuard devices in the tunnel namespace. Successive key generations alternate between
    /// them.
    pub const TUNNELS: [&str; 2] = ["wg0", "wg1"];

    #[must_use]
    pub const fn tunnel(generation: u32) -> &'static str {
        TUNNELS[(generation % 2) as usize]
    }
}

/// Names of the nftables sets and maps that the datapath creates.
pub mod set {
    /// Maps each virtual IP to its size class.
    pub const VIP4: &str = "svc4";
    pub const VIP6: &str = "svc6";
    /// Maps a virtual IP and a slot to a backend, for services that are too large for blocks.
    pub const BACKEND4: &str = "be4";
    pub const BACKEND6: &str = "be6";
    pub const CLASS: &str = "class";
    pub const SLOT: &str = "slot";
    /// Up to this many slots of a virtual IP are packed into blocks of several backends. In the
    /// kernel, an element for a block takes little more memory than one for a single address.
    pub const SLOTS_IN_BLOCKS: usize = 20;
    pub const PER_BLOCK4: usize = 5;
    pub const PER_BLOCK6: usize = 2;
    pub const BLOCKS4: [&str; SLOTS_IN_BLOCKS / PER_BLOCK4] = ["be4b0", "be4b1", "be4b2", "be4b3"];
    pub const BLOCKS6: [&str; SLOTS_IN_BLOCKS / PER_BLOCK6] =
        ["be6b0", "be6b1", "be6b2", "be6b3", "be6b4", "be6b5", "be6b6", "be6b7", "be6b8", "be6b9"];
    /// Pairs of identical local addresses, which match a task's connection to itself.
    pub const SELF4: &str = "hp4";
    pub const SELF6: &str = "hp6";

    pub const PUBLISHED4: &str = "pub4";
    pub const PUBLISHED6: &str = "pub6";
    pub const TARGET4: &str = "pb4";
    pub const TARGET6: &str = "pb6";
    /// The address, protocol and port of the local tasks that other nodes may forward to.
    pub const LOCAL4: &str = "local4";
    pub const LOCAL6: &str = "local6";
    /// The link and address of each local container.
    pub const SOURCE4: &str = "src4";
    pub const SOURCE6: &str = "src6";
    /// The links of containers that may send outbound traffic.
    pub const OUTWARD: &str = "out";
    /// Maps an address and port of the node to a single container.
    pub const HELD4: &str = "held4";
    pub const HELD6: &str = "held6";
    /// The ports that not every node address serves alike, and the local addresses that have them.
    pub const NARROW: &str = "narrow";
    pub const OPEN4: &str = "open4";
    pub const OPEN6: &str = "open6";
    /// The addresses of all nodes.
    pub const NODES4: &str = "nodes4";
    pub const NODES6: &str = "nodes6";

    /// The ports of nodes that containers must not reach.
    pub const GUARDED: &str = "guarded";
    pub const MANAGERS4: &str = "managers4";
    pub const MANAGERS6: &str = "managers6";

    /// The prefix of the sets that restrict published ports. Sets are filled in the order of their
    /// names, so these come before any that opens a port, and the lists before their users.
    pub(crate) const ACL: &str = "acl_";
    /// Map a list's number with a single source, or with a subnet's middle address, to a verdict.
    pub const ACL_HOSTS4: &str = "acl_hosts4";
    pub const ACL_HOSTS6: &str = "acl_hosts6";
    pub const ACL_NETS4: &str = "acl_nets4";
    pub const ACL_NETS6: &str = "acl_nets6";
    /// Map a called address and port, with a link, to the list that the host's firewall admits.
    pub const ACL_OPENINGS4: &str = "acl_openings4";
    pub const ACL_OPENINGS6: &str = "acl_openings6";
    /// Map the address that a port is forwarded to, with the published port, to the port's list.
    pub const ACL_PORTS4: &str = "acl_ports4";
    pub const ACL_PORTS6: &str = "acl_ports6";
    /// The ports on all addresses that aren't published in this family.
    pub const ACL_SKIPPED4: &str = "acl_skipped4";
    pub const ACL_SKIPPED6: &str = "acl_skipped6";
    /// The ports on which other hosts must not reach netd's IPv6 relay.
    pub const ACL_UNRELAYED: &str = "acl_unrelayed";
    /// The ports that the host's firewall restricts, with keys like those of [`ACL_PORTS4`].
    pub const ACL_WALLED4: &str = "acl_walled4";
    pub const ACL_WALLED6: &str = "acl_walled6";

    /// The ports that are published on all addresses of the host.
    pub const PORTS: &str = "ports";
    /// Maps a port that is published on one address to the mesh address that serves it.
    pub const BOUND4: &str = "bound4";
    pub const BOUND6: &str = "bound6";
    /// Map a port on all of the host's addresses to a container on a bridge.
    pub const BRIDGED4: &str = "bridged4";
    pub const BRIDGED6: &str = "bridged6";
    /// The same for a port on one address.
    pub const BRIDGED_AT4: &str = "bridged_at4";
    pub const BRIDGED_AT6: &str = "bridged_at6";
    /// Shoal's bridges on the host. The next sets hold the internal bridges, the masqueraded ones,
    /// and each bridge paired with itself.
    pub const BRIDGES: &str = "bridges";
    pub const CLOSED: &str = "closed";
    pub const MASKED: &str = "masked";
    pub const WITHIN: &str = "within";
    /// The bridges in gateway mode `routed`, and those in `nat-unprotected`.
    pub const ROUTED4: &str = "routed4";
    pub const ROUTED6: &str = "routed6";
    pub const UNPROTECTED4: &str = "unprotected4";
    pub const UNPROTECTED6: &str = "unprotected6";
    /// The addresses and ports of containers on bridges that are published on all addresses.
    pub const DIRECT4: &str = "direct4";
    pub const DIRECT6: &str = "direct6";
    /// Map a bridge to the host address that its outbound traffic comes from.
    pub const OUTBOUND4: &str = "outbound4";
    pub const OUTBOUND6: &str = "outbound6";
    /// Shoal's VXLAN network identifiers.
    pub const VNIS: &str = "vnis";
    /// The VNIs of encrypted networks, which the host neither accepts nor sends in the clear.
    pub const SEALED: &str = "sealed";
    pub const MEMBERS4: &str = "members4";
    pub const MEMBERS6: &str = "members6";
}
