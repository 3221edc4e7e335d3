//! The leader's reconcile loop, which runs all deciders and proposes their changes.
//!
//! Keys are decided on a working copy: the last applied snapshot plus all plans made since, applied
//! with the same code as the store uses. The copy is rebuilt whenever it may differ from what was
//! committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{IdGenerator, Millis, Timestamp};
use futures::future::BoxFuture;
use interfaces::store::{ProposeError, Store};
use interfaces::{AnyClock, AnyStore, ChangeBatch, ChangeCursor, Clock};
use state::{
    ChangeSet, Decider, DecisionContext, EntryStamp, Plan, Snapshot, StateEvent, StoredObject,
    Timers,
};
use supervision::LoopProgress;
use tokio::sync::watch;
use types::NodeId;

use crate::dispatcher::{Disconnections, DispatcherHandle, RollCall};
use crate::options::{
    CHANGE_SETS_PER_PROPOSAL_MAX, EVENTS_PER_PASS_MAX, KEYS_PER_PASS_MAX, ManagerTiming,
    TASKS_PER_SCAN_PAUSE_MS,
};
use crate::proposals::propose_in_parts;

/// Why the loop woke up.
enum WakeCause {
    Shutdown,
    Leadership,
    Changes(ChangeBatch),
    Timer,
}

/// Drives the deciders while this manager leads; returns on shutdown.
pub fn run(
    store: AnyStore,
    clock: AnyClock,
    ids: IdGenerator,
    timing: ManagerTiming,
    dispatcher: &DispatcherHandle,
    mut shutdown: watch::Receiver<bool>,
) -> BoxFuture<'static, ()> {
    let mut roll_call = dispatcher.roll_call.subscribe();
    let disconnections: Arc<Disconnections> = Arc::clone(&dispatcher.disconnections);
    Box::pin(async move {
        let mut leadership = store.leadership();
        let mut cluster = Reconciler::new(store, clock, ids, timing);
        let progress = LoopProgress::new("deciders");
        loop {
            cluster.set_leading(leadership.borrow_and_update().led_term());
            let leads = cluster.led_term.is_some();
            let at = cluster.next_wake();
            let clock = cluster.clock.clone();
            let changes = &mut cluster.changes;
            let cause = tokio::select! {
                biased;
                _ = shutdown.wait_for(|stop| *stop) => WakeCause::Shutdown,
                Ok(()) = leadership.changed() => WakeCause::Leadership,
                batch = changes.next(), if leads => WakeCause::Changes(batch),
                () = clock.sleep_until(at), if leads => WakeCause::Timer,
                Ok(()) = roll_call.changed(), if leads => WakeCause::Timer,
            };

            let _turn = progress.begin_turn();
            match cause {
                WakeCause::Shutdown | WakeCause::Changes(ChangeBatch::Closed) => return,
                WakeCause::Leadership => continue,
                WakeCause::Changes(batch) => cluster.mark(&batch),
                WakeCause::Timer => {}
            }
            if leads {
                let current = roll_call.borrow_and_update().clone();
                cluster.follow_roll_call(current);
                cluster.disconnected = disconnections.lasting(clock.monotonic());
                cluster.decide_all().await;
            }
        }
    })
}

/// Dirty keys and wake-up times of one decider.
struct Queue<D: Decider> {
    dirty: BTreeSet<D::Key>,
    wakes: Timers<D::Key>,
    /// The keys that the last pass has decided.
    decided: Vec<D::Key>,
}

impl<D: Decider> Default for Queue<D> {
    fn default() -> Self {
        Self { dirty: BTreeSet::new(), wakes: Timers::default(), decided: Vec::new() }
    }
}

impl<D: Decider> Queue<D> {
    fn mark_all(&mut self, view: &Snapshot, step: &'static str) {
        view.isolate(step, StoredObject::Cluster, || D::mark_all(view, &mut self.dirty));
    }

    fn begin_pass(&mut self, now: Timestamp) {
        self.decided.clear();
        while let Some(key) = self.wakes.take_due(now) {
            self.dirty.insert(key);
        }
    }

    fn repeat_pass(&mut self) {
        self.dirty.extend(self.decided.drain(..));
    }
}

/// The state of the loop.
struct Reconciler {
    store: AnyStore,
    clock: AnyClock,
    ids: IdGenerator,
    timing: ManagerTiming,
    changes: ChangeCursor,
    led_term: Option<u64>,
    working_copy: Snapshot,
    /// The number of events that the current pass has caused in the working copy.
    pass_events: usize,
    allocator: Queue<allocator::Allocator>,
    orchestrator: Queue<orchestrator::Orchestrator>,
    orphans: Queue<dispatch::OrphanDecider>,
    scheduler: Queue<scheduler::Scheduler>,
    /// When nodes were first seen down or removed, and since when they are, by their own record.
    silent: BTreeMap<NodeId, (Timestamp, Millis)>,
    unheard: Arc<BTreeSet<NodeId>>,
    disconnected: BTreeSet<NodeId>,
    next_scan: Millis,
    /// The dirty keys were dropped while a restored cluster waited for its workers.
    was_settling: bool,
    retry_at: Option<Millis>,
}

impl Reconciler {
    fn new(store: AnyStore, clock: AnyClock, ids: IdGenerator, timing: ManagerTiming) -> Self {
        let changes = store.watch();
        Self {
            store,
            clock,
            ids,
            timing,
            changes,
            led_term: None,
            working_copy: Snapshot::default(),
            pass_events: 0,
            allocator: Queue::default(),
            orchestrator: Queue::default(),
            orphans: Queue::default(),
            scheduler: Queue::default(),
            silent: BTreeMap::new(),
            unheard: Arc::default(),
            disconnected: BTreeSet::new(),
            next_scan: Millis::ZERO,
            was_settling: false,
            retry_at: None,
        }
    }

    /// A new leader rescans everything, and a former leader drops its state.
    fn set_leading(&mut self, term: Option<u64>) {
        if self.led_term == term {
            return;
        }
        self.led_term = term;
        // A follower reads no events, and the full scan covers all that it has missed.
        self.changes = self.store.watch();
        self.forget();
        self.next_scan = Millis::ZERO;
    }

    fn forget(&mut self) {
        self.allocator = Queue::default();
        self.orchestrator = Queue::default();
        self.orphans = Queue::default();
        self.scheduler = Queue::default();
        self.silent.clear();
        self.retry_at = None;
    }

    fn follow_roll_call(&mut self, roll_call: RollCall) {
        let view = self.store.snapshot();
        let unheard = match roll_call.term == self.led_term {
            true => roll_call.unheard,
            // The dispatcher has yet to begin this term.
            false => Arc::new(dispatch::roll_call::nodes_to_hear(&view)),
        };
        if unheard != self.unheard {
            let waiting = view.services_in(state::ServiceClass::AwaitsOtherTask);
            self.orchestrator.dirty.extend(waiting.map(|service| service.id));
            if unheard.is_empty() {
                // Another reason may have taken the place of this wait's.
                self.orchestrator.mark_all(&view, "orchestrator-scan");
            }
            self.unheard = unheard;
        }
    }

    /// Records when a node went down.
    fn track_down_time(&mut self, view: &Snapshot, id: NodeId) {
        let since = match view.node(id) {
            Some(node) if !node.is_lost() => {
                self.silent.remove(&id);
                return;
            }
            Some(node) => node.status.since,
            None => Timestamp::ZERO,
        };
        let now = self.clock.monotonic();
        let known = self.silent.entry(id).or_insert((since, now));
        if known.0 != since {
            *known = (since, now);
        }
    }

    fn is_dirty(&self) -> bool {
        !(self.allocator.dirty.is_empty()
            && self.orchestrator.dirty.is_empty()
            && self.orphans.dirty.is_empty()
            && self.scheduler.dirty.is_empty())
    }

    /// When to run without an event.
    fn next_wake(&self) -> Millis {
        let now = self.clock.monotonic();
        if self.is_dirty() {
            return self.retry_at.unwrap_or(now);
        }
        let wakes = [
            self.allocator.wakes.earliest(),
            self.orchestrator.wakes.earliest(),
            self.orphans.wakes.earliest(),
            self.scheduler.wakes.earliest(),
        ];
        let wall = self.clock.now();
        let wake = wakes.into_iter().flatten().min();
        let wake = wake.map(|at| Millis(now.0.saturating_add(at.since(wall).0)));
        wake.map_or(self.next_scan, |at| at.min(self.next_scan))
    }

    fn mark(&mut self, batch: &ChangeBatch) {
        if self.led_term.is_none() {
            return;
        }
        match batch {
            ChangeBatch::Events(batches) => {
                let view = self.store.snapshot();
                for event in batches.iter().flat_map(|events| events.iter()) {
                    self.mark_event(&view, event);
                }
            }
            ChangeBatch::Resync | ChangeBatch::Closed => self.next_scan = Millis::ZERO,
        }
    }

    fn mark_event(&mut self, view: &Snapshot, event: &StateEvent) {
        if let StateEvent::Node(id) = event {
            self.track_down_time(view, *id);
        }
        view.isolate("change-tracking", event, || {
            allocator::Allocator::mark(view, event, &mut self.allocator.dirty);
            orchestrator::Orchestrator::mark(view, event, &mut self.orchestrator.dirty);
            dispatch::OrphanDecider::mark(view, event, &mut self.orphans.dirty);
            scheduler::Scheduler::mark(view, event, &mut self.scheduler.dirty);
        });
    }

    fn mark_everything(&mut self, view: &Snapshot) {
        let removed: BTreeSet<NodeId> = view.removed_nodes().map(|(id, _)| id).collect();
        self.silent.retain(|id, _| removed.contains(id) || view.node(*id).is_some());
        let nodes = view.nodes().map(|node| node.id).chain(removed);
        nodes.for_each(|id| self.track_down_time(view, id));

        self.allocator.mark_all(view, "allocator-scan");
        self.orchestrator.mark_all(view, "orchestrator-scan");
        self.orphans.mark_all(view, "orphans-scan");
        self.scheduler.mark_all(view, "scheduler-scan");
    }

    /// Runs one pass: decides the dirty keys on the working copy, and proposes their changes.
    async fn decide_all(&mut self) {
        self.retry_at = None;
        let monotonic = self.clock.monotonic();
        self.working_copy = self.store.snapshot();
        if self.working_copy.is_settling(self.clock.now()) {
            self.forget();
            self.was_settling = true;
            self.next_scan = Millis(monotonic.0 + self.timing.membership_period.0);
            return;
        }
        if std::mem::take(&mut self.was_settling) || self.next_scan <= monotonic {
            let scaled = Millis(self.working_copy.task_count() as u64 / TASKS_PER_SCAN_PAUSE_MS);
            self.next_scan = Millis(monotonic.0 + self.timing.full_scan_period.max(scaled).0);
            let view = self.working_copy.clone();
            self.mark_everything(&view);
        }
        let now = self.clock.now().max(self.working_copy.time());
        self.allocator.begin_pass(now);
        self.orchestrator.begin_pass(now);
        self.orphans.begin_pass(now);
        self.scheduler.begin_pass(now);
        let change_sets = self.decide_dirty_keys(now);
        // The copy would keep an old version of every object that changes from now on.
        self.working_copy = Snapshot::default();
        if !change_sets.is_empty() {
            self.propose(now, change_sets).await;
        }
    }

    /// Runs the deciders in pipeline order, until no key is dirty or the pass is full.
    fn decide_dirty_keys(&mut self, now: Timestamp) -> Vec<ChangeSet> {
        let mut change_sets = Vec::new();
        let monotonic = self.clock.monotonic();
        let since = |seen: Millis| Timestamp(now.0.saturating_sub(monotonic.0 - seen.0));
        let silent = self.silent.iter().map(|(id, (_, seen))| (*id, since(*seen))).collect();
        let now = (now, &silent);
        self.pass_events = 0;
        for _ in 0..KEYS_PER_PASS_MAX {
            if change_sets.len() >= CHANGE_SETS_PER_PROPOSAL_MAX
                || self.pass_events >= EVENTS_PER_PASS_MAX
            {
                break;
            }
            let decided = self.decide_one::<dispatch::OrphanDecider>(
                |t| &mut t.orphans,
                now,
                &mut change_sets,
            ) || self.decide_one::<orchestrator::Orchestrator>(
                |t| &mut t.orchestrator,
                now,
                &mut change_sets,
            ) || self.decide_one::<allocator::Allocator>(
                |t| &mut t.allocator,
                now,
                &mut change_sets,
            ) || self.decide_one::<scheduler::Scheduler>(
                |t| &mut t.scheduler,
                now,
                &mut change_sets,
            );
            if !decided || change_sets.last().is_some_and(|last| self.working_copy.moves_hold(last))
            {
                break;
            }
        }
        change_sets
    }

    /// Decides the first dirty key of one decider; `false` when it has none.
    fn decide_one<D: Decider>(
        &mut self,
        queue: fn(&mut Self) -> &mut Queue<D>,
        (now, silent): (Timestamp, &BTreeMap<NodeId, Timestamp>),
        change_sets: &mut Vec<ChangeSet>,
    ) -> bool {
        let Some(key) = queue(self).dirty.pop_first() else { return false };
        queue(self).decided.push(key);
        let view = self.working_copy.clone();

        // Each change set is applied whole or not at all, so a panic leaves the copy consistent.
        view.isolate(D::NAME, key, || {
            let mut ctx = DecisionContext {
                view: &view,
                now,
                silent,
                unheard: &self.unheard,
                disconnected: &self.disconnected,
                ids: &mut self.ids,
            };
            let plan = D::decide(&mut ctx, key);
            trace_plan::<D>(key, &plan);
            for change_set in plan.change_sets {
                self.apply_to_copy::<D>(now, change_set, change_sets);
            }

            let queue = queue(self);
            queue.wakes.set(key, plan.wake_at);
            if plan.more {
                queue.dirty.insert(key);
            }
        });
        true
    }

    /// Applies a change set to the working copy. One that is rejected there would be rejected
    /// everywhere.
    fn apply_to_copy<D: Decider>(
        &mut self,
        now: Timestamp,
        change_set: ChangeSet,
        change_sets: &mut Vec<ChangeSet>,
    ) {
        let stamp = EntryStamp { index: self.working_copy.index() + 1, time: now };
        let mut events = Vec::new();
        match self.working_copy.apply(stamp, &change_set, &mut events) {
            Ok(()) => {
                let view = self.working_copy.clone();
                events.iter().for_each(|event| self.mark_event(&view, event));
                self.pass_events += events.len();
                change_sets.push(change_set);
            }
            Err(refusal) => {
                tracing::error!(
                    decider = D::NAME,
                    %refusal,
                    "a plan was rejected by the snapshot that it was made from"
                );
            }
        }
    }

    async fn propose(&mut self, now: Timestamp, change_sets: Vec<ChangeSet>) {
        match propose_in_parts(&self.store, self.led_term, now, change_sets).await {
            Ok(skipped) if skipped.oversized > 0 => self.retry_later(),
            Ok(skipped) if skipped.rejected > 0 => {
                // Another entry was committed in between. Any key of this pass may have been
                // decided on the effects of a rejected change.
                tracing::debug!(skipped.rejected, "some changes were rejected; planning again");
                self.allocator.repeat_pass();
                self.orchestrator.repeat_pass();
                self.orphans.repeat_pass();
                self.scheduler.repeat_pass();
            }
            Ok(_) => {}
            Err(ProposeError::NotLeader { .. }) => {
                // Leadership may return in the same term, before the loop has noticed its loss.
                self.forget();
                self.retry_later();
            }
            Err(error) => {
                tracing::warn!(%error, "cannot store decisions; retrying");
                self.retry_later();
            }
        }
    }

    fn retry_later(&mut self) {
        self.next_scan = Millis::ZERO;
        self.retry_at = Some(Millis(self.clock.monotonic().0 + self.timing.retry_period.0));
    }
}

fn trace_plan<D: Decider>(key: D::Key, plan: &Plan) {
    if plan.change_sets.is_empty() && plan.notes.is_empty() {
        return;
    }
    let notes = plan.notes.iter().map(|note| note.text.as_str()).collect::<Vec<_>>().join("; ");
    tracing::debug!(decider = D::NAME, ?key, atoms = plan.change_sets.len(), notes, "decided");
}
