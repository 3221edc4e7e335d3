//! The thread that writes the log, with group commit, segment rolling and reclaiming.
//!
//! An operation is acknowledged only after its bytes are synced. After a failed write or sync the
//! log stops, because the disk's contents are unknown and a retry would hide that.
//!
//! A full disk causes no write errors, since segments are preallocated. That only holds if the file
//! system overwrites in place, so `shoal doctor` warns about one that doesn't.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use pki::DataKey;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use crate::disk::{Disk, DiskFile, is_full};
use crate::limits::{COMMIT_BYTES_MAX, SLOW_COMMIT, SPACE_RETRY};
use crate::tasks::{self, Job};

use super::format::{DATA_OFFSET, Previous, Record};
use super::index::{FramePosition, Segment};
use super::segment::{
    ActiveSegment, begin_segment, open_spare, prepare_spare, reserve_segment, sealed_bytes,
};
use super::synced_end::{LogPosition, SyncedEnd};
use super::{SPARE, Shared, WalError, WalOptions, segment_name};

/// Called when an operation is durable, or has failed.
pub(crate) type Completion = Box<dyn FnOnce(Result<(), Arc<str>>) + Send>;

pub(crate) enum Command {
    Write(WriteRequest),
    /// Replaces all segments with one. The sender is dropped once that has been tried.
    Rewrite(oneshot::Sender<()>),
    /// Ends the writer. The sender is dropped once the files are no longer touched.
    Close(oneshot::Sender<()>),
}

/// One thing to write.
pub(crate) struct WriteRequest {
    pub(crate) record: Record,
    /// For an entry, its ticket from the index.
    pub(crate) ticket: u64,
    pub(crate) done: Option<Completion>,
}

/// The writer; [`Writer::run`] is its thread.
pub(crate) struct Writer {
    disk: Arc<dyn Disk>,
    key: DataKey,
    options: WalOptions,
    shared: Arc<Shared>,
    current: ActiveSegment,
    /// Older segments with the highest entry in each, oldest first.
    older: VecDeque<(u64, Option<u64>)>,
    vote: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
    /// The index after the last entry on disk.
    entries_end: u64,
    spare: Option<Arc<dyn DiskFile>>,
    preparing: Option<Job<Arc<dyn DiskFile>>>,
    /// When to try to prepare a spare again after a failure.
    retry_at: Instant,
    /// Records that wait for disk space, in order.
    stalled: VecDeque<WriteRequest>,
}

/// The state of the log that [`Writer::open`] continues from.
pub(crate) struct Start {
    pub(crate) vote: Option<Bytes>,
    pub(crate) purged: Option<(u64, Bytes)>,
    pub(crate) older: Vec<(u64, Option<u64>)>,
    pub(crate) previous: Previous,
    /// The entries to rewrite, if the first segment is to be self-contained.
    pub(crate) entries: Vec<(u64, Bytes)>,
}

impl Writer {
    /// Begins a new segment after whatever was there: a file is never continued after a restart,
    /// because its end may have been written before with other bytes under the same nonces.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        key: DataKey,
        options: WalOptions,
        shared: Arc<Shared>,
        start: Start,
    ) -> Result<Self, WalError> {
        let sequence = start.older.last().map_or(1, |(sequence, _)| sequence + 1);
        let spare = reserve_segment(&*disk, options)?;
        let records = first_commit(start.vote.clone(), start.purged.clone(), &start.entries);
        let (current, places) =
            begin_segment(&*disk, &key, spare, sequence, start.previous, &records)?;
        let (_, entries_end) = shared.index().range();
        let mut writer = Self {
            disk,
            key,
            options,
            shared,
            current,
            older: start.older.into(),
            vote: start.vote,
            purged: start.purged,
            entries_end,
            spare: None,
            preparing: None,
            retry_at: Instant::now(),
            stalled: VecDeque::new(),
        };
        writer.finish_switch(start.previous, &start.entries, places);
        writer.publish_free_bytes();
        Ok(writer)
    }

    fn publish_free_bytes(&self) {
        let limit = self.options.segment_bytes - self.options.reserve_bytes;
        let spare = if self.spare.is_some() { limit.saturating_sub(DATA_OFFSET) } else { 0 };
        let room = limit.saturating_sub(self.current.offset) + spare;
        self.shared.free_bytes.store(room, Ordering::Relaxed);
        self.shared.is_stalled.store(!self.stalled.is_empty(), Ordering::Relaxed);
    }

    fn record_end(&self) {
        let position = LogPosition { segment: self.current.sequence, offset: self.current.offset };
        *self.shared.written.lock() = position;
        SyncedEnd { position, entries_end: self.entries_end }.write(&self.shared.synced_end);
    }

    /// Writes until it is closed, or until the other end of `queue` is dropped.
    pub(crate) async fn run(mut self, mut queue: mpsc::Receiver<Command>) {
        let progress = supervision::LoopProgress::new("raft-log");
        let mut closing = None;
        self.request_spare();
        while closing.is_none() {
            // While disk space is short, wake up periodically to retry even if nothing is queued.
            let is_waiting = !self.stalled.is_empty() || self.lacks_spare();
            let received = match is_waiting {
                false => Some(queue.recv().await),
                true => timeout(SPACE_RETRY, queue.recv()).await.ok(),
            };
            if let Some(None) = received {
                break;
            }
            tasks::disk_delay().await;

            let mut items: VecDeque<WriteRequest> = std::mem::take(&mut self.stalled);
            let had_stalled = !items.is_empty();
            let mut next = received.flatten();
            let mut bytes: usize = 0;
            let mut rewrites = Vec::new();
            // Group commit: everything that queued up during the last sync shares the next one.
            while let Some(command) = next {
                match command {
                    Command::Write(item) => {
                        bytes += item.record.frame_bytes();
                        items.push_back(item);
                    }
                    Command::Rewrite(tried) => rewrites.push(tried),
                    Command::Close(closed) => closing = Some(closed),
                }
                next = if bytes < COMMIT_BYTES_MAX { queue.try_recv().ok() } else { None };
            }

            // Records wait for space between turns, so a full disk doesn't look like a hang.
            let _turn = progress.begin_turn();
            supervision::faults::point("raft-log");
            self.collect_spare(had_stalled).await;
            self.write(items).await;
            if !rewrites.is_empty() {
                self.rewrite().await;
            }
            self.publish_free_bytes();
        }
        self.finish().await;
    }

    async fn rewrite(&mut self) {
        let Some(file) = self.take_spare().await else { return };
        let Some(entries) = self.written_entries() else {
            self.spare = Some(file);
            return;
        };

        tasks::reached("damaged log rewritten");
        self.switch_to(file, Previous::None, &entries);
    }

    /// The index is ahead of the queue. This returns `None` while they differ by a truncation or a
    /// purge, because the queued records would not continue a segment with the index's entries.
    fn written_entries(&self) -> Option<Vec<(u64, Bytes)>> {
        let index = self.shared.index();
        let entries = index.read_for_rewrite(self.entries_end, self.options).ok().flatten();
        entries.filter(|_| index.purged == self.purged)
    }

    async fn finish(mut self) {
        if let Some(job) = self.preparing.take() {
            drop(job.await);
        }
        self.shared.synced_end.close();

        let reason: Arc<str> = "the log is closed".into();
        for item in self.stalled.drain(..) {
            complete(item.done, Err(Arc::clone(&reason)));
        }
    }

    async fn write(&mut self, items: VecDeque<WriteRequest>) {
        let mut commit = Vec::new();
        let mut bytes: u64 = 0;
        for item in items {
            if let Some(reason) = self.shared.poisoned() {
                complete(item.done, Err(reason));
                continue;
            }
            if !self.may_overtake(&item.record) {
                self.stalled.push_back(item);
                continue;
            }
            let size = item.record.frame_bytes() as u64;
            if self.current.offset + bytes + size > self.limit(&item.record) {
                self.commit(std::mem::take(&mut commit));
                bytes = 0;
                if !self.roll().await {
                    tasks::reached("log waits for disk space");
                    self.stalled.push_back(item);
                    continue;
                }
            } else if bytes + size > COMMIT_BYTES_MAX as u64 {
                self.commit(std::mem::take(&mut commit));
                bytes = 0;
            }
            bytes += size;
            commit.push(item);
        }
        self.commit(commit);
    }

    /// `true` if a record may be written before those that wait for space. A purge below all of
    /// them only makes room. A vote must wait, because openraft takes its completion to mean that
    /// all earlier entries are on disk.
    fn may_overtake(&self, record: &Record) -> bool {
        let waits_above = |to: u64| {
            let mut waiting = self.stalled.iter().map(|item| &item.record);
            waiting.all(|record| matches!(record, Record::Entry { index, .. } if *index > to))
        };
        match record {
            Record::Purge { to, .. } => waits_above(*to),
            _ => self.stalled.is_empty(),
        }
    }

    /// The offset by which a record of this kind must end. The tail of a segment is reserved for
    /// records that a full disk must not block.
    fn limit(&self, record: &Record) -> u64 {
        match record {
            Record::Vote(_) | Record::Purge { .. } => self.options.segment_bytes,
            Record::Entry { .. } | Record::Truncate { .. } | Record::State { .. } => {
                self.options.segment_bytes - self.options.reserve_bytes
            }
        }
    }

    /// Writes and syncs one commit, then acknowledges it.
    fn commit(&mut self, items: Vec<WriteRequest>) {
        if items.is_empty() {
            return;
        }
        if let Some(reason) = self.shared.poisoned() {
            items.into_iter().for_each(|item| complete(item.done, Err(Arc::clone(&reason))));
            return;
        }
        let current = &mut self.current;
        let mut buffer = Vec::new();
        let mut places = Vec::new();
        let start = current.offset;
        let batch = current.batch + 1;
        for (position, item) in items.iter().enumerate() {
            let offset = start + buffer.len() as u64;
            let before = buffer.len();
            let last = position + 1 == items.len();
            current.cipher.put_frame(&mut buffer, offset, batch, last, &item.record);
            let sealed = sealed_bytes(&buffer[before..]);
            places.push(FramePosition { segment: current.sequence, offset, sealed });
        }
        let started = Instant::now();
        let written = current.file.write_all_at(&buffer, start).and_then(|()| current.file.sync());
        let took = started.elapsed();
        self.shared.latencies.log_sync.record(took);
        if took > SLOW_COMMIT {
            let millis = took.as_millis() as u64;
            tracing::warn!(millis, bytes = buffer.len(), "the disk is slow to sync the Raft log");
        }
        // After a failed sync the kernel may have dropped the dirty pages, so a retry could report
        // success for data that is not on disk.
        if let Err(error) = written {
            let path = self.disk.path(&segment_name(current.sequence));
            let reason =
                self.shared.poison(format!("{} could not be written: {error}", path.display()));
            items.into_iter().for_each(|item| complete(item.done, Err(Arc::clone(&reason))));
            return;
        }
        current.offset += buffer.len() as u64;
        current.batch = batch;
        self.finish_commit(items, &places);
    }

    /// Completes a commit: notes the places of its entries, updates the writer's own copies of the
    /// state, answers the callers, and reclaims older segments.
    fn finish_commit(&mut self, items: Vec<WriteRequest>, places: &[FramePosition]) {
        let mut purge = None;
        let mut index = self.shared.index.lock();
        for (item, place) in items.iter().zip(places) {
            match &item.record {
                Record::Entry { index: number, .. } => {
                    index.set_position(*number, item.ticket, *place);
                    self.current.highest = self.current.highest.max(Some(*number));
                    self.entries_end = number + 1;
                }
                Record::Vote(vote) => self.vote = Some(vote.clone()),
                Record::Purge { to, id } => {
                    self.purged = Some((*to, id.clone()));
                    purge = Some(*to);
                }
                Record::Truncate { from } => self.entries_end = self.entries_end.min(*from),
                Record::State { .. } => {}
            }
        }
        index.evict();
        drop(index);

        self.record_end();
        self.shared.commits.fetch_add(1, Ordering::Relaxed);
        items.into_iter().for_each(|item| complete(item.done, Ok(())));
        if let Some(to) = purge {
            self.drop_older(to);
        }
    }

    /// Continues in a new segment. Returns `false` if there is no space for one. A stopped log also
    /// returns `true`, so that its writes fail with the reason.
    async fn roll(&mut self) -> bool {
        let Some(file) = self.take_spare().await else { return self.shared.poisoned().is_some() };

        // Recording where the old segment ends lets replay tell damage there from a torn write.
        self.switch_to(file, Previous::ValidTo(self.current.offset), &[]);
        true
    }

    /// Returns `None` if the disk is full or the log has stopped.
    async fn take_spare(&mut self) -> Option<Arc<dyn DiskFile>> {
        if self.shared.poisoned().is_some() {
            return None;
        }

        // The spare is renamed by its name, and someone may have deleted or replaced that file.
        self.collect_spare(true).await;
        self.spare = self.spare.take().and_then(|_| open_spare(&*self.disk, self.options));
        self.collect_spare(true).await;
        self.spare.take()
    }

    fn switch_to(&mut self, file: Arc<dyn DiskFile>, previous: Previous, entries: &[(u64, Bytes)]) {
        let sequence = self.current.sequence + 1;
        let records = first_commit(self.vote.clone(), self.purged.clone(), entries);
        match begin_segment(&*self.disk, &self.key, file, sequence, previous, &records) {
            Ok((current, places)) => {
                let before = std::mem::replace(&mut self.current, current);
                self.older.push_back((before.sequence, before.highest));
                self.finish_switch(previous, entries, places);
            }
            Err(error) => drop(self.shared.poison(base::chain(&error).to_string())),
        }
        self.request_spare();
    }

    /// Publishes a new current segment, which begins with these entries.
    fn finish_switch(
        &mut self,
        previous: Previous,
        entries: &[(u64, Bytes)],
        places: Vec<FramePosition>,
    ) {
        self.current.highest = entries.last().map(|(index, _)| *index);
        self.record_end();

        let mut index = self.shared.index();
        index.segments.insert(self.current.sequence, self.current.as_segment());
        for ((entry, _), place) in entries.iter().zip(places.into_iter().skip(1)) {
            index.replace_position(*entry, place);
        }
        drop(index);

        if previous == Previous::None {
            self.drop_older(u64::MAX);
        }
    }

    /// Removes older segments that hold no entry above `to`; one of them becomes the spare.
    fn drop_older(&mut self, to: u64) {
        let mut gone = Vec::new();
        while let Some((sequence, highest)) = self.older.front().copied() {
            if highest.is_some_and(|highest| highest > to) {
                break;
            }
            self.older.pop_front();
            gone.push(sequence);
        }
        if gone.is_empty() {
            return;
        }
        for sequence in gone {
            let segment = {
                let mut index = self.shared.index.lock();
                index.segments.remove(&sequence)
            };
            if let Err(error) = self.reclaim(&segment_name(sequence), segment) {
                tracing::warn!(segment = sequence, %error, "log segment could not be reclaimed");
            }
        }
        if let Err(error) = self.disk.sync_dir() {
            tracing::warn!(%error, "log directory could not be synced");
        }
    }

    fn reclaim(&mut self, name: &str, segment: Option<Segment>) -> io::Result<()> {
        let fits = segment.filter(|segment| {
            segment.file.len().is_ok_and(|len| len == self.options.segment_bytes)
        });
        match fits {
            Some(segment) if self.lacks_spare() && self.preparing.is_none() => {
                // The old frames need no wiping: their checksums don't match the next segment's
                // salt.
                self.disk.rename(name, SPARE)?;
                self.spare = Some(segment.file);
                self.shared.spare_missing.store(false, Ordering::Relaxed);
                Ok(())
            }
            _ => self.disk.remove(name),
        }
    }

    fn lacks_spare(&self) -> bool {
        self.spare.is_none()
    }

    /// Takes the spare that was prepared, waiting for it when `needed`; asks for one otherwise.
    async fn collect_spare(&mut self, needed: bool) {
        self.request_spare();
        let Some(job) = self.preparing.take_if(|job| needed || job.is_finished()) else { return };
        match job.await {
            Ok(file) => self.spare = Some(file),
            Err(error) => {
                self.retry_at = Instant::now() + SPACE_RETRY;
                tracing::warn!(%error, "no spare log segment");
                if needed && !is_full(&error) {
                    self.shared.poison(format!("no log segment could be prepared: {error}"));
                }
            }
        }
        self.shared.spare_missing.store(self.spare.is_none(), Ordering::Relaxed);
    }

    fn request_spare(&mut self) {
        if self.spare.is_some() || self.preparing.is_some() || Instant::now() < self.retry_at {
            return;
        }
        let disk = Arc::clone(&self.disk);
        let bytes = self.options.segment_bytes;
        self.preparing = Some(tasks::blocking(move || prepare_spare(&*disk, bytes)));
    }
}

fn first_commit(
    vote: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
    entries: &[(u64, Bytes)],
) -> Vec<Record> {
    let entries = entries.iter().cloned().map(|(index, bytes)| Record::Entry { index, bytes });
    [Record::State { vote, purged }].into_iter().chain(entries).collect()
}

fn complete(done: Option<Completion>, result: Result<(), Arc<str>>) {
    if let Some(done) = done {
        done(result);
    }
}
