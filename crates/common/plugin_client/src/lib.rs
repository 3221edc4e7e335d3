//! Finds this node's plugins and calls them, with Docker's plugin protocol.
//!
//! A plugin is outside code. Every call is limited in time and size, every error names the plugin,
//! and no lock is held during a call, so a plugin that hangs delays only its own callers. The
//! meaning of each call is left to the crates that own volumes, logs and networks.

mod address;
mod call;
pub mod detached;
mod discovery;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod registry;
mod secret_provider;
#[cfg(test)]
mod tests;
mod watch;

pub use crate::call::{CALL_TIMEOUT, Plugin};
pub use crate::error::PluginError;
pub use crate::registry::{ManagedEndpoint, PluginRegistry, SharedPaths};
