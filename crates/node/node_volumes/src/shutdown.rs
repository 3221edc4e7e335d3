//! The handover of volumes before the host shuts down, and the last sync before the daemon stops.
//!
//! Tasks outlive the daemon, but nothing replicates their writes meanwhile. So tasks with
//! replicated volumes are paused first. The next daemon resumes them; if none comes, their lease
//! expires and the standby takes over with every write.

use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use interfaces::volumes::VolumeOrder;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use types::{LossGuard, NodeId, NodeVolumes, Volume, WriterState};

use crate::shared_state::SharedVolume;
use crate::{VolumeHost, now};

/// Shims of earlier releases cannot pause their container, and never report that they have.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Well within the 90 s that systemd gives a service to stop.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// A standby that is silent for longer is probably down, or is being shut down too.
const SILENCE_LIMIT: Millis = Millis::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(10);
/// If no move has begun by then, the standby cannot take the task or the leader is too old.
const MOVE_START_TIMEOUT: Duration = Duration::from_secs(3);
/// A new standby is ready a moment before the managers can tell that a failover loses nothing.
const GUARD_TIMEOUT: Duration = Duration::from_secs(3);
/// Without the standby's confirmation, a failover reports a loss although there is none.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns when no replicated volume is leaving this node, and the directories of those that have
/// left are retired. After a reboot they could no longer be compared, and would be retained.
pub(crate) async fn wait_for_handovers(
    me: NodeId,
    mut orders: watch::Receiver<Vec<VolumeOrder>>,
    mut report: watch::Receiver<Option<NodeVolumes>>,
) {
    let should_move = |VolumeOrder { volume, .. }: &VolumeOrder| {
        volume.primary == Some(me)
            && volume.is_leased()
            && volume.standby_is_complete
            && !volume.services.is_empty()
            && volume.target.is_none()
    };
    let _ = timeout(MOVE_START_TIMEOUT, orders.wait_for(|all| !all.iter().any(should_move))).await;

    // Each new order renews the report.
    loop {
        let latest = report.borrow_and_update().clone().unwrap_or_default();
        let is_leaving = |volume: &Volume| {
            let has_directory = latest
                .replica(volume.id)
                .is_some_and(|data| !data.state.is_copy() && data.problem.is_none());
            has_directory
                && volume.policy().is_replicated
                && (volume.primary != Some(me) || volume.target.is_some())
        };
        let is_busy = orders.borrow().iter().any(|order| is_leaving(&order.volume));
        if !is_busy || report.changed().await.is_err() {
            return;
        }
    }
}

pub(crate) async fn sync_before_stop(
    node: Arc<VolumeHost>,
    mut requests: mpsc::Receiver<oneshot::Sender<()>>,
) {
    let Some(_done) = requests.recv().await else { return };
    let mut slots: Vec<Arc<SharedVolume>> = node.volumes.lock().values().cloned().collect();
    wait(GUARD_TIMEOUT, || !slots.iter().any(|slot| node.awaits_loss_guard(slot))).await;

    slots.retain(|slot| node.can_sync(slot));
    for slot in &slots {
        node.runtime.hold_writers(&slot.name).await;
    }
    wait(PAUSE_TIMEOUT, || slots.iter().all(|slot| node.runtime.are_writers_held(&slot.name)))
        .await;
    // A sync that began in the same millisecond may have come before the pause.
    let paused_at = now();
    for slot in slots.iter().filter(|slot| node.runtime.are_writers_held(&slot.name)) {
        slot.status().writers.held_since = Some(paused_at);
    }
    sleep(Duration::from_millis(2)).await;
    slots.iter().for_each(|slot| slot.sync_now.send_replace(()));
    let is_synced = |slot: &SharedVolume| slot.status().synced_at.is_some_and(|at| at > paused_at);
    wait(SYNC_TIMEOUT, || slots.iter().all(|slot| is_synced(slot) || !node.can_sync(slot))).await;
    for slot in slots.iter().filter(|slot| !is_synced(slot)) {
        tracing::warn!(volume = slot.name, "stopping without a last sync to the standby");
    }

    slots.retain(|slot| is_synced(slot) && slot.status().writers.held_since.is_some());
    slots.iter().for_each(|slot| slot.renew_now.notify_one());
    let is_confirmed =
        |slot: &Arc<SharedVolume>| slot.status().writers.confirmed == WriterState::Held;
    wait(CONFIRMATION_TIMEOUT, || slots.iter().all(is_confirmed)).await;
}

async fn wait(limit: Duration, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + limit;
    while !is_done() && Instant::now() < deadline {
        sleep(POLL_PERIOD).await;
    }
}

impl VolumeHost {
    /// `true` if this node's volume has a standby, but the record doesn't bound its loss yet.
    fn awaits_loss_guard(&self, slot: &SharedVolume) -> bool {
        slot.orders.borrow().as_ref().is_some_and(|VolumeOrder { volume, .. }| {
            volume.primary == Some(self.id)
                && volume.is_leased()
                && volume.loss_guard != LossGuard::Enforced
        })
    }

    /// `true` if this node is the volume's primary, and its standby has a copy and is answering.
    fn can_sync(&self, slot: &SharedVolume) -> bool {
        let is_primary =
            slot.orders.borrow().as_ref().is_some_and(|order| self.is_replicating(&order.volume));
        let responded = self.standby_answers.borrow().get(&slot.id).map(|answer| answer.sent_at);
        let is_recent = |at: Millis| now().0 < at.0 + SILENCE_LIMIT.0;
        is_primary && responded.is_some_and(is_recent) && slot.status().failure.is_none()
    }
}
