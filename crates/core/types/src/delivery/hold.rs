//! A held update keeps the stable version running until the new one has met its conditions.

use base::Timestamp;

use super::{HoldCause, Verdict};
use crate::{Service, TaskId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    pub phase: HoldPhase,
    /// When the phase began.
    pub since: Timestamp,
    /// The Raft index at which the phase began. A step that names another index is rejected.
    pub index: u64,
    /// When the held version was deployed.
    pub started: Timestamp,
    /// Tasks of earlier revisions are stable.
    pub first_revision: u64,
    /// `None` before the service's first start.
    pub stable: Option<StableVersion>,
    /// The task that runs this version's pre-deploy command.
    pub command: Option<TaskId>,
    /// The dependencies and the pre-deploy command have succeeded, or a user has skipped them.
    pub is_prepared: bool,
}

/// The version that keeps running during a hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StableVersion {
    /// Its number in the service's history.
    pub version: u64,
    /// The revision from which stable tasks are replaced.
    pub revision: u64,
    /// The revisions that [`HoldStep::PinStable`] has created.
    pub pinned: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldPhase {
    /// Waiting for a dependency, an earlier pre-deploy command, or the service to be started.
    Waiting = 1,
    PreDeploy = 2,
    /// The command's outcome is unknown, or the update has failed and can't be rolled back.
    Paused = 3,
    CanaryStarting = 4,
    /// The canaries are running and being judged.
    Canary = 5,
    /// The new set of a blue-green update is starting, without traffic.
    PreviewStarting = 6,
    /// The new set is ready, and waits for `service promote`.
    Preview = 7,
    /// The new set has the traffic and is being judged. The old set is kept for a rollback.
    Switched = 8,
}

impl HoldPhase {
    pub const ALL: [Self; 8] = [
        Self::Waiting,
        Self::PreDeploy,
        Self::Paused,
        Self::CanaryStarting,
        Self::Canary,
        Self::PreviewStarting,
        Self::Preview,
        Self::Switched,
    ];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::PreDeploy => "pre-deploy",
            Self::Paused => "paused",
            Self::CanaryStarting => "canary-starting",
            Self::Canary => "canary",
            Self::PreviewStarting => "preview-starting",
            Self::Preview => "preview",
            Self::Switched => "switched",
        }
    }

    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Self::Waiting => "waiting for its prerequisites",
            Self::PreDeploy => "running the pre-deploy command",
            Self::Paused => "waiting for a user",
            Self::CanaryStarting => "starting the canaries",
            Self::Canary => "watching the canaries",
            Self::PreviewStarting => "starting the new tasks without traffic",
            Self::Preview => "waiting to be promoted",
            Self::Switched => "serving from the new tasks and keeping the old ones",
        }
    }

    /// `true` if tasks of the new version run beside the stable ones.
    #[must_use]
    pub const fn has_new_tasks(self) -> bool {
        !matches!(self, Self::Waiting | Self::PreDeploy | Self::Paused)
    }

    /// `true` if the new tasks get the service's traffic.
    #[must_use]
    pub const fn serves_new_tasks(self) -> bool {
        matches!(self, Self::CanaryStarting | Self::Canary | Self::Switched)
    }
}

/// A change to a hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldStep {
    /// Changes nothing, but rejects its change set if the hold has moved on.
    Check,
    /// Creates a revision of the stable version that refers to its own secret and config contents.
    PinStable,
    /// Creates the pre-deploy command's revision and its only task.
    RunCommand(TaskId),
    /// The phase's condition is met, so the next phase begins.
    Advance,
    /// Accepts the new version, for a user or after a judgement.
    Promote(Verdict),
    /// Stops the new tasks and rolls back.
    Fail(Verdict),
    Pause(Verdict),
}

impl Hold {
    /// `true` if replicas of this revision belong to the stable set.
    #[must_use]
    pub fn is_stable(&self, revision: u64) -> bool {
        revision < self.first_revision
            || self.stable.as_ref().is_some_and(|stable| stable.pinned.contains(&revision))
    }
}

impl Service {
    #[must_use]
    pub fn hold(&self) -> Option<&Hold> {
        self.delivery.hold.as_ref()
    }

    /// The version that keeps running while an update is held.
    #[must_use]
    pub fn stable(&self) -> Option<&StableVersion> {
        self.hold()?.stable.as_ref()
    }

    /// How many new tasks should run beside the stable ones now.
    #[must_use]
    pub fn wanted_new_tasks(&self) -> u64 {
        let is_on_trial = self.hold().is_some_and(|hold| hold.phase.has_new_tasks());
        let replicas = self.wanted_replicas().filter(|_| is_on_trial).unwrap_or(0);
        self.spec.canary().map_or(replicas, |canary| canary.tasks(replicas))
    }

    /// `true` if the update is paused because the outcome of its command is unknown.
    #[must_use]
    pub fn is_command_lost(&self) -> bool {
        let cause = self.delivery.decisions.last().map(|decision| decision.verdict.cause);
        self.hold().is_some_and(|hold| hold.phase == HoldPhase::Paused)
            && cause == Some(HoldCause::CommandLost)
    }

    /// `true` if the new tasks are ready, and only `service promote` continues the update.
    #[must_use]
    pub fn awaits_promotion(&self) -> bool {
        match self.hold().map(|hold| hold.phase) {
            Some(HoldPhase::Canary) => self.spec.canary().is_some_and(|it| it.period.is_none()),
            Some(HoldPhase::Preview) => self.spec.blue_green().is_some_and(|it| it.is_manual),
            _ => false,
        }
    }
}
