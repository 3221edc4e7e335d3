//! Sends the network map to one node, and tracks how much of it the node has applied.
//!
//! The node confirms each update, and that asks for the next. A slow node therefore gets fewer
//! updates, each with the latest version of the slices that have changed.

use base::Millis;
use network_map::{NetworkMap, SentNetworkMap};
use slices::{Inventory, SliceReader};
use state::Snapshot;
use supervision::Backoff;
use types::limits::BEHIND_AFTER;
use types::{Fault, NodeId};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::messages;
use super::update_queue::Priority;

/// A node's tasks wait this long for it to confirm an update. After that they are sent with another
/// update, so that a stuck data path can't keep tasks from stopping. The wait grows with each, or a
/// node that is only slow would get more updates than it can apply.
const CONFIRMATION_WAIT: Backoff = Backoff::from_millis(Millis::from_secs(1), Millis::from_secs(8));

#[derive(Default)]
pub(super) struct MapSender {
    sent: SentNetworkMap,
    /// Reads the slices on behalf of a node that is too old for them.
    expander: Option<SliceReader>,
    /// The map has changed for this node since its last update.
    pub(super) has_changes: bool,
    /// Some of the changes are about a service that the node uses.
    pub(super) is_urgent: bool,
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
    last_sent: Millis,
    /// How many updates have followed the first since the node last caught up.
    further: u32,
}

impl MapSender {
    pub(super) fn new(slices: Option<v1::SliceInventory>, declines_web: bool) -> Self {
        let expander = slices.is_none().then(SliceReader::default);
        // A node whose inventory is unreadable gets a full update.
        let inventory = slices.and_then(|slices| Inventory::try_from(slices).ok());
        let sent = SentNetworkMap::new(inventory, declines_web);
        Self { sent, expander, has_changes: true, ..Self::default() }
    }

    /// Makes the next update a full one.
    pub(super) fn reset(&mut self) {
        self.sent.reset();
        self.expander.iter_mut().for_each(SliceReader::restart);
        self.has_changes = true;
    }

    /// Returns the messages of the next update, and counts them as sent. `room` is the free space
    /// in the session's queue.
    pub(super) fn next_update(
        &mut self,
        view: &Snapshot,
        node: NodeId,
        network_map: &NetworkMap,
        room: usize,
        now: Millis,
    ) -> Result<Vec<Out>, Fault> {
        if !self.has_changes || !network_map.is_ready_for(view, node) {
            return Ok(Vec::new());
        }
        self.has_changes = false;
        self.is_urgent = false;
        let Some(update) = network_map.update(view, node, &mut self.sent) else {
            return Ok(Vec::new());
        };

        self.record_sent(update.index, now);
        Ok(match &mut self.expander {
            None => messages::slices(view, &update, room).map(Out::Slices).collect(),
            Some(expander) => {
                let update = expander.apply(update)?;
                messages::network_map(view, &update, room).map(Out::NetworkMap).collect()
            }
        })
    }

    pub(super) fn priority(&self) -> Priority {
        if self.is_urgent { Priority::Urgent } else { Priority::Routine }
    }

    /// Returns `true` if the node's messages share their bytes with those of other nodes.
    pub(super) fn shares_bytes(&self) -> bool {
        self.expander.is_none()
    }

    fn record_sent(&mut self, index: u64, now: Millis) {
        let first = Outstanding {
            oldest_index: index,
            oldest_since: now,
            last_index: index,
            last_sent: now,
            further: 0,
        };
        self.outstanding = Some(self.outstanding.map_or(first, |earlier| Outstanding {
            last_index: index,
            last_sent: now,
            further: earlier.further.saturating_add(1),
            ..earlier
        }));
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
        self.programmed > 0 && !self.owes_confirmation() && !self.has_changes
    }

    /// Returns when the node's tasks stop waiting for its confirmation, if it owes one.
    pub(super) fn overtaken_at(&self) -> Option<Millis> {
        let wait = |it: &Outstanding| CONFIRMATION_WAIT.millis_after(it.further);
        self.outstanding.map(|it| Millis(it.last_sent.0 + wait(&it).0))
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

    #[test]
    fn a_node_that_stays_behind_gets_ever_fewer_updates() {
        let mut sender = MapSender::default();
        let mut times = vec![0];
        for index in 1..=5 {
            sender.record_sent(index, Millis(times[times.len() - 1]));
            sender.confirm(index - 1, Millis(times[times.len() - 1]));
            times.push(sender.overtaken_at().unwrap().0);
        }
        assert_eq!(times, [0, 1_000, 3_000, 7_000, 15_000, 23_000]);

        sender.confirm(5, Millis(20_000));
        assert_eq!(sender.overtaken_at(), None);
        sender.record_sent(6, Millis(20_000));
        assert_eq!(sender.overtaken_at(), Some(Millis(21_000)));
    }
}
