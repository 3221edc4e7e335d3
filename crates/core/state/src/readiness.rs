//! The one classification of a task, for the orchestrator, the problems and waiting commands.
//!
//! `apply` checks transitions with it, so a change to what is ready needs a new format level.

use std::collections::BTreeSet;

use types::replay::Gate;
use types::{PortProtocol, ServiceSpec, Task, TaskState};

use crate::Snapshot;

/// What a task is doing, as far as the managers know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskPhase {
    /// It waits for its addresses or for a node.
    Unplaced,
    /// Its node is preparing or starting it, or it waits to be released.
    Starting,
    /// It runs, but its update waits for it to listen.
    NotListening,
    Ready,
    /// It has failed its health check, and its node is stopping it. It is still wanted, and becomes
    /// [`Self::Stopping`] if it is replaced before it has exited.
    Unhealthy,
    /// It was told to stop, and its process may still be running.
    Stopping,
    /// Its node can't report, so it may be in any other phase.
    Unreachable(LastKnown),
    Ended(TaskEnd),
}

/// What an unreachable task would be doing if nothing had happened since its last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastKnown {
    Starting,
    Running,
    Stopping,
}

impl TaskPhase {
    /// `true` if the task is wanted, and was running at its last report.
    #[must_use]
    pub fn is_running(self) -> bool {
        match self {
            Self::NotListening | Self::Ready | Self::Unreachable(LastKnown::Running) => true,
            Self::Unplaced
            | Self::Starting
            | Self::Unhealthy
            | Self::Stopping
            | Self::Unreachable(LastKnown::Starting | LastKnown::Stopping)
            | Self::Ended(_) => false,
        }
    }
}

impl LastKnown {
    pub(crate) fn of(task: &Task) -> Self {
        match task.desired.min(task.status.state) {
            _ if !task.is_active() || task.status.is_unhealthy() => Self::Stopping,
            TaskState::Running => Self::Running,
            _ => Self::Starting,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskEnd {
    /// It exited with 0.
    Succeeded,
    /// It exited with an error, was unhealthy, or could not start.
    Failed,
    /// Its node lost power, rebooted or shut down.
    Interrupted,
    /// Its node was removed, or stayed down for too long.
    Orphaned,
    /// The managers stopped it.
    Stopped,
}

impl TaskEnd {
    fn of(task: &Task) -> Self {
        match task.status.state {
            TaskState::Complete => Self::Succeeded,
            TaskState::Orphaned => Self::Orphaned,
            _ if task.was_interrupted() => Self::Interrupted,
            _ if task.status.has_failed() => Self::Failed,
            _ => Self::Stopped,
        }
    }
}

impl Snapshot {
    #[must_use]
    pub fn phase(&self, task: &Task) -> TaskPhase {
        if task.status.state.is_terminal() {
            return TaskPhase::Ended(TaskEnd::of(task));
        }
        if !task.holds_resources() {
            // No node has the task, so none will report that it has stopped.
            let stopped = TaskPhase::Ended(TaskEnd::Stopped);
            return if task.is_active() { TaskPhase::Unplaced } else { stopped };
        }

        let known = LastKnown::of(task);
        let Some(node) = self.node_of(task).filter(|node| !node.is_lost()) else {
            return TaskPhase::Unreachable(known);
        };
        match known {
            LastKnown::Stopping if !task.is_active() => TaskPhase::Stopping,
            _ if self.is_unheard(node.id) => TaskPhase::Unreachable(known),
            LastKnown::Stopping => TaskPhase::Unhealthy,
            LastKnown::Starting => TaskPhase::Starting,
            LastKnown::Running if self.awaits_port(task) => TaskPhase::NotListening,
            LastKnown::Running => TaskPhase::Ready,
        }
    }

    /// `true` if new connections go to the task. An unreachable one keeps its traffic until it is
    /// replaced, because some clients may still reach it.
    #[must_use]
    pub fn is_serving(&self, task: &Task) -> bool {
        self.phase(task).is_running() && self.takes_traffic(task)
    }

    #[must_use]
    pub fn is_ready(&self, task: &Task) -> bool {
        self.phase(task) == TaskPhase::Ready
    }

    /// `true` if the task is running, but a published or proxied port has no listener.
    #[must_use]
    pub fn is_silent(&self, task: &Task) -> bool {
        // An older node reports that a port is silent, but not when that ends.
        task.status.is_not_listening()
            && self.node_of(task).is_some_and(|node| {
                !node.is_lost() && Gate::Monitoring.is_in(node.description.format_level)
            })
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
