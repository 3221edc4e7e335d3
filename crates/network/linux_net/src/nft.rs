//! A minimal nftables client for tables, rules and set elements.
//!
//! Only the `foreign` module writes to tables that Shoal does not own.

pub mod evaluate;
pub mod expression;
pub mod foreign;
mod ip_set;
mod module_lists;
mod recent;
pub mod ruleset;
pub mod table;
pub mod trace;

/// The family for both IPv4 and IPv6.
pub const INET: u8 = 1;
pub const V4_ONLY: u8 = 2;
pub const V6_ONLY: u8 = 10;
pub const NETDEV: u8 = 5;

pub mod hook {
    pub const PREROUTING: u32 = 0;
    pub const INPUT: u32 = 1;
    pub const FORWARD: u32 = 2;
    pub const OUTPUT: u32 = 3;
    pub const POSTROUTING: u32 = 4;
    /// The egress hook of a device.
    pub const EGRESS: u32 = 1;
}

pub mod priority {
    /// A priority before any decision on connection tracking.
    pub const FIRST: i32 = -310;
    pub const RAW: i32 = -300;
    pub const MANGLE: i32 = -150;
    pub const DESTINATION: i32 = -100;
    pub const FILTER: i32 = 0;
    pub const SOURCE: i32 = 100;
    /// A priority after other firewalls' chains.
    pub const LAST: i32 = 1_000;
}

/// Data types as `nft` names them, so that it can list our tables.
pub mod kind {
    pub const V4: u32 = 7;
    pub const V6: u32 = 8;
    pub const PROTOCOL: u32 = 12;
    pub const PORT: u32 = 13;
    /// Four bytes in native byte order.
    pub const NUMBER: u32 = 19;
    pub const LINK_INDEX: u32 = 20;
    /// The type of `meta priority`.
    pub const PRIORITY: u32 = 23;
    pub const LINK: u32 = 41;

    /// Returns the type of a concatenated key.
    pub fn concat_type(parts: &[u32]) -> u32 {
        parts.iter().fold(0, |all, part| all << 6 | part)
    }
}
