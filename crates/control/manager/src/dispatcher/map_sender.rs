//! Sends the network map to one node, and tracks how much of it the node has applied.
//!
//! The node confirms each update, and that asks for the next. A slow node therefore gets fewer
//! updates, each with the latest version of the slices that have changed. A starting task's
//! networks are sent at once instead, in a partial update that needs no confirmation.

use std::collections::BTreeSet;

use base::Millis;
use network_map::{NetworkMap, SentNetworkMap, Urgency};
use slices::Inventory;
use state::Snapshot;
use types::limits::BEHIND_AFTER;
use types::{NetworkId, NodeId};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::messages;
use super::update_queue::Priority;

/// The network map, and the state that it was derived from.
#[derive(Clone, Copy)]
pub(super) struct MapSource<'a> {
    pub(super) view: &'a Snapshot,
    pub(super) map: &'a NetworkMap,
}

#[derive(Default)]
pub(super) struct MapSender {
    sent: SentNetworkMap,
    /// Set if the map has changed for this node since its last complete update.
    pending: Option<Urgency>,
    /// The index up to which the node has applied the map. Zero until its first confirmation.
    programmed: u64,
    outstanding: Option<Outstanding>,
}

/// The updates that the node has yet to confirm. There is usually only one.
#[derive(Clone, Copy)]
struct Outstanding {
    oldest_index: u64,
    /// When the node was sent the oldest update, or last made progress.
    oldest_since: Millis,
    last_index: u64,
}

impl MapSender {
    pub(super) fn new(slices: Option<v1::SliceInventory>, declines_web: bool) -> Self {
        // A node whose inventory is unreadable gets a full update.
        let inventory = slices.and_then(|slices| Inventory::try_from(slices).ok());
        let sent = SentNetworkMap::new(inventory, declines_web);
        Self { sent, pending: Some(Urgency::Urgent), ..Self::default() }
    }

    /// Makes the next update a full one.
    pub(super) fn reset(&mut self) {
        self.sent.reset();
        self.mark(Urgency::Urgent);
    }

    pub(super) fn mark(&mut self, urgency: Urgency) {
        self.pending = self.pending.max(Some(urgency));
    }

    pub(super) fn pending(&self) -> Option<Urgency> {
        self.pending
    }

    /// `true` once the node has been sent the whole map, which partial updates build on.
    pub(super) fn has_started(&self) -> bool {
        self.sent.has_started()
    }

    /// Returns the messages of the next update, and counts them as sent. `room` is the free space
    /// in the session's queue.
    pub(super) fn next_update(
        &mut self,
        source: MapSource<'_>,
        node: NodeId,
        room: usize,
        now: Millis,
    ) -> Vec<Out> {
        let MapSource { view, map } = source;
        if !map.is_ready_for(view, node) || self.pending.take().is_none() {
            return Vec::new();
        }
        let Some(update) = map.update(view, node, &mut self.sent) else { return Vec::new() };

        self.record_sent(update.index, now);
        messages::slices(view, &update, room).map(Out::Slices).collect()
    }

    /// Like [`Self::next_update`], for these networks alone.
    pub(super) fn partial_update(
        &mut self,
        source: MapSource<'_>,
        node: NodeId,
        room: usize,
        networks: &BTreeSet<NetworkId>,
    ) -> Vec<Out> {
        if self.pending.is_none() || !self.has_started() {
            return Vec::new();
        }
        match source.map.partial_update(source.view, node, &mut self.sent, networks) {
            Some(update) => messages::slices(source.view, &update, room).map(Out::Slices).collect(),
            None => Vec::new(),
        }
    }

    /// Returns `None` unless an update should be pushed. A node that owes a confirmation gets its
    /// turn after that.
    pub(super) fn priority(&self) -> Option<Priority> {
        match self.pending.filter(|_| !self.owes_confirmation())? {
            Urgency::Urgent => Some(Priority::Urgent),
            Urgency::Routine => Some(Priority::Routine),
            Urgency::Bulk => None,
        }
    }

    fn record_sent(&mut self, index: u64, now: Millis) {
        let first = Outstanding { oldest_index: index, oldest_since: now, last_index: index };
        self.outstanding.get_or_insert(first).last_index = index;
    }

    /// Records that the node has applied its updates up to `index`.
    pub(super) fn confirm(&mut self, index: u64, now: Millis) {
        self.programmed = self.programmed.max(index);
        self.outstanding.take_if(|it| it.last_index <= self.programmed);
        if let Some(outstanding) = &mut self.outstanding
            && outstanding.oldest_index <= self.programmed
        {
            outstanding.oldest_index = outstanding.last_index;
            outstanding.oldest_since = now;
        }
    }

    pub(super) fn owes_confirmation(&self) -> bool {
        self.outstanding.is_some()
    }

    /// `true` if the node has applied every change that affects it.
    pub(super) fn is_current(&self) -> bool {
        self.programmed > 0 && !self.owes_confirmation() && self.pending.is_none()
    }

    /// Returns the index up to which the node has applied the map. A node gets no update for a
    /// change that doesn't affect it, so it may have reached `published` without confirming that.
    pub(super) fn applied_index(&self, published: u64) -> u64 {
        if self.is_current() { self.programmed.max(published) } else { self.programmed }
    }

    /// `true` if the node takes too long to apply updates. `None` until it has applied the first.
    pub(super) fn is_behind(&self, now: Millis) -> Option<bool> {
        let is_late =
            self.outstanding.is_some_and(|it| it.oldest_since.0 + BEHIND_AFTER.0 <= now.0);
        (is_late || self.programmed > 0).then_some(is_late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_behind_when_an_update_stays_unapplied() {
        let mut sender = MapSender::default();
        assert_eq!(sender.is_behind(Millis(0)), None);
        sender.record_sent(5, Millis(100));
        sender.record_sent(9, Millis(200));
        let late = Millis(100 + BEHIND_AFTER.0);
        assert_eq!(sender.is_behind(late), Some(true));
        sender.confirm(5, late);
        assert_eq!(sender.is_behind(late), Some(false), "it makes progress");
        assert_eq!(sender.is_behind(Millis(late.0 + BEHIND_AFTER.0)), Some(true));
        sender.confirm(9, late);
        assert_eq!(sender.is_behind(Millis::MAX), Some(false));
    }
}
