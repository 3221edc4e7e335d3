//! Delays a task's readiness until its process listens on the service's published ports.
//!
//! A task that never listens runs anyway, and its status says so.

use base::Millis;
use interfaces::Clock;
use interfaces::runtime::ContainerBackend;
use wire::v1;

use crate::task::TaskContext;

/// Programs that take longer need a health check.
const LISTEN_TIMEOUT: Millis = Millis::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct PortReadiness {
    /// Ports to wait for. Empty once the task listens or the wait has timed out.
    ports: Vec<u16>,
    until: Option<Millis>,
    missed: Option<String>,
}

impl PortReadiness {
    pub(crate) fn new(assigned: Option<&v1::AssignedNetwork>) -> Self {
        let ports = assigned.map_or(&[][..], |assigned| &assigned.listens);
        let ports = ports.iter().filter_map(|port| u16::try_from(*port).ok()).collect();
        Self { ports, ..Self::default() }
    }

    pub(crate) const fn is_awaited(&self) -> bool {
        !self.ports.is_empty()
    }

    /// Returns the status message for a task that runs without listening on its published ports.
    pub(crate) fn missed(&self) -> Option<&str> {
        self.missed.as_deref()
    }

    /// Waits until the task listens or the timeout expires. Cancel-safe.
    pub(crate) async fn wait<R: ContainerBackend, N, C: Clock>(
        &mut self,
        node: &TaskContext<R, N, C>,
        id: &str,
    ) {
        let now = node.clock.monotonic();
        let until = *self.until.get_or_insert(Millis(now.0 + LISTEN_TIMEOUT.0));
        tokio::select! {
            biased;
            () = node.runtime.wait_until_listening(id, &self.ports) => {}
            () = node.clock.sleep_until(until) => {
                let ports: Vec<String> = self.ports.iter().map(u16::to_string).collect();
                let ports = ports.join(", ");
                tracing::warn!(
                    task.id = id,
                    ports,
                    "the task is not listening on its published ports"
                );
                self.missed = Some(format!(
                    "started, but it did not listen on all of its published ports ({ports}) within \
                     {} s",
                    LISTEN_TIMEOUT.0 / 1_000
                ));
            }
        }
        self.ports.clear();
    }
}
