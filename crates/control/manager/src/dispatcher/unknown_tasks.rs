//! Handles the tasks that nodes run but the managers don't know, for example after a restore.
//!
//! A node's adoptions are stored before or with the end of the wait for it. Only its first report
//! to a leader may add tasks that can be adopted.

use std::collections::BTreeMap;
use std::sync::Arc;

use dispatch::UnknownTask;
use interfaces::Clock;
use state::{Change, ChangeSet, Proposal, Snapshot};
use types::{
    Fault, Feature, Labels, NodeId, ObjectMeta, RaftGroupId, ServiceId, Slot, Task, TaskId,
    TaskSpec, TaskState, limits,
};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::event_loop::{Dispatcher, dispatch_change_set};
use crate::options::CHANGE_SETS_PER_PROPOSAL_MAX;

impl Dispatcher {
    /// `true` if the node belongs to a later epoch, or to another restore of the same file.
    pub(super) fn has_other_lineage(&self, node: NodeId, hello: &v1::Hello) -> bool {
        let RaftGroupId { epoch, incarnation } = self.view.raft_group();
        let knows_restores = hello.incarnation != 0;
        let is_lost = hello.epoch > epoch
            || knows_restores && hello.epoch == epoch && hello.incarnation != incarnation;
        if is_lost {
            tracing::warn!(
                node.id = %node,
                "rejected a node that belongs to another restore of the swarm"
            );
        }
        is_lost
    }

    pub(super) fn handle_unknown_tasks(&mut self, node: NodeId, message: v1::Survivors) {
        let Some(session) = self.sessions.get_mut(&node) else { return };
        let is_first = self.reported_unknown_tasks.insert(node);
        session.is_unsettled = true;
        let tasks = message.tasks.into_iter().take(limits::UNKNOWN_TASKS_PER_NODE_MAX);
        let templates = Templates::new(message.revisions);
        let read = tasks.filter_map(|task| {
            unknown_task(node, task, &templates)
                .inspect_err(
                    |fault| tracing::warn!(node.id = %node, %fault, "ignoring an invalid report"),
                )
                .ok()
        });
        let mut read: Vec<UnknownTask> = read.collect();
        for UnknownTask { task, .. } in &mut read {
            task.status = std::mem::take(&mut task.status).storable_at(self.view.format_level());
        }
        self.handle.unknown_tasks.send_modify(|known| match is_first {
            true => drop(known.insert(node, read)),
            false => update_statuses(known.entry(node).or_default(), read),
        });
        self.flush_soon();
    }

    pub(super) fn remove_unknown_task(&mut self, node: NodeId, task: TaskId) {
        self.send(node, Out::Dismiss(v1::Dismiss { tasks: vec![wire::id_bytes(task.0)] }));
    }

    /// Passes on the orders that nodes have missed, once per session. That includes the orders for
    /// a host's former node, for example if the host has lost its identity and joined again.
    fn dismiss_removed_tasks(&mut self, view: &Snapshot) {
        let mut orders = Vec::new();
        for (node, tasks) in self.handle.unknown_tasks.borrow().iter() {
            let Some(session) = self.sessions.get_mut(node) else { continue };
            let removed = tasks.iter().filter(|item| match view.task(item.task.id) {
                Some(stored) => !stored.is_active(),
                None => view.has_removed(&item.task),
            });
            let unsent = removed.filter(|item| session.dismissed.insert(item.task.id));
            let tasks: Vec<_> = unsent.map(|item| wire::id_bytes(item.task.id.0)).collect();
            orders.extend((!tasks.is_empty()).then_some((*node, v1::Dismiss { tasks })));
        }
        for (node, order) in orders {
            self.send(node, Out::Dismiss(order));
        }
    }

    /// Appends adoptions to the change sets, whose reports may free slots for them.
    pub(super) fn adopt_unknown_tasks(&mut self, view: &Snapshot, atoms: &mut Vec<ChangeSet>) {
        if view.unsettled_nodes().next().is_none() && self.handle.unknown_tasks.borrow().is_empty()
        {
            return;
        }
        self.handle.unknown_tasks.send_modify(|known| {
            known.retain(|node, list| {
                list.retain(|item| view.task(item.task.id).is_none_or(|it| it.node != Some(*node)));
                !list.is_empty() && view.node(*node).is_some()
            })
        });
        self.dismiss_removed_tasks(view);

        // Update the volume's location first, or the task would be stopped for being on the wrong
        // node.
        let facts = self.handle.volumes.clone();
        let has_reported = |node: &NodeId| facts.borrow().reports.contains_key(node);
        let mut copy = view.clone();
        let mut known = self.handle.unknown_tasks.borrow().clone();
        known.retain(|node, list| {
            list.retain(|item| view.task(item.task.id).is_none());
            has_reported(node)
        });
        self.volumes.poll_now(self.clock.monotonic());
        copy.apply_proposal(
            view.index() + 1,
            &Proposal::new(view.time(), atoms.clone()),
            &mut Vec::new(),
        );
        let now = self.clock.now();
        let room = atoms.len() + CHANGE_SETS_PER_PROPOSAL_MAX;
        for (node, item) in
            known.iter().flat_map(|(node, list)| list.iter().map(move |item| (*node, item)))
        {
            let is_of_job =
                view.service(item.task.service).is_some_and(|service| service.spec.mode.is_job());
            if is_of_job && item.task.status.state.is_terminal() {
                self.remove_unknown_task(node, item.task.id);
            } else if item.try_adopt(&mut copy, now).is_ok() {
                atoms.extend(item.adoption().map(dispatch_change_set));
            }
            if atoms.len() >= room {
                return self.flush_soon();
            }
        }
        self.settle_nodes(view, &copy, &known, atoms);
    }

    /// Records the addresses and data of the tasks that are still unknown in `copy`, the state with
    /// the adoptions. `known` lacks the nodes that haven't reported their volumes yet.
    fn settle_nodes(
        &mut self,
        view: &Snapshot,
        copy: &Snapshot,
        known: &BTreeMap<NodeId, Vec<UnknownTask>>,
        atoms: &mut Vec<ChangeSet>,
    ) {
        let is_recent = view.last_fork().is_some_and(|fork| fork.is_recent(self.clock.now()));
        let facts = self.handle.volumes.borrow();
        for (&id, session) in &mut self.sessions {
            if !self.reported_unknown_tasks.contains(&id) && !session.is_unsettled
                || !facts.reports.contains_key(&id)
            {
                continue;
            }
            let Some(writers) = &session.writers else { continue };
            let is_due = std::mem::take(&mut session.is_unsettled);
            let unknown = known.get(&id).into_iter().flatten();
            let unknown = unknown.filter(|item| copy.task(item.task.id).is_none());

            let held = unknown.filter(|_| is_recent && is_due);
            let in_use = Vec::from_iter(held.flat_map(|item| item.task.held_network()).copied());
            if !in_use.is_empty() || is_due && view.unsettled_nodes().any(|it| it == id) {
                let is_stored = view.supports(Feature::DataSharing);
                let writers = if is_stored { writers.clone() } else { Vec::new() };
                atoms.push(dispatch_change_set(Change::SettleNode { id, in_use, writers }));
            }
        }

        let lost = view.unsettled_nodes().filter(|id| copy.node(*id).is_none_or(|it| it.is_lost()));
        for id in lost {
            let change = Change::SettleNode { id, in_use: Vec::new(), writers: Vec::new() };
            atoms.push(dispatch_change_set(change));
        }
    }
}

/// Keeps the tasks that are still reported, with their new status. Everything else stays as an
/// administrator may already have seen it, so further tasks are only listed for removal.
fn update_statuses(known: &mut Vec<UnknownTask>, reported: Vec<UnknownTask>) {
    let mut reported: BTreeMap<TaskId, UnknownTask> =
        reported.into_iter().map(|item| (item.task.id, item)).collect();
    known.retain_mut(|item| {
        reported.remove(&item.task.id).map(|new| item.task.status = new.task.status).is_some()
    });

    for mut item in reported.into_values() {
        item.spec = None;
        item.task.network = None;
        known.push(item);
    }
}

/// The templates of one report. All tasks of a revision share one, so that the leader's memory
/// grows with the size of the message.
struct Templates(BTreeMap<(ServiceId, u64), Template>);

#[derive(Clone)]
struct Template {
    service_name: Arc<str>,
    service_labels: Arc<Labels>,
    spec: Option<Arc<TaskSpec>>,
}

impl Templates {
    fn new(revisions: Vec<v1::AssignedRevision>) -> Self {
        let read = |form: v1::AssignedRevision| {
            let template = Template {
                service_name: form.service_name.into(),
                service_labels: Arc::new(form.service_labels),
                spec: Some(Arc::new(form.spec?.try_into().ok()?)),
            };
            Some(((ServiceId::from_bytes(&form.service)?, form.revision), template))
        };
        Self(revisions.into_iter().filter_map(read).collect())
    }
}

fn unknown_task(
    node: NodeId,
    form: v1::Survivor,
    templates: &Templates,
) -> Result<UnknownTask, Fault> {
    let given = form.assignment.unwrap_or_default();
    let service: ServiceId = wire::id(&given.service, "service")?;
    let template = match form.service_name {
        Some(name) => {
            Some(Template { service_name: name.into(), service_labels: Arc::default(), spec: None })
        }
        None => templates.0.get(&(service, given.revision)).cloned(),
    };
    let Template { service_name, service_labels, spec } =
        template.ok_or_else(|| Fault::invalid("revision", "is missing or invalid"))?;
    let network =
        given.network.and_then(|network| network.network).map(TryInto::try_into).transpose()?;
    let task = Task {
        id: wire::id(&given.task, "task")?,
        meta: ObjectMeta::default(),
        service,
        revision: given.revision,
        slot: Slot::from_number(given.slot),
        node: Some(node),
        desired: TaskState::Running,
        status: super::report_limits::status(form.status).try_into()?,
        network: network.map(Box::new),
        claims: (!given.claims.is_empty()).then(|| Box::new(wire::names_from_wire(given.claims))),
    };
    Ok(UnknownTask { task, service_name, service_labels, spec })
}
