//! The kernel's interfaces: netlink, nftables, routes, links, switches and sockets.
//!
//! Owns: what is sent to the kernel, and how its answers are read.
//! Does not know: networks, containers or nodes.
//! Invariant: every call concerns the namespace of the calling thread or socket.

pub(crate) mod devices;
pub(crate) mod hops;
pub(crate) mod needs;
pub(crate) mod netlink;
pub(crate) mod nft;
pub(crate) mod route;
pub(crate) mod sockets;
pub(crate) mod source_rule;
pub(crate) mod sysctl;
pub(crate) mod tracking;
pub(crate) mod uplink;
