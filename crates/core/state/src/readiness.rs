//! The one definition of a running task, for rollouts, dependencies, problems and waiting commands.
//!
//! `apply` checks transitions with it, so a change needs a new format level.

use std::collections::BTreeSet;

use types::{Feature, PortProtocol, ServiceSpec, Task, TaskState};

use crate::Snapshot;

impl Snapshot {
    /// `true` if the task is running on a reachable node, and its update doesn't wait for it.
    #[must_use]
    pub fn is_ready(&self, task: &Task) -> bool {
        task.desired == TaskState::Running
            && task.status.state == TaskState::Running
            && self.node_of(task).is_some_and(|node| !node.is_lost() && !self.is_unheard(node.id))
            && !self.awaits_port(task)
    }

    /// `true` if the task is running, but a published or proxied port has no listener.
    #[must_use]
    pub fn is_silent(&self, task: &Task) -> bool {
        // An older node reports that a port is silent, but not when that ends.
        task.status.is_not_listening()
            && self
                .node_of(task)
                .is_some_and(|node| !node.is_lost() && node.supports(Feature::Monitoring))
    }

    /// The published and proxied TCP ports that the tasks of this spec should listen on.
    #[must_use]
    pub fn served_ports(&self, spec: &ServiceSpec) -> BTreeSet<u16> {
        let mut ports = spec.web(self.label_dialect()).unwrap_or_default().target_ports();
        let published = spec.ports().iter().filter(|port| port.protocol == PortProtocol::Tcp);
        ports.extend(published.map(|port| port.target));
        ports
    }

    /// `true` if the task listens on none of its service's ports.
    #[must_use]
    pub fn serves_no_port(&self, task: &Task) -> bool {
        let covers_all = |silent: &[u16]| {
            self.service(task.service).is_none_or(|service| {
                self.served_ports(&service.spec).iter().all(|port| silent.contains(port))
            })
        };
        self.is_silent(task) && task.status.silent_ports.as_ref().is_none_or(|it| covers_all(it))
    }

    /// Like [`Self::is_silent`], but excuses the ports that were idle before the last update, as
    /// long as another one has a listener.
    #[must_use]
    pub fn misses_port(&self, task: &Task) -> bool {
        let baseline = || self.service(task.service)?.delivery.baseline.as_ref();
        self.is_silent(task)
            && (baseline().is_none_or(|it| it.is_better_than(&task.status))
                || self.serves_no_port(task))
    }

    /// `true` if the task is ready, and listens on the ports that are in use.
    #[must_use]
    pub fn is_listening(&self, task: &Task) -> bool {
        self.is_ready(task) && !self.misses_port(task)
    }

    /// `true` for a silent task that may not replace an old one before it listens.
    #[must_use]
    pub fn awaits_port(&self, task: &Task) -> bool {
        self.misses_port(task)
            && self.service(task.service).is_some_and(|service| {
                service.must_listen_after().is_some_and(|revision| task.revision > revision)
                    && service.hold().is_none_or(|hold| !hold.is_stable(task.revision))
            })
    }
}
