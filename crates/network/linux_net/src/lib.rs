//! Talks to the kernel: netlink, nftables, routes, links, sysctls and sockets.
//!
//! These modules know nothing about networks, containers or nodes. Each call acts on the namespace
//! of the calling thread or of its socket.

pub(crate) mod conntrack;
pub(crate) mod devices;
pub(crate) mod netlink;
pub(crate) mod nexthops;
pub(crate) mod nft;
pub(crate) mod requirements;
pub(crate) mod route;
pub(crate) mod sock_diag;
pub(crate) mod source_rule;
pub(crate) mod sysctl;
pub(crate) mod sysctl_files;
pub(crate) mod tcp_reset;
pub(crate) mod uplink;
