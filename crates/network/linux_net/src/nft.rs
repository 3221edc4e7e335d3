//! A minimal nftables client for tables, rules and set elements.
//!
//! Only the `foreign` module writes to tables that Shoal does not own.

pub(crate) mod evaluate;
pub(crate) mod expression;
pub(crate) mod foreign;
pub(crate) mod table;
pub(crate) mod trace;

/// The family for both IPv4 and IPv6.
pub(crate) const INET: u8 = 1;
pub(crate) const V4_ONLY: u8 = 2;
pub(crate) const V6_ONLY: u8 = 10;
pub(crate) const NETDEV: u8 = 5;

pub(crate) mod hook {
    pub(crate) const PREROUTING: u32 = 0;
    pub(crate) const INPUT: u32 = 1;
    pub(crate) const FORWARD: u32 = 2;
    pub(crate) const OUTPUT: u32 = 3;
    pub(crate) const POSTROUTING: u32 = 4;
    /// The egress hook of a device.
    pub(crate) const EGRESS: u32 = 1;
}

pub(crate) mod priority {
    /// A priority before any decision on connection tracking.
    pub(crate) const FIRST: i32 = -310;
    pub(crate) const RAW: i32 = -300;
    pub(crate) const MANGLE: i32 = -150;
    pub(crate) const DESTINATION: i32 = -100;
    pub(crate) const FILTER: i32 = 0;
    pub(crate) const SOURCE: i32 = 100;
}

/// Data types as `nft` names them, so that it can list our tables.
pub(crate) mod kind {
    pub(crate) const V4: u32 = 7;
    pub(crate) const V6: u32 = 8;
    pub(crate) const PROTOCOL: u32 = 12;
    pub(crate) const PORT: u32 = 13;
    /// Four bytes in native byte order.
    pub(crate) const NUMBER: u32 = 19;
    pub(crate) const LINK: u32 = 41;

    /// Returns the type of a concatenated key.
    pub(crate) fn concat_type(parts: &[u32]) -> u32 {
        parts.iter().fold(0, |all, part| all << 6 | part)
    }
}
