//! Decides how `shoal swarm import` moves services between a Docker Swarm and Shoal.
//!
//! [`decide_plan`] groups the services and finds what prevents a move. A group's [`ImportRecord`]
//! and [`Phase`] are stored in a config, and [`decide_step`] says what a command does next.
//!
//! Specs stay untyped JSON, so that Swarm gets back even the fields that Shoal doesn't know.

pub mod json;
mod node_request;
mod obstacles;
mod phase;
mod plan;
mod record;
pub mod specs;
mod updates;

pub use node_request::{
    DockerContainer, DockerVolume, NodeInventory, NodeRequest, SyncRequest, VolumeRequest,
};
pub use obstacles::{find_changed_mounts, find_closed_node, find_left_behind};
pub use phase::{Goal, Phase, Side, Step, decide_fallback, decide_step};
pub use plan::{
    ClusterObjects, GroupPlan, PlanInput, Trial, TrialService, decide_plan, find_group, pair_nodes,
};
pub use record::{
    ImageSource, ImportRecord, ImportedImage, ImportedObject, ImportedService, ImportedVolume,
    NodePair, ObjectKind,
};
pub use updates::{
    check_rollback, is_stopped_by_import, keep_import_settings, start_if_scaled_again,
};

/// Where the command and the nodes reach Docker.
pub const DOCKER_SOCKET: &str = "/var/run/docker.sock";

#[cfg(test)]
mod tests;
