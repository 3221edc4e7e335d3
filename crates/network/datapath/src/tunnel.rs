//! This node's end of encrypted networks.
//!
//! Owns: the tunnel's interface, its peers and keys, and its status.
//! Does not know: how keys are exchanged between nodes.
//! Invariant: a packet of an encrypted network leaves through the tunnel or not at all.

pub(crate) mod encryption;
pub(crate) mod interface;
