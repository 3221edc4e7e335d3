//! Remembers the repairs that keep failing, so that the node can report them.

use std::io;
use std::time::{Duration, Instant};

use base::chain;
use netplan::NamespaceId;

use crate::audit::AuditTarget;
use crate::state::DataPathState;

#[derive(Debug)]
pub(crate) struct RepairFailure {
    since: Instant,
    cause: String,
}

impl DataPathState {
    pub(super) fn record_repair(&mut self, target: AuditTarget, result: &io::Result<usize>) {
        match result {
            Ok(_) => drop(self.failed_repairs.remove(&target)),
            Err(error) => {
                let cause = chain(error).to_string();
                let since =
                    self.failed_repairs.get(&target).map_or_else(Instant::now, |it| it.since);
                self.failed_repairs.insert(target, RepairFailure { since, cause });
            }
        }
    }

    /// Describes the repairs that have been failing for a while.
    pub(crate) fn repair_failures(&self) -> Vec<String> {
        let lasting =
            self.failed_repairs.iter().filter(|(_, it)| it.since.elapsed() >= REPORT_AFTER);
        let describe = |(target, failure): (&AuditTarget, &RepairFailure)| {
            format!("cannot repair {}: {}", self.name_of(target), failure.cause)
        };
        lasting.map(describe).collect()
    }

    fn name_of(&self, target: &AuditTarget) -> String {
        match target {
            AuditTarget::Namespace(NamespaceId::Host) => "the host's rules and routes".to_owned(),
            AuditTarget::Namespace(NamespaceId::Mesh) => "the routing mesh".to_owned(),
            AuditTarget::Namespace(NamespaceId::Tunnel) => "the encrypted tunnel".to_owned(),
            AuditTarget::Namespace(NamespaceId::Overlay(id)) => {
                let name = self.planner.network(*id).map(|part| part.name.clone());
                format!("network {}", name.unwrap_or_else(|| id.to_string()))
            }
            AuditTarget::Container(id) => {
                let name = self.planner.containers().get(id).and_then(|it| it.names.first());
                format!("the interfaces of container {}", name.unwrap_or(id))
            }
        }
    }
}

/// A repair can collide with a change that is still under way, and then succeeds at the next try.
const REPORT_AFTER: Duration = Duration::from_secs(8);
