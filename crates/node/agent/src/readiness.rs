//! Delays a task's readiness until it listens on the service's published and proxied ports.
//!
//! A task that doesn't listen in time runs anyway, and its status says so until it does.

use std::sync::Arc;

use base::Millis;
use interfaces::Clock;
use interfaces::runtime::ContainerBackend;
use tokio::sync::watch;
use types::limits::LISTEN_TIMEOUT;
use types::task_errors::NOT_LISTENING;
use types::{TaskState, TaskStatus};
use wire::v1;

use crate::task::TaskContext;

/// Returns the ports that a task should listen on.
pub(crate) fn assigned_ports(network: Option<&v1::AssignedNetwork>) -> Vec<u16> {
    let ports = network.into_iter().flat_map(|network| &network.listens);
    ports.filter_map(|port| u16::try_from(*port).ok()).collect()
}

#[derive(Debug)]
pub(crate) struct PortReadiness {
    /// These change with the service's labels, while the task keeps running.
    assigned: watch::Receiver<Vec<u16>>,
    /// Ports to wait for. Empty once the task listens.
    ports: Vec<u16>,
    until: Option<Millis>,
    /// The wait has timed out, and the task still doesn't listen.
    is_late: bool,
}

impl PortReadiness {
    /// `status` is the task's last one, which an earlier daemon may have reported.
    pub(crate) fn new(assigned: watch::Receiver<Vec<u16>>, status: &TaskStatus) -> Self {
        let is_late = status.is_not_listening();
        let is_settled = status.state >= TaskState::Running && !is_late;
        let mut ports = if is_settled { Vec::new() } else { assigned.borrow().clone() };
        if let Some(silent) = &status.silent_ports {
            ports.retain(|port| silent.contains(port));
        }
        Self { assigned, ports, until: None, is_late }
    }

    /// `true` while the task must not count as running.
    pub(crate) const fn is_awaited(&self) -> bool {
        self.is_watched() && !self.is_late
    }

    const fn is_watched(&self) -> bool {
        !self.ports.is_empty()
    }

    /// Returns the status message for a task that runs without listening on its published ports.
    pub(crate) fn missed(&self) -> Option<String> {
        let ports: Vec<String> = self.ports.iter().map(u16::to_string).collect();
        let seconds = LISTEN_TIMEOUT.0 / 1_000;
        (self.is_late && self.is_watched())
            .then(|| format!("{NOT_LISTENING} ({}) within {seconds} s", ports.join(", ")))
    }

    pub(crate) fn silent_ports(&self) -> Arc<Vec<u16>> {
        Arc::new(self.ports.clone())
    }

    /// Returns `true` if a running task's status no longer tells the truth about its ports.
    pub(crate) fn contradicts(&self, status: &TaskStatus) -> bool {
        let reported = status.message.as_deref().filter(|_| status.is_not_listening());
        status.state == TaskState::Running && reported != self.missed().as_deref()
    }

    /// Waits until another port listens, the timeout expires or the ports change. Cancel-safe.
    pub(crate) async fn wait<R: ContainerBackend, N, C: Clock>(
        &mut self,
        node: &TaskContext<R, N, C>,
        id: &str,
    ) {
        let now = node.clock.monotonic();
        let until = *self.until.get_or_insert(Millis(now.0 + LISTEN_TIMEOUT.0));
        tokio::select! {
            biased;
            Ok(()) = self.assigned.changed() => {
                self.is_late &= self.is_watched();
                self.ports = self.assigned.borrow_and_update().clone();
                self.until = None;
            }
            silent = node.runtime.wait_until_listening(id, &self.ports), if self.is_watched() => {
                self.ports = silent;
            }
            () = node.clock.sleep_until(until), if self.is_awaited() => {
                let ports = &self.ports;
                tracing::warn!(
                    task.id = id,
                    ?ports,
                    "the task is not listening on its published ports"
                );
                self.is_late = true;
            }
            else => std::future::pending().await,
        }
    }
}
