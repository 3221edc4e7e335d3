//! Turns changes of the cluster state into the sets of nodes and tasks that need an update.
//!
//! The cost of a change depends on the nodes that it concerns, not on the size of the cluster.

use interfaces::store::Store;
use interfaces::{ChangeBatch, Clock};
use state::{Snapshot, StateEvent, StoredObject};
use types::{NodeId, NodeRole};

use super::event_loop::Dispatcher;
use super::liveness::down_grace;
use super::session::Session;

impl Dispatcher {
    /// `state` has exactly the changes up to the end of the batch. The network map is derived from
    /// it, so that an update never has an index whose changes it lacks.
    pub(super) fn mark(&mut self, batch: &ChangeBatch, state: Option<Snapshot>) {
        if self.led_term.is_none() {
            return;
        }
        self.view = self.store.snapshot();
        // A higher level adds to the assignments of tasks with data.
        if std::mem::replace(&mut self.format_level, self.view.format_level()) != self.format_level
        {
            self.sessions.values_mut().for_each(Session::mark_all_tasks);
            self.tasks.extend(self.sessions.keys().copied());
        }
        match batch {
            ChangeBatch::Events(batches) => {
                // A rescan may have read a later state already.
                if let Some(state) = state.filter(|it| it.index() > self.networks.view.index()) {
                    self.networks.view = state.with_guard_of(&self.view);
                }
                let view = self.view.clone();
                let events = || batches.iter().flat_map(|events| events.iter());
                let has_service = events().any(|event| matches!(event, StateEvent::Service(_)));
                let retries = if has_service { set_aside_tasks(&view) } else { Vec::new() };

                let mut last_service = None;
                for event in events().chain(&retries) {
                    // Tasks change in long runs of one service, which all have the same volumes.
                    let is_repeated = matches!(event, StateEvent::Task { service, .. }
                        if last_service.replace(*service) == Some(*service));
                    view.isolate("dispatch", event, || {
                        self.networks.mark(event);
                        if !is_repeated {
                            self.mark_volumes(event);
                            self.mark_bind_waiters(event);
                        }
                        self.mark_event(event);
                    });
                }
                self.resend_changed_ports();
                // An unknown task stops with its service, or with its record on a former node.
                let has_task = last_service.is_some();
                if (has_service || has_task) && !self.handle.unknown_tasks.borrow().is_empty() {
                    self.flush_soon();
                }
            }
            ChangeBatch::Resync | ChangeBatch::Closed => {
                self.rescan();
                self.rebuild_network_map();
                self.schedule_volume_decision();
                self.sessions.values_mut().for_each(Session::mark_all_tasks);
                self.tasks.extend(self.sessions.keys().copied());
            }
        }
        // Published ports may change even if no task does.
        if !self.tasks.is_empty() || self.networks.is_dirty() || self.awaits_writers() {
            self.flush_soon();
        }
    }

    /// Rescans everything, because individual changes were missed.
    pub(super) fn rescan(&mut self) {
        self.images_are_due = true;
        self.view = self.store.snapshot();
        let managers = self.view.managers().filter(|node| node.role == NodeRole::Manager);
        self.managers = managers.map(|node| node.id).collect();
        self.manager_addresses = self.view.manager_addresses();
        self.restart_secret_trials();
    }

    fn mark_event(&mut self, event: &StateEvent) {
        if matches!(event, StateEvent::Images | StateEvent::Node(_) | StateEvent::Service(_))
            && self.view.images().next().is_some()
        {
            self.images_are_due = true;
            self.flush_soon();
        }
        if matches!(event, StateEvent::Node(_) | StateEvent::Service(_)) {
            self.tasks.push_held_nodes();
        }
        if let StateEvent::Task { task, .. } = event {
            self.follow_secret_drivers(*task);
        }
        match event {
            StateEvent::Task { task, node: Some(node), .. } => {
                if let Some(session) = self.sessions.get_mut(node) {
                    session.mark_task(*task);
                    self.tasks.push(*node);
                }
            }
            StateEvent::Cluster => {
                self.tasks.extend(self.sessions.keys().copied());
                // The format level may have risen, so more of the node reports may be storable now.
                self.flush_soon();
            }
            StateEvent::Node(id) => self.mark_node(*id),
            StateEvent::SecretOrConfig(id) => {
                self.tasks.push_readers_of(*id);

                // A CSI driver's secrets reach a node with its orders, and not with a task.
                if let Some(secret) = self.view.data(*id) {
                    let volumes = self.view.csi_volumes_with_secret(&secret.spec.name);
                    self.tasks
                        .extend(volumes.flat_map(|volume| volume.attachments.keys().copied()));
                }
            }
            StateEvent::Service(id) => self.resend_changed_claims(*id),
            StateEvent::Images => self.tasks.extend(self.sessions.keys().copied()),
            StateEvent::Task { node: None, .. }
            | StateEvent::Network(_)
            | StateEvent::Records
            | StateEvent::ExternalEndpoint(_)
            | StateEvent::Volume(_) => {}
        }
    }

    /// A new spec may change its tasks' claims on data, and who may connect to their ports.
    fn resend_changed_claims(&mut self, id: types::ServiceId) {
        let Some(service) = self.view.service(id) else { return };
        let specs = [&service.spec].into_iter().chain(&service.previous);
        let has_host_ports = specs.clone().any(|spec| spec.host_ports().next().is_some());
        let mut mounts = specs.flat_map(|spec| &spec.task.container.mounts);
        if !has_host_ports && !mounts.any(types::Mount::may_be_writable_data) {
            return;
        }

        for task in self.view.tasks_of_service(id).filter(|task| task.is_active()) {
            if let Some(node) = task.node
                && let Some(session) = self.sessions.get_mut(&node)
            {
                session.mark_task(task.id);
                self.tasks.push(node);
            }
        }
    }

    /// A task's report on its bind sources, or its end, may release tasks on other nodes.
    fn mark_bind_waiters(&mut self, event: &StateEvent) {
        if let StateEvent::Task { service, .. } = event
            && self.view.service(*service).is_some_and(|it| !it.bind_sources.is_empty())
        {
            self.tasks.push_bind_waiters();
        }
    }

    fn mark_node(&mut self, id: NodeId) {
        // Every node knows all managers.
        let addresses = self.view.manager_addresses();
        if addresses != self.manager_addresses {
            self.manager_addresses = addresses;
            self.tasks.extend(self.sessions.keys().copied());
        }
        let Some(node) = self.view.node(id).cloned() else {
            self.managers.remove(&id);
            self.end_session(id);
            self.handle.disconnections.end(id);
            self.liveness.record_removal(id);
            return self.flush_soon();
        };
        match node.role {
            NodeRole::Manager => self.managers.insert(id),
            NodeRole::Worker => self.managers.remove(&id),
        };
        self.tasks.push(id);
        if node.is_lost() {
            // Now its silence counts, however many others are silent.
            self.suspect_down_node(id);
        } else {
            self.liveness.watch(&node, down_grace(&self.view), self.clock.monotonic());
            self.flush_if_suspects_are_stale();
        }
    }
}

/// Returns an event for each task that is set aside. A change to its service may have fixed it.
fn set_aside_tasks(view: &Snapshot) -> Vec<StateEvent> {
    let tasks = view.failed_steps().into_iter().filter_map(|failed| match failed.object {
        StoredObject::Task(id) => view.task(id),
        _ => None,
    });
    tasks.map(|it| StateEvent::Task { task: it.id, service: it.service, node: it.node }).collect()
}
