//! Decides the steps of `shoal swarm upgrade` and `shoal node reboot`.
//!
//! The CLI asks the leader for one step after another. Each follows from the stored [`Run`], the
//! cluster's state and what the nodes report, so any command and any leader can continue a run.
//! A node's phase is stored before the node is asked to act, and it acts only once per attempt.

mod checksums;
mod drain;
mod messages;
mod plan;
mod readiness;
mod run;
mod step;
#[cfg(test)]
mod tests;

pub use checksums::find_digest;
pub use messages::{
    AttemptState, HostRequest, HostState, Job, PACKAGE_BYTES_MAX, Package, PackageFormat, Plan,
    Progress, RunRequest, SkipReason, Upload, check_identifier,
};
pub use plan::{Inventory, decide_plan, select_nodes};
pub use readiness::ClusterFacts;
pub use run::{LOCK_TIME, Phase, Restart, Run, decide_changes};
pub use step::{NextNodes, NodeStep, decide_next_nodes, decide_node_step};
