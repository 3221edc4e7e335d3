//! Broadcasts applied changes to the store's watchers through a bounded ring buffer.
//!
//! A watcher either sees every event after its cursor, or is told to rescan the whole state.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use state::{Snapshot, StateEvent};
use tokio::sync::{oneshot, watch};

/// Batches kept for slow watchers. One that falls further behind must rescan.
const BATCHES_MAX: usize = 4_096;
/// The limit on the events in those batches, which take about 64 bytes each.
const EVENTS_MAX: usize = 500_000;

/// The writing end: one per store.
#[derive(Clone, Debug)]
pub struct ChangeLog {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    ring: Mutex<Ring>,
    /// Number of batches ever published.
    published: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Ring {
    /// Number of the first batch in `batches`.
    first: u64,
    batches: VecDeque<EntryEvents>,
    /// The number of events in `batches`.
    events: usize,
    /// The state after the last batch. The store's own may already have later entries.
    state: Option<Snapshot>,
    /// The index of the last entry, even if that had no events.
    index: u64,
    waiters: Vec<Waiter>,
}

/// Says which events a watcher needs. It runs on the thread that applies entries.
pub type EventFilter = fn(&StateEvent) -> bool;

/// A watcher that sleeps through other events.
#[derive(Debug)]
struct Waiter {
    matches: EventFilter,
    /// Gets the number of the first batch that it has to read.
    wake: oneshot::Sender<u64>,
}

/// One watcher's position in the [`ChangeLog`].
#[derive(Debug)]
pub struct ChangeCursor {
    shared: Arc<Shared>,
    next: u64,
    published: watch::Receiver<u64>,
}

/// What a watcher receives: events, or a signal to rescan or stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeBatch {
    Events(Vec<EntryEvents>),
    /// Events were missed, so the watcher must rescan the whole state.
    Resync,
    /// The store has stopped.
    Closed,
}

/// Events of one applied log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryEvents {
    /// The index of the first snapshot that includes the entry.
    pub index: u64,
    /// Name of the caller who requested the changes. Empty for the cluster's own changes.
    pub caller: Arc<str>,
    events: Arc<[StateEvent]>,
}

impl EntryEvents {
    pub fn iter(&self) -> impl Iterator<Item = &StateEvent> {
        self.events.iter()
    }
}

impl ChangeBatch {
    /// `true` if the batch has a matching event, or if events were missed.
    pub fn may_contain(&self, matches: impl Fn(&StateEvent) -> bool) -> bool {
        match self {
            Self::Events(batches) => batches.iter().flat_map(EntryEvents::iter).any(matches),
            Self::Resync | Self::Closed => true,
        }
    }
}

impl Default for ChangeLog {
    fn default() -> Self {
        let published = watch::Sender::new(0);
        Self { shared: Arc::new(Shared { ring: Mutex::default(), published }) }
    }
}

impl ChangeLog {
    /// Publishes the events of one applied entry, with the state after it.
    pub fn publish(&self, state: &Snapshot, caller: &str, events: &[StateEvent]) {
        let index = state.index();
        let mut ring = self.shared.ring.lock();
        ring.index = index;
        if events.is_empty() {
            return;
        }

        // Freeing a state can take a while, so that happens after the lock is released.
        let _older = ring.state.replace(state.clone());
        ring.batches.push_back(EntryEvents { index, caller: caller.into(), events: events.into() });
        ring.events += events.len();
        while ring.batches.len() > BATCHES_MAX || ring.events > EVENTS_MAX {
            ring.events -= ring.batches.pop_front().map_or(0, |batch| batch.events.len());
            ring.first += 1;
        }
        let published = ring.first + ring.batches.len() as u64;
        for waiter in ring.waiters.extract_if(.., |waiter| events.iter().any(waiter.matches)) {
            let _ = waiter.wake.send(published - 1);
        }
        drop(ring);
        self.shared.published.send_replace(published);
    }

    /// Makes every watcher rescan, because a snapshot has replaced the state.
    pub fn reset(&self) {
        let mut ring = self.shared.ring.lock();
        // Skip one number, so that no cursor appears to be up to date across the gap.
        ring.first += ring.batches.len() as u64 + 1;
        ring.batches.clear();
        ring.events = 0;
        let _older = ring.state.take();
        let published = ring.first;
        // A waiter that is dropped keeps its position, and so has to rescan.
        ring.waiters.clear();
        drop(ring);
        self.shared.published.send_replace(published);
    }

    /// Subscribes to events published from now on.
    #[must_use]
    pub fn watch(&self) -> ChangeCursor {
        let published = self.shared.published.subscribe();
        let next = *published.borrow();
        ChangeCursor { shared: Arc::clone(&self.shared), next, published }
    }
}

impl ChangeCursor {
    /// Waits for the next batches. May be cancelled without losing any.
    pub async fn next(&mut self) -> ChangeBatch {
        loop {
            if let Some(batch) = self.try_next() {
                return batch;
            }
            if self.published.changed().await.is_err() {
                return ChangeBatch::Closed;
            }
        }
    }

    /// Waits until [`Self::try_next`] has a batch. Returns `false` if the store has stopped.
    pub async fn ready(&mut self) -> bool {
        let next = self.next;
        self.published.wait_for(|published| *published > next).await.is_ok()
    }

    /// Waits until a matching event may have happened, and skips all events up to then.
    pub async fn wait_for(&mut self, matches: EventFilter) {
        self.next_matching(matches).await;
    }

    /// Like [`Self::next`], but sleeps through the batches that have no matching event.
    pub async fn next_matching(&mut self, matches: EventFilter) -> ChangeBatch {
        loop {
            if let Some(batch) = self.try_next().filter(|batch| batch.may_contain(matches)) {
                return batch;
            }
            if let Some(woken) = self.register(matches)
                && let Ok(first) = woken.await
            {
                self.next = first;
            }
        }
    }

    /// Returns `None` if a batch has arrived meanwhile.
    fn register(&self, matches: EventFilter) -> Option<oneshot::Receiver<u64>> {
        let mut ring = self.shared.ring.lock();
        if self.next != ring.first + ring.batches.len() as u64 {
            return None;
        }

        let (wake, woken) = oneshot::channel();
        ring.waiters.retain(|waiter| !waiter.wake.is_closed());
        ring.waiters.push(Waiter { matches, wake });
        Some(woken)
    }

    /// Returns the pending events without waiting, or `None` if there are none.
    pub fn try_next(&mut self) -> Option<ChangeBatch> {
        self.take(|_| ()).map(|(batch, ())| batch)
    }

    /// Returns the index of the last entry, if this cursor has had all events up to there.
    #[must_use]
    pub fn seen_index(&self) -> Option<u64> {
        let ring = self.shared.ring.lock();
        (self.next == ring.first + ring.batches.len() as u64).then_some(ring.index)
    }

    /// Like [`Self::try_next`], with the state that has exactly the events so far. There is none
    /// right after a snapshot has replaced the state.
    pub fn try_next_with_state(&mut self) -> Option<(ChangeBatch, Option<Snapshot>)> {
        self.take(|ring| ring.state.clone())
    }

    fn take<T>(&mut self, read: impl FnOnce(&Ring) -> T) -> Option<(ChangeBatch, T)> {
        self.published.borrow_and_update();
        let ring = self.shared.ring.lock();
        let end = ring.first + ring.batches.len() as u64;
        if self.next == end {
            return None;
        }
        let batch = match self.next.checked_sub(ring.first) {
            Some(skip) => {
                let skip = usize::try_from(skip).unwrap_or(usize::MAX);
                ChangeBatch::Events(ring.batches.iter().skip(skip).cloned().collect())
            }
            None => ChangeBatch::Resync,
        };
        self.next = end;
        Some((batch, read(&ring)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_is_seen_once() {
        let log = ChangeLog::default();
        log.publish(&Snapshot::default(), "", &[StateEvent::Cluster]);
        let mut cursor = log.watch();
        assert_eq!(cursor.try_next(), None);
        log.publish(&Snapshot::default(), "", &[StateEvent::Cluster]);
        log.publish(&Snapshot::default(), "", &[]);
        let item =
            EntryEvents { index: 0, caller: "".into(), events: [StateEvent::Cluster].into() };
        assert_eq!(cursor.try_next(), Some(ChangeBatch::Events(vec![item])));
        assert_eq!(cursor.try_next(), None);
    }

    #[test]
    fn a_watcher_sleeps_through_other_events_however_many() {
        let log = ChangeLog::default();
        let mut cursor = log.watch();
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let mut next = std::pin::pin!(cursor.next_matching(|it| *it == StateEvent::Images));
        assert!(next.as_mut().poll(&mut context).is_pending());

        for _ in 0..2 * BATCHES_MAX {
            log.publish(&Snapshot::default(), "", &[StateEvent::Cluster]);
        }
        assert_eq!(log.shared.ring.lock().waiters.len(), 1, "it hasn't been woken");

        log.publish(&Snapshot::default(), "", &[StateEvent::Images]);
        let batch = next.poll(&mut context);
        assert!(matches!(batch, std::task::Poll::Ready(ChangeBatch::Events(it)) if it.len() == 1));
    }

    #[test]
    fn a_watcher_too_far_behind_must_rescan() {
        let log = ChangeLog::default();
        let mut cursor = log.watch();
        for _ in 0..=BATCHES_MAX {
            log.publish(&Snapshot::default(), "", &[StateEvent::Cluster]);
        }
        assert_eq!(cursor.try_next(), Some(ChangeBatch::Resync));
        assert_eq!(cursor.try_next(), None);
        log.reset();
        assert_eq!(cursor.try_next(), Some(ChangeBatch::Resync));
    }

    #[test]
    fn large_batches_are_dropped_sooner() {
        let log = ChangeLog::default();
        let mut slow = log.watch();
        let mut quick = log.watch();
        let events = vec![StateEvent::Cluster; EVENTS_MAX / 2];
        for _ in 0..3 {
            log.publish(&Snapshot::default(), "", &events);
            assert!(matches!(quick.try_next(), Some(ChangeBatch::Events(_))));
        }
        assert_eq!(slow.try_next(), Some(ChangeBatch::Resync));
        assert_eq!(log.shared.ring.lock().events, EVENTS_MAX);
    }
}
