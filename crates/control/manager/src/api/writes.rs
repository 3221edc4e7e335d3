//! Stores a change together with the transitions of the rollouts that it affects.

use interfaces::store::{ProposeError, Store};
use state::{ApplyError, ChangeSet, Proposal, Snapshot};
use types::Fault;

use super::ClusterApi;
use crate::leader::proposal_fault;

/// Each attempt that fails has lost against another write for the same service.
const ATTEMPTS_MAX: u32 = 8;

impl ClusterApi {
    /// `proposal` only has the time and the origin. Returns the Raft index of the change.
    pub(super) async fn decide_and_propose(
        &self,
        proposal: Proposal,
        change_set: ChangeSet,
    ) -> Result<u64, Fault> {
        let mut attempt = 1;
        loop {
            let view = self.snapshot();
            let decided =
                rollout::decide(&view, proposal.time, &proposal.deploy, change_set.clone());
            let decided = decided.map_err(|rejection| rejection.to_fault())?;
            let complete = Proposal { change_sets: vec![decided.change_set], ..proposal.clone() };
            crate::proposals::dry_run(view, &complete);

            let applied = match self.store.propose(complete).await {
                Err(ProposeError::NotLeader { .. }) => return Err(self.leader.redirection().await),
                result => result.map_err(|error| proposal_fault(&error))?,
            };
            match applied.results.into_iter().next() {
                // If the caller's own version is out of date, deciding again says so.
                Some(Err(ApplyError::OutOfDate { .. }))
                    if decided.has_transitions && attempt < ATTEMPTS_MAX =>
                {
                    attempt += 1;
                }
                Some(Err(rejection)) => return Err(rejection.to_fault()),
                _ => return Ok(applied.index),
            }
        }
    }
}

/// Makes the change in a dry run.
pub(super) fn apply_to_copy(
    state: &mut Snapshot,
    mut proposal: Proposal,
    change_set: ChangeSet,
) -> Result<(), Fault> {
    let decided = rollout::decide(state, proposal.time, &proposal.deploy, change_set);
    proposal.change_sets = vec![decided.map_err(|rejection| rejection.to_fault())?.change_set];
    let results = state.apply_proposal(state.index() + 1, &proposal, &mut Vec::new());
    results.into_iter().try_for_each(|result| result.map_err(|rejection| rejection.to_fault()))
}
