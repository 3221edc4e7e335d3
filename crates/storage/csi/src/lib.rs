//! Calls CSI drivers, which run as managed plugins, and mounts their volumes on this node.
//!
//! [`CsiController`] makes the leader's calls, and [`CsiMounts`] the node's. Every call has a time
//! limit, and its error says whether the driver may still be working on it.

mod connection;
mod controller;
mod messages;
mod mounts;
mod node;

pub use crate::connection::CsiError;
pub use crate::controller::CsiController;
pub use crate::mounts::{CsiMountOptions, CsiMounts};
