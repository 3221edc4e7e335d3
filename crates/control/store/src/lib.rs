//! The managers' replicated store: Raft with its log, snapshots and transport. This is the only
//! crate that uses openraft.
//!
//! An acknowledged proposal is on the disks of a majority, and is applied in the same order
//! everywhere. What the entries mean is up to the [`Machine`].

mod apply;
mod codec;
mod convert;
mod disk;
mod errors;
pub mod export;
#[doc(hidden)]
pub mod fuzzing;
mod halt;
mod identity;
mod interval;
mod leadership;
pub mod limits;
mod log_store;
mod machine;
mod membership;
mod network;
mod options;
mod progress;
mod raft_types;
mod reform;
mod replicated;
mod seal;
mod server;
mod snapshot;
mod space;
mod state_machine;
mod store;
mod thread;
mod wal;

pub use errors::{MembershipError, OpenError, ProposeError, ReadError};
pub use identity::{IdentityError, fresh_raft_id, stored_raft_id};
pub use leadership::{LeaderRef, Leadership};
pub use machine::{Applied, ApplyHalt, Machine, OnApply};
pub use membership::Member;
pub use options::{Options, Timing, Tuning};
pub use reform::{reform, seed};
pub use replicated::{Replicated, Reply, StateMachine};
pub use space::{Room, Space};
pub use store::{RaftStore, StoreMetrics};
pub use wal::WalError;
