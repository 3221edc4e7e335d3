//! Computes the assignment changes to send to a node, from what its session has already been sent.
//!
//! After `update`, the session knows exactly the node's tasks in the snapshot, with their desired
//! states.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::port_access::PortAccess;
use types::slot_data::Binding;
use types::{NetworkConnection, NodeId, ServiceId, Task, TaskId, TaskState};

/// Assignments that one session was sent.
#[derive(Debug, Default)]
pub struct SentAssignments {
    tasks: BTreeMap<TaskId, TaskState>,
    /// The extra networks of the few tasks that were connected to some.
    connected: BTreeMap<TaskId, Vec<NetworkConnection>>,
    revisions: BTreeSet<(ServiceId, u64)>,
    /// Tasks whose stop has not been sent yet, because their connections are draining.
    held: BTreeSet<TaskId>,
    /// Tasks to send again, although they haven't changed themselves.
    outdated: BTreeSet<TaskId>,
    /// Tasks that were told to wait for other nodes' reports on their bind sources.
    awaiting_binds: BTreeSet<TaskId>,
    data_versions: BTreeMap<TaskId, DataVersion>,
    /// The access to host-mode ports, which changes without the task.
    port_access: BTreeMap<TaskId, PortAccess>,
}

/// What the parts of an assignment that concern writable data were made from. They change without
/// the task.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DataVersion {
    spec_version: u64,
    format_level: u32,
    replicas: Option<u64>,
    bindings: Vec<Binding>,
}

/// The assignment changes that a session must be sent now.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AssignmentChanges {
    /// Revisions that the session does not know yet; before the tasks that refer to them.
    pub revisions: Vec<(ServiceId, u64)>,
    pub tasks: Vec<TaskId>,
    /// Those of `tasks` whose stop is held back. The node only learns that they are leaving, so
    /// that nothing else starts on their data.
    pub leaving: BTreeSet<TaskId>,
    pub removed: Vec<TaskId>,
}

impl AssignmentChanges {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.removed.is_empty()
    }
}

impl SentAssignments {
    /// Includes the task in the next update, because its service has changed its assignment.
    pub fn resend(&mut self, task: TaskId) {
        self.outdated.extend(self.tasks.contains_key(&task).then_some(task));
    }

    /// `true` if a report from another node may change one of these assignments.
    #[must_use]
    pub fn awaits_bind_reports(&self) -> bool {
        !self.awaiting_binds.is_empty()
    }

    /// Takes back a task that was counted as sent, so that the next update has it and its revision.
    pub fn mark_unsent(&mut self, task: &Task) {
        self.revisions.remove(&(task.service, task.revision));
        self.resend(task.id);
    }

    /// Computes the changes and records them as sent. If `holds` returns `true` for a running task,
    /// its stop is being delayed for connection draining and is not sent yet.
    pub fn update(
        &mut self,
        view: &Snapshot,
        node: NodeId,
        holds: impl FnMut(&Task) -> bool,
    ) -> AssignmentChanges {
        let all = view.task_ids_on_node(node).chain(self.tasks.keys().copied());
        self.update_tasks(view, node, all.collect(), holds)
    }

    /// Like [`Self::update`], if only these tasks have changed since the last update.
    pub fn update_tasks(
        &mut self,
        view: &Snapshot,
        node: NodeId,
        mut changed: BTreeSet<TaskId>,
        mut holds: impl FnMut(&Task) -> bool,
    ) -> AssignmentChanges {
        let mut difference = AssignmentChanges::default();
        let mut outdated = std::mem::take(&mut self.outdated);
        self.awaiting_binds.retain(|id| {
            let waits = view.task(*id).is_some_and(|task| view.awaits_bind_reports(task));
            outdated.extend((!waits).then_some(*id));
            waits
        });

        changed.extend(&outdated);
        let were_held = std::mem::take(&mut self.held);
        changed.extend(&were_held);
        for id in changed {
            // A global task has its node before that is confirmed.
            let is_assigned =
                |task: &&Task| task.node == Some(node) && task.status.state >= TaskState::Assigned;
            let Some(task) = view.task(id).map(|task| &**task).filter(is_assigned) else {
                self.connected.remove(&id);
                self.data_versions.remove(&id);
                self.port_access.remove(&id);
                difference.removed.extend(self.tasks.remove(&id).map(|_| id));
                continue;
            };
            let reported = self.tasks.get(&id).copied();
            let data_version = data_version(view, task);
            let access = host_port_access(view, task).filter(|_| task.is_active());
            let is_current = reported == Some(task.desired)
                && access.as_ref().is_none_or(|it| self.port_access.get(&id) == Some(it))
                && !outdated.contains(&id)
                && data_version.as_ref().is_none_or(|it| self.data_versions.get(&id) == Some(it));
            if is_current && !self.update_connections(task) {
                continue;
            }
            let leaves = reported.is_some_and(|reported| reported <= TaskState::Running)
                && task.desired > TaskState::Running
                && task.status.state == TaskState::Running;
            if leaves && holds(task) {
                self.held.insert(id);
                if !were_held.contains(&id) && !view.writable_data(task).is_empty() {
                    difference.tasks.push(id);
                    difference.leaving.insert(id);
                }
                continue;
            }
            self.update_connections(task);
            self.tasks.insert(id, task.desired);
            self.data_versions.extend(data_version.map(|version| (id, version)));
            self.port_access.extend(access.map(|access| (id, access)));
            self.awaiting_binds.extend(view.awaits_bind_reports(task).then_some(id));
            let key = (task.service, task.revision);
            if view.revision(key.0, key.1).is_some() && self.revisions.insert(key) {
                difference.revisions.push(key);
            }
            difference.tasks.push(id);
        }
        difference
    }

    /// Records the task's extra networks. Returns `true` if they differ from what the node was
    /// sent.
    fn update_connections(&mut self, task: &Task) -> bool {
        let now = task.network.as_deref().map_or(&[][..], |given| &given.connected);
        if self.connected.get(&task.id).map_or(&[][..], Vec::as_slice) == now {
            return false;
        }
        match now.is_empty() {
            true => self.connected.remove(&task.id),
            false => self.connected.insert(task.id, now.to_vec()),
        };
        true
    }
}

/// Returns who may connect to the task's host-mode ports, if it has any.
#[must_use]
pub fn host_port_access(view: &Snapshot, task: &Task) -> Option<PortAccess> {
    let ports = &view.revision(task.service, task.revision)?.host_ports;
    let service = view.service(task.service).filter(|_| !ports.is_empty())?;
    Some(view.port_access(service, ports))
}

fn data_version(view: &Snapshot, task: &Task) -> Option<DataVersion> {
    let mounts = &view.revision(task.service, task.revision)?.spec.container.mounts;
    let has_data = task.is_active() && mounts.iter().any(types::Mount::may_be_writable_data);
    view.service(task.service).filter(|_| has_data).map(|service| DataVersion {
        spec_version: service.meta.spec_version,
        format_level: view.format_level(),
        replicas: service.delivery.scale.and_then(|scale| scale.replicas),
        bindings: view.bindings_of(task).into_iter().cloned().collect(),
    })
}

#[cfg(test)]
mod tests {
    use state::{Change, ChangeAuthor};
    use testkit::{apply, fixture, node_id};

    use super::*;

    const BASE: &str = "node a ready
         service web replicas=3
         task web.1 @a running
         task web.2 @b assigned
         task web.3 @a failed desired=shutdown
         task web.4 pending";

    #[test]
    fn a_session_learns_of_its_tasks_once() {
        let view = fixture(BASE).view;
        let mut reported = SentAssignments::default();
        let first = reported.update(&view, node_id("a"), |_| false);
        assert_eq!((first.tasks.len(), first.revisions.len(), first.removed.len()), (2, 1, 0));
        assert!(reported.update(&view, node_id("a"), |_| false).is_empty());
    }

    #[test]
    fn desired_state_changes_and_deletions_are_sent() {
        let mut reported = SentAssignments::default();
        reported.update(&fixture(BASE).view, node_id("a"), |_| false);
        let changed = BASE.replace("@a running", "@a running desired=shutdown").replace(
            "task web.3 @a failed desired=shutdown",
            "task web.3 @b failed desired=shutdown",
        );
        let difference = reported.update(&fixture(&changed).view, node_id("a"), |_| false);
        assert_eq!((difference.tasks.len(), difference.removed.len()), (1, 1));
        assert!(difference.revisions.is_empty());
    }
    #[test]
    fn network_connections_are_sent_once() {
        let mut view = fixture(BASE).view;
        let mut reported = SentAssignments::default();
        reported.update(&view, node_id("a"), |_| false);
        let network = types::NetworkId::MAX;
        let spec = types::NetworkSpec {
            name: "back".into(),
            attachable: true,
            ipv4: true,
            ..types::NetworkSpec::default()
        };
        let subnets = vec![types::Subnet::new("10.1.0.0/24".parse().unwrap(), None, None)];
        let task = view.tasks_on_node(node_id("a")).next().unwrap().id;
        let v4 = Some([10, 1, 0, 7].into());
        let attachment = types::Attachment { network, v4, v6: None };
        let connection = Box::new(NetworkConnection { attachment, aliases: Vec::new() });
        for (author, change) in [
            (ChangeAuthor::Api, Change::CreateNetwork { id: network, spec: spec.into() }),
            (
                ChangeAuthor::Allocator,
                Change::AllocateNetwork { id: network, vni: 5_000, mtu: 1_450, subnets },
            ),
            (ChangeAuthor::Allocator, Change::ConnectTask { task, connection }),
        ] {
            apply(&mut view, author, change);
        }
        assert_eq!(reported.update(&view, node_id("a"), |_| false).tasks, [task]);
        assert!(reported.update(&view, node_id("a"), |_| false).is_empty());
        apply(&mut view, ChangeAuthor::Allocator, Change::DisconnectTask { task, network });
        assert_eq!(reported.update(&view, node_id("a"), |_| false).tasks, [task]);
        assert!(reported.update(&view, node_id("a"), |_| false).is_empty());
    }

    #[test]
    fn a_delayed_stop_is_sent_once_released() {
        let mut reported = SentAssignments::default();
        reported.update(&fixture(BASE).view, node_id("a"), |_| true);
        let leaving = BASE.replace("@a running", "@a running desired=shutdown");
        let view = fixture(&leaving).view;
        assert!(reported.update(&view, node_id("a"), |_| true).is_empty());
        assert_eq!(reported.update(&view, node_id("a"), |_| false).tasks.len(), 1);
        // A new session does not know that it ran: its node does, and stops it.
        let mut fresh = SentAssignments::default();
        assert_eq!(fresh.update(&view, node_id("a"), |_| true).tasks.len(), 2);
    }

    #[test]
    fn a_partial_update_covers_the_named_tasks_and_the_delayed_stops() {
        let node = node_id("a");
        let mut reported = SentAssignments::default();
        let first = reported.update(&fixture(BASE).view, node, |_| true);
        let view = fixture(&BASE.replace("@a running", "@a running desired=shutdown")).view;
        let none = BTreeSet::new;
        assert!(reported.update_tasks(&view, node, none(), |_| false).is_empty());
        let all = view.tasks().map(|task| task.id).collect();
        assert!(reported.update_tasks(&view, node, all, |_| true).is_empty());
        assert_eq!(reported.update_tasks(&view, node, none(), |_| false).tasks.len(), 1);
        let empty = fixture("node a ready").view;
        let gone = reported.update_tasks(&empty, node, [first.tasks[0]].into(), |_| false);
        assert_eq!(gone.removed, [first.tasks[0]]);
    }
}
