//! Talks to the kernel: netlink, nftables, routes, links, sysctls and sockets.
//!
//! The `datapath` crate decides what to ask for. Each call blocks, and acts on the namespace of
//! the calling thread or of its socket.

#![allow(unsafe_code)]

pub mod connection_limits;
pub mod conntrack;
pub mod devices;
pub mod echo_packets;
pub mod floating;
pub mod neighbor_frames;
pub mod netlink;
pub mod netns;
pub mod nexthops;
pub mod nft;
pub mod request_counts;
pub mod route;
pub mod sock_diag;
pub mod source_rule;
pub mod sysctl;
pub mod sysctl_files;
pub mod tcp_reset;
