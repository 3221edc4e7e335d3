//! Keeps a running task on the networks that were added to it after its start.

use base::Millis;
use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use lifecycle::TaskObservation;

use super::{RETRY, TaskLoop};

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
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
