//! The in-memory index of the log: each live entry's position, a bounded cache of recent entries,
//! the vote and the purge point.
//!
//! An entry that has not been written yet is always in the cache.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::DiskFile;

use super::format::{Cipher, FRAME_HEAD_BYTES, Record};
use super::{WalError, WalOptions};

/// The position of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FramePosition {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) sealed: usize,
}

/// A segment that entries are read from.
#[derive(Clone)]
pub(crate) struct Segment {
    pub(crate) name: String,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) cipher: Arc<Cipher>,
}

#[derive(Debug)]
struct Slot {
    bytes: Option<Bytes>,
    position: Option<FramePosition>,
    len: usize,
    ticket: u64,
}

/// All live entries.
pub(crate) struct Index {
    first: u64,
    slots: VecDeque<Slot>,
    cached_bytes: usize,
    cached_from: u64,
    cache_bytes_max: usize,
    live_bytes: usize,
    tickets: u64,
    /// The highest end before any truncation.
    highest_end: u64,
    pub(crate) segments: BTreeMap<u64, Segment>,
    pub(crate) vote: Option<Bytes>,
    pub(crate) purged: Option<(u64, Bytes)>,
}

impl Index {
    pub(crate) fn new(cache_bytes_max: usize) -> Self {
        Self {
            first: 0,
            slots: VecDeque::new(),
            cached_bytes: 0,
            cached_from: 0,
            cache_bytes_max,
            live_bytes: 0,
            tickets: 0,
            highest_end: 0,
            segments: BTreeMap::new(),
            vote: None,
            purged: None,
        }
    }

    /// First live entry and the one after the last; equal when there is none.
    pub(crate) fn range(&self) -> (u64, u64) {
        (self.first, self.first + self.slots.len() as u64)
    }

    /// The highest end of [`Self::range`] since the last reset.
    pub(crate) fn highest_end(&self) -> u64 {
        self.highest_end.max(self.range().1)
    }

    pub(crate) fn reset_highest_end(&mut self) {
        self.highest_end = 0;
    }

    /// Bytes of all live entries.
    pub(crate) fn live_bytes(&self) -> usize {
        self.live_bytes
    }

    /// Adds an entry after the last and returns its ticket.
    pub(crate) fn push(
        &mut self,
        index: u64,
        bytes: Bytes,
        position: Option<FramePosition>,
    ) -> Result<u64, WalError> {
        if self.slots.is_empty() {
            self.first = index;
            self.cached_from = index;
        } else if index != self.range().1 {
            return Err(WalError::Order { expected: self.range().1, found: index });
        }
        self.tickets += 1;
        self.cached_bytes += bytes.len();
        self.live_bytes += bytes.len();
        let len = bytes.len();
        self.slots.push_back(Slot { bytes: Some(bytes), position, len, ticket: self.tickets });
        self.evict();
        Ok(self.tickets)
    }

    /// Records where an entry was written, unless it has been truncated or purged since.
    pub(crate) fn set_position(&mut self, index: u64, ticket: u64, place: FramePosition) {
        if let Some(slot) = self.slot(index)
            && slot.ticket == ticket
        {
            slot.position = Some(place);
        }
    }

    /// Records where an entry was rewritten, unless an unwritten one has replaced it meanwhile.
    pub(crate) fn replace_position(&mut self, index: u64, place: FramePosition) {
        if let Some(slot) = self.slot(index).filter(|slot| slot.position.is_some()) {
            slot.position = Some(place);
        }
    }

    /// Shrinks the cache. Call it after entries have been written.
    pub(crate) fn evict(&mut self) {
        while self.cached_bytes > self.cache_bytes_max {
            let index = self.cached_from;
            let Some(slot) = self.slot(index) else { return };
            if slot.position.is_none() {
                return;
            }
            let freed = slot.bytes.take().map_or(0, |bytes| bytes.len());
            self.cached_bytes -= freed;
            self.cached_from += 1;
        }
    }

    /// Forgets the entries from `from` on.
    pub(crate) fn truncate(&mut self, from: u64) {
        self.highest_end = self.highest_end();
        while self.range().1 > from.max(self.first) {
            let slot = self.slots.pop_back();
            self.forget(slot);
        }
        self.cached_from = self.cached_from.min(self.range().1);
    }

    /// Forgets the entries up to `to`.
    pub(crate) fn purge(&mut self, to: u64, id: Bytes) {
        if self.purged.as_ref().is_some_and(|(before, _)| *before > to) {
            return;
        }
        while self.first <= to && !self.slots.is_empty() {
            let slot = self.slots.pop_front();
            self.forget(slot);
            self.first += 1;
        }
        if self.slots.is_empty() {
            self.first = to + 1;
        }
        self.cached_from = self.cached_from.max(self.first);
        self.purged = Some((to, id));
    }

    /// The entry at `index`; `None` when it is not live.
    pub(crate) fn read(&self, index: u64) -> Result<Option<Bytes>, WalError> {
        let Some(offset) = index.checked_sub(self.first) else { return Ok(None) };
        let Some(slot) = self.slots.get(offset as usize) else { return Ok(None) };
        match (&slot.bytes, slot.position) {
            (Some(bytes), _) => Ok(Some(bytes.clone())),
            (None, Some(place)) => self.read_at(index, place).map(Some),
            (None, None) => unreachable!("an entry without a place is in memory"),
        }
    }

    /// Returns the entries before `end`, if all are on disk and they fill less than half a segment.
    pub(crate) fn read_for_rewrite(
        &self,
        end: u64,
        options: WalOptions,
    ) -> Result<Option<Vec<(u64, Bytes)>>, WalError> {
        let written = self.slots.iter().take_while(|slot| slot.position.is_some()).count() as u64;
        let frame_bytes = self.slots.len() * 64 + self.live_bytes;
        if end > self.first + written || frame_bytes as u64 >= options.segment_bytes / 2 {
            return Ok(None);
        }

        let mut entries = Vec::new();
        for index in self.first..end {
            entries.extend(self.read(index)?.map(|bytes| (index, bytes)));
        }
        Ok(Some(entries))
    }

    /// Size of the entry at `index` without reading it.
    pub(crate) fn len_of(&self, index: u64) -> Option<usize> {
        Some(self.slots.get(index.checked_sub(self.first)? as usize)?.len)
    }

    fn read_at(&self, index: u64, place: FramePosition) -> Result<Bytes, WalError> {
        let segment = self.segments.get(&place.segment).ok_or(WalError::Gone(index))?;
        let mut frame = vec![0; FRAME_HEAD_BYTES + place.sealed];
        segment.file.read_exact_at(&mut frame, place.offset).map_err(|source| WalError::Io {
            action: "read",
            path: segment.name.clone().into(),
            source,
        })?;
        let corrupt = |reason: &str| WalError::Corrupt {
            path: segment.name.clone().into(),
            offset: place.offset,
            reason: reason.to_owned(),
        };
        let (plain, _) = segment
            .cipher
            .take_frame(&frame, place.offset)
            .map_err(|_| corrupt("an entry was damaged after it was written"))?;
        match Record::decode(plain) {
            Ok(Record::Entry { index: found, bytes }) if found == index => Ok(bytes),
            _ => Err(corrupt("found a different record where an entry was written")),
        }
    }

    fn slot(&mut self, index: u64) -> Option<&mut Slot> {
        self.slots.get_mut(index.checked_sub(self.first)? as usize)
    }

    fn forget(&mut self, slot: Option<Slot>) {
        if let Some(slot) = slot {
            self.cached_bytes -= slot.bytes.map_or(0, |bytes| bytes.len());
            self.live_bytes -= slot.len;
        }
    }
}
