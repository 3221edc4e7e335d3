//! Tests with managers that replicate over real connections, some as separate processes.
//!
//! They share one binary, since each would otherwise compile all of Raft again.

#![allow(clippy::unwrap_used)]

mod cluster;
mod disk_full;
mod processes;
mod restart;
mod standing;
mod strangers;
mod support;
