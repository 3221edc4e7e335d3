//! Monitors free disk space, compacts a large log, and controls whether this manager may lead.
//!
//! When space is low, the manager gives up leadership and only stores entries that free space. Both
//! recover automatically, with a margin against flapping. If nobody else leads for a long time, the
//! manager campaigns anyway, so a cluster is never left without a leader.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::limits::{SEGMENT_BYTES, SPACE_PERIOD, SPACE_TRANSFER_RETRY};
use crate::machine::Machine;
use crate::pacing::Pacing;
use crate::raft_types::Types;
use crate::store::Core;
use crate::tasks;

/// Whether there is enough disk space to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskSpace {
    /// There is.
    Enough,
    /// This many bytes must be freed on the file system of `path` before proposals are accepted
    /// again.
    Low { path: PathBuf, missing_bytes: u64 },
}

/// How much free disk space an entry requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpaceNeeded {
    /// The entry is rejected when space is low.
    Plenty,
    /// The entry is stored as long as the log's existing files have space. This is for entries that
    /// free space.
    Little,
}

/// The task that does the monitoring.
pub(crate) struct DiskMonitor<M: Machine> {
    pub(crate) core: Arc<Core<M>>,
    pub(crate) space_tx: watch::Sender<DiskSpace>,
    /// Whether this manager is allowed to lead, apart from disk space.
    pub(crate) may_lead: watch::Receiver<bool>,
}

impl<M: Machine> DiskMonitor<M> {
    /// Runs until it is dropped with the raft thread.
    pub(crate) async fn run(mut self) {
        let mut transferred: Option<Instant> = None;
        let mut requested = BTreeSet::new();
        let started = Instant::now();
        let mut needed = false;
        let mut elected = true;
        loop {
            let before = self.space_tx.borrow().clone();
            let now = self.check_space(&before);
            if now != before {
                match &now {
                    DiskSpace::Enough => tracing::info!("disk space is sufficient again"),
                    DiskSpace::Low { path, missing_bytes } => {
                        tracing::error!(path = %path.display(), missing_bytes, "disk space is low");
                    }
                }
                self.space_tx.send_replace(now.clone());
            }
            needed = self.must_lead_anyway(started, needed);
            // Some manager has to lead, to store the removals that free space.
            let stands = now == DiskSpace::Enough && *self.may_lead.borrow_and_update();
            let may_lead = stands || needed || self.is_alone();
            if may_lead != elected {
                tracing::info!(may_lead, "this manager's eligibility for election changed");
                self.core.raft.runtime_config().elect(may_lead);
                self.core.may_campaign.store(may_lead, Ordering::Relaxed);
                elected = may_lead;
            }
            let waited = transferred.is_none_or(|at| at.elapsed() > SPACE_TRANSFER_RETRY);
            if (!may_lead || self.awaits_repair())
                && waited
                && give_up_leadership(&self.core, &mut requested).await
            {
                transferred = Some(Instant::now());
            }
            self.compact().await;
            self.sync_records().await;
            // A manager that was just barred must not win the election that follows its handover.
            tokio::select! {
                biased;
                () = tokio::time::sleep(SPACE_PERIOD) => {}
                Ok(()) = self.may_lead.changed() => {}
            }
        }
    }

    /// This also notices within moments if writes go to files that have been deleted or replaced.
    async fn sync_records(&self) {
        let progress = self.core.progress.clone();
        let wal = self.core.wal.clone();
        if progress.file().is_unsynced() || wal.synced_end().is_unsynced() {
            let disk = Arc::clone(&self.core.disk);
            let sync = move || {
                let was_replaced = wal.synced_end().restore(&*disk);
                wal.synced_end().sync();
                progress.file().sync();
                Ok(was_replaced)
            };
            if tasks::blocking(sync).await.unwrap_or(false) {
                self.core.scrub_requests.notify_one();
            }
        }
    }

    /// Returns `true` if there has been no other leader for a long time.
    fn must_lead_anyway(&self, started: Instant, before: bool) -> bool {
        if self.core.raft.metrics().borrow_watched().state == ServerState::Leader {
            return before;
        }
        let received = *self.core.last_leader_contact.lock();
        received.unwrap_or(started).elapsed() >= self.core.tuning.leaderless_timeout.as_duration()
    }

    /// A damaged manager can only rejoin through another leader, and needs two others for that.
    fn awaits_repair(&self) -> bool {
        let is_damaged = self.core.health.get().damage.is_some();
        is_damaged && self.core.raft.voter_ids().count() > 2
    }

    fn is_alone(&self) -> bool {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().eq([metrics.id])
    }

    fn check_space(&self, before: &DiskSpace) -> DiskSpace {
        let free = match self.core.disk.free_bytes() {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!(%error, "cannot determine the free disk space");
                return before.clone();
            }
        };
        let segment = if self.core.wal.spare_missing() { SEGMENT_BYTES } else { 0 };
        match bytes_to_free(free, self.core.tuning.free_bytes_floor, before).max(segment) {
            0 => DiskSpace::Enough,
            missing_bytes => DiskSpace::Low { path: self.core.disk.path(""), missing_bytes },
        }
    }

    /// A log of few but large entries is compacted by its size.
    async fn compact(&self) {
        if (self.core.wal.live_bytes() as u64) < self.core.tuning.snapshot_bytes {
            return;
        }
        let (applied, snapshot, purged) = {
            let metrics = self.core.raft.metrics();
            let metrics = metrics.borrow_watched();
            let index = |id: Option<crate::raft_types::LogId>| id.map_or(0, |id| id.index);
            (index(metrics.last_applied), index(metrics.snapshot), index(metrics.purged))
        };
        let requested = if snapshot > purged {
            self.core.raft.trigger().purge_log(snapshot).await
        } else if applied > snapshot {
            self.core.raft.trigger().snapshot().await
        } else {
            Ok(())
        };
        if let Err(error) = requested {
            tracing::debug!(%error, "cannot compact the Raft log");
        }
    }
}

/// How much must be freed before space counts as enough. It aims above the floor, to avoid
/// flapping.
fn bytes_to_free(free: u64, floor: u64, before: &DiskSpace) -> u64 {
    let enough = floor.saturating_add(floor / 4);
    let is_low = free < if *before == DiskSpace::Enough { floor } else { enough };
    if is_low { enough - free } else { 0 }
}

/// Asks the most up-to-date reachable voter to take over. Voters that were `asked` before are tried
/// last. Returns `false` if this manager doesn't lead.
pub(crate) async fn give_up_leadership<M: Machine>(
    core: &Core<M>,
    requested: &mut BTreeSet<u64>,
) -> bool {
    let Core { raft, pacing, .. } = core;
    let target = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return false;
        }
        let next = best_successor(&metrics, pacing, requested).or_else(|| {
            requested.clear();
            best_successor(&metrics, pacing, requested)
        });
        requested.extend(next);
        next
    };
    match target {
        Some(target) => {
            tracing::info!(raft.peer = target, "handing over leadership");
            if let Err(error) = raft.trigger().transfer_leader(target).await {
                tracing::warn!(%error, "cannot hand over leadership");
            }
        }
        None => tracing::debug!("no other manager can take over leadership"),
    }
    true
}

pub(crate) fn best_successor(
    metrics: &openraft::RaftMetrics<Types>,
    pacing: &Pacing,
    without: &BTreeSet<u64>,
) -> Option<u64> {
    let lease = pacing.lease() * 2;
    let other = |id: &u64| *id != metrics.id && !without.contains(id);
    let voters = metrics.membership_config.voter_ids().filter(other);
    let received = |id: &u64| {
        let acked = metrics.heartbeat.as_ref().and_then(|acked| acked.get(id).copied().flatten());
        acked.is_some_and(|at| at.elapsed() < lease)
    };
    let matched = |id: &u64| {
        let progress = metrics.replication.as_ref()?;
        progress.get(id).copied().flatten().map(|id| id.index)
    };
    voters.filter(received).max_by_key(matched)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freeing_the_reported_amount_is_enough() {
        let low = DiskSpace::Low { path: PathBuf::new(), missing_bytes: 1 };
        assert_eq!(bytes_to_free(100, 100, &DiskSpace::Enough), 0);
        assert_eq!(bytes_to_free(99, 100, &DiskSpace::Enough), 26, "not just what the floor lacks");
        assert_eq!(bytes_to_free(99 + 25, 100, &low), 1);
        assert_eq!(bytes_to_free(99 + 26, 100, &low), 0);
    }
}
