//! Held updates, autoscaling and sleep: their labels, the state that is stored beside a service's
//! spec, and the load reports that drive them.

mod baseline;
mod decision;
mod hold;
mod labels;
mod load;
mod outcome;
mod patience;
mod progress;
mod scale;
mod secret_env;
mod values;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

pub use self::baseline::Baseline;
pub use self::decision::{HoldDecision, RequestCounts, TrafficComparison, Verdict};
pub use self::hold::{Hold, HoldPhase, HoldStep, StableVersion};
pub use self::load::{LoadOrder, LoadOrders, LoadReport, ServiceUse};
pub use self::outcome::VersionOutcome;
pub use self::patience::{Patience, WaitResult};
pub use self::progress::{ProgressState, WaitIntent};
pub use self::scale::ScaleState;
pub(crate) use self::values::parse_period;
pub use self::values::{BlueGreen, Canary, CanarySize, ScalePolicy, ScaleTarget, parse_command};
pub use crate::cause::{HoldCause, ScaleCause};
pub use crate::labels::{
    BLUE_GREEN, CANARY, PRE_DEPLOY, PRE_DEPLOY_TASK, SCALE, SECRET_ENV_PREFIX, SLEEP_AFTER,
};

/// What the managers have decided about a service's releases and size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeliveryState {
    pub hold: Option<Hold>,
    /// The last decision about each recently held version, oldest first.
    pub decisions: Vec<HoldDecision>,
    pub scale: Option<ScaleState>,
    /// Read this with [`crate::Service::baseline`], because it outlasts its update.
    pub baseline: Option<Baseline>,
    /// By version number. The current version's is brought up to date when the service changes.
    pub outcomes: BTreeMap<u64, VersionOutcome>,
    /// The failed versions that release 0.5 also lists as superseded. Its managers compare those
    /// lists when they apply an entry, so they must get them back unchanged.
    pub superseded_failures: BTreeSet<u64>,
    /// The revision of the last good version. A paused update starts tasks from it, so it is kept
    /// even while it has none. Needs format level 8.
    pub good_revision: Option<u64>,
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
