//! The autoscaled replica count and the sleep state. They are stored beside the spec, so that a
//! deploy doesn't reset the count.

use base::Timestamp;

use super::ScaleCause;
use crate::{Service, ServiceMode};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScaleState {
    /// The count while the service is awake. `None` without `shoal.scale`.
    pub replicas: Option<u64>,
    pub is_asleep: bool,
    /// Why the count last changed.
    pub cause: ScaleCause,
    /// When the count last changed.
    pub since: Timestamp,
    /// The count before that change.
    pub previous: u64,
    /// The load per task that led to the change, in the unit of the label's target.
    pub load: u64,
    /// Since when the load has been above the target with the maximum number of replicas.
    pub overloaded_since: Option<Timestamp>,
}

impl Service {
    /// How many replicas should run now, or `None` if the service isn't replicated. The new tasks
    /// of a held update run in addition.
    #[must_use]
    pub fn wanted_replicas(&self) -> Option<u64> {
        let ServiceMode::Replicated(replicas) = self.spec.mode else { return None };
        if self.spec.is_stopped() || self.is_asleep() {
            return Some(0);
        }
        Some(self.delivery.scale.and_then(|scale| scale.replicas).unwrap_or(replicas))
    }

    /// `true` if the service has no tasks until a request arrives. A stopped service never sleeps.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.delivery.scale.is_some_and(|scale| scale.is_asleep)
    }

    /// The state in which a sleeping service wakes up, with its minimum count.
    #[must_use]
    pub fn woken(&self, cause: ScaleCause, now: Timestamp) -> ScaleState {
        let replicas = self.spec.scale_policy().map(|policy| policy.min);
        ScaleState { replicas, cause, since: now, ..ScaleState::default() }
    }

    /// The state after a deploy of the current spec: awake, and within the spec's range.
    #[must_use]
    pub fn scale_after_deploy(&self, now: Timestamp) -> Option<ScaleState> {
        let ServiceMode::Replicated(requested) = self.spec.mode else { return None };
        let policy = self.spec.scale_policy();
        if policy.is_none() && self.spec.sleep_after().is_none() {
            return None;
        }

        let woken = self.woken(ScaleCause::Deploy, now);
        if self.is_asleep() {
            return Some(woken);
        }

        let known = self.delivery.scale;
        let previous = known.and_then(|scale| scale.replicas).unwrap_or(requested);
        let replicas = policy.map(|policy| previous.clamp(policy.min, policy.max));

        // Waking skips the dependencies, so its cause must not outlast a stop.
        let is_off = self.wanted_replicas() == Some(0);
        let Some(mut kept) = known.filter(|scale| scale.replicas == replicas && !is_off) else {
            return Some(ScaleState { replicas, previous, ..woken });
        };
        if replicas != policy.map(|policy| policy.max) {
            kept.overloaded_since = None;
        }
        Some(kept)
    }
}
