//! The result of a rollout decision. The leader computes it with the `rollout` crate, and `apply`
//! only checks and stores it, so the rules can change without a new format level.

use std::sync::Arc;

use types::delivery::DeliveryState;
use types::{FileRevisions, ServiceId, ServiceSpec, Slot, UpdateState, UpdateStatus};

#[derive(Clone, Debug, PartialEq)]
pub struct Transition {
    pub service: ServiceId,
    pub basis: TransitionBasis,
    /// An automatic rollback, which is applied first.
    pub revert: Option<Revert>,
    pub delivery: DeliveryState,
    pub update: Option<UpdateStatus>,
    pub previous: PreviousSpec,
    pub kept: KeptTasks,
}

impl Transition {
    /// Stands for the Raft index of the entry that has the transition, which the leader can't know
    /// in advance. It may be a hold's index or first revision, or the basis's spec version.
    pub const THIS_ENTRY: u64 = u64::MAX;
}

/// What a transition was decided from. If any of it has changed, the leader has to decide again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransitionBasis {
    pub spec_version: u64,
    pub delivery: DeliveryState,
    pub update: Option<UpdateState>,
    /// At least this many of the hold's new tasks are running.
    pub ready_new_tasks: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Revert {
    pub spec: Arc<ServiceSpec>,
    pub files: FileRevisions,
}

/// What a later `service rollback` returns to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PreviousSpec {
    #[default]
    Unchanged,
    Nothing,
    /// The stable version of the hold, or of the hold that has just ended.
    Stable,
}

/// Which of a hold's two sets keeps running. It names no tasks, so that it also covers those that
/// were created after the decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum KeptTasks {
    #[default]
    Both,
    Stable,
    New,
    /// The new tasks in these slots, and the stable tasks in all others.
    NewInSlots(Vec<Slot>),
}

impl KeptTasks {
    pub(crate) fn contains(&self, slot: Slot, is_new: bool) -> bool {
        match self {
            Self::Both => true,
            Self::Stable => !is_new,
            Self::New => is_new,
            Self::NewInSlots(slots) => slots.contains(&slot) == is_new,
        }
    }
}
