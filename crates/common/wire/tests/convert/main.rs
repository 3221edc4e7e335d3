//! Round-trip tests for messages and stored records.
//!
//! They are not unit tests, because that would compile all the generated code again.

#![allow(clippy::unwrap_used)] // A test: see the lints of the workspace.

mod bind_sources;
mod causes;
mod cluster;
mod csi;
mod delivery;
mod encryption;
mod failing_loop;
mod fault;
mod floating_ip;
mod load;
mod local_network;
mod log;
mod network;
mod network_check;
mod network_map;
mod node;
mod recorded;
mod replay;
mod rollout;
mod secret_driver;
mod spec;
mod stack_records;
mod task;
mod write_loss;
