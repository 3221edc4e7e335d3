//! Builds the report of this node's volumes, which the agent sends to the managers.
//!
//! The disk is read once a second, and changes in memory are published at once. A step of a move is
//! reported only while the order still asks for it, so a stale step cannot advance a later move.

mod health;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Millis;
use runtime::VolumeDirError;
use types::{
    DiskActivity, LocalVolume, LossGuard, NodeVolumes, ReplicaReport, ReplicaState, ScrubStatus,
    VolumePhase,
};

pub(crate) use self::health::DirectoryHealth;
use crate::primary::is_catching_up;
use crate::shared_state::{SharedVolume, VolumeStatus};
use crate::{TICK, VolumeHost, blocking, now};

/// How often a node without volumes reports its free space.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

pub(crate) async fn refresh_periodically(node: Arc<VolumeHost>) {
    let mut volumes = node.runtime.volumes().subscribe();
    loop {
        let own = Arc::clone(&node);
        if let Err(error) = blocking(move || own.publish_all()).await {
            tracing::debug!(%error, "cannot list volumes");
            node.publish();
        }
        let has_none = node
            .report
            .borrow()
            .as_ref()
            .is_some_and(|report| report.local.is_empty() && report.replicas.is_empty());
        tokio::select! {
            biased;
            Ok(()) = volumes.changed() => {}
            () = clock::next_tick(if has_none { IDLE_PERIOD } else { TICK }) => {}
        }
    }
}

/// Measures the size of each named volume repeatedly, using at most 0.2 % of the time.
pub(crate) async fn measure_sizes(node: Arc<VolumeHost>) {
    loop {
        let all = node.report.borrow().as_ref().map(|all| all.local.clone()).unwrap_or_default();
        let began = Instant::now();
        node.sizes.lock().retain(|name, _| all.iter().any(|item| item.name == *name));
        for LocalVolume { name, .. } in all.into_iter().filter(|item| !item.is_external) {
            let size = node.runtime.volumes().size(&name).await;
            node.sizes.lock().insert(name, size);
        }
        let pause = (500 * began.elapsed()).min(3_600 * TICK);
        if pause > 2 * TICK {
            tokio::time::sleep(pause).await;
        } else {
            clock::next_tick(2 * TICK).await;
        }
    }
}

impl VolumeHost {
    /// Updates the replicas in the report. It does nothing until the first full report has been
    /// made.
    pub(crate) fn publish(&self) {
        self.report.send_if_modified(|report| {
            report.as_mut().map(|report| report.replicas = self.replicas()).is_some()
        });
    }

    /// Reads the disk and updates the whole report. Blocks.
    pub(crate) fn publish_all(&self) -> std::io::Result<()> {
        // Hold the lock until the end, so that an older list can't overwrite a newer one.
        let _publishing = self.publishing.lock();
        let sizes = self.sizes.lock().clone();
        let mut health = self.check_directories();
        // Check before and after listing, because a volume may be re-created or removed in between.
        let mut removed = BTreeSet::from_iter(self.runtime.volumes().tombstones());
        let listed = match std::fs::read_dir(self.runtime.volumes().dir())
            .and_then(|mut entries| entries.next().transpose())
            .map_err(VolumeDirError::from)
        {
            Err(fault @ (VolumeDirError::Failing(_) | VolumeDirError::Gone)) => {
                health.unreadable = Some(fault.to_string());
                Ok(Vec::new())
            }
            _ => self.runtime.volumes().list().map_err(std::io::Error::other),
        };
        let is_readable = health.unreadable.is_none();
        *self.health.lock() = health;
        let mut all = listed?;
        // Managers of earlier releases go by this list alone.
        let failed: Vec<String> = self
            .volumes
            .lock()
            .values()
            .filter(|slot| slot.status().failure.is_some())
            .map(|slot| slot.name.clone())
            .collect();
        all.retain(|volume| !failed.contains(&volume.name));
        removed.extend(self.runtime.volumes().tombstones());
        // A long list is cut, and the cluster's volumes must not seem to be missing.
        all.sort_by_key(|volume| volume.mark.is_none());
        let store = self.runtime.volumes();
        let overlapping = Vec::from_iter(all.iter().filter(|it| it.overlaps_mount()).cloned());
        let shown = |volume: runtime::Volume| {
            let has_data_elsewhere =
                store.has_container_data_for(&store.path(&volume.name), &overlapping);
            LocalVolume {
                retained_reason: volume.retained_reason(),
                size_bytes: sizes.get(&volume.name).copied(),
                is_external: !volume.options.is_empty() || volume.is_from_plugin(),
                is_empty: volume.options.is_empty()
                    && !has_data_elsewhere
                    && store.is_empty(&volume.name),
                has_data_elsewhere,
                name: volume.name,
                labels: volume.labels,
            }
        };
        let local = all.into_iter().filter(|volume| {
            !volume.anonymous || volume.task.iter().any(|task| task.is_known_as_slot_data())
        });
        let local = local.map(shown).collect();
        let free_bytes =
            if is_readable { replication::free_bytes(self.runtime.volumes().dir())? } else { 0 };
        self.report.send_modify(|report| {
            let replicas = self.replicas();
            let removed = removed.into_iter().collect();
            *report =
                Some(NodeVolumes { free_bytes, local, replicas, removed, runs_group_jobs: true });
        });
        Ok(())
    }

    fn replicas(&self) -> Vec<ReplicaReport> {
        let stalled = self.stalled_volumes();
        let disk = |slot: &SharedVolume| stalled.get(&slot.id).copied().unwrap_or_default();
        self.volumes.lock().values().filter_map(|slot| self.replica(slot, disk(slot))).collect()
    }

    fn replica(&self, slot: &SharedVolume, disk: DiskActivity) -> Option<ReplicaReport> {
        let mut status = slot.status();
        let order = slot.orders.borrow();
        let volume = order.as_ref().map(|order| &order.volume);
        let is_asked_for = |step: &ReplicaState| match (*step, volume) {
            (ReplicaState::CaughtUp { holder: standby }, Some(volume)) => {
                is_catching_up(volume) && volume.standby == Some(standby)
            }
            (_, volume) => volume.is_some_and(|volume| volume.phase == VolumePhase::Sealing),
        };
        status.move_step = status.move_step.filter(is_asked_for);
        let health = self.health.lock();
        let (generation, state) = match &status.data {
            Some(found) if found.state.is_copy() && health.unreadable.is_some() => {
                (found.generation, ReplicaState::Partial)
            }
            Some(found) => (found.generation, status.move_step.unwrap_or(found.state)),
            None if status.failure.is_some() => (volume?.generation, ReplicaState::Open),
            None if status.problem.is_some() || status.outcome.is_some() => {
                (0, ReplicaState::Partial)
            }
            None => return None,
        };
        // A copy can be promoted only if no container uses a volume with the same name.
        let in_the_way = match state.is_copy() {
            true => self.runtime.check_volume_idle(&slot.name),
            false => self.runtime.check_no_standalone_user(&slot.name),
        };
        let since = |at: Millis| Millis(now().0.saturating_sub(at.0));
        let hang = (disk == DiskActivity::Hung).then(|| "its disk hangs".to_owned());
        let kept_max_loss = status.kept_max_loss.filter(|_| state == ReplicaState::Complete);
        let problem = match &status.failure {
            _ if hang.is_some() => hang.clone(),
            // The managers start a volume empty only where there is no problem.
            Some(failure) => health.failing.contains(&slot.id).then(|| failure.clone()),
            None => in_the_way.err().map(|error| error.to_string()).or(status.problem.clone()),
        };
        let guarded =
            volume.filter(|volume| volume.loss_guard != LossGuard::Off && state.is_open());
        let enforced_loss = guarded
            .map(|volume| volume.policy().max_loss)
            .filter(|limit| self.runtime.pauses_writers_by(&slot.name, Millis(now().0 + limit.0)));
        Some(ReplicaReport {
            enforced_loss,
            writers: status.primary_writers,
            lineage: health.lineages.get(&slot.id).cloned().unwrap_or_default(),
            is_disk_full: health.full.contains(&slot.id),
            synced_at: status.data.as_ref().and_then(|found| found.copy_of),
            copy_age: status.synced_at.map(since),
            primary_silence: status.primary_heard_at.map(since),
            pause: status.last_sync.map(|round| round.pause),
            sync_bytes: status.last_sync.map_or(0, |round| round.bytes),
            problem: problem.or_else(|| health.unreadable.clone()).or(status.hanging_disk()),
            remark: remark(health.nested.get(&slot.id), &status, generation),
            outcome: status.outcome.clone(),
            failure: hang.or_else(|| status.failure.clone()),
            disk,
            kept_max_loss,
            is_resuming: kept_max_loss.is_some()
                && since(status.standby_since) < types::volume_policy::LEASE_PROMISE,
            scrub: state.is_copy().then(|| ScrubStatus {
                verified_age: status.verified_at.map(since),
                damaged_blocks: status.damaged_blocks,
            }),
            ..ReplicaReport::new(slot.id, slot.name.clone(), generation, state)
        })
    }
}

fn remark(nested: Option<&String>, status: &VolumeStatus, generation: u64) -> Option<String> {
    let warning = status.promotion_warning.as_ref().filter(|(of, _)| *of == generation);
    let all = [
        nested,
        warning.map(|(_, warning)| warning),
        status.remark.as_ref(),
        status.successor_error.as_ref(),
    ];
    let remarks: Vec<&str> = all.into_iter().flatten().map(String::as_str).collect();
    (!remarks.is_empty()).then(|| remarks.join("; "))
}
