//! Manages this node's WireGuard tunnel for encrypted networks: its devices, peers, keys and
//! status.
//!
//! A packet of an encrypted network leaves through the tunnel or not at all.

pub(crate) mod controller;
pub(crate) mod encryption;
