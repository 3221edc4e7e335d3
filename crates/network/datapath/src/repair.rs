//! Notices changes that others make to the node's network, and reverts them.
//!
//! A node that carries no traffic checks much less often, because no one would notice the damage.

use std::time::Duration;

use netplan::probes::AllPeers;
use tokio::time::{Instant, sleep};

use crate::probe::paths::send_if_changed;
use crate::state::DataPathState;
use crate::{DataPath, DataPathError};

impl DataPath {
    /// Compares everything with the kernel, repairs it, and returns the number of differences.
    pub async fn repair(&self) -> Result<usize, DataPathError> {
        self.reconcile(true).await
    }

    /// Keeps the kernel in the desired state until shutdown.
    pub async fn run(&self, shutdown: impl Future<Output = ()> + Send) {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut in_use = self.inner.in_use.subscribe();
        let mut compared_at = Instant::now();
        let mut is_settled = false;
        let mut busy_period = COMPARISON_PERIOD;
        let progress = supervision::LoopProgress::new("network-repair");
        loop {
            let is_idle = is_settled && !*in_use.borrow_and_update();
            tokio::select! {
                biased;
                () = &mut shutdown => return,
                Ok(()) = in_use.changed(), if is_idle => {
                    // A full comparison would delay the container that is just starting.
                    compared_at = Instant::now();
                    is_settled = false;
                    continue;
                }
                () = clock::next_tick(IDLE_CHECK_PERIOD), if is_idle => {}
                () = sleep(CHECK_PERIOD), if !is_idle => {}
            }
            let period = if is_idle { IDLE_COMPARISON_PERIOD } else { busy_period };
            let is_due = compared_at.elapsed() >= period;
            if is_idle && !is_due && !self.may_have_changed() {
                continue;
            }
            let thoroughly = is_idle || is_due;
            // This needs the data path's lock, so the watchdog also notices a holder that hangs.
            let _turn = progress.begin_turn();
            let repaired = self.reconcile(thoroughly).await;
            match &repaired {
                Ok(0) => {}
                Ok(count) => tracing::warn!(count, "repaired the network configuration"),
                Err(error) => tracing::warn!(%error, "cannot repair the network configuration"),
            }
            if thoroughly {
                self.update_conditions().await;
                compared_at = Instant::now();
                busy_period = comparison_period(&self.inner.paths.peers.borrow());
                is_settled = repaired.is_ok() && self.inner.conditions.borrow().is_empty();
            }
        }
    }

    /// Takes microseconds, so it stays on this thread.
    fn may_have_changed(&self) -> bool {
        self.inner.node.try_lock().is_none_or(|mut node| node.may_have_changed())
    }

    async fn reconcile(&self, thoroughly: bool) -> Result<usize, DataPathError> {
        self.with_node("cannot repair the network", move |node| node.repair(thoroughly)).await
    }

    async fn update_conditions(&self) {
        match self.with_node("cannot check for network problems", DataPathState::conditions).await {
            Ok(now) => {
                send_if_changed(&self.inner.conditions, now);
            }
            Err(error) => tracing::warn!(%error, "cannot determine the node's network conditions"),
        }
    }
}

impl DataPathState {
    /// Returns `true` if the node has containers, or may forward traffic to other nodes' tasks.
    pub(crate) fn is_in_use(&self) -> bool {
        let planner = &self.planner;
        !planner.containers().is_empty()
            || !planner.bindings().is_empty()
            || planner.networks().next().is_some()
            || planner.has_encrypted_network()
    }

    fn may_have_changed(&mut self) -> bool {
        self.host.may_have_changed() || self.handles.values_mut().any(|it| it.may_have_changed())
    }
}

/// A comparison reads the entries for every peer on every network, and blocks changes meanwhile.
fn comparison_period(networks: &AllPeers) -> Duration {
    let peers: usize = networks.values().map(|network| network.peers.len()).sum();
    let factor = u32::try_from(peers / PEERS_PER_COMPARISON_PERIOD).unwrap_or(u32::MAX);
    COMPARISON_PERIOD.saturating_mul(factor).clamp(COMPARISON_PERIOD, IDLE_COMPARISON_PERIOD)
}

/// How soon an outside change is noticed.
const CHECK_PERIOD: Duration = Duration::from_millis(500);
const IDLE_CHECK_PERIOD: Duration = Duration::from_secs(2);
/// How often everything is compared even if no change was noticed.
const COMPARISON_PERIOD: Duration = Duration::from_secs(5);
const PEERS_PER_COMPARISON_PERIOD: usize = 300;
const IDLE_COMPARISON_PERIOD: Duration = Duration::from_secs(120);
