//! Sends pending updates to the nodes, and stores their buffered reports.
//!
//! A change in a quiet cluster is sent at once. Each flush is followed by a short pause, in which
//! further changes are merged. One proposal is under way at a time, in the background.

use base::Millis;
use futures::future::BoxFuture;
use interfaces::Clock;
use interfaces::store::{ProposeError, Store};
use state::{Change, ChangeSet, Proposal, Snapshot, StoredObject};
use types::{NodeId, TaskState};

use super::event_loop::{Dispatcher, dispatch_change_set};
use super::networks::NetworkSync;
use super::pacing::is_idle;
use super::session::{Inventory, Session};
use super::task_lane::TaskLane;
use super::update_queue::Priority;
use crate::options::CHANGE_SETS_PER_PROPOSAL_MAX;
use crate::proposals::{dry_run, propose_in_parts};

/// Without this delay, an update that keeps panicking would make the loop spin.
const RESEND_DELAY: Millis = Millis::from_secs(1);
const CONGESTION_DELAY: Millis = Millis(100);
const STORE_RETRY_DELAY: Millis = Millis(250);
/// After an election, every node needs all of its tasks. Nodes whose greetings wait in the inbox
/// would give up if the loop sent those all at once.
const UPDATES_PER_FLUSH_MAX: usize = 256;

/// When the next flush is due.
#[derive(Debug, Default)]
pub(super) struct FlushTimer {
    is_requested: bool,
    not_before: Millis,
    /// Set while a node has to be sent everything again, or while all updates have to wait.
    resend_at: Option<Millis>,
}

impl FlushTimer {
    pub(super) fn due_at(&self) -> Option<Millis> {
        self.is_requested.then_some(self.not_before).or(self.resend_at)
    }

    fn retry_at(&mut self, at: Millis) {
        self.resend_at = Some(self.resend_at.map_or(at, |earlier| earlier.min(at)));
    }
}

/// The dispatcher's current proposal.
#[derive(Default)]
pub(super) struct ReportWriter {
    write: Option<BoxFuture<'static, Result<(), ProposeError>>>,
    /// A flush has left its reports for the next proposal.
    has_backlog: bool,
    is_failing: bool,
}

impl ReportWriter {
    /// Never returns if no proposal is under way. Cancelling this doesn't cancel the proposal.
    pub(super) async fn finished(&mut self) -> Result<(), ProposeError> {
        match &mut self.write {
            Some(write) => write.await,
            None => std::future::pending().await,
        }
    }
}

impl Dispatcher {
    pub(super) fn flush_soon(&mut self) {
        self.flush.is_requested = true;
    }

    pub(super) fn can_write(&self) -> bool {
        self.has_quorum && !self.awaits_upgrade && self.writer.write.is_none()
    }

    pub(super) fn flush(&mut self) {
        self.flush.is_requested = false;
        self.flush.resend_at = None;
        let reached = self.flush_sessions();
        self.writer.has_backlog = !self.can_write();
        let change_sets =
            if self.can_write() { self.take_reports(&self.store.snapshot()) } else { Vec::new() };
        if reached == 0 && change_sets.is_empty() {
            return;
        }

        // Tasks that didn't fit into this flush only wait for the loop's next turn.
        let pause = if self.tasks.is_empty() { self.timing.coalesce_period } else { Millis::ZERO };
        self.flush.not_before = Millis(self.clock.monotonic().0 + pause.0);
        if !change_sets.is_empty() {
            self.writer.write = Some(self.store_reports(change_sets));
        }
    }

    /// Returns how many nodes were sent anything.
    fn flush_sessions(&mut self) -> usize {
        self.refresh_suspects();
        // A stop is only released after each node's changes are known, and then adds its own.
        self.queue_outdated_nodes();
        self.release_drained_tasks();
        self.queue_outdated_nodes();

        let now = self.clock.monotonic();
        for node in self.postponed.expire(now) {
            self.tasks.push(node);
            self.networks.queue.push(node, Priority::Urgent);
        }

        let held_stops = self.networks.draining.held_count();
        let mut reached = 0;
        while reached < UPDATES_PER_FLUSH_MAX
            && let Some(node) = self.tasks.pop()
        {
            reached += usize::from(self.update_tasks(node, now));
        }

        // The maps get their own share, so that a stream of tasks can't starve them.
        let limit = reached + UPDATES_PER_FLUSH_MAX;
        while reached < limit
            && let Some(turn) = self.networks.queue.pop(now)
        {
            if self.update_map(turn.node, now) {
                self.networks.queue.record_turn(turn, now);
                reached += 1;
            }
        }

        self.flush.is_requested |= !self.tasks.is_empty();
        if !self.networks.queue.is_empty() {
            self.flush.retry_at(Millis(now.0 + self.timing.coalesce_period.0));
        }
        if let Some(at) = self.postponed.next() {
            self.flush.retry_at(at);
        }
        // If the stop was put off, all nodes may already have confirmed that the task is draining.
        if self.networks.draining.held_count() > held_stops {
            self.flush_soon();
        }
        reached
    }

    fn queue_outdated_nodes(&mut self) {
        for (node, urgency) in self.networks.take_dirty() {
            let Some(session) = self.sessions.get_mut(&node) else { continue };
            session.network_map.mark(urgency);
            match session.network_map.priority() {
                Some(priority) => self.networks.queue.push(node, priority),
                // It may be needed now, and its update may be waiting for a heartbeat.
                None if is_idle(&self.view, session) => self.wake_if_needed(node),
                None => {}
            }
        }
    }

    /// Sends a node its settings and tasks. Returns `true` if that was anything.
    fn update_tasks(&mut self, node: NodeId, now: Millis) -> bool {
        self.update_node(node, now, |networks, session, lane| {
            if !session.update_settings(&networks.view, node) {
                return false;
            }

            // The first map may be large.
            session.awaits_map = !session.network_map.has_started();
            if session.awaits_map {
                networks.queue.push(node, Priority::Requested);
                return true;
            }
            networks.send_tasks(node, session, lane, now)
        })
    }

    /// Sends a node its network map. Returns `true` if that was anything.
    fn update_map(&mut self, node: NodeId, now: Millis) -> bool {
        self.update_node(node, now, |networks, session, lane| {
            let sender = &session.network_map;
            if sender.owes_confirmation() && !session.awaits_map {
                return true;
            }
            networks.send_map(node, session, now)
                && (!std::mem::take(&mut session.awaits_map)
                    || networks.send_tasks(node, session, lane, now))
        })
    }

    /// Runs `send`, which returns `false` if the node's queue is full, once the node is ready for
    /// it. Returns `true` if it has sent anything.
    fn update_node(
        &mut self,
        node: NodeId,
        now: Millis,
        send: impl FnOnce(&mut NetworkSync, &mut Session, &mut TaskLane) -> bool,
    ) -> bool {
        self.wake_if_needed(node);
        let Some(session) = self.sessions.get_mut(&node).filter(|it| it.has_hello) else {
            return false;
        };
        if session.is_congested() {
            self.postponed.set_if_absent(node, Millis(now.0 + CONGESTION_DELAY.0));
            return false;
        }

        let before = session.sent_messages;
        let was_current = session.network_map.is_current();
        let view = self.networks.view.clone();
        let keeps_up = view
            .isolate("node-updates", node, || send(&mut self.networks, session, &mut self.tasks));
        if keeps_up.is_none() {
            session.forget_sent();
        }
        let is_reached = session.sent_messages > before;

        // If the update was empty, no confirmation will release the stops that wait for this node.
        let has_caught_up = !was_current && session.network_map.is_current();
        self.flush.is_requested |= has_caught_up && self.networks.draining.held_count() > 0;
        if std::mem::take(&mut session.must_resend) {
            self.tasks.forget(node);
            self.postponed.set_if_absent(node, Millis(now.0 + RESEND_DELAY.0));
        }
        if keeps_up == Some(false) {
            self.end_failed_session(node);
        }
        is_reached
    }

    /// Stores the reports. A rejected one was about an object that is gone.
    fn store_reports(
        &self,
        change_sets: Vec<ChangeSet>,
    ) -> BoxFuture<'static, Result<(), ProposeError>> {
        let store = self.store.clone();
        let clock = self.clock.clone();
        let term = self.led_term;
        Box::pin(async move {
            let result = propose_in_parts(&store, term, clock.now(), change_sets).await;
            if result.is_err() {
                clock.sleep_until(Millis(clock.monotonic().0 + STORE_RETRY_DELAY.0)).await;
            }
            result.map(drop)
        })
    }

    pub(super) fn finish_write(&mut self, result: Result<(), ProposeError>) {
        self.writer.write = None;
        let was_failing = std::mem::replace(&mut self.writer.is_failing, result.is_err());
        if let Err(error) = result {
            if !was_failing {
                tracing::warn!(%error, "cannot store node reports; retrying");
            }
            if matches!(error, ProposeError::NoSpace { .. }) {
                self.batch.mark_rejected();
            }
            return self.retry_write();
        }

        // Later reports are compared with this snapshot, now that the batch forgets its copies.
        self.view = self.store.snapshot();
        self.batch.confirm();
        self.handle.responder.settle_volumes();
        self.settle_inventories();
        if self.writer.has_backlog {
            self.flush_soon();
        }
    }

    fn retry_write(&mut self) {
        self.batch.retry();
        self.images_are_due = true;
        for node in &self.reported_unknown_tasks {
            self.sessions.entry(*node).and_modify(|session| session.is_unsettled = true);
        }
        self.schedule_volume_decision();
        self.flush_soon();
    }

    /// Settles the inventories of nodes whose lost tasks are now stored, so that they can be sent
    /// their assignments.
    fn settle_inventories(&mut self) {
        for (node, lost) in std::mem::take(&mut self.storing_inventories) {
            if lost.iter().any(|task| self.batch.has_report_on(*task)) {
                self.storing_inventories.insert(node, lost);
                continue;
            }
            let Some(session) = self.sessions.get_mut(&node) else { continue };
            if session.inventory == Inventory::Storing {
                session.inventory = Inventory::Settled;
                self.tasks.push(node);
                self.flush_soon();
            }
        }
    }

    /// Counts how long tasks took to get a node, and to be accepted there.
    fn record_latencies(&self, view: &Snapshot, reports: Option<&ChangeSet>) {
        let latencies = self.store.latencies();
        let now = self.clock.now();
        for change in reports.iter().flat_map(|atom| &atom.changes) {
            let Change::ReportTasks(reports) = change else { continue };
            let accepted = reports.iter().filter_map(|(id, _)| view.task(*id));
            for task in accepted.filter(|task| task.status.state == TaskState::Assigned) {
                latencies.placement.record_millis(task.status.at.since(task.meta.created));
                latencies.assignment.record_millis(now.since(task.status.at));
            }
        }
    }

    fn take_reports(&mut self, view: &Snapshot) -> Vec<ChangeSet> {
        let mut change_sets = self.batch.take_nodes(view);
        change_sets.extend(self.networks.take_laggards(view, self.clock.now()));
        let reports = self.batch.take_reports();
        self.record_latencies(view, reports.as_ref());
        change_sets.extend(reports);
        view.isolate("adoption", StoredObject::Cluster, || {
            self.adopt_unknown_tasks(view, &mut change_sets)
        });
        view.isolate("writers", StoredObject::Cluster, || {
            self.record_writers(view, &mut change_sets)
        });
        change_sets.retain(|change_set| survives_dry_run(view, change_set));

        change_sets.extend(self.decide_volumes(view));
        if std::mem::take(&mut self.images_are_due) {
            // The events from these changes trigger the next batch.
            let changes =
                view.isolate("images", StoredObject::Cluster, || dispatch::decide_images(view));
            let changes = changes.into_iter().flatten().take(CHANGE_SETS_PER_PROPOSAL_MAX);
            change_sets
                .extend(changes.map(dispatch_change_set).filter(|it| survives_dry_run(view, it)));
        }
        if self.batch.has_reports() {
            self.flush_soon();
        }
        change_sets
    }
}

/// Task reports are exempt, because there are too many to apply them twice.
pub(super) fn survives_dry_run(view: &Snapshot, change_set: &ChangeSet) -> bool {
    let (step, object) = match change_set.changes.first() {
        Some(Change::ReportTasks(_)) => return true,
        Some(Change::DescribeNode { id, .. }) => ("description-storage", StoredObject::Node(*id)),
        Some(Change::SetNodeStatus { id, .. }) => ("status-storage", StoredObject::Node(*id)),
        Some(Change::SetVolume(it)) => ("storage", StoredObject::Volume(it.key())),
        _ => ("storage", StoredObject::Cluster),
    };
    let proposal = Proposal::new(view.time(), vec![change_set.clone()]);
    view.isolate(step, object, || dry_run(view.clone(), &proposal)).is_some()
}

#[cfg(test)]
mod tests;
