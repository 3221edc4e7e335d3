//! Connects a task to its networks, and applies the changes to them and to its ports that don't
//! replace it.

use base::Millis;
use interfaces::Clock;
use interfaces::network::{NetworkSandbox, NodeNetworking};
use interfaces::runtime::{ContainerBackend, RuntimeError};
use lifecycle::TaskObservation;

use super::{MAP_WAIT_MAX, RETRY, TaskLoop};

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Joins the task's networks, once this node knows them.
    pub(super) async fn attach(&self) -> Result<NetworkSandbox, RuntimeError> {
        if self.network.needs_network_map() {
            let number = self.network_map.0;
            let mut carried = self.network_map.1.clone();
            let clock = &self.node.clock;
            let until = Millis(clock.monotonic().0 + MAP_WAIT_MAX.0);
            tokio::select! {
                biased;
                known = carried.wait_for(|carried| *carried >= number) => drop(known),
                () = clock.sleep_until(until) => {
                    return Err(RuntimeError::Failed {
                        step: "cannot join the task's networks",
                        problem: "timed out waiting for the managers".to_owned(),
                    });
                }
            }
        }
        let mut wanted = self.network.container.clone();
        wanted.access.clone_from(&self.port_access.borrow());
        self.node.network.attach(&wanted).await
    }

    /// Detects network connections that an earlier daemon was assigned but did not make.
    pub(super) async fn recover_connections(&mut self) {
        if matches!(self.observed, TaskObservation::Running { .. }) {
            let there = self.node.network.connections(&self.id()).await;
            let wanted = &self.network.container.connected;
            let same = there.len() == wanted.len()
                && wanted.iter().all(|item| there.contains(&item.network));
            self.unconnected = (!same).then_some(0);
        }
    }

    /// Applies a change to who may connect to the task's host ports.
    pub(super) async fn follow_port_access(&mut self) {
        let access = self.port_access.borrow_and_update().clone();
        if let Err(error) = self.node.network.set_port_access(&self.id(), access).await {
            // The data path keeps the new lists, and reports it if its repairs fail too.
            tracing::warn!(task.id = %self.identity.id, %error, "cannot change a port's sources");
        }
    }

    /// Connects and disconnects a running task's networks to match its assignment. Returns `false`
    /// if the agent is gone.
    pub(super) async fn follow_connections(&mut self, failures: u32) -> bool {
        let (number, connected) = self.connected.borrow_and_update().clone();
        self.network_map.0 = self.network_map.0.max(number);
        self.network.container.connected = connected;
        let mut wanted = self.wanted.clone();
        let attached = tokio::select! {
            biased;
            changed = wanted.changed() => return changed.is_ok(),
            attached = self.attach() => attached,
        };
        let Err(error) = attached else {
            self.unconnected = None;
            return true;
        };
        tracing::warn!(task.id = %self.identity.id, %error, failures, "cannot connect task");
        self.unconnected = Some(failures.saturating_add(1));
        let wait = RETRY.millis_after(failures);
        let at = Millis(self.node.clock.monotonic().0 + wait.0);
        let mut connected = self.connected.clone();
        tokio::select! {
            biased;
            changed = wanted.changed() => changed.is_ok(),
            changed = connected.changed() => changed.is_ok(),
            () = self.node.clock.sleep_until(at) => true,
        }
    }
}
