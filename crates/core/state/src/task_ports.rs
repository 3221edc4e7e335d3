//! Tells which ports a task serves while its service is between two versions.
//!
//! Mesh ports change at once for the tasks that an update leaves running. A task that the update
//! replaces still runs the old program, so it keeps the old target ports.

use std::sync::Arc;

use types::replay::Gate;
use types::{PortSpec, Revision, Service, Task};

use crate::Snapshot;

impl Snapshot {
    /// Returns the ports of the task's own version, or `None` if they aren't recorded.
    #[must_use]
    pub fn ports_of(&self, task: &Task) -> Option<&[PortSpec]> {
        let service = self.service(task.service)?;
        let own = self.revision(service.id, task.revision)?;
        let current = self.revision(service.id, service.revision)?;

        if own.number == current.number || runs_same_program(own, current) {
            return Some(service.spec.ports());
        }
        (!own.last_ports.is_empty()).then_some(&own.last_ports)
    }

    /// Call this before the service gets a new revision.
    pub(crate) fn record_last_ports(&mut self, service: &Service) {
        if !self.follows(Gate::RevisionPorts) || !service.spec.needs_ingress() {
            return;
        }
        let Some(current) = self.revision(service.id, service.revision) else { return };

        // After a rollback or a change of placement, older revisions can be up to date too.
        let last_ports: Arc<[PortSpec]> = service.spec.ports().into();
        let revisions = self.revisions.range((service.id, 0)..=(service.id, u64::MAX));
        let replaced: Vec<Arc<Revision>> = revisions
            .map(|(_, revision)| Arc::clone(revision))
            .filter(|revision| runs_same_program(revision, current))
            .collect();
        for mut revision in replaced {
            Arc::make_mut(&mut revision).last_ports = Arc::clone(&last_ports);
            self.revisions.insert((service.id, revision.number), revision);
        }
    }
}

fn runs_same_program(revision: &Revision, current: &Revision) -> bool {
    revision.has_same_ports(current) && revision.spec.satisfies(&current.spec)
}
