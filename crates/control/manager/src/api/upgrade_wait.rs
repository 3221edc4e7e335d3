//! The API's part while the state is older than the previous release, and nothing may change.

use std::time::Duration;

use cluster::Release;
use interfaces::store::{ProposeError, Store};
use state::StateEvent;
use types::Fault;

use super::{ClusterApi, ClusterRequest};
use crate::leader::proposal_fault;

/// Enough for a leader whose nodes have all been upgraded to hear from them.
const END_OF_WAIT_MAX: Duration = Duration::from_secs(8);

/// Longer than any node's grace period, unless the heartbeat period has been raised.
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(70);
const GIVE_UP_POLL: Duration = Duration::from_millis(200);

impl ClusterRequest {
    /// Waits until each silent node has returned or counts as lost, and then stops waiting for the
    /// upgrade of the lost ones. Returns their host names.
    pub(super) async fn give_up_lost_upgrades(&self) -> Result<Vec<String>, Fault> {
        let dispatcher = &self.api.dispatcher;
        let deadline = tokio::time::Instant::now() + GIVE_UP_TIMEOUT;
        let mut names = Vec::new();
        while self.api.snapshot().awaits_upgrade() && tokio::time::Instant::now() < deadline {
            let Some(silent) = dispatcher.give_up_awaited_nodes().await else {
                return Err(self.api.leader.redirection().await);
            };
            // The end of the wait clears the entries.
            let is_given_up = |node: &_| {
                let release = dispatcher.releases.lock().get(node).copied();
                release == Some(Release::GivenUp) || !self.api.snapshot().awaits_upgrade()
            };
            let (lost, undecided): (Vec<_>, Vec<_>) = silent.into_iter().partition(is_given_up);
            names.extend(lost.into_iter().map(|node| self.view.node_name(node)));
            if undecided.is_empty() {
                break;
            }
            tokio::time::sleep(GIVE_UP_POLL).await;
        }
        Ok(names)
    }
}

impl ClusterApi {
    /// `true` if this manager has been elected, even if it may change nothing yet.
    #[must_use]
    pub fn is_elected(&self) -> bool {
        self.store.leadership().borrow().is_elected()
    }

    /// Fails unless the state may be changed, now or in a moment. That also keeps a leader of an
    /// older release from getting a request that only this release understands.
    pub async fn check_upgraded(&self) -> Result<(), Fault> {
        if !self.snapshot().awaits_upgrade() {
            return Ok(());
        }

        let mut changes = self.watch();
        let raised = async {
            while self.snapshot().awaits_upgrade() {
                changes.wait_for(|event| matches!(event, StateEvent::Cluster)).await;
            }
        };
        let result = tokio::time::timeout(END_OF_WAIT_MAX, raised).await;
        result.map_err(|_| proposal_fault(&ProposeError::AwaitsUpgrade))
    }
}
