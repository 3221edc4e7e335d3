//! Repeats failed orders as soon as the proxy gets port 80.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use base::{Millis, Timestamp};
use manager::ClusterApi;
use state::Snapshot;
use types::WebCertificate;
use web::certificates::{self, WantedCertificate};
use web::{PortHolders, WebPlan};

use crate::issuer::Issuer;

const POLL_PERIOD: Duration = Duration::from_secs(1);
/// For this long after the port has become free, orders check that the proxies have opened it.
const TAKEOVER_PERIOD: Millis = Millis::from_secs(30);
const CHECKED_NODES_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct PortWatch {
    holders: PortHolders,
    /// The names whose last order has failed, and that a CA validates on the port.
    failing: BTreeSet<String>,
    freed_nodes: Vec<IpAddr>,
    freed_at: Timestamp,
}

impl PortWatch {
    pub(crate) async fn update(
        &mut self,
        issuer: &Issuer,
        view: &Snapshot,
        plan: &WebPlan,
        changed: &BTreeSet<String>,
    ) {
        if changed.is_empty() && self.failing.is_empty() {
            return;
        }

        let before = std::mem::replace(&mut self.holders, PortHolders::new(view));
        let is_freed = !before.names.is_subset(&self.holders.names)
            || before.is_everywhere && !self.holders.is_everywhere;
        if is_freed {
            let nodes = before.nodes.difference(&self.holders.nodes);
            let addresses = nodes.filter_map(|id| view.node(*id)?.description.data_path.address);
            self.freed_nodes = addresses.take(CHECKED_NODES_MAX).collect();
            self.freed_at = issuer.cluster.now();
        }

        for name in changed {
            let is_failing = plan.certificates.get(name) == Some(&WantedCertificate::Acme)
                && view.web_certificate(name).is_some_and(|record| record.failures > 0)
                && !name.starts_with('*');
            match is_failing {
                true => self.failing.insert(name.clone()),
                false => self.failing.remove(name),
            };
        }

        for record in self.failing.iter().filter_map(|name| view.web_certificate(name)) {
            if is_freed || record.awaits_port && self.holders.names.is_empty() {
                let mut next = WebCertificate {
                    due: Timestamp::ZERO,
                    failures: 0,
                    awaits_port: false,
                    ..record.clone()
                };
                certificates::honour_waits(&mut next, &view.web_settings());
                issuer.reschedule(record, next).await;
            }
        }
    }

    pub(crate) fn freed_nodes(&self, now: Timestamp) -> Vec<IpAddr> {
        if now < self.freed_at + TAKEOVER_PERIOD { self.freed_nodes.clone() } else { Vec::new() }
    }

    /// Returns when the port changes hands. It is idle unless a name is waiting for that.
    pub(crate) async fn changed(&self, cluster: &ClusterApi) {
        if self.failing.is_empty() || self.holders.names.is_empty() {
            std::future::pending::<()>().await;
        }
        while PortHolders::new(&cluster.snapshot()) == self.holders {
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }
}
