//! Held updates, autoscaling and sleep: their labels, the state that is stored beside a service's
//! spec, and the load reports that drive them.

mod baseline;
mod decision;
mod hold;
mod labels;
mod load;
mod patience;
mod progress;
mod scale;
mod secret_env;
mod values;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub use self::baseline::Baseline;
pub use self::decision::{HoldDecision, RequestCounts, TrafficComparison, Verdict};
pub use self::hold::{Hold, HoldPhase, HoldStep, StableVersion};
pub use self::load::{LoadOrder, LoadOrders, LoadReport, ServiceUse};
pub use self::patience::{Patience, WaitResult};
pub use self::progress::{ProgressState, WaitIntent};
pub use self::scale::ScaleState;
pub(crate) use self::values::parse_period;
pub use self::values::{BlueGreen, Canary, CanarySize, ScalePolicy, ScaleTarget, parse_command};
pub use crate::cause::{HoldCause, ScaleCause};
pub use crate::labels::{
    BLUE_GREEN, CANARY, PRE_DEPLOY, PRE_DEPLOY_TASK, SCALE, SECRET_ENV_PREFIX, SLEEP_AFTER,
};

/// What the managers have decided about a service's releases and size. It is empty for a service
/// that uses none of these features, and has never been updated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeliveryState {
    pub hold: Option<Hold>,
    /// The last decision about each recently held version, oldest first.
    pub decisions: Vec<HoldDecision>,
    pub scale: Option<ScaleState>,
    /// Read this with [`crate::Service::baseline`], because it outlasts its update.
    pub baseline: Option<Baseline>,
    /// The versions that had failed when the service was next changed. Needs format level 7.
    pub failed_versions: BTreeSet<u64>,
    /// The versions that another deploy replaced before they had served. Needs format level 7.
    pub unproven_versions: BTreeSet<u64>,
    /// The versions that were deployed while no task ran, until a task has lasted its monitor
    /// period. Needs format level 8.
    pub untried_versions: BTreeSet<u64>,
}

impl DeliveryState {
    /// `false` if all of the service's tasks are ordinary replicas.
    #[must_use]
    pub fn was_ever_held(&self) -> bool {
        self.hold.is_some() || !self.decisions.is_empty()
    }

    #[must_use]
    pub fn decision_about(&self, version: u64) -> Option<&HoldDecision> {
        self.decisions.iter().find(|decision| decision.version == version)
    }

    /// `false` if the version was held, and never accepted.
    #[must_use]
    pub fn went_live(&self, version: u64) -> bool {
        self.decision_about(version).is_none_or(|it| it.verdict.cause.is_accepted())
    }
}
