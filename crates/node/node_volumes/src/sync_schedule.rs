//! Decides when the primary syncs a volume, and has the standby verify its copy in between.
//!
//! A move is reported as caught up only after the target has read the whole copy back. It is
//! reported as sealed only after a sync that began when the order asked for it and during which no
//! container ran, and after the target has read that back too and has built the directory.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use interfaces::volumes::VolumeOrder;
use replication::{ReplicationSender, VerifyOutcome};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use types::{NodeId, ReplicaState, Volume, VolumePhase};

use crate::TICK;
use crate::blocking_stream::{BlockingStream, aborted};
use crate::group_sync::{GroupMember, SyncResult};
use crate::primary::{SyncSource, is_catching_up};
use crate::sync_period::{CheckTimer, SyncActivity, decide_period, longest_period};
use crate::worker::VolumeWorker;

struct SyncSchedule {
    member: Arc<GroupMember>,
    standby: NodeId,
    orders: watch::Receiver<Option<VolumeOrder>>,
    results: watch::Receiver<Option<SyncResult>>,
    sync_now: watch::Receiver<()>,
    /// A sync that began before this does not satisfy the last request for one.
    not_before: Instant,
    /// The start of the last sync that found changes.
    changed_at: Instant,
    checks: CheckTimer,
    /// The earliest time for the next batch of a copy that hasn't been verified yet.
    next_batch_at: Instant,
    /// `None` until it has been set on the sender, which outlives the worker.
    is_proving: Option<bool>,
    /// Consecutive syncs of a move that took longer than a second.
    slow_syncs: u32,
    /// The target of a move needs more than one period to read its copy back.
    is_proof_slow: bool,
}

impl VolumeWorker {
    /// Returns when the role has ended.
    pub(crate) async fn send_syncs(&self, standby: NodeId, source: &SyncSource) {
        if matches!(self.volume.phase, VolumePhase::Opening | VolumePhase::Replacing) {
            return self.superseded().await;
        }
        let member = GroupMember::join(self, standby, source);
        let mut schedule = SyncSchedule {
            standby,
            orders: self.shared.orders.clone(),
            results: member.results.subscribe(),
            sync_now: self.shared.sync_now.subscribe(),
            not_before: Instant::now(),
            changed_at: Instant::now(),
            checks: CheckTimer::due_at(Instant::now()),
            next_batch_at: Instant::now(),
            is_proving: None,
            slow_syncs: 0,
            is_proof_slow: false,
            member,
        };
        while self.check_current().is_ok() {
            self.wait_while_unleased().await;
            if let Err(error) = schedule.sync_and_wait().await {
                tokio::select! {
                    biased;
                    () = self.report_and_back_off(&error) => {}
                    _ = schedule.sync_now.changed() => schedule.not_before = Instant::now(),
                }
            }
        }
        // Another member may still be reading this volume.
        schedule.member.stream.lock().await.link = None;
    }
}

impl SyncSchedule {
    /// Runs one sync, and waits until the next is due.
    async fn sync_and_wait(&mut self) -> io::Result<()> {
        let SyncResult { volume, began, duration, stats } = self.sync().await?;
        let stats = stats.map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        if stats.is_some_and(|stats| stats.has_changes) {
            self.changed_at = began;
        }
        let longest = stats.map_or(TICK, |stats| longest_period(&volume, &stats));

        let (step, next) = if volume.phase == VolumePhase::Sealing && stats.is_some() {
            self.seal(&volume).await?
        } else if is_catching_up(&volume) {
            self.catch_up(&volume, began, stats.map(|_| longest)).await?
        } else {
            self.slow_syncs = 0;
            self.is_proof_slow = false;
            self.report(None);
            let frozen = stats.unwrap_or_default().total_pause.as_duration();
            let activity = SyncActivity { frozen, duration, idle: began - self.changed_at };
            let next = began + decide_period(longest, activity);
            let needs_repair = stats.is_some() && self.scrub(&volume, longest, next).await?;
            (None, if needs_repair { Instant::now() } else { next })
        };

        self.report(step);
        self.wait(&volume, next).await;
        Ok(())
    }

    fn report(&self, step: Option<ReplicaState>) {
        self.member.worker.shared.status().move_step = step;
        self.member.worker.host.publish();
    }

    async fn sync(&mut self) -> io::Result<SyncResult> {
        if self.sync_now.borrow_and_update().has_changed() {
            self.not_before = Instant::now();
        }
        let version = self.member.volume()?.version;
        let is_current = |synced: &SyncResult| {
            synced.volume.version == version && synced.began >= self.not_before
        };
        let is_done = || {
            self.results.has_changed().unwrap_or(false)
                && self.results.borrow().as_ref().is_some_and(is_current)
        };
        if !is_done() {
            self.member.sync(is_done).await?;
        }
        self.results.borrow_and_update().clone().ok_or_else(|| aborted("the sync has no result"))
    }

    /// Waits until `deadline`. Returns `true` if a sync is needed or has happened before that.
    async fn wait(&mut self, volume: &Volume, deadline: Instant) -> bool {
        // Not for the stop of the tasks, which a freeze would only hold up.
        let is_urgent = |next: &Volume| match next.phase {
            VolumePhase::Stopping => false,
            VolumePhase::Sealing => next.version != volume.version,
            phase => phase != volume.phase || next.labels != volume.labels,
        };
        let changed =
            self.orders.wait_for(|next| next.as_ref().is_none_or(|item| is_urgent(&item.volume)));
        // The clones don't mark the change as seen, so the next wait also returns immediately.
        let mut sync_now = self.sync_now.clone();
        let mut results = self.results.clone();
        let news = async {
            tokio::select! {
                biased;
                _ = sync_now.changed() => {}
                _ = results.changed() => {}
                _ = async { changed.await.is_ok() } => {}
            }
        };
        !matches!(
            self.member.worker.unless_superseded(timeout_at(deadline, news)).await,
            Ok(Err(_))
        )
    }

    /// Once per `period`, checks some of the primary's files, and has the standby check some of its
    /// copy. Returns `true` if the standby needs a repair.
    async fn scrub(
        &mut self,
        volume: &Volume,
        period: Duration,
        next_sync: Instant,
    ) -> io::Result<bool> {
        self.set_proving(false).await?;
        if volume.phase != VolumePhase::Open {
            return Ok(false);
        }

        let is_due = self.checks.take(Instant::now(), period);
        let worker = self.member.worker.clone();
        let audit = move |sender: &mut ReplicationSender, _: &mut BlockingStream| {
            let audited = if is_due { sender.scanner.audit_next_blocks() } else { Ok(()) };
            let audited = audited.inspect_err(|error| worker.note_read_error(error));
            Ok(audited.map(|()| sender.was_verified()))
        };
        let was_verified = self.with_stream(audit).await??;
        if !was_verified {
            return self.verify_new_copy(volume, next_sync).await;
        }
        if !is_due {
            return Ok(false);
        }

        let verify = move |sender: &mut ReplicationSender, link: &mut BlockingStream| {
            sender.verify(link, scrub_bytes(sender, period))
        };
        let verdict = self.with_stream(verify).await?;
        Ok(self.needs_repair(verdict))
    }

    /// Verifies a new copy as soon as possible, using half of the disk's time. Returns `true` if
    /// the standby needs a repair.
    async fn verify_new_copy(&mut self, volume: &Volume, next_sync: Instant) -> io::Result<bool> {
        loop {
            // Even syncs that follow each other without a gap leave room for one batch.
            let resume = self.next_batch_at;
            if resume > Instant::now() && (resume > next_sync || self.wait(volume, resume).await) {
                return Ok(false);
            }

            let batch_began = Instant::now();
            let verdict = self.with_stream(|sender, link| sender.verify(link, BATCH_BYTES)).await?;
            self.next_batch_at = Instant::now() + batch_began.elapsed();
            if verdict != VerifyOutcome::Unfinished || self.next_batch_at > next_sync {
                return Ok(self.needs_repair(verdict));
            }
        }
    }

    /// `period` is `None` if there was no whole sync, so that there is nothing to verify.
    async fn catch_up(
        &mut self,
        volume: &Volume,
        began: Instant,
        period: Option<Duration>,
    ) -> io::Result<(Option<ReplicaState>, Instant)> {
        if let Some(period) = period {
            if self.is_proof_slow {
                let remark = "the move waits until the target has read back its whole copy";
                self.member.worker.shared.status().remark.get_or_insert_with(|| remark.into());
            }
            // Verifying has to outpace the writes, but syncs must keep the copy fresh meanwhile.
            let deadline = Instant::now() + (period / 2).max(2 * began.elapsed());
            if !self.prove(volume, Some(deadline)).await? {
                self.is_proof_slow |= Instant::now() > deadline;
                return Ok((None, Instant::now()));
            }
        }
        self.is_proof_slow = false;
        self.slow_syncs += 1;
        if began.elapsed() < TICK || self.slow_syncs >= SLOW_SYNCS_MAX {
            let step = ReplicaState::CaughtUp { holder: self.standby };
            return Ok((Some(step), Instant::now() + 2 * TICK));
        }
        Ok((None, Instant::now()))
    }

    async fn seal(&mut self, volume: &Volume) -> io::Result<(Option<ReplicaState>, Instant)> {
        if !self.prove(volume, None).await? {
            return Ok((None, Instant::now()));
        }
        self.with_stream(|sender, link| sender.request_build(link)).await?;
        Ok((Some(ReplicaState::Sealed { version: volume.version }), Instant::now() + 3_600 * TICK))
    }

    /// Has the target read back what it has not read since the move began. Returns `false` if
    /// another sync has to come first.
    async fn prove(&mut self, volume: &Volume, deadline: Option<Instant>) -> io::Result<bool> {
        self.set_proving(true).await?;
        loop {
            match self.with_stream(|sender, link| sender.verify(link, BATCH_BYTES)).await? {
                VerifyOutcome::Verified => return Ok(true),
                VerifyOutcome::Unfinished => {}
                verdict => {
                    self.needs_repair(verdict);
                    return Ok(false);
                }
            }
            let now = Instant::now();
            if deadline.is_some_and(|at| now > at) || self.wait(volume, now).await {
                return Ok(false);
            }
        }
    }

    async fn set_proving(&mut self, is_proving: bool) -> io::Result<()> {
        if self.is_proving == Some(is_proving) {
            return Ok(());
        }
        let set = move |sender: &mut ReplicationSender, _: &mut BlockingStream| {
            sender.set_proving(is_proving);
            Ok(())
        };
        self.with_stream(set).await?;
        self.is_proving = Some(is_proving);
        Ok(())
    }

    fn needs_repair(&mut self, verdict: VerifyOutcome) -> bool {
        let VerifyOutcome::Damaged(blocks) = verdict else { return false };
        let volume = &self.member.worker.shared.name;
        tracing::warn!(volume, standby = %self.standby, blocks, "repairing the standby's copy");
        self.not_before = Instant::now();
        // The check after the repair shows whether the disk keeps the blocks.
        self.checks = CheckTimer::due_at(Instant::now());
        true
    }

    /// Runs blocking work between two syncs. An error closes the stream.
    async fn with_stream<T, F>(&self, work: F) -> io::Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&mut ReplicationSender, &mut BlockingStream) -> io::Result<T> + Send + 'static,
    {
        let GroupMember { worker, source, stream, .. } = &*self.member;
        let mut stream = worker.unless_superseded(Arc::clone(stream).lock_owned()).await?;
        let source = source.clone();
        let work = move |_: &VolumeWorker| {
            let mut source = source.lock();
            let both = source.as_mut().zip(stream.link.as_mut());
            let ((sender, _), link) = both.ok_or_else(|| aborted("the stream was closed"))?;
            work(sender, link).inspect_err(|_| stream.link = None)
        };
        worker.blocking(work).await
    }
}

/// The standby's share of scrubbing for one period.
fn scrub_bytes(sender: &ReplicationSender, period: Duration) -> u64 {
    let per_second = SCRUB_BYTES_PER_SECOND.max(sender.scanner.bytes() / SCRUB_PASS_SECONDS_MAX);
    per_second.saturating_mul(period.as_secs().max(1))
}

const SCRUB_BYTES_PER_SECOND: u64 = 2 * 1024 * 1024;

/// Large volumes are scrubbed faster, so that a pass takes a day at most.
const SCRUB_PASS_SECONDS_MAX: u64 = 24 * 3_600;

/// A sync that falls due waits for one batch at most.
const BATCH_BYTES: u64 = 32 * 1024 * 1024;

/// After this many, the tasks are stopped for a move even though syncs still take over a second.
const SLOW_SYNCS_MAX: u32 = 5;
