//! Reports a manager's full disk, halted store, unwritten audit trail or outdated unlock key as
//! node conditions.
//!
//! The messages go through the Raft log, so they contain nothing that changes from moment to
//! moment.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use store::{DiskSpace, ReplicatedStore};
use tokio::sync::watch;
use types::{ConditionCode, NodeCondition};

use node_network::set_conditions;

/// Conditions that this module reports.
const MANAGER_CONDITIONS: &[ConditionCode] =
    &[ConditionCode::DiskFull, ConditionCode::StoreStopped, ConditionCode::AuditFailed];

/// Keeps the manager's conditions up to date, and clears them when it stops.
pub(super) async fn run(
    store: ReplicatedStore,
    mut audit_failure: watch::Receiver<Option<String>>,
    data_dir: PathBuf,
    reported: watch::Sender<Vec<NodeCondition>>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut space = store.raft().space();
    let mut halted = store.raft().halted();
    loop {
        let reason = halted.borrow_and_update().clone();
        let mut found = current_conditions(&space.borrow_and_update(), reason.as_ref(), &data_dir);
        let audit = audit_failure.borrow_and_update().clone();
        found.extend(audit.map(|message| NodeCondition::new(ConditionCode::AuditFailed, message)));
        reported.send_if_modified(|known| set_conditions(known, MANAGER_CONDITIONS, found));
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop) => break,
            Ok(()) = space.changed() => {}
            Ok(()) = halted.changed() => {}
            Ok(()) = audit_failure.changed() => {}
            else => break,
        }
    }
    reported.send_if_modified(|known| set_conditions(known, MANAGER_CONDITIONS, Vec::new()));
    report_unlock_key(&reported, true);
}

pub(super) fn report_unlock_key(reported: &watch::Sender<Vec<NodeCondition>>, is_current: bool) {
    let code = ConditionCode::UnlockKeyStale;
    let message = "it cannot store the current unlock key, so a restart needs the previous one";
    let found = Vec::from_iter((!is_current).then(|| NodeCondition::new(code, message)));
    reported.send_if_modified(|known| set_conditions(known, &[code], found));
}

fn current_conditions(
    space: &DiskSpace,
    halted: Option<&Arc<str>>,
    data_dir: &Path,
) -> Vec<NodeCondition> {
    let full = matches!(space, DiskSpace::Low { .. }).then(|| {
        let message = format!("disk full below {}", data_dir.display());
        NodeCondition::new(ConditionCode::DiskFull, message)
    });
    let stopped = halted.map(|reason| {
        NodeCondition::new(ConditionCode::StoreStopped, format!("store stopped: {reason}"))
    });
    full.into_iter().chain(stopped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_problem_has_a_message() {
        let low = DiskSpace::Low { path: "/x/swarm/raft".into(), missing_bytes: 7 };
        let texts = |space: &DiskSpace, halted: Option<&str>| {
            let halted = halted.map(Arc::from);
            let found = current_conditions(space, halted.as_ref(), Path::new("/x"));
            found.into_iter().map(|condition| condition.message).collect::<Vec<_>>()
        };
        assert_eq!(texts(&DiskSpace::Enough, None), Vec::<String>::new());
        assert_eq!(
            texts(&low, Some("i/o error")),
            ["disk full below /x", "store stopped: i/o error"]
        );
    }
}
