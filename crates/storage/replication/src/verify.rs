//! Has the standby read its copy back, and compare it with the primary's hashes.
//!
//! Verification runs in passes over the whole copy, a batch at a time between syncs. Blocks that
//! the standby reports as damaged are sent again by the next sync, and are then checked again. A
//! proof for a move is a pass that also covers every block sent since it began.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::ops::Range;

use base::Millis;

use crate::blocks::merge_ranges;
use crate::frame::{BlockHashes, CheckRequest, Frame};
use crate::stream::{exchange_frames, expect_done, unexpected_frame};
use crate::sync_pass::now;
use crate::{BLOCK_BYTES, ReplicationSender};

/// The result of one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyOutcome {
    /// The batch matched, and the pass has more blocks to check.
    Unfinished,
    /// The whole copy has matched.
    Verified,
    /// This many blocks are damaged, and the next sync repairs them.
    Damaged(u64),
    /// Nothing can be checked until a sync has succeeded.
    NeedsSync,
}

#[derive(Debug, Default)]
pub(crate) struct Verification {
    /// The blocks that the present pass still has to check, by object.
    queue: BTreeMap<u64, Vec<Range<usize>>>,
    /// When the present pass began; `None` between passes.
    began: Option<Millis>,
    has_finished_once: bool,
    is_proof: bool,
    /// The standby has found no damage since the queue was last emptied.
    is_clean: bool,
}

impl Verification {
    pub(crate) fn restart(&mut self) {
        *self = Self { is_proof: self.is_proof, ..Self::default() };
    }

    pub(crate) fn note_sent(&mut self, sent: Vec<(u64, Vec<Range<usize>>)>) {
        if self.is_proof && self.began.is_some() {
            let sent = sent.into_iter().filter(|(_, ranges)| !ranges.is_empty());
            sent.for_each(|(object, ranges)| self.queue.entry(object).or_default().extend(ranges));
        }
    }
}

impl ReplicationSender {
    /// Begins or ends the proof for a move. Beginning discards the results of earlier passes.
    pub fn set_proving(&mut self, is_proof: bool) {
        let own = &mut self.verification;
        *own = Verification {
            is_proof,
            has_finished_once: own.has_finished_once,
            ..Default::default()
        };
    }

    /// `true` if the standby has read back every block of the last sync since the proof began.
    #[must_use]
    pub fn is_proven(&self) -> bool {
        let own = &self.verification;
        self.is_confirmed && own.is_proof && own.is_clean && own.queue.is_empty()
    }

    /// `true` if a pass over the standby's present copy has finished.
    #[must_use]
    pub fn was_verified(&self) -> bool {
        self.verification.has_finished_once
    }

    /// Has the standby check about this many bytes.
    pub fn verify<L: Read + Write>(
        &mut self,
        link: &mut L,
        bytes: u64,
    ) -> io::Result<VerifyOutcome> {
        if !self.is_confirmed {
            return Ok(VerifyOutcome::NeedsSync);
        }
        let own = &mut self.verification;
        let began = *own.began.get_or_insert_with(|| {
            let whole = |count| std::iter::once(0..count).collect();
            let objects = self.scanner.objects.iter();
            own.queue = objects.map(|(id, object)| (*id, whole(object.hashes.len()))).collect();
            now()
        });
        own.is_clean = false;
        let runs = self.next_batch((bytes / BLOCK_BYTES).clamp(1, BATCH_BLOCKS_MAX) as usize);
        let is_last = self.verification.queue.is_empty();
        let check = CheckRequest { runs, pass_age_ms: is_last.then(|| now().0 - began.0) };
        let request = Frame::Check(check);
        let response = exchange_frames(link, &request);
        let Ok(Frame::Damage(damage)) = response else {
            if let Frame::Check(check) = request {
                for BlockHashes { object, hashes, first } in check.runs {
                    let range = first as usize..first as usize + hashes.len();
                    self.verification.queue.entry(object).or_default().push(range);
                }
            }
            return Err(response.err().unwrap_or_else(unexpected_frame));
        };
        let own = &mut self.verification;
        if damage.runs.is_empty() {
            own.is_clean = is_last;
            own.has_finished_once |= is_last;
            own.began.take_if(|_| is_last && !own.is_proof);
            return Ok(if is_last { VerifyOutcome::Verified } else { VerifyOutcome::Unfinished });
        }
        self.is_confirmed = false;
        let mut by_object = BTreeMap::<u64, Vec<Range<usize>>>::new();
        for run in damage.runs.iter().filter(|run| self.scanner.objects.contains_key(&run.object)) {
            let first = run.first as usize;
            by_object.entry(run.object).or_default().push(first..first + run.count as usize);
        }
        for (object, ranges) in by_object {
            let ranges = merge_ranges(ranges, usize::MAX);
            ranges.iter().for_each(|range| self.scanner.send_again(object, range.clone()));
            let queued = own.queue.entry(object).or_default();
            *queued = merge_ranges([std::mem::take(queued), ranges].concat(), usize::MAX);
        }
        Ok(VerifyOutcome::Damaged(damage.runs.iter().map(|run| u64::from(run.count)).sum()))
    }

    /// Takes about `left` blocks from the queue.
    fn next_batch(&mut self, mut left: usize) -> Vec<BlockHashes> {
        let queue = &mut self.verification.queue;
        let mut runs = Vec::new();
        while left > 0
            && let Some((object, ranges)) = queue.pop_first()
        {
            let Some(known) = self.scanner.objects.get(&object) else { continue };
            // An empty run still has the standby check that the file exists.
            runs.push(BlockHashes { object, ..BlockHashes::default() });
            for range in merge_ranges(ranges, known.hashes.len()) {
                let end = range.end.min(range.start + left);
                if end > range.start {
                    let hashes = known.hashes[range.start..end].to_vec();
                    left = left.saturating_sub(hashes.len());
                    runs.push(BlockHashes { object, hashes, first: range.start as u32 });
                }
                if end < range.end {
                    queue.entry(object).or_default().push(end..range.end);
                }
            }
            left = left.saturating_sub(1);
        }
        runs
    }

    /// Has the standby build the directory of its copy, which proves that it can be promoted. A
    /// standby that fails closes the stream.
    pub fn request_build<L: Read + Write>(&mut self, link: &mut L) -> io::Result<()> {
        expect_done(&exchange_frames(link, &Frame::Build(()))?)
    }
}

/// 256 MiB, whose hashes fit into a frame even if each block is a run of its own.
const BATCH_BLOCKS_MAX: u64 = 32 * 1024;
