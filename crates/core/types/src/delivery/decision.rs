//! Records why a held update was accepted, rejected or paused.

use std::fmt::{Display, Formatter};

use base::Timestamp;

use super::{HoldCause, HoldPhase};
use crate::TaskId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldDecision {
    /// The held version's number in the service's history.
    pub version: u64,
    pub at: Timestamp,
    /// The phase in which the decision was made.
    pub phase: HoldPhase,
    pub verdict: Verdict,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub cause: HoldCause,
    /// Adds to the cause for people, for example with a task's error.
    pub detail: String,
    /// The task whose logs explain a failure.
    pub task: Option<TaskId>,
    /// `None` if no requests were judged.
    pub traffic: Option<TrafficComparison>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficComparison {
    pub new: RequestCounts,
    pub stable: RequestCounts,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RequestCounts {
    pub attempts: u64,
    /// The attempts that ended with a 5xx response or a failed connection.
    pub errors: u64,
}

impl TrafficComparison {
    /// With fewer requests to the new tasks, a pass says little.
    pub const CONCLUSIVE_ATTEMPTS: u64 = 100;
}

impl HoldCause {
    /// `true` if the version went live.
    #[must_use]
    pub const fn is_accepted(self) -> bool {
        matches!(self, Self::Ready | Self::Passed | Self::Promoted)
    }

    /// `true` if the version was neither accepted nor withdrawn by a user.
    #[must_use]
    pub const fn is_failure(self) -> bool {
        !self.is_accepted() && !matches!(self, Self::Superseded | Self::Cancelled)
    }

    const fn description(self) -> &'static str {
        match self {
            Self::Other => "the update was stopped",
            Self::Ready => "the new version was ready",
            Self::Passed => "the new tasks stayed healthy",
            Self::Promoted => "a user promoted the new version",
            Self::Superseded => "another deploy replaced this version",
            Self::Cancelled => "a user rolled the update back",
            Self::DependencyFailed => "a dependency failed",
            Self::CommandFailed => "the pre-deploy command failed",
            Self::CommandLost => "the outcome of the pre-deploy command is unknown",
            Self::DeadlineExceeded => "the update deadline passed",
            Self::TaskFailed => "a new task failed",
            Self::ErrorRate => "the new tasks failed more requests than the old ones",
        }
    }
}

impl Verdict {
    #[must_use]
    pub fn new(cause: HoldCause) -> Self {
        Self { cause, ..Self::default() }
    }
}

impl Display for Verdict {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.cause.description())?;
        if !self.detail.is_empty() {
            write!(f, ": {}", self.detail)?;
        }

        let Some(TrafficComparison { new, stable }) = self.traffic else { return Ok(()) };
        write!(f, " ({} of {} requests failed, ", new.errors, new.attempts)?;
        write!(f, "against {} of {} on the old tasks)", stable.errors, stable.attempts)?;
        if self.cause.is_accepted() && new.attempts < TrafficComparison::CONCLUSIVE_ATTEMPTS {
            f.write_str("; there was too little traffic to be sure")?;
        }
        Ok(())
    }
}
