//! The API's part while the state is older than the previous release, and nothing may change.

use std::time::Duration;

use interfaces::store::{ProposeError, Store};
use state::StateEvent;
use types::Fault;

use super::ClusterApi;
use crate::leader::proposal_fault;

/// Enough for a leader whose nodes have all been upgraded to hear from them.
const END_OF_WAIT_MAX: Duration = Duration::from_secs(8);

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
