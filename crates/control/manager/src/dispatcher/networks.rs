//! Sends the network map to nodes, and delays stops until connections have drained.
//!
//! A node is sent its networks before the tasks that are attached to them, both from the same
//! snapshot.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use dispatch::{DrainingTasks, ReleasedStop};
use interfaces::Clock;
use network_map::NetworkMap;
use state::{Change, ChangeAuthor, ChangeSet, Plan, Snapshot, StateEvent};
use types::{ConditionCode, NodeId, NodeState, ServiceId, ServiceReason, Task};
use wire::v1;

use super::event_loop::{Dispatcher, dispatch_change_set};
use super::service_users::ServiceUsers;
use super::session::Session;
use super::suspicion::SuspicionTracker;
use super::update_queue::{Priority, UpdateQueue};

type Sessions = BTreeMap<NodeId, Session>;

/// The parts of a node's update that are sent now.
#[derive(Clone, Copy)]
pub(super) struct UpdateParts {
    pub(super) network_map: bool,
    pub(super) tasks: bool,
}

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
    /// A node has fallen silent or responded since the suspects were last determined.
    suspects_are_stale: bool,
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
    pub(super) fn take_dirty(&mut self) -> BTreeSet<NodeId> {
        self.sent_index = self.view.index();
        self.network_map.take_dirty(&self.view)
    }

    /// Returns the nodes that use a service which [`Self::take_dirty`] has found to be changed.
    pub(super) fn take_affected_users(&mut self) -> BTreeSet<NodeId> {
        let services = self.network_map.take_changed_services();
        services.into_iter().flat_map(|service| self.users.of(service)).collect()
    }

    pub(super) fn has_endpoints_for(&self, node: NodeId) -> bool {
        self.network_map.has_endpoints_for(node)
    }

    /// Sends a node what it doesn't know yet, networks first. Returns `false` if its queue is full.
    #[must_use]
    pub(super) fn send_updates(
        &mut self,
        node: NodeId,
        session: &mut Session,
        parts: UpdateParts,
        now: Millis,
    ) -> bool {
        let network_map = &self.network_map;
        let departures = &mut self.draining;
        let index = network_map.index();
        let holds = |task: &Task| {
            departures.should_delay_stop(task.id, network_map.networks_of(task.id), index, now)
        };

        let keeps_up = self.view.isolate("node-updates", node, || {
            if parts.network_map {
                let sent = session.update_network_map(&self.view, node, network_map, now);
                let Some(bytes) = sent else { return false };
                self.queue.record_sent(node, bytes, session.network_map.shares_bytes(), now);
            }
            !session.has_changes
                || session.update_settings(&self.view, node)
                    && (!parts.tasks || session.update_tasks(&self.view, node, holds))
        });
        if keeps_up.is_none() {
            session.forget_sent();
        }
        keeps_up.unwrap_or(true)
    }

    /// Releases the stops that no longer have to wait, and returns their tasks' nodes.
    fn release(
        &mut self,
        sessions: &Sessions,
        silence: &SuspicionTracker,
        now: Millis,
    ) -> Vec<NodeId> {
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
        let live = |network| network_map.members(network).filter(|node| !silence.is_silent(*node));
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
                code: "still-sent-to".into(),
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
            queue.record_arrival(node);
            if session.network_map.has_changes {
                queue.push(node, session.priority());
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
        if self.networks.queue.contains(node) {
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
                        self.dirty.insert(node);
                    }
                }
            });
        }
    }

    /// Nodes that have been silent for too long are suspected.
    pub(super) fn suspect_silent_nodes(&mut self) {
        if self.networks.suspects_are_stale {
            // The last flush may have been too early for another scan.
            self.flush_soon();
        }
        if self.silence.expire(self.listened()) {
            self.update_suspects();
        }
    }

    /// Returns `true` if every node that isn't down has applied the network map up to `index`.
    /// That includes the nodes that have yet to connect to a new leader.
    pub(super) fn has_reached(&self, index: u64) -> bool {
        let networks = &self.networks;
        let published = match networks.is_dirty() {
            true => networks.sent_index,
            false => networks.view.index(),
        };

        self.view.nodes().filter(|node| !node.is_lost()).all(|node| {
            let session = self.sessions.get(&node.id);
            session.is_some_and(|session| session.network_map.applied_index(published) >= index)
        })
    }

    /// Each verdict depends on all nodes, so a burst of changes is judged once, at the next flush.
    pub(super) fn update_suspects(&mut self) {
        self.networks.suspects_are_stale = true;
        self.flush_soon();
    }

    pub(super) fn refresh_suspects(&mut self) {
        let now = self.clock.monotonic();
        if self.networks.suspects_are_stale && self.liveness.suspicions.start(&self.view, now) {
            self.networks.suspects_are_stale = false;
            self.handle.set_silent_nodes(self.silence.silent());
            self.handle.load.monitor.lock().set_silent_nodes(self.silence.silent().clone());
            for (node, suspected) in self.silence.verdicts(&self.view) {
                self.networks.network_map.set_suspected(&self.networks.view, node, suspected);
            }
        }
    }

    /// A node counts as down: its tasks get no new connections while others can.
    pub(super) fn suspect_down_node(&mut self, node: NodeId) {
        let suspected = self.silence.is_silent(node);
        self.networks.network_map.set_suspected(&self.networks.view, node, suspected);
    }

    /// The tasks of a node that is shutting down get no new connections while others can.
    pub(super) fn follow_shutdown(&mut self, node: &types::Node) {
        if self.silence.set_leaving(node.id, node.status.has(types::ConditionCode::ShuttingDown)) {
            self.update_suspects();
        }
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
            self.dirty.extend(self.networks.release(&self.sessions, &self.silence, now));
        }
    }
}
