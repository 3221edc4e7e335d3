//! Passes the managers' orders for floating IPs to netd, and its reports back to the agent.

use std::time::Duration;

use interfaces::network::FloatingLinks;
use tokio::sync::watch;
use types::floating_ip::{FloatingOrder, FloatingReport, FloatingState};

use super::NodeNetwork;

/// How often netd is asked while all addresses are held, and while one isn't.
const STEADY_PERIOD: Duration = Duration::from_secs(1);
const MOVING_PERIOD: Duration = Duration::from_millis(50);

#[derive(Clone, Default)]
pub(super) struct FloatingChannels {
    orders: watch::Sender<Option<Vec<FloatingOrder>>>,
    reports: watch::Sender<Vec<FloatingReport>>,
}

impl FloatingChannels {
    pub(super) fn links(&self) -> FloatingLinks {
        FloatingLinks { orders: self.orders.clone(), reports: self.reports.subscribe() }
    }
}

impl NodeNetwork {
    /// Repeats the orders until shutdown, so a netd that has restarted gets them too.
    pub async fn run_floating_ips(&self, shutdown: impl Future<Output = ()> + Send) {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut orders = self.floating.orders.subscribe();
        loop {
            let wanted = orders.borrow_and_update().clone();
            let result = self.netd.floating_ips(wanted.clone()).await;
            let is_idle = result.as_ref().is_ok_and(Vec::is_empty);
            let reports = result.unwrap_or_else(|error| {
                let failed =
                    |it: &FloatingOrder| it.report(FloatingState::Failed, error.to_string());
                wanted.iter().flatten().map(failed).collect()
            });

            let is_steady = reports.iter().all(|report| report.state == FloatingState::Held);
            let period = if is_steady { STEADY_PERIOD } else { MOVING_PERIOD };
            self.floating
                .reports
                .send_if_modified(|known| std::mem::replace(known, reports) != *known);

            tokio::select! {
                biased;
                () = &mut shutdown => return,
                Ok(()) = orders.changed() => {}
                () = tokio::time::sleep(period), if !is_idle => {}
            }
        }
    }

    #[must_use]
    pub fn holds_floating_ip(&self) -> bool {
        self.floating.reports.borrow().iter().any(|report| report.state == FloatingState::Held)
    }

    /// Waits until the managers have moved this node's floating IPs elsewhere.
    pub async fn wait_for_floating_handover(&self) {
        let mut reports = self.floating.reports.subscribe();
        drop(reports.wait_for(Vec::is_empty).await);
    }

    /// Removes the floating IPs from a node that has left its cluster.
    pub async fn release_floating_ips(&self) {
        self.floating.orders.send_replace(Some(Vec::new()));
        if let Err(error) = self.netd.floating_ips(Some(Vec::new())).await {
            tracing::warn!(%error, "cannot release the floating IPs");
        }
    }
}
