//! Stores a batch of change sets that may be too large for one Raft entry.

use base::Timestamp;
use interfaces::AnyStore;
use interfaces::store::{ProposeError, Store};
use state::{ChangeSet, Proposal, Snapshot};

/// How many change sets of a batch had no effect.
#[derive(Debug, Default)]
pub(crate) struct Skipped {
    pub rejected: usize,
    /// These don't even fit into an entry of their own.
    pub oversized: usize,
}

/// Stores the change sets in order, in as many proposals as they need.
pub(crate) async fn propose_in_parts(
    store: &AnyStore,
    term: Option<u64>,
    now: Timestamp,
    change_sets: Vec<ChangeSet>,
) -> Result<Skipped, ProposeError> {
    let mut skipped = Skipped::default();
    let mut parts = vec![change_sets];
    while let Some(mut part) = parts.pop() {
        match store.propose_in_term(term, Proposal::new(now, part.clone())).await {
            Ok(applied) => {
                skipped.rejected += applied.results.iter().filter(|it| it.is_err()).count();
            }
            Err(ProposeError::TooLarge { .. }) if part.len() > 1 => {
                parts.push(part.split_off(part.len() / 2));
                parts.push(part);
            }
            Err(error @ ProposeError::TooLarge { .. }) => {
                tracing::warn!(%error, "skipping a change that is too large to store");
                skipped.oversized += 1;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(skipped)
}

/// Applies a proposal to a copy of the state. If that panics, only the caller fails. Once it is in
/// the log, the same proposal would halt every manager's store.
pub(crate) fn dry_run(mut view: Snapshot, proposal: &Proposal) {
    supervision::faults::point("dry-run");
    view.apply_proposal(view.index() + 1, proposal, &mut Vec::new());
}
