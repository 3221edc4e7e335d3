//! The dispatcher's decisions, without any I/O: what to send to each node, and which nodes are
//! alive.
//!
//! This covers task assignments, secrets, connection draining, clock skew, shared images, and the
//! tasks of lost nodes. The `manager` crate runs the sessions.
//!
//! A node is sent every task that is assigned to it, until the task is deleted.

mod adopted_data;
mod assignments;
mod brake;
mod broken_paths;
mod clock_skew;
mod csi;
mod deadlines;
mod draining;
mod image_names;
mod images;
mod key_rotation;
mod leases;
mod listening;
mod load;
mod lost;
mod network_check;
mod orphans;
mod reachability;
mod reports;
pub mod roll_call;
mod secrets;
mod unknown_tasks;

pub use adopted_data::take_over_sharing;
pub use assignments::{AssignmentChanges, SentAssignments, host_port_access};
pub use brake::{ARRIVAL_GAP_MAX, ReplacementBrake};
pub use clock_skew::{ClockReading, ClockReadings, ClockVerdict};
pub use csi::csi_orders;
pub use deadlines::Deadlines;
pub use draining::{DrainingTasks, ReleasedStop};
pub use image_names::{
    decide_name, decide_offer, decide_prune, decide_withdrawal, is_image_needed,
};
pub use images::{ImageSource, ImageTransfers, decide_images, may_fetch};
pub use key_rotation::{KeyLag, KeyRotationProgress, key_rotation_progress};
pub use leases::may_renew_leases;
pub use listening::ListeningClock;
pub use load::{LiveLoad, LoadMonitor};
pub use lost::lost_tasks;
pub use network_check::{
    NodeCheckResult, PathVerdict, data_path_address, diagnose_paths, is_down, members,
    path_condition, paths_on,
};
pub use orphans::OrphanDecider;
pub use reachability::ReachabilityProblems;
pub use reports::interpret_report;
pub use secrets::{SecretChanges, SentSecrets, secrets_to_fetch, secrets_to_try};
pub use unknown_tasks::UnknownTask;
