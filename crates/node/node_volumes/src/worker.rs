//! The worker loop of one volume. It derives this node's role from the order and from what is on
//! disk, and performs that role until the order changes.
//!
//! Only one role runs at a time, and the next starts only after the previous one has stopped using
//! the disk. Data without an order is left alone, and so is data of a later generation than the
//! order's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use interfaces::volumes::VolumeOrder;
use interfaces::volumes::volume_data::{VolumeRole, decide_role};
use supervision::Restarts;
use tokio::sync::mpsc;
use types::{Volume, VolumeId, VolumePhase};

use crate::blocking_stream::aborted;
use crate::primary::SyncSource;
use crate::shared_state::{LocalVolumeData, SharedVolume};
use crate::standby::IncomingStream;
use crate::{TICK, VolumeHost, blocking, jobs};

/// Performs one role or job for a volume, for as long as the order asks for it.
#[derive(Clone)]
pub(crate) struct VolumeWorker {
    pub(crate) host: Arc<VolumeHost>,
    pub(crate) shared: Arc<SharedVolume>,
    /// The volume's record when the work began.
    pub(crate) volume: Arc<Volume>,
    /// Compares that record with a later one, and returns `true` if the work should continue.
    pub(crate) is_same_work: fn(&Volume, &Volume) -> bool,
}

/// Returns when the node has neither an order for the volume nor any of its data.
pub(crate) async fn run(
    node: Arc<VolumeHost>,
    slot: Arc<SharedVolume>,
    mut streams: mpsc::Receiver<IncomingStream>,
) -> VolumeId {
    let following = async {
        let mut restarts = Restarts::new("volume", &slot.name);
        while let Err(panic) = restarts.attempt(follow_orders(&node, &slot, &mut streams)).await {
            slot.status().problem = Some(panic.summary());
        }
    };
    let jobs = Restarts::new("volume-jobs", &slot.name).run(|| jobs::run(&node, &slot));

    tokio::select! {
        biased;
        () = following => {}
        () = jobs => {}
    }
    slot.id
}

async fn follow_orders(
    host: &Arc<VolumeHost>,
    shared: &Arc<SharedVolume>,
    streams: &mut mpsc::Receiver<IncomingStream>,
) {
    let mut orders = shared.orders.clone();
    let source = SyncSource::default();
    while orders.has_changed().is_ok() {
        let order = orders.borrow_and_update().clone();
        let Some(VolumeOrder { volume, .. }) = order else {
            source.release().await;
            if observe(host, shared).await.is_ok_and(|found| found.is_none()) {
                let runtime = host.runtime.clone();
                let id = shared.id.to_string();
                let _ = blocking(move || runtime.volumes().remove_tombstone(&id)).await;
                return;
            }
            let _ = tokio::time::timeout(2 * TICK, orders.changed()).await;
            continue;
        };
        let host = Arc::clone(host);
        let shared = Arc::clone(shared);
        let worker =
            VolumeWorker { host, shared, volume: Arc::new(volume), is_same_work: has_same_roles };
        if let Err(error) = worker.perform(&source, streams).await {
            worker.report_and_back_off(&error).await;
        }
        if worker.check_current().is_err() {
            let mut status = worker.shared.status();
            status.problem = None;
            status.remark = None;
            status.move_step = None;
        }
    }
}

async fn observe(
    node: &Arc<VolumeHost>,
    slot: &Arc<SharedVolume>,
) -> io::Result<Option<LocalVolumeData>> {
    let node = Arc::clone(node);
    let own = Arc::clone(slot);
    let found = blocking(move || node.find_data(own.id, &own.name)).await?;
    slot.status().observe(found.clone());
    Ok(found)
}

pub(crate) fn next_backoff_ticks(last: u32) -> u32 {
    (3 * last).clamp(5, 1_000)
}

pub(crate) fn has_same_roles(a: &Volume, b: &Volume) -> bool {
    let roles = |volume: &Volume| {
        let phases =
            [VolumePhase::Opening, VolumePhase::Replacing].map(|item| item == volume.phase);
        (volume.generation, volume.primary, volume.standby, phases)
    };
    roles(a) == roles(b)
}

impl VolumeWorker {
    async fn perform(
        &self,
        source: &SyncSource,
        streams: &mut mpsc::Receiver<IncomingStream>,
    ) -> io::Result<()> {
        let found = observe(&self.host, &self.shared).await?;
        self.host.publish();
        match decide_role(self.host.id, &self.volume, found.as_ref().map(LocalVolumeData::stored)) {
            VolumeRole::Wait => self.sleep(2 * TICK).await,
            VolumeRole::Promote => {
                self.promote().await?;
                // An open volume that is not listed would count as missing.
                self.blocking(|worker| worker.host.publish_all()).await?;
            }
            VolumeRole::Primary => self.run_primary(source).await?,
            VolumeRole::RetireDirectory => {
                let source = source.clone();
                self.blocking(move |worker| worker.retire_directory(&source)).await?;
                // A host that is shutting down may not get to its next periodic report.
                self.blocking(|worker| worker.host.publish_all()).await?;
            }
            VolumeRole::Standby => {
                let _ = tokio::join!(
                    self.unless_superseded(self.watch_disk()),
                    self.run_standby(streams)
                );
            }
            VolumeRole::DropCopy => self.drop_copy().await?,
        }
        let mut status = self.shared.status();
        status.problem = None;
        status.remark = None;
        Ok(())
    }

    /// Fails once the order no longer asks for this work.
    pub(crate) fn check_current(&self) -> io::Result<()> {
        let orders = &self.shared.orders;
        let goes_on = orders.has_changed().is_ok() && self.is_current(orders.borrow().as_ref());
        if goes_on { Ok(()) } else { Err(aborted("the volume's assignment changed")) }
    }

    /// Waits until the order no longer asks for this work.
    pub(crate) async fn superseded(&self) {
        let _ = self.shared.orders.clone().wait_for(|order| !self.is_current(order.as_ref())).await;
    }

    fn is_current(&self, order: Option<&VolumeOrder>) -> bool {
        order.is_some_and(|order| (self.is_same_work)(&self.volume, &order.volume))
    }

    /// Sleeps, but returns early if the work is superseded.
    pub(crate) async fn sleep(&self, time: Duration) {
        let _ = tokio::time::timeout(time, self.superseded()).await;
    }

    /// Cancels `work` if this work is superseded. It must not be used for anything that touches the
    /// disk, because blocking calls would keep running.
    pub(crate) async fn unless_superseded<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> io::Result<T> {
        tokio::select! {
            biased;
            () = self.superseded() => Err(aborted("the volume's assignment changed")),
            done = work => Ok(done),
        }
    }

    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let worker = self.clone();
        blocking(move || work(&worker)).await
    }

    /// Reports an error according to how long it is likely to last, and waits before the next
    /// attempt.
    pub(crate) async fn report_and_back_off(&self, error: &io::Error) {
        let message = Some(error.to_string());
        let volume = &self.shared.name;
        let (before, ticks) = match error.kind() {
            io::ErrorKind::ConnectionAborted => (message.clone(), 1),
            io::ErrorKind::ResourceBusy | io::ErrorKind::WouldBlock => {
                (self.shared.status().remark.replace(error.to_string()), 1)
            }
            io::ErrorKind::Unsupported => {
                (self.shared.status().problem.replace(error.to_string()), 60)
            }
            // The containers were frozen for ten seconds. That may recur, so back off steeply.
            io::ErrorKind::TimedOut => {
                let mut status = self.shared.status();
                status.backoff_ticks = next_backoff_ticks(status.backoff_ticks);
                (status.problem.replace(error.to_string()), status.backoff_ticks)
            }
            _ => (self.shared.status().problem.replace(error.to_string()), 5),
        };
        if before == message {
            tracing::debug!(volume, %error, "retrying a volume operation");
        } else {
            tracing::warn!(volume, %error, "a volume operation is blocked");
        }
        self.host.publish();
        // A new phase ends the delay, because the tasks may be down during a move.
        let mut orders = self.shared.orders.clone();
        let phase = |order: &Option<VolumeOrder>| order.as_ref().map(|order| order.volume.phase);
        let known = phase(&orders.borrow());
        if known == Some(VolumePhase::Sealing) && ticks == 1 {
            return self.sleep(TICK / 10).await;
        }
        let changed = async { orders.wait_for(|order| phase(order) != known).await.is_ok() };
        let _ = self.unless_superseded(tokio::time::timeout(ticks * TICK, changed)).await;
    }
}
