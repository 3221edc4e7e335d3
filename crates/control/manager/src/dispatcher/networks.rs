//! Sends the network map to nodes, and delays stops until connections have drained.
//!
//! A node is sent its networks before the tasks that are attached to them, both from the same
//! snapshot.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use dispatch::{DrainingTasks, ReleasedStop};
use interfaces::Clock;
use network_map::{NetworkMap, Urgency};
use state::{Change, ChangeAuthor, ChangeSet, Plan, Snapshot, StateEvent};
use types::{
    ConditionCode, NetworkId, NodeId, NodeState, ReasonCode, ServiceId, ServiceReason, Task,
    TaskState,
};
use wire::v1;

use super::event_loop::{Dispatcher, dispatch_change_set};
use super::liveness::Liveness;
use super::map_sender::MapSource;
use super::pacing::is_large;
use super::service_users::ServiceUsers;
use super::session::Session;
use super::task_lane::TaskLane;
use super::update_queue::{Priority, UpdateQueue};

type Sessions = BTreeMap<NodeId, Session>;

/// The network map, and the stops that wait for nodes to apply it.
#[derive(Default)]
pub(super) struct NetworkSync {
    /// The snapshot that the network map was derived from.
    pub(super) view: Snapshot,
    network_map: NetworkMap,
    /// The index of `view` at the last flush.
    pub(super) sent_index: u64,
    pub(super) queue: UpdateQueue,
    pub(super) users: ServiceUsers,
    pub(super) draining: DrainingTasks,
    /// Services of whose tasks some have left lately, and who did not let go of them in time.
    laggards: BTreeMap<ServiceId, BTreeSet<NodeId>>,
}

impl NetworkSync {
    pub(super) fn mark(&mut self, event: &StateEvent) {
        self.network_map.apply_event(&self.view, event);
        if let StateEvent::Task { task, node: Some(_), .. } = event
            && self.view.task(*task).is_none_or(|task| task.status.state.is_terminal())
        {
            self.draining.forget(*task);
        }
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.network_map.is_dirty()
    }

    /// Returns the nodes whose network map may have changed since the last call.
    pub(super) fn take_dirty(&mut self) -> BTreeMap<NodeId, Urgency> {
        self.sent_index = self.view.index();
        self.queue.set_large(is_large(&self.view));
        let mut dirty = self.network_map.take_dirty(&self.view);

        let services = self.network_map.take_changed_services();
        for user in services.into_iter().flat_map(|service| self.users.of(service)) {
            dirty.entry(user).and_modify(|urgency| *urgency = Urgency::Urgent);
        }
        dirty
    }

    pub(super) fn has_endpoints_for(&self, node: NodeId) -> bool {
        self.network_map.has_endpoints_for(node)
    }

    /// Sends a node all changes to its network map. Returns `false` if its queue is full.
    #[must_use]
    pub(super) fn send_map(&mut self, node: NodeId, session: &mut Session, now: Millis) -> bool {
        self.queue.remove(node);
        self.send_networks(node, session, None, now)
    }

    fn send_networks(
        &mut self,
        node: NodeId,
        session: &mut Session,
        only: Option<&BTreeSet<NetworkId>>,
        now: Millis,
    ) -> bool {
        let source = MapSource { view: &self.view, map: &self.network_map };
        let Some(bytes) = session.update_network_map(source, node, only, now) else { return false };

        // Nothing confirms a partial update, so it doesn't count.
        if only.is_none() {
            self.queue.record_sent(node, bytes, now);
        }
        true
    }

    /// Sends a node its tasks, after the networks of those that are to start. Returns
    /// `false` if its queue is full.
    #[must_use]
    pub(super) fn send_tasks(
        &mut self,
        node: NodeId,
        session: &mut Session,
        lane: &mut TaskLane,
        now: Millis,
    ) -> bool {
        let map = &self.network_map;
        let holds = |task: &Task| {
            self.draining.should_delay_stop(task.id, map.networks_of(task.id), map.index(), now)
        };
        let has_holds = session.update_start_holds(&self.view, node, &lane.unheard);
        lane.set_has_holds(node, has_holds);
        let Some(changes) = session.take_task_changes(&self.view, node, holds) else { return true };
        lane.record_secrets(node, &changes.secrets);
        lane.set_awaits_binds(node, session.awaits_bind_reports());

        let tasks = changes.assignments.tasks.iter().filter_map(|id| self.view.task(*id));
        let starting = tasks.filter(|task| task.desired <= TaskState::Running);
        let needed = BTreeSet::from_iter(starting.flat_map(|it| map.networks_of(it.id)).copied());

        // In a small cluster, a partial update would only be followed by the rest at once.
        let sender = &session.network_map;
        let is_due = sender.pending() == Some(Urgency::Urgent) || !is_large(&self.view);
        let has_networks = match is_due && !sender.owes_confirmation() {
            _ if needed.is_empty() => true,
            true => self.send_map(node, session, now),
            false => self.send_networks(node, session, Some(&needed), now),
        };
        has_networks && session.send_tasks(&self.view, &changes)
    }

    /// Releases the stops that no longer have to wait, and returns their tasks' nodes.
    fn release(&mut self, sessions: &Sessions, liveness: &Liveness, now: Millis) -> Vec<NodeId> {
        let network_map = &self.network_map;
        let published = self.sent_index;
        let lowest = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let sessions = nodes.filter_map(|node| sessions.get(&node));
            let reported = sessions.filter(|session| session.has_hello);
            reported
                .map(|session| session.network_map.applied_index(published))
                .min()
                .unwrap_or(u64::MAX)
        };
        let mut known = BTreeMap::new();
        let live = |network| network_map.members(network).filter(|node| !liveness.is_silent(*node));
        let passed = |network| *known.entry(network).or_insert_with(|| lowest(&mut live(network)));
        let mut gone = self.draining.release(now, passed);
        // Networks of thousands of nodes are looked through only where one of them is behind.
        let mut slowest = BTreeMap::new();
        for item in &mut gone {
            item.networks.retain(|network| {
                let all = || lowest(&mut network_map.members(*network));
                *slowest.entry(*network).or_insert_with(all) < item.index
            });
        }
        gone.iter().for_each(|item| self.record_laggards(item, sessions));
        gone.iter().filter_map(|item| self.view.task(item.task)?.node).collect()
    }

    /// Records the nodes that were too slow, and those that were not waited for.
    fn record_laggards(&mut self, departed: &ReleasedStop, sessions: &Sessions) {
        let Some(service) = self.view.task(departed.task).map(|task| task.service) else { return };
        let laggards = self.laggards.entry(service).or_default();
        for network in &departed.networks {
            for node in self.network_map.members(*network) {
                let session = sessions.get(&node).filter(|session| session.has_hello);
                let applied = session.map(|it| it.network_map.applied_index(self.sent_index));
                if applied.is_some_and(|applied| applied < departed.index) && laggards.insert(node)
                {
                    let task = departed.task;
                    let name = self.view.node(node).map(|n| n.hostname());
                    tracing::warn!(
                        task.id = %task, node.id = %node, name,
                        "stopping a task that a node may still send traffic to"
                    );
                }
            }
        }
    }

    /// Returns the changes that record, as a service reason, which nodes were too slow to stop
    /// routing to a task. The reason is cleared when the next tasks drain in time.
    pub(super) fn take_laggards(&mut self, view: &Snapshot, now: Timestamp) -> Vec<ChangeSet> {
        let decider = ChangeAuthor::Dispatch.name();
        let mut plan = Plan::default();
        for (id, nodes) in std::mem::take(&mut self.laggards) {
            let Some(service) = view.service(id) else { continue };
            let known = service.reasons.iter().find(|reason| reason.decider == decider);
            let names: Vec<&str> =
                nodes.iter().filter_map(|id| Some(view.node(*id)?.hostname())).collect();
            let reason = (!names.is_empty()).then(|| ServiceReason {
                decider: decider.into(),
                code: ReasonCode::StillSentTo,
                message: format!(
                    "a task was stopped before {} had stopped sending traffic to it",
                    names.join(", ")
                ),
                count: names.len() as u64,
                since: now,
            });
            if plan.should_update_reason(now, known, reason.as_ref()) {
                let change = Change::SetReason { service: id, decider: decider.into(), reason };
                plan.change_sets.push(dispatch_change_set(change));
            }
        }
        plan.change_sets
    }
}

impl Dispatcher {
    /// A node has applied a network map update.
    pub(super) fn handle_programmed(&mut self, node: NodeId, done: v1::Programmed) {
        let epoch = self.view.cluster().map_or(0, |cluster| cluster.epoch);
        let Some(session) = self.sessions.get_mut(&node) else { return };
        if done.epoch == epoch {
            session.network_map.confirm(done.index, self.clock.monotonic());
            let queue = &mut self.networks.queue;
            if !session.network_map.owes_confirmation() {
                queue.record_arrival(node);
            }
            if let Some(priority) = session.network_map.priority() {
                queue.push(node, priority);
            }
            if !queue.is_empty() || self.networks.draining.next_deadline().is_some() {
                self.flush_soon();
            }
            let behind = ConditionCode::DataPathBehind;
            if self.view.node(node).is_some_and(|known| known.status.has(behind)) {
                self.set_status(node, NodeState::Ready, "");
            }
        }
    }

    /// A heartbeat asks for the update that its node is waiting for.
    pub(super) fn pull_update(&mut self, node: NodeId) {
        let Some(Session { network_map: sender, .. }) = self.sessions.get(&node) else { return };
        if sender.pending().is_some() && !sender.owes_confirmation() {
            self.networks.queue.push(node, Priority::Requested);
            self.flush_soon();
        }
    }

    /// A route's port can change without new tasks, so the running ones must be checked again.
    pub(super) fn resend_changed_ports(&mut self) {
        for id in self.networks.network_map.take_changed_ports() {
            let template = self.view.service(id).and_then(|it| self.view.revision(id, it.revision));
            let Some(template) = template else { continue };

            self.view.isolate("port-changes", id, || {
                for task in self.view.tasks_of_service(id).filter(|task| task.is_active()) {
                    // The new ports aren't meant for a task that an update is about to replace.
                    let host = self.view.node_of(task).map(|node| &**node);
                    let is_current = task.revision == template.number
                        || self
                            .view
                            .revision(id, task.revision)
                            .is_some_and(|it| it.satisfies(template, host));
                    if is_current
                        && let Some(node) = task.node
                        && let Some(session) = self.sessions.get_mut(&node)
                    {
                        session.resend_task(task.id);
                        self.tasks.push(node);
                    }
                }
            });
        }
    }

    /// Returns `true` if every node that isn't down has applied the network map up to `index`.
    /// That includes the nodes that have yet to connect to a new leader.
    pub(super) fn has_reached(&self, index: u64) -> bool {
        let networks = &self.networks;
        let published = match networks.is_dirty() {
            true => networks.sent_index,
            false => networks.view.index().max(self.changes.seen_index().unwrap_or_default()),
        };

        self.view.nodes().filter(|node| !node.is_lost()).all(|node| {
            let session = self.sessions.get(&node.id);
            session.is_some_and(|session| session.network_map.applied_index(published) >= index)
        })
    }

    /// Applies the verdicts on silent nodes, if they may have changed.
    pub(super) fn refresh_suspects(&mut self) {
        let Some(verdicts) = self.liveness.take_verdicts(&self.view, self.clock.monotonic()) else {
            return;
        };
        self.handle.set_silent_nodes(self.liveness.silent());
        self.handle.load.monitor.lock().set_silent_nodes(self.liveness.silent().clone());
        for (node, suspected) in verdicts {
            self.networks.network_map.set_suspected(&self.networks.view, node, suspected);
        }
    }

    /// A node counts as down: its tasks get no new connections while others can.
    pub(super) fn suspect_down_node(&mut self, node: NodeId) {
        let suspected = self.liveness.is_silent(node);
        self.networks.network_map.set_suspected(&self.networks.view, node, suspected);
    }

    pub(super) fn rebuild_network_map(&mut self) {
        let networks = &mut self.networks;
        networks.view = self.view.clone();
        networks.network_map.set_template_expander(super::templates::expand);
        networks.network_map.share_web_plan(self.handle.web_plan.clone());
        networks.network_map.rebuild(&networks.view);
        networks.draining = DrainingTasks::default();
        self.resend_changed_ports();
    }

    pub(super) fn release_drained_tasks(&mut self) {
        if self.networks.draining.next_deadline().is_some() {
            let now = self.clock.monotonic();
            self.tasks.extend(self.networks.release(&self.sessions, &self.liveness, now));
        }
    }
}
