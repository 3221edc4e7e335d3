//! Steps for tests of who can reach a published port.

use std::net::SocketAddr;

use crate::{Host, LONG, Lab, eventually};

/// Drops everything but the cluster's own ports.
pub const FIREWALL: &str = "table inet wall { chain input { type filter hook input priority 0; \
                            policy drop; ct state established,related accept; iif lo accept; \
                            meta l4proto ipv6-icmp accept; tcp dport 2377 accept; }; }";

pub fn nft(host: &Host, script: &str) {
    host.inside("nft", &[script]).unwrap().ok().unwrap();
}

/// Waits until the lab's client reaches the port, or no longer does.
pub fn await_reach(lab: &Lab, to: SocketAddr, is_open: bool) {
    let what = format!("{to} to be open: {is_open}");
    eventually(&what, LONG, || Ok(lab.client().whoami(to).is_ok() == is_open)).unwrap();
}
