//! A deterministic simulation of a whole cluster: many nodes in one process, on a virtual clock,
//! with injected faults.
//!
//! Reconciliation, dispatch, sessions and task handling are the daemon's real code. Raft, the
//! network, disks and containers are models. The seed determines everything, so any run can be
//! replayed exactly.

mod disks;
mod invariants;
mod link;
mod raft_group;
mod world;

pub use world::{Scenario, SimOutcome, SimPlan, run, scenes};
