//! The replicated state machine: the cluster's tables and indexes, the changes that can be made to
//! them, and the [`Decider`] trait for control loops.
//!
//! `apply` depends only on the state, the stamp and the change set. It reads no clock and generates
//! no IDs, so all managers that apply the same log reach the same state.

mod apply;
mod change;
mod decide;
mod event;
mod guests;
mod images;
mod index;
mod index_network;
mod member;
mod networks;
mod reform;
mod refusal;
mod restore;
mod room;
mod snapshot;
mod verify;
mod volumes;

pub use apply::Stamp;
pub use change::{Author, Change, ChangeSet, Proposal};
pub use decide::{Ctx, Decider, Note, Plan};
pub use event::Event;
pub use images::ImageTable;
pub use index::Usage;
pub use member::Member;
pub use networks::{Holder, Resting};
pub use refusal::Refusal;
pub use restore::{Restore, RestoreError};
pub use snapshot::Snapshot;
pub use verify::verify;
