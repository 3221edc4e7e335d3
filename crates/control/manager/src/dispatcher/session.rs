//! One node's session: its outgoing queue, and a record of what it has been sent.
//!
//! A node that is slow to read gets fewer updates. It is only disconnected if its queue overflows
//! with messages that can't be merged.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use dispatch::{AssignmentChanges, SecretChanges, SentAssignments, SentSecrets};
use orchestrator::StartHold;
use state::{Snapshot, StoredObject};
use tokio::sync::mpsc;
use types::limits::BEAT_PERIOD_MAX;
use types::{BadPath, NetworkId, NodeCondition, NodeId, Task, TaskId};
use wire::v1::{Directive, ManagerMessage, manager_message::Message as Out};

use super::map_sender::{MapSender, MapSource};
use super::messages;
use super::secret_values::WaitingTasks;

/// Progress in learning which tasks the node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Inventory {
    /// The node has not sent its full inventory yet.
    Awaited,
    /// The node has lost tasks, and that is being stored.
    Storing,
    /// No task that it has lost is still assigned to it.
    Settled,
}

/// What a node has to be sent about its tasks.
pub(super) struct TaskChanges {
    pub(super) secrets: SecretChanges,
    pub(super) assignments: AssignmentChanges,
}

pub(crate) struct Session {
    /// Tells sessions of one node apart.
    pub number: u64,
    pub address: String,
    /// The node has sent its hello, and has been welcomed.
    pub has_hello: bool,
    /// The node has sent its hello, but gets no orders. See [`super::parking`].
    pub is_parked: bool,
    /// The leader's term, which is zero until then.
    pub term: u64,
    pub last_received: Millis,
    /// Set while the node is idle: its silence only counts from this time on.
    pub idle_until: Option<Millis>,
    /// The last period that the node was told.
    pub heartbeat_period: Millis,
    pub sent_messages: u64,
    pub inventory: Inventory,
    /// It has reported unknown tasks, and that is not stored yet.
    pub is_unsettled: bool,
    /// The unknown tasks that it was told to remove.
    pub dismissed: BTreeSet<TaskId>,
    /// `None` until the node has reported them in this session.
    pub writers: Option<Vec<types::writable_data::UnknownWriter>>,
    start_holds: BTreeMap<TaskId, StartHold>,
    pub sent_volumes: Option<wire::v1::VolumeOrders>,
    /// Faults that the node reports about itself; `None` before its first heartbeat.
    pub conditions: Option<Vec<NodeCondition>>,
    /// Bad paths to other nodes that the node reports.
    pub bad_paths: Vec<BadPath>,
    tx: mpsc::Sender<ManagerMessage>,
    pub(super) network_map: MapSender,
    /// The node's tasks wait until its turn to be sent the network map.
    pub awaits_map: bool,
    sent_assignments: SentAssignments,
    sent_secrets: SentSecrets,
    pub waiting_tasks: WaitingTasks,
    /// The tasks that have changed since the last update. `None` if any of them may have.
    changed_tasks: Option<BTreeSet<TaskId>>,
    has_sent_assignments: bool,
    /// The first assignments left out a task that is set aside, so they were not a full set.
    owes_full_set: bool,
    /// The node needs an update even if nothing changes for it.
    pub must_resend: bool,
    sent_images: Option<state::ImageTable>,
    directive: Option<Directive>,
}

impl Session {
    pub(crate) fn new(number: u64, address: String, tx: mpsc::Sender<ManagerMessage>) -> Self {
        Self {
            number,
            address,
            has_hello: false,
            is_parked: false,
            term: 0,
            last_received: Millis::ZERO,
            idle_until: None,
            heartbeat_period: Millis::ZERO,
            sent_messages: 0,
            inventory: Inventory::Awaited,
            is_unsettled: false,
            dismissed: BTreeSet::new(),
            writers: None,
            start_holds: BTreeMap::new(),
            sent_volumes: None,
            conditions: None,
            bad_paths: Vec::new(),
            tx,
            network_map: MapSender::default(),
            awaits_map: false,
            sent_assignments: SentAssignments::default(),
            sent_secrets: SentSecrets::default(),
            waiting_tasks: WaitingTasks::default(),
            changed_tasks: None,
            has_sent_assignments: false,
            owes_full_set: false,
            must_resend: false,
            sent_images: None,
            directive: None,
        }
    }

    pub(crate) fn is_identified(&self) -> bool {
        self.has_hello || self.is_parked
    }

    /// Records a heartbeat, and the period in its reply. Without a reply, the last period holds.
    pub(crate) fn record_heartbeat(&mut self, period: Option<Millis>, now: Millis) {
        self.last_received = now;
        self.heartbeat_period = period.unwrap_or(self.heartbeat_period);
        let extra = self.heartbeat_period.0.saturating_sub(BEAT_PERIOD_MAX.0);
        self.idle_until = (extra > 0).then_some(Millis(now.0 + extra));
    }

    /// `true` if updates should wait, so that they can be merged with later ones.
    pub(crate) fn is_congested(&self) -> bool {
        self.tx.capacity() < self.tx.max_capacity() / 4 * 3
    }

    pub(super) fn is_closed(&self) -> bool {
        self.tx.is_closed()
    }

    /// Queues a message; `false` when the node does not keep up or is gone.
    #[must_use]
    pub(crate) fn send(&mut self, out: Out) -> bool {
        self.sent_messages += 1;
        self.tx.try_send(messages::message(out)).is_ok()
    }

    pub(crate) fn mark_task(&mut self, task: TaskId) {
        if let Some(changed) = &mut self.changed_tasks {
            changed.insert(task);
        }
    }

    pub(crate) fn resend_task(&mut self, task: TaskId) {
        self.sent_assignments.resend(task);
    }

    pub(crate) fn awaits_bind_reports(&self) -> bool {
        self.sent_assignments.awaits_bind_reports()
    }

    pub(crate) fn mark_all_tasks(&mut self) {
        self.changed_tasks = None;
    }

    /// Makes the next update resend everything, because the last one was interrupted.
    pub(crate) fn forget_sent(&mut self) {
        self.network_map.reset();
        self.sent_assignments = SentAssignments::default();
        self.sent_secrets = SentSecrets::default();
        self.waiting_tasks.forget_sent();
        self.changed_tasks = None;
        self.has_sent_assignments = false;
        self.owes_full_set = false;
        self.must_resend = true;
        self.sent_images = None;
        self.directive = None;
    }

    /// Sends the changes to the network map, or only those to some networks, and returns their
    /// size. Returns `None` if the session must end.
    #[must_use]
    pub(super) fn update_network_map(
        &mut self,
        source: MapSource<'_>,
        node: NodeId,
        only: Option<&BTreeSet<NetworkId>>,
        now: Millis,
    ) -> Option<usize> {
        let room = self.tx.capacity();
        let messages = match only {
            Some(networks) => self.network_map.partial_update(source, node, room, networks),
            None => self.network_map.next_update(source, node, room, now),
        };

        let bytes = messages.iter().map(Out::encoded_len).sum();
        messages.into_iter().all(|message| self.send(message)).then_some(bytes)
    }

    /// Sends the changes that don't depend on the network map. Returns `false` if the queue is
    /// full.
    #[must_use]
    pub(super) fn update_settings(&mut self, view: &Snapshot, node: NodeId) -> bool {
        if let Some(images) = messages::images(view, &mut self.sent_images)
            && !self.send(Out::Images(images))
        {
            return false;
        }
        let directive = messages::directive(view, node);
        if directive.is_some() && directive != self.directive {
            self.directive.clone_from(&directive);
            let Some(directive) = directive else { return true };
            let stamp = Some(messages::stamp(view, node, self.term));
            return self.send(Out::Directive(Directive { stamp, ..directive }));
        }
        true
    }

    /// Decides again which tasks must not start. Returns `true` if there are any.
    pub(super) fn update_start_holds(
        &mut self,
        view: &Snapshot,
        node: NodeId,
        unheard: &BTreeSet<NodeId>,
    ) -> bool {
        let mut tasks = Vec::from_iter(self.start_holds.keys().copied());
        match &self.changed_tasks {
            Some(changed) => tasks.extend(changed),
            None => tasks.extend(view.task_ids_on_node(node)),
        }

        for id in tasks {
            let decide = || orchestrator::start_hold(view, unheard, view.task(id)?);
            let Some(hold) = view.isolate("start-hold", StoredObject::Task(id), decide) else {
                continue;
            };
            if self.start_holds.get(&id) != hold.as_ref() {
                self.start_holds.remove(&id);
                self.start_holds.extend(hold.map(|hold| (id, hold)));
                self.sent_assignments.resend(id);
            }
        }
        !self.start_holds.is_empty()
    }

    /// Returns the tasks and secrets that the node doesn't know yet, once its inventory is settled.
    /// They count as sent, so pass them to [`Self::send_tasks`].
    pub(super) fn take_task_changes(
        &mut self,
        view: &Snapshot,
        node: NodeId,
        holds: impl FnMut(&Task) -> bool,
    ) -> Option<TaskChanges> {
        if self.inventory != Inventory::Settled {
            return None;
        }
        Some(match self.changed_tasks.replace(BTreeSet::new()) {
            Some(tasks) => TaskChanges {
                secrets: self.sent_secrets.update_tasks(view, node, &tasks),
                assignments: self.sent_assignments.update_tasks(view, node, tasks, holds),
            },
            None => TaskChanges {
                secrets: self.sent_secrets.update(view, node),
                assignments: self.sent_assignments.update(view, node, holds),
            },
        })
    }

    /// Returns `false` if the queue is full.
    #[must_use]
    pub(super) fn send_tasks(&mut self, view: &Snapshot, changes: &TaskChanges) -> bool {
        let full = !self.has_sent_assignments;
        let data_files = messages::secrets_and_configs(view, &changes.secrets, full);
        if !data_files.into_iter().all(|message| self.send(Out::DataFiles(message))) {
            return false;
        }

        let (items, removed) = self.waiting_tasks.take_changes(view);
        let values = messages::data_files(items, &removed, false);
        if !values.into_iter().all(|message| self.send(Out::DataFiles(message))) {
            return false;
        }

        let difference = &changes.assignments;
        if difference.is_empty() && !full {
            return true;
        }
        self.has_sent_assignments = true;
        let (messages, left_out) = messages::assignments(view, difference, &self.start_holds, full);

        for task in left_out.iter().filter_map(|id| view.task(*id)) {
            self.sent_assignments.mark_unsent(task);
        }
        if !left_out.is_empty() {
            self.owes_full_set |= full;
        } else if self.owes_full_set {
            self.forget_sent();
        }
        messages.into_iter().all(|message| self.send(Out::Assignments(message)))
    }
}
