//! The last version that worked, which an update is compared with and returns to if it fails.

use crate::{FailureAction, Service, TaskStatus, UpdateOrder, UpdateState};

/// It stays the same through further deploys, until one of them has served. Needs format level 6.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Baseline {
    /// Its number in the service's history.
    pub version: u64,
    /// Tasks of later revisions belong to the update.
    pub revision: u64,
    /// The version has published or proxied ports, and its tasks listened on at least one of them.
    pub was_listening: bool,
    /// The ports that they may not have listened on, such as an unused one for a debugger.
    pub idle_ports: Vec<u16>,
}

impl Baseline {
    /// `true` if the task is silent on a port that wasn't idle in this version.
    #[must_use]
    pub fn is_better_than(&self, status: &TaskStatus) -> bool {
        let is_idle = |port: &u16| self.idle_ports.contains(port);
        status.is_not_listening()
            && status.silent_ports.as_ref().is_none_or(|ports| !ports.iter().all(is_idle))
    }
}

impl Service {
    /// The baseline of an update that has neither succeeded nor been rolled back.
    #[must_use]
    pub fn baseline(&self) -> Option<&Baseline> {
        let is_open = self.update.as_ref().is_none_or(|update| {
            matches!(update.state, UpdateState::Updating | UpdateState::Paused)
                || update.has_completed_with_failure()
        });
        self.delivery.baseline.as_ref().filter(|_| is_open)
    }

    /// `true` while an update or a rollback is held, in progress or paused.
    #[must_use]
    pub fn has_unfinished_update(&self) -> bool {
        let state = self.update.as_ref().map(|update| update.state);
        self.hold().is_some() || state.is_some_and(|it| it.is_in_progress() || it.is_paused())
    }

    /// If new tasks only count as running once they listen, returns the last old revision.
    #[must_use]
    pub fn must_listen_after(&self) -> Option<u64> {
        let is_over = self.update.as_ref().is_some_and(|it| it.has_completed_with_failure());
        let baseline = self.baseline().filter(|it| it.was_listening && !is_over)?;
        let action = self.spec.update.as_ref().map(|config| config.failure_action);
        // The rolling update after a hold is as strict as the hold.
        let is_held = self.hold().is_some()
            || self.spec.pre_deploy().is_some()
            || self.spec.canary().is_some();
        let is_protected =
            is_held || self.starts_first() || action == Some(FailureAction::Rollback);
        is_protected.then_some(baseline.revision)
    }

    /// Like [`Self::must_listen_after`], if the old tasks take all traffic until then. A canary
    /// gets its share anyway, since refused connections end its trial long before the deadline.
    #[must_use]
    pub fn withholds_traffic_after(&self) -> Option<u64> {
        self.must_listen_after().filter(|_| self.hold().is_none() && self.starts_first())
    }

    fn starts_first(&self) -> bool {
        self.spec.update.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst)
    }
}
