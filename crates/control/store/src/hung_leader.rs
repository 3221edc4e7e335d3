//! Hands over leadership when the leader's disk hangs. Its heartbeats need no disk, so the others
//! would never replace it.
//!
//! A disk hangs if it stores nothing for several seconds, while enough other managers to form a
//! quorum have stored newer entries. For example, nothing happens if all disks stall together, or
//! if one of the two followers is down. The handover itself needs no write on the leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::{RaftMetrics, ServerState};

use crate::disk_monitor::give_up_leadership;
use crate::machine::Machine;
use crate::raft_types::{LogId, Types};
use crate::store::Core;
use crate::tasks;

/// Time is counted in checks, so that a pause of this process doesn't look like a hang.
const CHECKS_PER_TIMEOUT: u32 = 5;

/// Runs until openraft stops.
pub(crate) async fn run<M: Machine>(core: Arc<Core<M>>) {
    let period = core.tuning.hang_timeout.as_duration() / CHECKS_PER_TIMEOUT;
    let can_be_replaced = |server: &RaftServerMetrics<Types>| {
        server.state == ServerState::Leader && server.membership_config.voter_ids().count() > 2
    };

    let mut server = core.raft.server_metrics();
    let mut requested = BTreeSet::new();
    let mut last = None;
    let mut checks: u32 = 0;
    while server.wait_until(can_be_replaced).await.is_ok() {
        tokio::time::sleep(period).await;
        let now = overtaken_at(&core.raft.metrics().borrow_watched());
        checks = if now.is_some() && now == last { checks + 1 } else { 0 };
        last = now;

        if checks == CHECKS_PER_TIMEOUT {
            tracing::error!("this manager's disk hangs, so another one has to lead");
            tasks::reached("hung leader makes way");
            give_up_leadership(&core, &mut requested).await;
            checks = 0;
        }
    }
}

/// A leader's term, and the last entry that is on its disk.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Position {
    term: u64,
    stored: Option<LogId>,
}

/// Returns the leader's position if the other voters that are ahead of it form a quorum.
fn overtaken_at(metrics: &RaftMetrics<Types>) -> Option<Position> {
    let replication = metrics.replication.as_ref()?;
    let stored_by = |id: u64| replication.get(&id).copied().flatten();
    let stored = stored_by(metrics.id);

    let voters = || metrics.membership_config.voter_ids();
    let ahead = voters().filter(|id| stored_by(*id) > stored).count();
    (ahead > voters().count() / 2).then_some(Position { term: metrics.current_term, stored })
}
