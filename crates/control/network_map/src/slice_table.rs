//! All slices of the cluster, with one journal for each scope and audience.
//!
//! Parts are put in as events arrive. Their slices are encoded once for a whole batch of events.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use base::Id;
use slices::{EncodedPart, Item, Scope, SliceKey};
use types::{NetworkId, NodeId, ServiceId, TaskId};
use web::WebAudience;

use crate::Urgency;
use crate::journal::Journal;

/// A scope together with the nodes that it is meant for. Nodes can't name one in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feed {
    Network(NetworkId),
    IdlePeers(NetworkId),
    Local(NetworkId, NodeId),
    Web(WebAudience),
    Suspects,
}

impl Feed {
    pub(crate) fn scope(self) -> Scope {
        match self {
            Self::Network(id) => Scope::Network(id),
            Self::IdlePeers(id) => Scope::IdlePeers(id),
            Self::Local(id, _) => Scope::Local(id),
            Self::Web(_) => Scope::Web,
            Self::Suspects => Scope::Suspects,
        }
    }
}

/// The slice that a part is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) feed: Feed,
    pub(crate) item: Item,
}

#[derive(Debug, Default)]
pub(crate) struct SliceTable {
    journals: BTreeMap<Feed, Journal>,
    /// The slices whose parts have changed since they were encoded.
    stale: BTreeMap<Feed, BTreeSet<Item>>,
    /// The stale feeds that have an urgent change.
    urgent: BTreeSet<Feed>,
    /// Each feed that has a journal, by the position of its last change.
    by_change: BTreeMap<u64, Feed>,
    /// When a journal last began or ended. A network's doesn't count, because it lasts as long as
    /// any node is on the network.
    feeds_changed_at: u64,
    changed_services: BTreeSet<ServiceId>,
    /// The last position that was given out. All journals share these numbers.
    position: u64,
    encodings: u64,
    journal_reads: Cell<u64>,
}

impl SliceTable {
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Returns a position that is after that of every session.
    pub(crate) fn advance(&mut self) -> u64 {
        self.position += 1;
        self.position
    }

    pub(crate) fn feeds_changed_at(&self) -> u64 {
        self.feeds_changed_at
    }

    pub(crate) fn changed_since(&self, position: u64) -> impl Iterator<Item = Feed> {
        self.by_change.range(position + 1..).map(|(_, feed)| *feed)
    }

    pub(crate) fn journal_reads(&self) -> u64 {
        self.journal_reads.get()
    }

    pub(crate) fn encodings(&self) -> u64 {
        self.encodings
    }

    /// Counts the slice's service as changed, if it has one.
    pub(crate) fn note_service(&mut self, item: Item) {
        if let Item::Service(id) | Item::Endpoints(Some(id), _) = item {
            self.changed_services.insert(id);
        }
    }

    pub(crate) fn take_changed_services(&mut self) -> BTreeSet<ServiceId> {
        std::mem::take(&mut self.changed_services)
    }

    pub(crate) fn is_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    pub(crate) fn journal(&self, feed: Feed) -> Option<&Journal> {
        self.journal_reads.set(self.journal_reads.get() + 1);
        self.journals.get(&feed)
    }

    /// Sets or removes a part. Returns `true` if that has changed it. Only additions are routine.
    pub(crate) fn put(&mut self, place: Place, id: Id, part: Option<EncodedPart>) -> bool {
        self.put_with(place, id, part, |usual| usual)
    }

    /// Like [`Self::put`], for a caller that knows better how urgent the change is.
    pub(crate) fn put_with(
        &mut self,
        place: Place,
        id: Id,
        part: Option<EncodedPart>,
        urgency: impl FnOnce(Urgency) -> Urgency,
    ) -> bool {
        let Place { feed, item } = place;
        if part.is_some() && !self.journals.contains_key(&feed) {
            // A session may still have the slices of an earlier journal for this feed.
            let journal = Journal::starting_at(self.advance());
            self.journals.insert(feed, journal);
            self.note_existence(feed);
        }

        let changed = self.journals.get_mut(&feed).and_then(|it| it.put(item, id, part));
        let Some(usual) = changed else { return false };
        self.stale.entry(feed).or_default().insert(item);
        self.urgent.extend((urgency(usual) == Urgency::Urgent).then_some(feed));
        true
    }

    pub(crate) fn log_closed(&mut self, feed: Feed, task: TaskId) {
        let position = self.advance();
        if let Some(journal) = self.journals.get_mut(&feed) {
            journal.log_closed(task, position);
        }
    }

    pub(crate) fn clear(&mut self, feed: Feed) {
        if let Some(journal) = self.journals.get_mut(&feed) {
            self.stale.entry(feed).or_default().extend(journal.clear());
            self.urgent.insert(feed);
        }
    }

    /// Removes all parts. A slice that gets the same parts back isn't sent again.
    pub(crate) fn clear_all(&mut self) {
        for feed in Vec::from_iter(self.journals.keys().copied()) {
            self.clear(feed);
        }
    }

    /// Encodes the stale slices, and returns the feeds that have changed.
    pub(crate) fn encode(&mut self) -> BTreeMap<Feed, Urgency> {
        let urgent = std::mem::take(&mut self.urgent);
        let mut changed = BTreeMap::new();
        for (feed, items) in std::mem::take(&mut self.stale) {
            let Some(mut journal) = self.journals.remove(&feed) else { continue };
            let mut has_changed = false;
            for item in items {
                self.encodings += 1;
                if journal.encode(SliceKey { scope: feed.scope(), item }, self.advance()) {
                    has_changed = true;
                    self.note_service(item);
                }
            }
            let urgency = if urgent.contains(&feed) { Urgency::Urgent } else { Urgency::Routine };
            changed.extend(has_changed.then_some((feed, urgency)));

            journal.trim();
            if journal.is_empty() {
                self.by_change.remove(&journal.changed_at);
                self.note_existence(feed);
                continue;
            }
            if has_changed {
                self.by_change.remove(&journal.changed_at);
                journal.changed_at = self.position;
                self.by_change.insert(self.position, feed);
            }
            self.journals.insert(feed, journal);
        }
        changed
    }

    fn note_existence(&mut self, feed: Feed) {
        if !matches!(feed, Feed::Network(_)) {
            self.feeds_changed_at = self.advance();
        }
    }
}
