//! The step that `swarm init`, `join` and `restore` share: starting a new membership.
//!
//! If it fails, the node is as it was before, so that the corrected command succeeds.

use anyhow::Result;
use interfaces::Clock as _;
use types::Fault;

use crate::status::MembershipChange;
use crate::{Member, Membership, internal};

impl Membership {
    /// Runs `start` with an empty `swarm` directory. If `start` fails, it must have stopped its
    /// manager.
    pub(super) async fn enter_cluster(
        &self,
        active: &mut MembershipChange<'_>,
        start: impl Future<Output = Result<Member>>,
    ) -> Result<(), Fault> {
        let now = self.clock.now();
        self.dir.begin(now).map_err(|error| internal(&error))?;
        active.mark_starting();

        let started = start.await;
        if started.is_err()
            && let Err(error) = self.dir.roll_back(now)
        {
            tracing::warn!(error = format!("{error:#}"), "cannot clean up after a failed start");
        }

        active.member = Some(started.map_err(|error| internal(&error))?);
        Ok(())
    }
}

/// Extends the timeout of an `init` or `join`. A recovery doesn't get this advice, because leaving
/// would delete the state that it has recovered.
pub(super) fn add_how_to_cancel(mut timeout: Fault) -> Fault {
    timeout.message.push_str(" To cancel the attempt, run \"shoal swarm leave --force\".");
    timeout
}
