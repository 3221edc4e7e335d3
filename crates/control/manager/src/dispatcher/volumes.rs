//! Runs the volume decider, sends its orders, and tells the responder which leases to renew.
//!
//! No lease is renewed between a failover decision and its outcome.

use std::collections::BTreeMap;

use base::Millis;
use interfaces::Clock;
use state::{Change, ChangeSet, Snapshot, StateEvent, StoredObject};
use types::volume_policy::LEASE_PROMISE;
use types::{NodeId, NodeVolumes, RedactedString, VolumeId};
use volumes::{NodeVolumeReport, VolumeInput, VolumeReports};
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::DispatcherHandle;
use super::event_loop::{Dispatcher, dispatch_change_set};
use super::flush::survives_dry_run;
use super::volume_driver::{VolumeDecision, VolumeDriver};
use super::volume_orders::orders;
use crate::options::CHANGE_SETS_PER_PROPOSAL_MAX;

impl DispatcherHandle {
    /// Calls `read` with the nodes' latest reports of their volumes.
    pub fn with_volumes<T>(
        &self,
        view: &Snapshot,
        clock: &impl Clock,
        read: impl FnOnce(VolumeInput<'_>) -> T,
    ) -> T {
        let facts = self.volumes.borrow();
        read(VolumeInput { view, facts: &facts, now: clock.now(), monotonic: clock.monotonic() })
    }
}

impl Dispatcher {
    pub(super) fn reset_volumes(&mut self, leads: bool) {
        let now = self.clock.monotonic();
        self.volumes = VolumeDriver::default();
        // No decision follows that would set these, and no volume can fail over meanwhile.
        if leads && self.awaits_upgrade {
            self.handle.responder.set_replicated_volumes(replicated_volumes(&self.view));
        }
        if leads {
            self.volumes.poll_now(now);
        }
        self.handle
            .volumes
            .send_replace(VolumeReports { leads_since: now, ..VolumeReports::default() });
    }

    pub(super) fn schedule_volume_decision(&mut self) {
        self.volumes.poll_soon(self.clock.monotonic());
    }

    pub(super) fn mark_volumes(&mut self, event: &StateEvent) {
        let concerns = match event {
            StateEvent::Volume(_) | StateEvent::Cluster => true,
            StateEvent::Service(service) | StateEvent::Task { service, .. } => {
                self.view.service(*service).is_some_and(|service| service.spec.follows_volumes())
            }
            _ => false,
        };
        if concerns {
            self.schedule_volume_decision();
        }
    }

    /// Called when a session ends. The report is kept for listings as long as the node exists.
    pub(super) fn mark_volume_report_stale(&mut self, node: NodeId) {
        self.handle.volumes.send_modify(|facts| match facts.reports.get_mut(&node) {
            Some(report) if self.view.node(node).is_some() => report.is_current = false,
            _ => drop(facts.reports.remove(&node)),
        });
    }

    pub(super) fn handle_volume_report(&mut self, node: NodeId, form: v1::NodeVolumes) {
        let form = super::report_limits::volumes(form);
        let seen = form
            .seen
            .iter()
            .filter_map(|item| Some((VolumeId::from_bytes(&item.id)?, item.number)))
            .collect();
        let at = Millis(self.clock.monotonic().0.saturating_sub(form.delay_ms));
        let volumes = match NodeVolumes::try_from(form) {
            Ok(volumes) => volumes,
            Err(fault) => {
                return tracing::warn!(node.id = %node, %fault, "ignoring an invalid report");
            }
        };
        // Ages and sizes change with every report. Only decide early if a state has changed.
        let gist = |volumes: &NodeVolumes| {
            let states = volumes.replicas.iter().map(|item| {
                let is_promise_over = item.primary_silence >= Some(LEASE_PROMISE);
                (item.generation, item.state, item.outcome.clone(), is_promise_over)
            });
            let local =
                volumes.local.iter().map(|it| (it.name.clone(), it.is_empty, it.is_external));
            (states.collect::<Vec<_>>(), local.collect::<Vec<_>>())
        };
        let before = self
            .handle
            .volumes
            .borrow()
            .reports
            .get(&node)
            .filter(|old| old.is_current)
            .map(|old| gist(&old.volumes));
        if before != Some(gist(&volumes)) {
            self.schedule_volume_decision();
        }
        let report = NodeVolumeReport { volumes, seen, at, is_current: true };
        self.handle.volumes.send_modify(|facts| drop(facts.reports.insert(node, report)));
    }

    fn send_volume_orders(&mut self, node: NodeId, orders: v1::VolumeOrders) {
        let session = self.sessions.get_mut(&node);
        let Some(session) = session.filter(|it| it.sent_volumes.as_ref() != Some(&orders)) else {
            return;
        };
        if session.is_congested() {
            return self.volumes.poll_later(self.clock.monotonic());
        }

        session.sent_volumes = Some(orders.clone());
        self.send(node, Out::Volumes(orders));
        self.wake_if_needed(node);
    }

    /// Sends the nodes their orders, and returns the next changes.
    pub(super) fn decide_volumes(&mut self, view: &Snapshot) -> Vec<ChangeSet> {
        let monotonic = self.clock.monotonic();
        if !self.volumes.is_due(monotonic) {
            return Vec::new();
        }
        // After a pause, this may run before the next tick.
        self.note_interruption();
        let known = self.handle.volumes.clone();
        let facts = known.borrow();
        let input = VolumeInput { view, facts: &facts, now: self.clock.now(), monotonic };
        let VolumeDecision { change_sets: mut atoms, is_newly_in_use } = self.volumes.decide(input);
        let orders = orders(input);
        drop(facts);

        if is_newly_in_use {
            // This wakes the idle nodes.
            self.tasks.extend(self.sessions.keys().copied());
            self.flush_soon();
        }
        // A node that gets new orders asks for its leases at once.
        self.handle.responder.set_replicated_volumes(replicated_volumes(view));
        orders.into_iter().for_each(|(node, orders)| self.send_volume_orders(node, orders));
        atoms.truncate(CHANGE_SETS_PER_PROPOSAL_MAX);
        atoms.retain(|atom| survives_dry_run(view, atom));
        // Any entry that is stored settles those before it.
        if atoms.is_empty() && self.handle.responder.has_undecided_volumes() {
            atoms.push(dispatch_change_set(Change::ReportTasks(Vec::new())));
        }
        for change in atoms.iter().flat_map(|atom| &atom.changes) {
            if let Change::SetVolume(new) = change
                && view.volume(&new.key()).is_some_and(|old| old.generation < new.generation)
            {
                let home = new.primary.map(|node| view.node_name(node));
                tracing::info!(
                    volume = new.name,
                    home,
                    new.arrival = ?new.handover,
                    "moving a volume"
                );
                self.handle.responder.mark_undecided(new.id);
            }
        }
        let lacks_key = view.cluster().is_some_and(|cluster| cluster.backup_key.0.is_empty());
        if lacks_key && let Ok(key) = crate::new_unlock_key() {
            atoms.push(dispatch_change_set(Change::SetBackupKey(RedactedString(key))));
        }
        atoms
    }
}

/// Returns the keys of each primary's replicated volumes.
fn replicated_volumes(view: &Snapshot) -> BTreeMap<NodeId, Vec<String>> {
    let mut keys: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for volume in view.volumes() {
        // A volume whose policy can't be read may need its lease.
        let object = StoredObject::Volume(volume.key());
        let is_replicated = view.isolate("lease", object, || volume.policy().is_replicated);
        if let Some(primary) = volume.primary.filter(|_| is_replicated != Some(false)) {
            keys.entry(primary).or_default().push(volume.key());
        }
    }
    keys
}
