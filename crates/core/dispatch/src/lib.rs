//! The dispatcher's decisions, without any I/O: what to send to each node, and which nodes are
//! alive.
//!
//! This covers task assignments, secrets, the network map, connection draining, clock skew, shared
//! images, and the tasks of lost nodes. The `manager` crate runs the sessions.
//!
//! A node is sent every task that is assigned to it, until the task is deleted.

mod assign;
mod clocks;
mod data_files;
mod departures;
mod hindrances;
mod image_names;
mod images;
mod liveness;
mod lost;
mod network_map;
mod orphans;
mod paths;
mod rotation;
mod survivors;

pub use assign::{Difference, SentAssignments};
pub use clocks::{Clocks, Reading, Verdict};
pub use data_files::{DataFileChanges, SentDataFiles};
pub use departures::{Departures, ReleasedStop};
pub use hindrances::Hindrances;
pub use image_names::{decide_name, decide_offer, decide_prune, decide_withdrawal};
pub use images::{ImageSource, Transfers, decide_images, may_fetch};
pub use liveness::Liveness;
pub use lost::lost_tasks;
pub use network_map::{NetworkMap, SentNetworkMap};
pub use orphans::Orphans;
pub use paths::{
    Answer, PathVerdict, data_path_address, is_down, judge_paths, members, path_condition, paths_on,
};
pub use rotation::{KeyLag, KeyProgress, key_progress};
pub use survivors::Survivor;
