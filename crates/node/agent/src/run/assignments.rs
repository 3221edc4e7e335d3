//! Applies the managers' task assignments.
//!
//! The parts of a set are collected first, and nothing is acted on before it is on disk.

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::DesiredTask;
use lifecycle::unlisted::Omission;
use recovery::Stamp;
use types::TaskId;
use wire::agent_v1::StoredTask;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, Connection, desired_task};
use crate::container::connected;
use crate::db::{Batch, DbError, FORMAT};
use crate::logs::LogUplink;
use crate::readiness::assigned_ports;

/// Number of unused revisions to keep.
const REVISIONS_SPARE: usize = 1_000;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Collects the parts of an assignment set, then applies it as a whole.
    pub(super) fn assign(&mut self, assignments: v1::Assignments) -> Result<(), DbError> {
        let Connection::Up(session) = &mut self.connection else { return Ok(()) };
        let more = assignments.more;
        session.partial.push(assignments);
        if more {
            return Ok(());
        }
        let parts = std::mem::take(&mut session.partial);
        let Some(last) = parts.last() else { return Ok(()) };
        let epoch = last.epoch;
        let index = last.index;
        let full = last.full;
        let omission = if last.dismisses { Omission::NoRecord } else { Omission::Deletion };
        self.repeat_statuses_after_upgrade(last.dismisses);
        // A leader before release 0.5 doesn't say how far it is when the session starts.
        if (epoch, index) < (self.stored.epoch, self.stored.index) {
            tracing::warn!(raft.index = index, "rejected outdated assignments");
            // Within one epoch, this shows that the managers were started from older files.
            self.set_ahead(epoch == self.stored.epoch);
            return Ok(());
        }
        if !full && self.orders.borrow().is_ahead {
            self.close_session("the assignments that these changes build on were rejected");
            return Ok(());
        }
        self.set_ahead(false);
        self.advance(epoch, Stamp { index, ..Stamp::default() });
        let mut batch = Batch { node: Some(self.stored.clone()), ..Batch::default() };
        let mut named = Vec::new();
        let mut complete = true;
        let mut removed: Vec<TaskId> = Vec::new();
        for part in parts {
            for revision in part.revisions {
                let key = (revision.service.to_vec(), revision.revision);
                self.revisions.insert(key, revision);
            }
            removed.extend(part.removed.iter().filter_map(|id| TaskId::from_bytes(id)));
            for task in part.tasks {
                let staged = self.stage(task, &mut batch);
                complete &= staged.is_some();
                named.extend(staged);
            }
        }
        if !complete {
            // A new session resends everything, including templates.
            self.close_session("received an assignment without its template");
            return Ok(());
        }
        let had_unknown = self.has_survivors();
        named.sort();
        let mut has_unknown = full && self.settle_unlisted(&named, omission, &mut removed);
        self.confirm_survivors(&named, &mut batch);
        self.db.write(&batch)?;
        let had_unclaimed = !self.unclaimed.is_empty();
        self.apply_staged(&batch, &removed);
        if full && had_unclaimed {
            has_unknown |= self.settle_unclaimed(omission);
        }
        if has_unknown {
            self.report_survivors();
        }
        self.follow_assigned_writers(full || had_unknown);
        self.configure_heartbeats(|settings| settings.has_assignments = true);
        // The leases of claimed containers have been running out since the last daemon.
        if full && had_unclaimed {
            self.send_heartbeat();
        }
        Ok(())
    }

    /// Reports every task again when the managers reach the format level that stores all fields.
    fn repeat_statuses_after_upgrade(&mut self, is_upgraded: bool) {
        let Connection::Up(session) = &mut self.connection else { return };
        if std::mem::replace(&mut session.has_lost_fields, !is_upgraded) && is_upgraded {
            for id in Vec::from_iter(self.tasks.keys().copied()) {
                self.queue_report(id);
            }
        }
    }

    /// Adds one assignment to the batch. It takes effect once the batch is on disk.
    fn stage(&self, assignment: v1::TaskAssignment, batch: &mut Batch) -> Option<TaskId> {
        let id = TaskId::from_bytes(&assignment.task)?;
        let stored = match self.tasks.get(&id) {
            Some(known) => StoredTask { assignment: Some(assignment), ..known.stored.clone() },
            None => {
                let key = (assignment.service.to_vec(), assignment.revision);
                let revision = self.revisions.get(&key).cloned();
                if revision.is_none() {
                    tracing::error!(task.id = %id, "skipping an assignment without a template");
                    return None;
                }
                StoredTask { format: FORMAT, assignment: Some(assignment), revision, status: None }
            }
        };
        batch.put.push((id, stored));
        Some(id)
    }

    fn apply_staged(&mut self, batch: &Batch, removed: &[TaskId]) {
        removed.iter().for_each(|id| self.abandon_claim(*id));
        batch.put.iter().for_each(|(id, stored)| self.update_claim(*id, stored));
        for (id, stored) in &batch.put {
            let desired = stored.assignment.as_ref().map_or(0, |assignment| assignment.desired);
            match self.tasks.get_mut(id) {
                Some(task) => {
                    task.stored = stored.clone();
                    // The loop must see the hold before it sees that the task may run.
                    let hold = stored.assignment.as_ref().and_then(|it| it.start_hold.clone());
                    task.start_hold.send_if_modified(|it| std::mem::replace(it, hold) != *it);
                    if !task.is_halted {
                        task.wanted.send_replace(desired_task(desired));
                    }
                    if let Some(assignment) = &stored.assignment {
                        task.bind_rules.send_replace(assignment.into());
                    }
                    let network = stored.assignment.as_ref().and_then(|a| a.network.as_ref());
                    let ports = assigned_ports(network);
                    task.ports.send_if_modified(|known| std::mem::replace(known, ports) != *known);
                    if let Ok(now) = wire::port_access(network.and_then(|it| it.access.clone())) {
                        task.port_access.send_if_modified(|it| std::mem::replace(it, now) != *it);
                    }
                    // This may be the part of the task that can't be read.
                    let Ok(Some(now)) = supervision::catch(|| connected(network)) else { continue };
                    let number = self.network_maps.max(1);
                    task.connected.send_if_modified(|known| {
                        let other = known.1 != now;
                        if other {
                            *known = (number, now);
                        }
                        other
                    });
                }
                None => {
                    let observed = self.claim(*id);
                    self.start_task(*id, stored.clone(), observed);
                }
            }
        }
        for id in removed {
            if let Some(task) = self.tasks.get(id) {
                task.wanted.send_replace(DesiredTask::Deleted);
            }
        }
        let used: std::collections::BTreeSet<(Vec<u8>, u64)> = self
            .tasks
            .values()
            .filter_map(|task| task.stored.assignment.as_ref())
            .map(|assignment| (assignment.service.to_vec(), assignment.revision))
            .collect();
        // A manager sends each revision once per session, so keep those in use.
        if self.revisions.len() > used.len() + REVISIONS_SPARE {
            self.revisions.retain(|key, _| used.contains(key));
        }
    }
}
