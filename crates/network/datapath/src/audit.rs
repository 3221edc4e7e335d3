//! Decides which namespace is compared with the plan next, although no change was noticed there.
//!
//! An audit finds the changes that the kernel doesn't announce. It covers one namespace at a time,
//! so its cost doesn't grow with the number of networks and containers.

use std::ops::Bound;
use std::time::Duration;

use netplan::{NamespaceId, NetworkPlanner};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AuditTarget {
    Namespace(NamespaceId),
    Container(String),
}

pub(crate) const HOST: AuditTarget = AuditTarget::Namespace(NamespaceId::Host);

/// Goes through the namespaces in rounds. The host has its own turns, because other programs change
/// it most often.
#[derive(Debug, Default)]
pub(crate) struct AuditSchedule {
    /// The host's conditions have changed, and a command may be waiting to report them.
    pub(crate) is_host_due: bool,
    turn: u64,
    last: Option<AuditTarget>,
    /// The turn at which the next round may begin.
    next_round: u64,
}

impl AuditSchedule {
    /// Call this once every [`AUDIT_PERIOD`]. A round starts at most once in `round_min`.
    pub(crate) fn next(
        &mut self,
        scopes: &[NamespaceId],
        planner: &NetworkPlanner,
        round_min: Duration,
    ) -> Option<AuditTarget> {
        self.turn += 1;
        if self.turn.is_multiple_of(HOST_TURNS) {
            return Some(HOST);
        }

        self.last = self.last.take().and_then(|last| following(Some(&last), scopes, planner));
        if self.last.is_none() && self.turn >= self.next_round {
            self.next_round = self.turn + round_min.as_secs() / AUDIT_PERIOD.as_secs();
            self.last = following(None, scopes, planner);
        }
        self.last.clone()
    }
}

fn following(
    last: Option<&AuditTarget>,
    scopes: &[NamespaceId],
    planner: &NetworkPlanner,
) -> Option<AuditTarget> {
    let namespaces = scopes.iter().copied().map(AuditTarget::Namespace);
    let namespace = namespaces.filter(|target| *target != HOST && Some(target) > last).min();

    let after = match last {
        Some(AuditTarget::Container(id)) => Bound::Excluded(id.as_str()),
        _ => Bound::Unbounded,
    };
    let mut containers = planner.containers().range::<str, _>((after, Bound::Unbounded));
    namespace.or_else(|| containers.next().map(|(id, _)| AuditTarget::Container(id.clone())))
}

pub(crate) const AUDIT_PERIOD: Duration = Duration::from_secs(1);
/// The host gets one turn in this many.
const HOST_TURNS: u64 = 5;
