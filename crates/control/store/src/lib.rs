//! The managers' replicated store: Raft with its log, snapshots and transport. This is the only
//! crate that uses openraft.
//!
//! An acknowledged proposal is on the disks of a majority, and is applied in the same order
//! everywhere. What the entries mean is up to the [`Machine`].

mod applied_index;
mod apply;
mod checkpoint;
mod client;
mod codec;
mod compare;
mod contradiction;
mod convert;
mod disk;
mod disk_monitor;
mod encryption;
mod entry_digest;
mod errors;
pub mod export;
mod files;
#[doc(hidden)]
pub mod fuzzing;
mod halt;
mod health;
mod history;
mod hung_leader;
mod identity;
mod lag;
mod leadership;
pub mod limits;
mod log_store;
mod machine;
mod membership;
mod observe;
mod options;
mod pacing;
mod raft_runtime;
mod raft_types;
mod record_file;
mod recover;
mod repair;
mod replicated;
mod report;
mod reversion;
mod salvage;
mod scrub;
mod seed;
mod server;
#[cfg(test)]
mod simulation;
mod snapshot;
mod snapshot_trigger;
mod state_machine;
mod store;
mod strangers;
mod tasks;
mod thread;
mod timers;
mod transport;
mod wal;
mod write_queue;

pub use disk_monitor::{DiskSpace, SpaceNeeded};
pub use entry_digest::{LastChange, last_change};
pub use errors::{MembershipError, OpenError, ProposeError, ReadError};
pub use files::verify_store;
pub use health::{Damage, DamageKind, StoreHealth};
pub use identity::{FILE as RAFT_ID_FILE, RaftIdError, new_raft_id, stored_node, stored_raft_id};
pub use leadership::{LeaderRef, RaftLeadership};
pub use machine::{ApplyEvent, ApplyHalt, Machine, OnApply};
pub use membership::MemberStatus;
pub use observe::Trouble;
pub use options::{RaftTiming, StoreOptions, StoreTuning};
pub use recover::{Loss, Recovered, recover};
pub use repair::{OwnEntries, TrustedLog, ask_for_log, confirm_repair};
pub use replicated::{ReplicatedStore, Reply, StateMachine};
pub use seed::seed_store;
pub use store::{RaftStore, StoreMetrics};
pub use strangers::Stranger;
pub use wal::{SPARE as SPARE_SEGMENT, WalError};
