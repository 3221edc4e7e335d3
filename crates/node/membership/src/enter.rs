//! The step that `swarm init`, `join` and `restore` share: starting a new membership.
//!
//! If it fails, the node is as it was before, so that the corrected command succeeds.

use std::collections::BTreeMap;

use anyhow::Result;
use base::Millis;
use interfaces::Clock as _;
use types::Fault;

use crate::status::MembershipChange;
use crate::{Member, Membership, internal};

/// The stop grace periods of the tasks of an earlier membership, if its settings are lost.
pub(super) struct FormerTasks(Option<BTreeMap<String, Millis>>);

impl Membership {
    /// Runs `start` with an empty `swarm` directory. If `start` fails, it must have stopped its
    /// manager. Otherwise it calls [`Self::remove_former_tasks`] before it starts the agent.
    pub(super) async fn enter_cluster<F: Future<Output = Result<Member>>>(
        &self,
        active: &mut MembershipChange<'_>,
        start: impl FnOnce(FormerTasks) -> F,
    ) -> Result<(), Fault> {
        let now = self.clock.now();
        let former = FormerTasks(self.dir.lacks_settings().then(|| self.stop_graces()));
        self.dir.begin(now).map_err(|error| internal(&error))?;
        active.mark_starting();

        let started = start(former).await;
        if started.is_err()
            && let Err(error) = self.dir.roll_back(now)
        {
            tracing::warn!(error = format!("{error:#}"), "cannot clean up after a failed start");
        }

        active.member = Some(started.map_err(|error| internal(&error))?);
        Ok(())
    }

    /// This host is a new node now, so no order would ever reach those tasks. Returns `true` if
    /// there was such a membership. The data path then has to be started again.
    pub(super) async fn remove_former_tasks(&self, former: FormerTasks) -> bool {
        let FormerTasks(Some(graces)) = former else { return false };
        self.remove_tasks(&graces).await;
        true
    }
}

/// Extends the timeout of an `init` or `join`. A recovery doesn't get this advice, because leaving
/// would delete the state that it has recovered.
pub(super) fn add_how_to_cancel(mut timeout: Fault) -> Fault {
    timeout.message.push_str(" To cancel the attempt, run \"shoal swarm leave --force\".");
    timeout
}
