//! The state of one volume on this node, which its worker, its streams and the report share.
//!
//! The standby reads the order and renews its lease promise under one lock. So once the worker has
//! decided to promote the copy, no further promise can reach the old primary.

use std::io;
use std::sync::{Arc, Weak};

use base::{Millis, Timestamp};
use interfaces::volumes::volume_data::{self, DataVersion, StoredData};
use interfaces::volumes::{LeasePromise, VolumeOrder};
use parking_lot::{Mutex, MutexGuard};
use replication::frame::SyncHeader;
use replication::{CopyChecksums, SyncStats};
use tokio::sync::{Notify, mpsc, watch};
use types::lineage::Lineage;
use types::{JobOutcome, NodeId, ReplicaState, Volume, VolumeId, WriterState};

use crate::blocking_stream::aborted;
use crate::group_sync::GroupMember;
use crate::now;
use crate::standby::IncomingStream;
use crate::writer_state::WriterHistory;

pub(crate) struct SharedVolume {
    pub(crate) id: VolumeId,
    pub(crate) name: String,
    pub(crate) orders: watch::Receiver<Option<VolumeOrder>>,
    /// Passes incoming sync streams to the worker.
    pub(crate) streams: mpsc::Sender<IncomingStream>,
    /// A change closes the current sync stream, because its peer is gone or has opened a new one.
    pub(crate) close_stream: watch::Sender<()>,
    /// A change asks the primary for a sync right away.
    pub(crate) sync_now: watch::Sender<()>,
    /// Asks the primary to send its next lease request right away.
    pub(crate) renew_now: Notify,
    /// Held during a sync, and while the directory or its record is being replaced.
    pub(crate) directory_lock: Mutex<()>,
    /// On the primary: the volume's part in its group's syncs.
    pub(crate) member: Mutex<Weak<GroupMember>>,
    /// On the standby: what is known about the copy while it is closed.
    pub(crate) checksums: Mutex<CopyChecksums>,
    /// On the standby: held while that file changes.
    pub(crate) loss_record: Arc<tokio::sync::Mutex<crate::loss_record::LossRecord>>,
    status: Mutex<VolumeStatus>,
}

/// The directory or the copy that this node has on disk.
#[derive(Clone, Debug)]
pub(crate) struct LocalVolumeData {
    pub(crate) name: String,
    pub(crate) generation: u64,
    /// `Open` for a directory.
    pub(crate) state: ReplicaState,
    /// The moment that a complete copy shows.
    pub(crate) copy_of: Option<Timestamp>,
}

/// Its times are by the monotonic clock.
pub(crate) struct VolumeStatus {
    pub(crate) data: Option<LocalVolumeData>,
    pub(crate) promise: LeasePromise,
    /// The moment that the last complete sync captured.
    pub(crate) synced_at: Option<Millis>,
    pub(crate) primary_heard_at: Option<Millis>,
    /// On the standby: the state in the primary's last lease request.
    pub(crate) primary_writers: WriterState,
    /// The time of that request. Unlike `primary_heard_at`, syncs don't count.
    pub(crate) lease_requested_at: Option<Millis>,
    pub(crate) has_sync_stream: bool,
    /// When a sync stream last read or wrote anything.
    pub(crate) stream_progress_at: Millis,
    /// On the standby: a test write is under way, and for how long its disk has stalled.
    pub(crate) is_probing: bool,
    pub(crate) stall: std::time::Duration,
    /// On the primary: the result of its test writes.
    pub(crate) disk: types::DiskActivity,
    /// When this daemon last took on the standby's role.
    pub(crate) standby_since: Millis,
    /// The `shoal.max-loss` that an earlier daemon has recorded for this copy.
    pub(crate) kept_max_loss: Option<Millis>,
    pub(crate) writers: WriterHistory,
    pub(crate) last_sync: Option<SyncStats>,
    /// The last delay after a pause that was too long. A complete sync resets it.
    pub(crate) backoff_ticks: u32,
    /// The step that a move has reached. It counts only while the order asks for it.
    pub(crate) move_step: Option<ReplicaState>,
    pub(crate) problem: Option<String>,
    pub(crate) remark: Option<String>,
    pub(crate) successor_error: Option<String>,
    pub(crate) outcome: Option<JobOutcome>,
    /// Why the primary's directory cannot be used. It neither syncs nor asks the standby meanwhile.
    pub(crate) failure: Option<String>,
    /// The last time that reading the primary's files failed with an I/O error.
    pub(crate) read_failed_at: Option<Millis>,
    /// When the standby's whole copy was last read back and found to match the primary.
    pub(crate) verified_at: Option<Millis>,
    pub(crate) damaged_blocks: u64,
    /// The generation whose copy turned out to be damaged only at its promotion, and a warning.
    pub(crate) promotion_warning: Option<(u64, String)>,
}

impl VolumeStatus {
    /// Records what is on the disk. The age of the last sync says nothing about another copy, such
    /// as an old one that has reappeared with its disk.
    pub(crate) fn observe(&mut self, found: Option<LocalVolumeData>) {
        let moment =
            |found: &Option<LocalVolumeData>| found.as_ref().and_then(|found| found.copy_of);
        if moment(&self.data) != moment(&found) {
            self.synced_at = None;
            self.verified_at = None;
            self.kept_max_loss = None;
            self.primary_writers = WriterState::Active;
        }
        self.data = found;
    }
}

impl LocalVolumeData {
    pub(crate) fn new(name: &str, generation: u64, state: ReplicaState) -> Self {
        Self { name: name.to_owned(), generation, state, copy_of: None }
    }

    pub(crate) fn stored(&self) -> StoredData {
        StoredData { generation: self.generation, state: self.state }
    }

    pub(crate) fn copy(name: &str, head: &SyncHeader) -> Self {
        let copy_of = (head.round > 0).then_some(Timestamp(head.moment_ms));
        let state = copy_of.map_or(ReplicaState::Partial, |_| ReplicaState::Complete);
        Self { copy_of, ..Self::new(name, head.generation, state) }
    }
}

pub(crate) fn version_of(head: &SyncHeader) -> DataVersion {
    DataVersion { tenure: head.tenure(), lineage: Lineage::from_bytes(&head.lineage) }
}

impl SharedVolume {
    pub(crate) fn new(
        id: VolumeId,
        name: String,
        data: Option<LocalVolumeData>,
        orders: watch::Receiver<Option<VolumeOrder>>,
    ) -> (Arc<Self>, mpsc::Receiver<IncomingStream>) {
        let status = Mutex::new(VolumeStatus {
            data,
            promise: LeasePromise::new(now()),
            synced_at: None,
            primary_heard_at: None,
            primary_writers: WriterState::Active,
            lease_requested_at: None,
            has_sync_stream: false,
            stream_progress_at: Millis::ZERO,
            is_probing: false,
            stall: std::time::Duration::ZERO,
            disk: types::DiskActivity::Working,
            standby_since: now(),
            kept_max_loss: None,
            writers: WriterHistory::default(),
            last_sync: None,
            backoff_ticks: 0,
            move_step: None,
            problem: None,
            remark: None,
            successor_error: None,
            outcome: None,
            failure: None,
            read_failed_at: None,
            verified_at: None,
            damaged_blocks: 0,
            promotion_warning: None,
        });
        let (streams, arrived) = mpsc::channel(1);
        let slot = Self {
            id,
            name,
            orders,
            streams,
            close_stream: watch::Sender::default(),
            sync_now: watch::Sender::default(),
            renew_now: Notify::new(),
            directory_lock: Mutex::default(),
            member: Mutex::default(),
            checksums: Mutex::default(),
            loss_record: Arc::default(),
            status,
        };
        (Arc::new(slot), arrived)
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, VolumeStatus> {
        self.status.lock()
    }

    /// The volume's record in the current order.
    pub(crate) fn record(&self) -> Option<Volume> {
        self.orders.borrow().as_ref().map(|order| order.volume.clone())
    }

    pub(crate) fn set_local_data(&self, generation: u64, state: ReplicaState) {
        self.status().data = Some(LocalVolumeData::new(&self.name, generation, state));
    }

    /// Promises the primary not to promote the copy before its lease has expired. Fails if this
    /// node is no longer the standby of that primary and generation.
    pub(crate) fn renew_promise(
        &self,
        me: NodeId,
        primary: NodeId,
        generation: u64,
    ) -> io::Result<()> {
        let mut status = self.status();
        let found = status.data.as_ref().map(LocalVolumeData::stored);
        let is_standby = self.orders.borrow().as_ref().is_some_and(|order| {
            volume_data::is_standby_of(me, &order.volume, found, primary, generation)
        });
        if !is_standby || !status.promise.renew(now()) {
            return Err(aborted("this node is not the standby for that generation"));
        }
        status.primary_heard_at = Some(now());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_copy_does_not_inherit_the_age_of_the_last_sync() {
        let copy = |moment_ms| {
            Some(LocalVolumeData::copy(
                "data",
                &SyncHeader { round: 1, moment_ms, ..SyncHeader::default() },
            ))
        };
        let (slot, _) =
            SharedVolume::new(VolumeId::MAX, "data".into(), copy(9), watch::channel(None).1);
        let mut status = slot.status();
        status.synced_at = Some(Millis(5));
        status.observe(copy(9));
        assert_eq!(status.synced_at, Some(Millis(5)));
        status.observe(copy(2));
        assert_eq!(status.synced_at, None);
    }
}
