//! Defines Shoal's nftables tables, and makes its traffic pass the host's own firewall.
//!
//! Rules that belong to anyone else are never changed or removed.

mod bypass;
pub(crate) mod egress;
pub(crate) mod forwarding;
pub(crate) mod host_firewall;
pub(crate) mod iptables_legacy;
pub(crate) mod tables;
pub(crate) mod user_namespace;
