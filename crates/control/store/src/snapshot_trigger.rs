//! Triggers a snapshot after a configurable number of entries.
//!
//! While one is still being written, the next request comes after as many entries again.

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::machine::Machine;
use crate::raft_types::LogId;
use crate::store::RaftOf;

/// Requests snapshots until openraft stops.
pub(crate) async fn run<M: Machine>(raft: RaftOf<M>, mut entries: watch::Receiver<u64>) {
    let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
    let mut metrics = raft.metrics();
    let mut requested = 0;
    loop {
        let (applied, last) = {
            let now = metrics.borrow_and_update();
            (index(now.last_applied), index(now.snapshot))
        };
        if applied.saturating_sub(last.max(requested)) >= *entries.borrow_and_update() {
            requested = applied;
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            changed = entries.changed() => if changed.is_err() { return },
        }
    }
}
