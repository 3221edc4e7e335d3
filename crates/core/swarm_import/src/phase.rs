//! The phases of an import, and the step that a command takes in each.
//!
//! Invariant: in every phase exactly one cluster has the current data, and only that cluster's
//! services are started. The data changes sides only at the end of [`Step::Leave`]. A phase is
//! stored before its step begins, and every step can be repeated.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    Swarm,
    Shoal,
}

/// The result that a command asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Apply,
    Back,
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Preparing,
    Leaving(Side),
    Starting(Side),
    Moved,
    Discarding,
    Finishing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Create the objects and the stopped services in Shoal, and fetch the images.
    Prepare,
    /// Stop the services in this cluster, and copy their volumes to the other one.
    Leave(Side),
    Start(Side),
    /// Only store another phase.
    Switch(Phase),
    /// Make sure that Swarm's services are still stopped.
    Settle,
    /// Check that the services can return, before anything is changed.
    CheckBack,
    /// Check that Shoal runs the services, before the way back is closed.
    CheckFinish,
    /// Remove Shoal's services, and the record.
    Discard,
    /// Remove Swarm's services, and the record.
    Finish,
    /// The goal can't be reached from this phase, for this reason.
    Refuse(&'static str),
}

impl Side {
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::Swarm => Self::Shoal,
            Self::Shoal => Self::Swarm,
        }
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Swarm => "Swarm",
            Self::Shoal => "Shoal",
        }
    }
}

impl Phase {
    pub const ALL: [Self; 8] = [
        Self::Preparing,
        Self::Leaving(Side::Swarm),
        Self::Starting(Side::Shoal),
        Self::Moved,
        Self::Leaving(Side::Shoal),
        Self::Starting(Side::Swarm),
        Self::Discarding,
        Self::Finishing,
    ];

    /// The stored name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Preparing => "preparing",
            Self::Leaving(Side::Swarm) => "leaving-swarm",
            Self::Starting(Side::Shoal) => "starting-in-shoal",
            Self::Moved => "moved",
            Self::Leaving(Side::Shoal) => "leaving-shoal",
            Self::Starting(Side::Swarm) => "starting-in-swarm",
            Self::Discarding => "discarding",
            Self::Finishing => "finishing",
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|phase| phase.name() == name)
    }
}

impl Step {
    /// The phase to store once the step has succeeded. `None` ends the command.
    #[must_use]
    pub const fn next_phase(self) -> Option<Phase> {
        match self {
            Self::Prepare => Some(Phase::Leaving(Side::Swarm)),
            Self::Leave(side) => Some(Phase::Starting(side.other())),
            Self::Start(Side::Shoal) => Some(Phase::Moved),
            Self::Start(Side::Swarm) => Some(Phase::Discarding),
            Self::Switch(phase) => Some(phase),
            Self::CheckBack => Some(Phase::Leaving(Side::Shoal)),
            Self::CheckFinish => Some(Phase::Finishing),
            Self::Settle | Self::Discard | Self::Finish | Self::Refuse(_) => None,
        }
    }
}

#[must_use]
pub fn decide_step(phase: Phase, goal: Goal) -> Step {
    let target = if goal == Goal::Back { Side::Swarm } else { Side::Shoal };
    match (phase, goal) {
        (Phase::Moved, Goal::Finish) => Step::CheckFinish,
        (Phase::Finishing, Goal::Finish) => Step::Finish,
        (_, Goal::Finish) => Step::Refuse("its last move is incomplete: use --apply or --back"),
        (Phase::Finishing, _) => Step::Refuse("Swarm's services are being removed: use --finish"),
        (Phase::Discarding, _) => Step::Discard,
        (Phase::Preparing, Goal::Apply) => Step::Prepare,
        (Phase::Preparing, Goal::Back) => Step::Switch(Phase::Discarding),
        (Phase::Moved, Goal::Apply) => Step::Settle,
        (Phase::Moved, Goal::Back) => Step::CheckBack,
        (Phase::Leaving(side), _) if side == target => Step::Switch(Phase::Starting(side)),
        (Phase::Leaving(side), _) => Step::Leave(side),
        (Phase::Starting(side), _) if side == target => Step::Start(side),
        (Phase::Starting(side), _) => Step::Switch(Phase::Leaving(side)),
    }
}

/// Returns the goal that gets the services running again after a step has failed, if there is one.
/// `first` is the phase in which the command began.
#[must_use]
pub fn decide_fallback(first: Phase, phase: Phase, goal: Goal) -> Option<Goal> {
    match decide_step(phase, goal) {
        Step::Prepare | Step::Leave(Side::Swarm) | Step::Start(Side::Shoal) => Some(Goal::Back),
        Step::Leave(Side::Shoal) => Some(Goal::Apply),
        Step::Start(Side::Swarm) if first == Phase::Moved => Some(Goal::Apply),
        _ => None,
    }
}
