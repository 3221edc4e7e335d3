//! Nodes that come to restored managers, with tasks that are newer than the file.
//!
//! Owns: reading their reports, and storing adoptions. Does not know: which task is adopted.
//! Invariant: a node's adoptions are stored no later than the end of the wait for it.

use std::sync::Arc;

use dispatch::Survivor;
use ports::{Clock, Store};
use state::{Change, ChangeSet, Proposal, Snapshot};
use types::{Fault, Meta, NodeId, Slot, Task, TaskId, TaskState};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::run::{Dispatcher, dispatch_atom};
use crate::options::ATOMS_PER_PROPOSAL_MAX;

impl<S: Store, C: Clock> Dispatcher<S, C> {
    /// Epoch and incarnation of these managers.
    pub(super) fn lineage(&self) -> (u64, u64) {
        (
            self.view.cluster().map_or(0, |cluster| cluster.epoch),
            self.view.restoration().map_or(0, |restored| restored.incarnation),
        )
    }

    /// `true` if the node belongs to a later epoch, or to another restore of the same file.
    pub(super) fn follows_others(&self, node: NodeId, hello: &v1::Hello) -> bool {
        let (epoch, incarnation) = self.lineage();
        let knows_restores = hello.incarnation != 0;
        let is_lost = hello.epoch > epoch
            || knows_restores && hello.epoch == epoch && hello.incarnation != incarnation;
        if is_lost {
            tracing::warn!(node.id = %node, "node refused: it follows other managers");
        }
        is_lost
    }

    pub(super) fn take_survivors(&mut self, node: NodeId, message: v1::Survivors) {
        let Some(session) =
            self.sessions.get_mut(&node).filter(|_| self.view.restoration().is_some())
        else {
            return;
        };
        session.is_unsettled = true;
        let read = message.tasks.into_iter().filter_map(|task| {
            survivor(node, task, &message.revisions)
                .inspect_err(|fault| tracing::warn!(node.id = %node, %fault, "report passed over"))
                .ok()
        });
        let read = read.collect();
        self.handle.survivors.send_modify(|known| drop(known.insert(node, read)));
        self.flush_soon();
    }

    pub(super) fn dismiss(&mut self, node: NodeId, task: TaskId) {
        self.send(node, Out::Dismiss(v1::Dismiss { tasks: vec![wire::bytes_of(task.0)] }));
    }

    /// Appends adoptions to `atoms`, whose reports may free the slots for them.
    pub(super) fn settle_survivors(&mut self, view: &Snapshot, atoms: &mut Vec<ChangeSet>) {
        if view.awaited().is_empty() && self.handle.survivors.borrow().is_empty() {
            return;
        }
        self.handle.survivors.send_modify(|known| {
            known.retain(|node, list| {
                list.retain(|one| view.task(one.task.id).is_none());
                !list.is_empty() && view.node(*node).is_some()
            })
        });
        // A task would be ended for being away from its volume, if that were not followed first.
        let facts = self.handle.volumes.clone();
        let has_reported = |node: &NodeId| facts.borrow().reports.contains_key(node);
        let (mut copy, mut known) = (view.clone(), self.handle.survivors.borrow().clone());
        known.retain(|node, _| has_reported(node));
        self.volumes.next_look = Some(self.clock.monotonic());
        copy.apply_proposal(
            view.index() + 1,
            &Proposal::new(view.time(), atoms.clone()),
            &mut Vec::new(),
        );
        let room = atoms.len() + ATOMS_PER_PROPOSAL_MAX;
        for (node, one) in
            known.iter().flat_map(|(node, list)| list.iter().map(move |one| (*node, one)))
        {
            let is_of_job =
                view.service(one.task.service).is_some_and(|service| service.spec.mode.is_job());
            if is_of_job && one.task.status.state.is_terminal() {
                self.dismiss(node, one.task.id);
            } else if one.try_adoption(&mut copy).is_ok() {
                atoms.push(dispatch_atom(one.adoption()));
            }
            if atoms.len() >= room {
                return self.flush_soon();
            }
        }
        for (id, session) in self
            .sessions
            .iter_mut()
            .filter(|(id, session)| session.is_unsettled && has_reported(id))
        {
            session.is_unsettled = false;
            let unknown =
                known.get(id).into_iter().flatten().filter(|one| copy.task(one.task.id).is_none());
            let in_use: Vec<_> = unknown.flat_map(|one| one.task.held()).copied().collect();
            if !in_use.is_empty() || view.awaited().contains(id) {
                atoms.push(dispatch_atom(Change::SettleNode { id: *id, in_use }));
            }
        }
        let given_up =
            view.awaited().iter().filter(|id| copy.node(**id).is_none_or(|node| node.is_lost()));
        atoms.extend(
            given_up.map(|id| dispatch_atom(Change::SettleNode { id: *id, in_use: Vec::new() })),
        );
    }
}

fn survivor(
    node: NodeId,
    form: v1::Survivor,
    revisions: &[v1::AssignedRevision],
) -> Result<Survivor, Fault> {
    let given = form.assignment.unwrap_or_default();
    let revision = revisions
        .iter()
        .find(|one| (&one.service, one.revision) == (&given.service, given.revision));
    let revision = revision.cloned().ok_or_else(|| Fault::invalid("revision", "is missing"))?;
    let network =
        given.network.and_then(|network| network.network).map(TryInto::try_into).transpose()?;
    let task = Task {
        id: wire::id(&given.task, "task")?,
        meta: Meta::default(),
        service: wire::id(&given.service, "service")?,
        revision: given.revision,
        slot: Slot::from_number(given.slot),
        node: Some(node),
        desired: TaskState::Running,
        status: form.status.unwrap_or_default().try_into()?,
        network: network.map(Box::new),
        claims: (!given.claims.is_empty()).then(|| Box::new(wire::names_from_wire(given.claims))),
    };
    let spec = Arc::new(revision.spec.unwrap_or_default().try_into()?);
    Ok(Survivor {
        task,
        service_name: revision.service_name,
        service_labels: revision.service_labels,
        spec,
    })
}
