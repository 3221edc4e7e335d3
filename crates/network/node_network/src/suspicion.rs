//! Keeps new connections away from silent peers while this node is out of contact with the
//! managers.
//!
//! As long as a manager is reachable, no further peer is suspected, because the managers decide
//! which nodes are down.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::{Instant, sleep_until};
use types::EndpointPart;

use super::{NodeNetwork, RETRY_PERIOD};

/// How long a peer that is still silent stays suspected after a manager has responded. A new leader
/// needs this time to reach its own verdict.
const HANDOVER: Duration = Duration::from_millis(types::limits::SUSPICION_PERIOD.0 + 2_000);

/// The suspicions that are in effect.
#[derive(Default)]
struct AppliedSuspicions {
    suspected: BTreeSet<u32>,
    /// The changed endpoints that have not been sent to netd yet.
    pending_dns: Vec<EndpointPart>,
}

impl NodeNetwork {
    /// Applies and lifts suspicions until shutdown.
    pub async fn run_suspicion(&self, shutdown: impl Future<Output = ()> + Send) {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut silence = self.path.silent_peers();
        let mut contact = self.contact.subscribe();
        let mut done = AppliedSuspicions::default();
        let mut handover_end = None;
        loop {
            let received = *contact.borrow_and_update();
            self.path.set_alert(!received);
            handover_end = received.then(|| handover_end.unwrap_or(Instant::now() + HANDOVER));
            let keep_until = handover_end.filter(|end| *end > Instant::now());
            let wanted = match (received, silence.borrow_and_update().clone()) {
                (true, now) if keep_until.is_some() => &done.suspected & &now.silent,
                (true, _) => BTreeSet::new(),
                // Suspect any number of peers. If this node is at fault nothing is lost, as peers
                // that miss its probes would miss its connections too.
                (false, now) => now.silent,
            };
            let result = self.apply_suspicions(wanted, &mut done).await;
            if let Err(error) = &result {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot update the list of unreachable peers"
                );
            }
            let handover = sleep_until(keep_until.unwrap_or_else(Instant::now));
            tokio::select! {
                biased;
                () = &mut shutdown => return,
                () = tokio::time::sleep(RETRY_PERIOD), if result.is_err() => {}
                () = handover, if keep_until.is_some() => {}
                Ok(()) = contact.changed() => {}
                Ok(()) = silence.changed() => {}
            }
        }
    }

    async fn apply_suspicions(
        &self,
        wanted: BTreeSet<u32>,
        done: &mut AppliedSuspicions,
    ) -> Result<()> {
        if wanted == done.suspected && done.pending_dns.is_empty() {
            return Ok(());
        }
        let _guard = self.change_lock.lock().await;
        if wanted != done.suspected {
            tracing::info!(
                count = wanted.len(),
                "not sending new connections to peers that seem unreachable"
            );
            let update = self.path.set_suspected(wanted.clone()).await.context("data path")?;
            done.suspected = wanted;
            let newer = |item: &EndpointPart| {
                let new = &update.endpoints;
                new.iter().any(|new| (new.network, new.task) == (item.network, item.task))
            };
            done.pending_dns.retain(|item| !newer(item));
            done.pending_dns.extend(update.endpoints);
        }
        let index = self.index.load(Ordering::Relaxed);
        let endpoints = done.pending_dns.clone();
        let update = types::NetworkMapUpdate { index, endpoints, ..Default::default() };
        if !update.is_empty() {
            self.web.update(&update).await;
            self.netd.update(&update).await.context("DNS")?;
        }
        done.pending_dns.clear();
        Ok(())
    }
}
