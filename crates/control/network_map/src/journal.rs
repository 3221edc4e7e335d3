//! The slices of one scope, ordered by their last change.
//!
//! Every slice appears in the log exactly once, as does every removal that a session may not have
//! seen yet. A session is therefore only a position in the log, however far behind it is.

use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use base::Id;
use slices::{BucketHashes, Buckets, EncodedPart, Item, Slice, SliceKey, SliceUpdate};
use types::TaskId;

use crate::Urgency;

/// A session that has missed more removals than this is sent the whole scope again.
const REMOVALS_MAX: usize = 50_000;

#[derive(Debug, Default)]
pub(crate) struct Journal {
    entries: BTreeMap<Item, Entry>,
    log: BTreeMap<u64, Logged>,
    /// The positions of the log's removals, oldest first. Some may have been superseded.
    removals: VecDeque<u64>,
    /// The number of slices, without removals.
    live: usize,
    /// Sessions before this position have missed removals.
    floor: u64,
    /// Its key in the table's list of changed feeds. Zero until a slice has been encoded.
    pub(crate) changed_at: u64,
    /// Computed once for all the nodes that resume their sessions.
    hashes: OnceCell<BucketHashes>,
}

#[derive(Debug, Default)]
struct Entry {
    /// Sorted by ID. Most slices have a single part, so a map would waste memory.
    parts: Vec<(Id, EncodedPart)>,
    position: Option<u64>,
}

#[derive(Debug)]
enum Logged {
    Slice(Arc<Slice>),
    /// A removed task had closed its connections. This is not part of a slice, because the task is
    /// soon deleted from the state, and the next leader couldn't encode the same bytes.
    Closed(TaskId),
}

impl Journal {
    pub(crate) fn starting_at(floor: u64) -> Self {
        Self { floor, ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.live == 0
    }

    pub(crate) fn can_resume_at(&self, position: u64) -> bool {
        position >= self.floor
    }

    /// Sets or removes a part. If its slice has to be encoded again, returns how urgent that is.
    pub(crate) fn put(&mut self, item: Item, id: Id, part: Option<EncodedPart>) -> Option<Urgency> {
        if part.is_none() && !self.entries.contains_key(&item) {
            return None;
        }

        let parts = &mut self.entries.entry(item).or_default().parts;
        let is_addition = match (parts.binary_search_by_key(&id, |(id, _)| *id), part) {
            (Ok(at), Some(part)) if parts[at].1 == part => return None,
            (Ok(at), Some(part)) => {
                let old = std::mem::replace(&mut parts[at].1, part);
                !old.is_serving() && parts[at].1.is_serving()
            }
            (Ok(at), None) => {
                parts.remove(at);
                false
            }
            (Err(at), Some(part)) => {
                parts.reserve_exact(1);
                parts.insert(at, (id, part));
                true
            }
            (Err(_), None) => return None,
        };
        Some(if is_addition { Urgency::Routine } else { Urgency::Urgent })
    }

    /// Removes all parts, and returns the slices that have to be encoded again.
    pub(crate) fn clear(&mut self) -> impl Iterator<Item = Item> {
        self.entries.values_mut().for_each(|entry| entry.parts.clear());
        self.entries.keys().copied()
    }

    /// Encodes a slice, and logs it at `position` if it has changed. Returns `true` in that case.
    pub(crate) fn encode(&mut self, key: SliceKey, position: u64) -> bool {
        let Some(entry) = self.entries.get_mut(&key.item) else { return false };
        let slice = Slice::new(key, entry.parts.iter().map(|(_, part)| part));
        let old = entry.position.and_then(|at| self.log.get(&at)?.slice());
        if old.is_some_and(|old| **old == slice) {
            return false;
        }
        if old.is_none() && slice.is_removal() {
            self.entries.remove(&key.item);
            return false;
        }

        self.live -= usize::from(old.is_some_and(|old| !old.is_removal()));
        self.hashes.take();
        if let Some(at) = entry.position.replace(position) {
            self.log.remove(&at);
        }
        match slice.is_removal() {
            true => self.removals.push_back(position),
            false => self.live += 1,
        }
        self.log.insert(position, Logged::Slice(Arc::new(slice)));
        true
    }

    pub(crate) fn log_closed(&mut self, task: TaskId, position: u64) {
        self.log.insert(position, Logged::Closed(task));
        self.removals.push_back(position);
    }

    /// Drops the oldest removals. All slices must have been encoded.
    pub(crate) fn trim(&mut self) {
        let excess = self.removals.len().saturating_sub(REMOVALS_MAX);
        for position in self.removals.drain(..excess) {
            let Some(logged) = self.log.remove(&position) else { continue };
            if let Logged::Slice(removal) = logged {
                self.entries.remove(&removal.key().item);
                self.floor = position;
            }
        }
    }

    pub(crate) fn hashes(&self) -> &BucketHashes {
        self.hashes.get_or_init(|| BucketHashes::of(self.slices().map(|slice| &**slice)))
    }

    pub(crate) fn append_buckets(&self, buckets: Buckets, update: &mut SliceUpdate) {
        update.slices.extend(self.slices().filter(|it| buckets.contains(it.key().item)).cloned());
    }

    pub(crate) fn append_changes(&self, after: u64, update: &mut SliceUpdate) {
        for logged in self.log.range(after + 1..).map(|(_, logged)| logged) {
            match logged {
                Logged::Slice(slice) => update.slices.push(Arc::clone(slice)),
                Logged::Closed(task) => _ = update.closed_tasks.insert(*task),
            }
        }
    }

    fn slices(&self) -> impl Iterator<Item = &Arc<Slice>> {
        self.log.values().filter_map(Logged::slice).filter(|slice| !slice.is_removal())
    }
}

impl Logged {
    fn slice(&self) -> Option<&Arc<Slice>> {
        match self {
            Self::Slice(slice) => Some(slice),
            Self::Closed(_) => None,
        }
    }
}
