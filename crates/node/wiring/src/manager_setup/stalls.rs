//! Notices when the Raft log has entries, but none gets applied. A leader whose disk hangs keeps
//! its quorum and its nodes, so nothing else would show that.

use std::time::Duration;

use manager::ClusterApi;
use store::ReplicatedStore;

const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// Time is counted in checks, so that a pause of this process doesn't look like a stall.
const IDLE_CHECKS_MAX: u32 = 10;

pub(super) async fn run(store: ReplicatedStore, cluster: ClusterApi) {
    let mut applied = 0;
    let mut idle_checks: u32 = 0;
    loop {
        clock::next_tick(CHECK_PERIOD).await;
        let metrics = store.raft().metrics();
        let is_waiting = metrics.applied_index == applied && metrics.last_index > applied;

        applied = metrics.applied_index;
        idle_checks = if is_waiting { idle_checks.saturating_add(1) } else { 0 };
        cluster.set_store_stalled(idle_checks >= IDLE_CHECKS_MAX);
    }
}
