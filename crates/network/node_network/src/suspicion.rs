//! Keeps new connections away from the peers that don't respond to this node's probes.
//!
//! The managers only know whether a node reaches them, which says little about the data path
//! between two nodes. Each node therefore acts on its own probes, with or without a manager.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result};
use datapath::PeerTransport;
use types::EndpointPart;

use super::{NodeNetwork, RETRY_PERIOD};

/// The suspicions that are in effect.
#[derive(Default)]
struct AppliedSuspicions {
    suspected: BTreeSet<PeerTransport>,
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
        let repair = self.path.repairs().add("update the list of unreachable peers");
        loop {
            self.path.set_alert(!*contact.borrow_and_update());
            // Suspect any number of peers. If this node is at fault nothing is lost, as peers that
            // miss its probes would miss its connections too.
            let wanted = silence.borrow_and_update().silent.clone();
            let result = repair.record(self.apply_suspicions(wanted, &mut done).await);
            tokio::select! {
                biased;
                () = &mut shutdown => return,
                () = tokio::time::sleep(RETRY_PERIOD), if result.is_none() => {}
                Ok(()) = contact.changed() => {}
                Ok(()) = silence.changed() => {}
            }
        }
    }

    async fn apply_suspicions(
        &self,
        wanted: BTreeSet<PeerTransport>,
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
