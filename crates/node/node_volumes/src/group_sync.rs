//! Syncs all volumes of a task together, on the primary.
//!
//! Each volume has its own loop and its own stream. Whichever loop finds a sync due runs it for the
//! whole group and publishes the result to the others, so the group syncs at its shortest period.
//! While a member that the standby already has cannot sync, no member does: their copies would
//! otherwise show different moments just when a failover needs them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use interfaces::volumes::volume_data::{Participation, SyncReadiness, decide_participation};
use replication::frame::SyncHeader;
use replication::{
    DirectoryWriters, GroupSyncError, NoWriters, ReplicationSender, SyncStats, WrittenRanges,
    sync_together,
};
use runtime::VolumeWriters;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::Instant;
use types::{NodeId, Volume, VolumePhase};

use crate::blocking_stream::{BlockingStream, CancellableWriters, aborted};
use crate::primary::{SyncSource, is_catching_up, sync_remark};
use crate::worker::VolumeWorker;
use crate::{TICK, blocking, now};

/// A volume whose primary is this node. It exists for as long as one worker's role does.
pub(crate) struct GroupMember {
    pub(crate) worker: VolumeWorker,
    standby: NodeId,
    pub(crate) source: SyncSource,
    /// Held while the stream is in use. A group's locks are taken in the order of their IDs.
    pub(crate) stream: Arc<Mutex<StreamState>>,
    pub(crate) results: watch::Sender<Option<SyncResult>>,
}

#[derive(Default)]
pub(crate) struct StreamState {
    /// A stream that has been greeted.
    pub(crate) link: Option<BlockingStream>,
    /// Identifies the volume that the greeting named.
    created_at_ms: u64,
    has_synced: bool,
    /// Its first sync failed, so it syncs alone until one succeeds.
    syncs_alone: bool,
}

/// The result of a sync, for one member.
#[derive(Clone)]
pub(crate) struct SyncResult {
    /// The member's record when the sync began.
    pub(crate) volume: Volume,
    pub(crate) began: Instant,
    pub(crate) duration: Duration,
    /// `None` without a directory, and if the sync could only read ahead.
    pub(crate) stats: Result<Option<SyncStats>, Arc<io::Error>>,
}

/// A member during one sync.
struct SyncParticipant {
    member: Arc<GroupMember>,
    volume: Volume,
    stream: OwnedMutexGuard<StreamState>,
    /// For a new stream.
    greeting: Option<SyncHeader>,
}

/// Containers that cannot be frozen: one pass reads ahead while they run, and ends the sync.
struct Unfrozen(bool);

impl GroupMember {
    /// Makes the volume available to the other members of its group, until the result is dropped.
    pub(crate) fn join(worker: &VolumeWorker, standby: NodeId, source: &SyncSource) -> Arc<Self> {
        let member = Arc::new(Self {
            worker: worker.clone(),
            standby,
            source: source.clone(),
            stream: Arc::default(),
            results: watch::Sender::default(),
        });
        *worker.shared.member.lock() = Arc::downgrade(&member);
        member
    }

    pub(crate) fn volume(&self) -> io::Result<Volume> {
        self.worker.check_current()?;
        let order = self.worker.shared.orders.borrow();
        order
            .as_ref()
            .map(|order| order.volume.clone())
            .ok_or_else(|| aborted("it is no longer assigned to this node"))
    }

    /// Syncs the group and publishes the result, unless `is_done` finds that another member has
    /// done so in the meantime.
    pub(crate) async fn sync(self: &Arc<Self>, is_done: impl Fn() -> bool) -> io::Result<()> {
        let mut streams = Vec::new();
        for member in self.gather().await? {
            let stream =
                self.worker.unless_superseded(Arc::clone(&member.stream).lock_owned()).await?;
            streams.push((member, stream));
        }
        if is_done() {
            return Ok(());
        }
        let began = Instant::now();
        let is_own = |member: &Arc<Self>| Arc::ptr_eq(member, self);
        let is_alone = streams.iter().any(|(member, stream)| is_own(member) && stream.syncs_alone);
        streams.retain(|(member, stream)| is_own(member) || !(is_alone || stream.syncs_alone));
        let mut parts = Vec::new();
        for (member, stream) in streams {
            let mut part =
                SyncParticipant { volume: member.volume()?, member, stream, greeting: None };
            let (readiness, error) = match part.prepare().await {
                Ok(readiness) => (readiness, None),
                Err(error) => {
                    (SyncReadiness::Failed { is_essential: part.is_essential() }, Some(error))
                }
            };

            match (decide_participation(readiness), error) {
                (Participation::Join, _) => parts.push(part),
                // The other members' own loops decide whether they can sync without this volume.
                (_, Some(error)) if is_own(&part.member) => return Err(error),
                (_, None) if is_own(&part.member) => {
                    part.publish(began, Ok(None));
                    return Ok(());
                }
                (Participation::Skip, _) => {}
                (Participation::Block, error) => {
                    let reason = error.unwrap_or_else(|| aborted("its directory is missing"));
                    return Err(waits_for(&part.volume.name, reason));
                }
            }
        }

        blocking(move || {
            let result = send(&mut parts);
            publish(&mut parts, began, result);
            Ok(())
        })
        .await
    }

    /// Returns the members that have the same standby, in the order of their IDs.
    async fn gather(self: &Arc<Self>) -> io::Result<Vec<Arc<Self>>> {
        // The members' workers start at almost the same time.
        let deadline = Instant::now() + TICK;
        loop {
            let (members, absent) = self.find_members();
            if absent.is_empty() || Instant::now() > deadline {
                return match absent.iter().find(|volume| volume.standby_is_complete) {
                    Some(volume) => Err(waits_for(&volume.name, "it is not being synced")),
                    None => Ok(members),
                };
            }
            self.worker.unless_superseded(tokio::time::sleep(TICK / 50)).await?;
        }
    }

    /// Also returns the records of the members that have not joined.
    fn find_members(self: &Arc<Self>) -> (Vec<Arc<Self>>, Vec<Volume>) {
        let VolumeWorker { host, shared, .. } = &self.worker;
        let group = shared.orders.borrow().as_ref().map(|order| order.group.clone());
        let group = group.unwrap_or_default();
        let mut members = Vec::new();
        let mut absent = Vec::new();
        for other in host.volumes.lock().values() {
            if other.id == shared.id {
                members.push(Arc::clone(self));
            } else if group.contains(&other.id) {
                let volume = other.orders.borrow().as_ref().map(|order| order.volume.clone());
                let places = (Some(host.id), Some(self.standby));
                let Some(volume) = volume.filter(|item| (item.primary, item.standby) == places)
                else {
                    continue;
                };
                let member = other.member.lock().upgrade();
                match member.filter(|member| member.worker.check_current().is_ok()) {
                    Some(member) => members.push(member),
                    None => absent.push(volume),
                }
            }
        }
        (members, absent)
    }
}

impl SyncParticipant {
    /// `true` if the standby may have a whole copy of it.
    fn is_essential(&self) -> bool {
        let has_failed = self.member.worker.shared.status().failure.is_some();
        self.volume.standby_is_complete
            || self.stream.has_synced
            || has_failed && self.volume.expects_data()
    }

    /// Checks the directory, and opens a stream if there is none.
    async fn prepare(&mut self) -> io::Result<SyncReadiness> {
        let worker = &self.member.worker;
        // A volume without data moves as an empty one, unless that data was lost.
        if (self.volume.target.is_some() || self.volume.phase == VolumePhase::Sealing)
            && !lacks_data(worker, &self.volume).await?
        {
            worker.create_directory().await?;
        }
        let local = worker
            .blocking(|worker| worker.mark_directory().and_then(|()| worker.own_directory()))
            .await?;
        if let Some(failure) = worker.shared.status().failure.clone() {
            return Err(aborted(failure));
        }
        let Some(local) = local else {
            let is_missing = lacks_data(worker, &self.volume).await?;
            return Ok(if is_missing { SyncReadiness::Missing } else { SyncReadiness::Unused });
        };
        // The report names such a container for just as long as it is there.
        worker.host.runtime.check_no_standalone_user(&self.volume.name).map_err(aborted)?;
        if self.stream.link.is_none() || self.stream.created_at_ms != local.created_at_ms {
            self.stream.link = None;
            self.greeting = Some(worker.greeting(local));
        }
        Ok(SyncReadiness::Ready)
    }

    fn greet(&mut self, sender: &mut ReplicationSender) -> io::Result<()> {
        let Some(head) = self.greeting.take() else { return Ok(()) };
        let worker = &self.member.worker;
        let mut link =
            BlockingStream::open(worker, self.member.standby, &worker.shared.close_stream)?;
        self.stream.created_at_ms = head.created_at_ms;
        sender.standby = Some(self.member.standby);
        sender.greet(&mut link, head)?;
        self.stream.link = Some(link);
        Ok(())
    }

    /// The last sync of a move counts only if no container ran during it.
    fn check_sealed(&self) -> io::Result<()> {
        match self.volume.phase {
            VolumePhase::Sealing => {
                self.member.worker.host.runtime.check_volume_idle(&self.volume.name)
            }
            _ => Ok(()),
        }
    }

    fn record(&mut self, sender: &ReplicationSender, writers: &VolumeWriters, stats: SyncStats) {
        let slot = &self.member.worker.shared;
        let SyncStats { pause, freeze_time, listed, bytes, .. } = stats;
        tracing::debug!(
            volume = slot.name,
            pause_ms = pause.0,
            freeze_ms = freeze_time.0,
            listed,
            bytes,
            "sync confirmed"
        );
        let remark = sync_remark(sender, writers, &stats);
        let mut status = slot.status();
        let has_fault =
            sender.scanner.missed_write().is_some() || sender.scanner.damaged_file().is_some();
        if has_fault && status.remark != remark {
            tracing::error!(volume = slot.name, "{}", remark.as_deref().unwrap_or_default());
        }
        status.synced_at = Some(stats.frozen_at);
        status.last_sync = Some(stats);
        status.problem = None;
        status.remark = remark;
        status.backoff_ticks = 0;
        status.read_failed_at = None;
        drop(status);

        // The tasks' deadline has to follow at once. If the standby failed before its next
        // response, they would be paused for a copy that the managers don't yet consider late.
        let roles = (self.volume.standby, self.volume.generation);
        self.member.worker.host.standby_answers.send_if_modified(|all| {
            let ack = all.get_mut(&slot.id).filter(|it| (Some(it.standby), it.generation) == roles);
            ack.map(|ack| ack.synced = Some(stats.frozen_at)).is_some()
        });

        self.stream.has_synced = true;
        if std::mem::take(&mut self.stream.syncs_alone) {
            slot.sync_now.send_replace(());
        }
    }

    fn publish(&self, began: Instant, stats: io::Result<Option<SyncStats>>) {
        let synced = SyncResult {
            volume: self.volume.clone(),
            began,
            duration: began.elapsed(),
            stats: stats.map_err(Arc::new),
        };
        self.member.results.send_replace(Some(synced));
    }
}

/// For a volume without a directory: `true` if it had data, and no user has removed that.
async fn lacks_data(worker: &VolumeWorker, volume: &Volume) -> io::Result<bool> {
    let is_removed = |worker: &VolumeWorker| {
        Ok(worker.host.runtime.volumes().tombstones().contains(&worker.shared.id))
    };
    Ok(volume.expects_data() && !worker.blocking(is_removed).await?)
}

/// Returns one result for each part, or none if the sync could only read ahead. Blocks.
fn send(parts: &mut [SyncParticipant]) -> Result<Vec<SyncStats>, GroupSyncError> {
    let members: Vec<Arc<GroupMember>> =
        parts.iter().map(|part| Arc::clone(&part.member)).collect();
    let mut sources: Vec<_> = members.iter().map(|member| member.source.lock()).collect();
    let mut senders = Vec::new();
    let mut writers = Vec::new();
    for (at, (part, source)) in parts.iter_mut().zip(&mut sources).enumerate() {
        let runtime = &part.member.worker.host.runtime;
        let name = &part.volume.name;
        let (sender, own_writers) = source.get_or_insert_with(|| {
            (ReplicationSender::new(runtime.volumes().path(name)), runtime.volume_writers(name))
        });
        part.greet(sender).map_err(|error| GroupSyncError { member: Some(at), error })?;
        senders.push(sender);
        writers.push(own_writers);
    }
    let _dirs: Vec<_> =
        members.iter().map(|member| member.worker.shared.directory_lock.lock()).collect();
    let cannot_freeze = parts.iter().any(|part| is_catching_up(&part.volume))
        && writers.iter().any(|writers| writers.check_shims().is_err());
    if cannot_freeze {
        return match sync_members(parts, &mut senders, &mut Unfrozen(false)) {
            Err(failure) if failure.error.kind() != io::ErrorKind::ResourceBusy => Err(failure),
            _ => Ok(Vec::new()),
        };
    }
    parts.iter().try_for_each(SyncParticipant::check_sealed)?;
    let mut together =
        VolumeWriters::together(writers.iter_mut().map(|item| &mut **item).collect());
    let stats = sync_members(parts, &mut senders, &mut together)?;
    drop(together);
    for (at, part) in parts.iter_mut().enumerate() {
        part.record(senders[at], writers[at], stats[at]);
    }
    parts.iter().try_for_each(SyncParticipant::check_sealed)?;
    Ok(stats)
}

fn sync_members(
    parts: &mut [SyncParticipant],
    senders: &mut [&mut ReplicationSender],
    writers: &mut dyn DirectoryWriters,
) -> Result<Vec<SyncStats>, GroupSyncError> {
    fn on_duty<T>(
        workers: &[VolumeWorker],
        writers: &mut dyn DirectoryWriters,
        work: impl FnOnce(&mut dyn DirectoryWriters) -> T,
    ) -> T {
        match workers.split_first() {
            Some((first, rest)) => on_duty(rest, &mut CancellableWriters(first, writers), work),
            None => work(writers),
        }
    }
    let workers: Vec<VolumeWorker> = parts.iter().map(|part| part.member.worker.clone()).collect();
    let links = parts.iter_mut().map(|part| part.stream.link.as_mut());
    let mut links = links
        .collect::<Option<Vec<_>>>()
        .ok_or_else(|| aborted("it has no connection to its standby"))?;
    on_duty(&workers, writers, |writers| sync_together(senders, &mut links, writers))
}

fn publish(
    parts: &mut [SyncParticipant],
    began: Instant,
    result: Result<Vec<SyncStats>, GroupSyncError>,
) {
    let GroupSyncError { member, error } = match result {
        Ok(stats) => {
            for (at, part) in parts.iter().enumerate() {
                part.publish(began, Ok(stats.get(at).copied()));
            }
            return;
        }
        Err(failure) => failure,
    };
    let mut kind = error.kind();
    let mut cause = error.to_string();
    if kind != io::ErrorKind::ResourceBusy {
        parts.iter_mut().for_each(|part| part.stream.link = None);
        let is_group = parts.len() > 1;
        if let Some(culprit) = member.map(|at| &mut parts[at]) {
            culprit.member.worker.note_read_error(&error);
            cause = waits_for(&culprit.volume.name, cause).to_string();
            if is_group && !culprit.is_essential() {
                culprit.stream.syncs_alone = true;
                // The others can try again at once.
                kind = io::ErrorKind::ConnectionAborted;
            }
        }
    }
    for (at, part) in parts.iter().enumerate() {
        let own = match member {
            Some(culprit) if culprit == at => io::Error::new(error.kind(), error.to_string()),
            _ => io::Error::new(kind, cause.clone()),
        };
        part.publish(began, Err(own));
    }
}

fn waits_for(name: &str, reason: impl std::fmt::Display) -> io::Error {
    let message = format!("waiting for volume {name}, which is synced together with it: {reason}");
    io::Error::new(io::ErrorKind::ResourceBusy, message)
}

impl VolumeWorker {
    /// Errors of a stream never have an error number, so the standby's disk is not blamed on this
    /// node.
    pub(crate) fn note_read_error(&self, error: &io::Error) {
        if replication::is_disk_error(error) {
            self.shared.status().read_failed_at = Some(now());
        }
    }
}

impl DirectoryWriters for Unfrozen {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        if self.0 { Err(io::ErrorKind::ResourceBusy.into()) } else { NoWriters.freeze() }
    }

    fn changes_of(&mut self, member: usize) -> io::Result<WrittenRanges> {
        NoWriters.changes_of(member)
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        self.0 = true;
        false
    }
}
