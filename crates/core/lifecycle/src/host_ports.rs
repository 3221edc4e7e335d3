//! Decides whether a task waits for the host ports that another task has on its node.
//!
//! The managers assign a replacement while the old task has its ports, so that the image is pulled
//! first. The replacement then waits. A task of any other slot isn't waited for, because nothing
//! is going to stop it.

use types::{HostPort, ServiceId, Slot, TaskStatus};

use crate::TaskObservation;

/// The host ports of one task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskPorts {
    pub service: ServiceId,
    pub slot: Slot,
    pub ports: Vec<HostPort>,
}

impl TaskPorts {
    #[must_use]
    pub fn waits_for(&self, holder: &Self) -> bool {
        (self.service, self.slot) == (holder.service, holder.slot)
            && holder.ports.iter().any(|held| self.ports.iter().any(|port| collide(held, port)))
    }
}

/// A task has its ports from the creation of its container until it is reported as ended.
#[must_use]
pub fn holds_ports(status: &TaskStatus, observed: &TaskObservation) -> bool {
    *observed != TaskObservation::Absent && !status.state.is_terminal()
}

/// A port without a fixed number is always available.
fn collide(one: &HostPort, other: &HostPort) -> bool {
    one.published != 0
        && (one.protocol, one.published) == (other.protocol, other.published)
        && (one.host.is_empty() || other.host.is_empty() || one.host == other.host)
}
