//! Tests with managers that replicate over real connections, some as separate processes.
//!
//! They share one binary, since each would otherwise compile all of Raft again.

#![allow(clippy::unwrap_used)]

mod authorization;
mod cluster;
mod disk_full;
mod failover;
mod lost_quorum;
mod may_lead;
mod processes;
mod restart;
mod support;
