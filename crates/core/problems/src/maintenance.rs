//! Reports a rolling upgrade or reboot that has failed, or whose command has disappeared.

use base::{Millis, Timestamp};
use state::Snapshot;
use types::labels;

use crate::remedy::Command;
use crate::{Problem, ProblemKind, Subject};

/// A running command can't renew its lock while its own manager restarts.
const RENEWAL_PATIENCE: Millis = Millis::from_secs(60);

pub(crate) fn find(view: &Snapshot, now: Timestamp) -> Option<Problem> {
    let (kind, config) = view.maintenance()?;
    let expires = config.spec.labels.get(labels::MAINTENANCE_EXPIRES);
    let expires = Timestamp(expires.and_then(|text| text.parse().ok()).unwrap_or(0));
    if expires != Timestamp::ZERO && now.since(expires) < RENEWAL_PATIENCE {
        return None;
    }

    let mut message = format!("a rolling {kind} has stopped before it was complete");
    if let Some(node) = view.nodes().find(|node| node.is_rebooting()) {
        message = format!("{message}, and node {} is still drained", node.hostname());
    }
    let abort = match view.has_unfinished_upgrade() {
        true => Command::new("swarm upgrade --abort"),
        false => Command::new("node reboot --abort"),
    };
    let hint = format!("repeat the command to resume it, or run {abort}");
    Some(
        Problem::new(ProblemKind::MaintenanceUnfinished, Subject::cluster(), message, hint)
            .cleared_by(abort),
    )
}
