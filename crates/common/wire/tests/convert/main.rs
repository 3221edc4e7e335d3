//! What is said and what is stored comes back as it was.
//!
//! Not beside the code: all messages would be compiled once more for it.

#![allow(clippy::unwrap_used)] // A test: see the lints of the workspace.

mod cluster;
mod encryption;
mod fault;
mod local_network;
mod log;
mod messages;
mod network;
mod network_map;
mod node;
mod paths;
mod recorded;
mod spec;
mod task;
