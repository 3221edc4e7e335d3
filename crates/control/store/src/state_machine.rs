//! Implements openraft's state machine and snapshot builder on top of the apply thread.
//!
//! Each entry is applied once and in order, and a snapshot covers exactly what its metadata says.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{Stream, TryStreamExt};
use openraft::EntryPayload as Kind;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};

use crate::apply::Applier;
use crate::disk::is_full;
use crate::halt::Halt;
use crate::limits::{APPLY_BATCH_MAX, SNAPSHOT_RETRY};
use crate::machine::Machine;
use crate::raft_types::{Entry, LogId, SnapshotMeta, StoredMembership, Types};
use crate::snapshot::{SnapshotFile, SnapshotStore};

type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotFile>;

/// The adapter between openraft and the machine's thread.
pub(crate) struct StateMachine<M: Machine> {
    applier: Applier<M>,
    snapshots: SnapshotStore,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    halt: Halt,
    opening: Arc<AtomicBool>,
}

impl<M: Machine> StateMachine<M> {
    /// Restores the newest snapshot, when there is one.
    pub(crate) async fn open(
        applier: Applier<M>,
        snapshots: SnapshotStore,
        halt: Halt,
    ) -> io::Result<Self> {
        let found = snapshots.current();
        let mut machine = Self {
            applier,
            snapshots,
            last_applied: None,
            membership: StoredMembership::default(),
            halt,
            opening: Arc::new(AtomicBool::new(true)),
        };
        if let Some(snapshot) = found {
            machine.restore(&snapshot).await?;
        }
        Ok(machine)
    }

    /// While this is set, an entry that can't be applied halts the store but doesn't fail opening
    /// it. The node then keeps running its tasks, and reports the problem.
    pub(crate) fn opening(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.opening)
    }

    fn stopped(&self, reason: String) -> io::Result<()> {
        let error = self.halt.stop(reason);
        if self.opening.load(Ordering::Relaxed) { Ok(()) } else { Err(error) }
    }

    async fn restore(&mut self, snapshot: &SnapshotFile) -> io::Result<()> {
        let source = Box::new(self.snapshots.read(snapshot)?);
        let index = snapshot.meta.last_log_id.as_ref().map_or(0, |id| id.index);
        self.applier.restore(index, source).await.map_err(|reason| self.halt.stop(reason))?;
        self.last_applied = snapshot.meta.last_log_id;
        self.membership = snapshot.meta.last_membership.clone();
        Ok(())
    }
}

impl<M: Machine> RaftStateMachine<Types> for StateMachine<M> {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotJob<M>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut batches = entries.try_ready_chunks(APPLY_BATCH_MAX);
        while let Some(batch) = batches.try_next().await.map_err(|error| error.1)? {
            if let Some(reason) = self.halt.reason() {
                return self.stopped(reason.to_string());
            }
            let mut work = Vec::new();
            let mut responders = Vec::new();
            for (Entry { log_id, payload }, responder) in batch {
                let bytes = match payload {
                    Kind::Blank => None,
                    Kind::Normal(payload) => Some(payload.0),
                    Kind::Membership(membership) => {
                        self.membership = StoredMembership::new(Some(log_id), membership);
                        None
                    }
                };
                work.push((log_id.index, bytes));
                responders.push(responder);
                self.last_applied = Some(log_id);
            }
            let Some(last) = self.last_applied else { continue };
            let replies = match self.applier.apply(work, last).await {
                Ok(replies) => replies,
                Err(reason) => return self.stopped(reason),
            };
            for (responder, reply) in responders.into_iter().zip(replies) {
                if let Some(responder) = responder {
                    responder.send(reply);
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotJob<M> {
        let meta = SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        };
        SnapshotJob { view: self.applier.view(), meta, snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        let snapshot = SnapshotFile { meta: meta.clone(), ..snapshot };
        self.restore(&snapshot).await?;
        self.snapshots.install(&snapshot)?;
        tracing::info!(raft.index = ?meta.last_log_id.map(|id| id.index), "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let current = self.snapshots.current();
        Ok(current.map(|file| Snapshot { meta: file.meta.clone(), snapshot: file }))
    }
}

/// Writes one view as a snapshot, in the background.
pub(crate) struct SnapshotJob<M: Machine> {
    view: M::View,
    meta: SnapshotMeta,
    snapshots: SnapshotStore,
}

impl<M: Machine> RaftSnapshotBuilder<Types> for SnapshotJob<M> {
    type SnapshotData = SnapshotFile;

    /// A full disk delays the snapshot and fails nothing: the log is kept meanwhile.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        loop {
            let view = self.view.clone();
            let meta = self.meta.clone();
            let snapshots = self.snapshots.clone();
            let written = tokio::task::spawn_blocking(move || {
                let mut writer = snapshots.create("build", &meta)?;
                M::encode_snapshot(&view, &mut |bytes| writer.write(bytes))?;
                snapshots.install(&writer.finish()?)
            });
            match written.await.map_err(io::Error::other)? {
                Ok(file) => {
                    if file.meta == self.meta {
                        let index = file.meta.last_log_id.map(|id| id.index);
                        tracing::info!(raft.index = ?index, bytes = file.bytes, "snapshot written");
                    }
                    return Ok(Snapshot { meta: file.meta.clone(), snapshot: file });
                }
                Err(error) if is_full(&error) => {
                    tracing::warn!(%error, "no disk space for a snapshot");
                    tokio::time::sleep(SNAPSHOT_RETRY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
