//! Reports stacks that still exist although they have expired.

use base::{Millis, Timestamp};
use state::Snapshot;
use types::stack::StackRecord;

use crate::{Problem, ProblemKind, Subject};

/// Longer than a new leader's grace period plus a normal removal.
const PATIENCE: Millis = Millis::from_secs(15 * 60);

pub(crate) fn overdue(view: &Snapshot, stack: &StackRecord, now: Timestamp) -> Option<Problem> {
    let expiry = stack.expiry.as_ref().filter(|expiry| now >= expiry.at + PATIENCE)?;
    let name = &stack.name;
    let (reason, step) = if view.is_expiry_paused(expiry) {
        ("a restore of the cluster has paused its removal", "deploy it again with --expires")
    } else if expiry.removal.is_some() {
        ("some of its networks or volumes remain", "check its nodes and the leader's log")
    } else {
        ("is still running", "check the leader's clock and log")
    };

    Some(Problem::new(
        ProblemKind::ExpiryOverdue,
        Subject::named("stack", name),
        format!("stack {name} expired at {}, but {reason}", expiry.at),
        format!("{step}, or run `shoal stack rm {name}`"),
    ))
}
