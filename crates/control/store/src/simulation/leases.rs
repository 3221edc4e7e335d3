//! Checks what reads, fencing and volume leases rely on, at every manager that believes it leads.
//!
//! A confirmed read has every write that was acknowledged before it began. A leader's confirmation,
//! by which it renews leases, is never newer than a write of one of its successors.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::scheduler::fail;
use super::world::{SharedWorld, Store, World};
use crate::leadership::confirmation_age;
use crate::tasks;

pub(super) fn read(shared: &SharedWorld, host: usize) {
    let world = shared.lock();
    let Some(store) = world.hosts[host].store().cloned() else { return };
    let Some(process) = &world.hosts[host].memory.manager_part else { return };
    let metrics = store.core().raft.metrics().borrow_watched().clone();
    if metrics.state != ServerState::Leader {
        return;
    }

    if let Some(age) = confirmation_age(store.core(), metrics.current_term) {
        let missed = first_missed(&world, &store, metrics.last_log_index.map_or(0, |it| it + 1));
        missed.inspect(|_| tasks::reached("deposed leader checked"));
        if missed.is_some_and(|at| at.elapsed() > age) {
            fail(&format!("leases: h{host} was confirmed {age:?} ago, after a successor's write"));
        }
    }

    let shared = Arc::clone(shared);
    let began = Instant::now();
    process.spawn(Box::pin(async move {
        if store.read_barrier().await.is_ok() {
            let end = store.view().links.last().map_or(0, |link| link.index + 1);
            if first_missed(&shared.lock(), &store, end).is_some_and(|at| at < began) {
                fail(&format!("leases: a confirmed read on h{host} lacks an acknowledged write"));
            }
        }
    }));
}

/// When the store's cluster first acknowledged a write at `index` or later.
fn first_missed(world: &World, store: &Store, index: u64) -> Option<Instant> {
    let oracle = &world.oracle;
    let lineage = store.view().lineage;
    let mut writes = oracle.acknowledged.iter().zip(&oracle.acknowledged_at);
    let missed = writes.find(|(link, _)| link.lineage == lineage && link.index >= index);
    missed.map(|(_, at)| *at).filter(|_| !oracle.has_amnesia)
}
