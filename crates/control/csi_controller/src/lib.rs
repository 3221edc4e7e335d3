//! The leader's loop for cluster volumes (CSI), which stores the decisions of `volumes::csi` and
//! makes the calls to the drivers' controllers.
//!
//! Each volume has one call at a time, in a task of its own, so a driver that hangs on one volume
//! delays no other.

mod call;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Millis, Timestamp};
use interfaces::ChangeBatch;
use manager::ClusterApi;
use plugin_client::PluginRegistry;
use state::{Change, ChangeAuthor, Snapshot, StoredObject};
use supervision::Backoff;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use types::csi::CsiVolume;
use types::{NodeId, VolumeId};
use volumes::csi::{CsiCall, DownTimes, decide_record, pending_calls};

/// Manages the cluster volumes whenever this manager leads. Returns when the store has stopped.
pub async fn run(cluster: ClusterApi, registry: PluginRegistry) {
    let lead = || {
        let restarts = cluster.restarts("csi-volumes", StoredObject::Cluster);
        restarts.run(|| Leader::new(cluster.clone(), registry.clone()).run())
    };
    cluster.while_leading(lead).await;
}

/// What the leader knows beyond the store. It is valid for one term.
struct Leader {
    cluster: ClusterApi,
    registry: PluginRegistry,
    /// When each absent node was marked as down, and when this leader first saw that.
    absent: BTreeMap<NodeId, (Timestamp, Instant)>,
    /// Each running call returns whether it has succeeded.
    calls: JoinSet<(VolumeId, CsiCall, bool)>,
    busy: BTreeSet<VolumeId>,
    /// How often each call has failed in a row, and when it is due again.
    retries: BTreeMap<(VolumeId, CsiCall), (u32, Instant)>,
}

impl Leader {
    fn new(cluster: ClusterApi, registry: PluginRegistry) -> Self {
        Self {
            cluster,
            registry,
            absent: BTreeMap::new(),
            calls: JoinSet::new(),
            busy: BTreeSet::new(),
            retries: BTreeMap::new(),
        }
    }

    async fn run(mut self) {
        let mut changes = self.cluster.watch();
        loop {
            let is_stored = self.store_decisions().await;
            self.start_calls(&self.cluster.snapshot());

            let has_timers = !is_stored || !self.absent.is_empty() || !self.retries.is_empty();
            let limit = if has_timers { TIMER_PERIOD } else { SCAN_PERIOD };
            tokio::select! {
                biased;
                Some(Ok(ended)) = self.calls.join_next() => self.finish_call(ended),
                batch = timeout(limit, changes.next()) => {
                    if matches!(batch, Ok(ChangeBatch::Closed)) {
                        return;
                    }
                    // This also lets the scheduler give an attachment to a task's replacement.
                    sleep(GATHER_PERIOD).await;
                }
            }

            while let Some(Ok(ended)) = self.calls.try_join_next() {
                self.finish_call(ended);
            }
            while changes.try_next().is_some_and(|batch| !matches!(batch, ChangeBatch::Closed)) {}
        }
    }

    /// Returns `false` if a decision has to be made again.
    async fn store_decisions(&mut self) -> bool {
        let view = self.cluster.snapshot();
        let down = self.down_times(&view);
        let mut is_stored = true;
        for volume in view.csi_volumes() {
            let object = StoredObject::Volume(volume.name().to_owned());
            let next = view.isolate("csi", object, || decide_record(&view, volume, &down));
            let Some(next) = next.flatten() else { continue };

            let changes = vec![Change::set_csi_volume(next)];
            if let Err(fault) = self.cluster.store_changes(ChangeAuthor::Cluster, "", changes).await
            {
                tracing::debug!(volume = volume.name(), %fault, "cannot store a decision");
                is_stored = false;
            }
        }
        is_stored
    }

    /// A new leader starts these waits from the beginning, because it can't compare clocks.
    fn down_times(&mut self, view: &Snapshot) -> DownTimes {
        let known = std::mem::take(&mut self.absent);
        for id in view.csi_volumes().flat_map(CsiVolume::nodes) {
            let since = match view.node(id) {
                Some(node) if !node.is_lost() => continue,
                Some(node) => Some(node.status.since),
                None => None,
            };

            // A node that was down before its removal has had no contact in between.
            let seen = known.get(&id).filter(|(known, _)| since.is_none_or(|it| it == *known));
            let first = (since.unwrap_or(Timestamp::ZERO), Instant::now());
            self.absent.insert(id, seen.copied().unwrap_or(first));
        }

        let millis = |seen: &Instant| u64::try_from(seen.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.absent.iter().map(|(id, (_, seen))| (*id, Millis(millis(seen)))).collect()
    }

    fn start_calls(&mut self, view: &Snapshot) {
        let mut pending = BTreeSet::new();
        for volume in view.csi_volumes() {
            let id = volume.id;
            let calls = pending_calls(view, volume);
            pending.extend(calls.iter().map(|call| (id, *call)));

            // A call that keeps failing for one node must not hold up those for the others.
            let due_at = |call: &CsiCall| self.retries.get(&(id, *call)).map(|(_, at)| *at);
            let next = calls.into_iter().min_by_key(due_at);
            let next = next.filter(|call| due_at(call).is_none_or(|at| at <= Instant::now()));
            let Some(call) = next.filter(|_| self.busy.insert(id)) else { continue };

            let cluster = self.cluster.clone();
            let registry = self.registry.clone();
            self.calls.spawn(async move {
                let work = call::perform(&cluster, &registry, id, call);
                (id, call, supervision::catch_future(work).await.unwrap_or(false))
            });
        }
        self.retries.retain(|key, _| pending.contains(key));
    }

    fn finish_call(&mut self, (volume, call, has_succeeded): (VolumeId, CsiCall, bool)) {
        self.busy.remove(&volume);
        let failures = self.retries.remove(&(volume, call)).map_or(0, |(failures, _)| failures);
        if !has_succeeded {
            let due = Instant::now() + RETRY.after(failures);
            self.retries.insert((volume, call), (failures.saturating_add(1), due));
        }
    }
}

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
/// A burst of changes leads to one decision.
const GATHER_PERIOD: Duration = Duration::from_millis(50);
/// How often leases and retries are checked while there are any.
const TIMER_PERIOD: Duration = Duration::from_millis(200);
const SCAN_PERIOD: Duration = Duration::from_secs(60);
