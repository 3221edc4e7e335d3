//! The managers' replicated store: Raft with its log, snapshots and transport. This is the only
//! crate that uses openraft.
//!
//! An acknowledged proposal is on the disks of a majority, and is applied in the same order
//! everywhere. What the entries mean is up to the [`Machine`].

mod applied_index;
mod apply;
mod client;
mod codec;
mod convert;
mod disk;
mod disk_monitor;
mod encryption;
mod errors;
pub mod export;
mod files;
mod force_new_cluster;
#[doc(hidden)]
pub mod fuzzing;
mod halt;
mod identity;
mod leadership;
pub mod limits;
mod log_store;
mod machine;
mod membership;
mod options;
mod raft_runtime;
mod raft_types;
mod replicated;
mod server;
mod snapshot;
mod snapshot_trigger;
mod state_machine;
mod store;
mod thread;
mod timers;
mod wal;
mod write_queue;

pub use disk_monitor::{DiskSpace, SpaceNeeded};
pub use errors::{MembershipError, OpenError, ProposeError, ReadError};
pub use force_new_cluster::{force_new_cluster, seed_store};
pub use identity::{RaftIdError, new_raft_id, stored_raft_id};
pub use leadership::{LeaderRef, RaftLeadership};
pub use machine::{ApplyEvent, ApplyHalt, Machine, OnApply};
pub use membership::MemberStatus;
pub use options::{RaftTiming, StoreOptions, StoreTuning};
pub use replicated::{ReplicatedStore, Reply, StateMachine};
pub use store::{RaftStore, StoreMetrics};
pub use wal::WalError;
