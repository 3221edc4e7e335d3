//! Keeps new connections away from silent peers while this node is out of contact with the
//! managers.
//!
//! As long as a manager is reachable, no peer is suspected, because the managers decide which nodes
//! are down.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result};
use types::EndpointPart;

use super::{NodeNetwork, RETRY_PERIOD};

/// The suspicions that are in effect.
#[derive(Default)]
struct AppliedSuspicions {
    suspected: BTreeSet<u32>,
    /// The changed endpoints that have not been sent to netd yet.
    owed: Vec<EndpointPart>,
}

impl NodeNetwork {
    /// Applies and lifts suspicions until shutdown.
    pub async fn suspect(&self, shutdown: impl Future<Output = ()> + Send) {
        let mut shutdown = std::pin::pin!(shutdown);
        let (mut silence, mut contact) = (self.path.silence(), self.contact.subscribe());
        let mut done = AppliedSuspicions::default();
        loop {
            let heard = *contact.borrow_and_update();
            self.path.set_alert(!heard);
            let wanted = match (heard, silence.borrow_and_update().clone()) {
                (true, _) => BTreeSet::new(),
                // However many: where this node's own end is at fault nothing is lost, as what
                // does not answer its questions does not answer its connections either.
                (false, now) => now.silent,
            };
            let result = self.carry_out(wanted, &mut done).await;
            if let Err(error) = &result {
                tracing::warn!(error = format!("{error:#}"), "suspicion is not carried out");
            }
            tokio::select! {
                biased;
                () = &mut shutdown => return,
                () = tokio::time::sleep(RETRY_PERIOD), if result.is_err() => {}
                Ok(()) = contact.changed() => {}
                Ok(()) = silence.changed() => {}
            }
        }
    }

    async fn carry_out(&self, wanted: BTreeSet<u32>, done: &mut AppliedSuspicions) -> Result<()> {
        if wanted == done.suspected && done.owed.is_empty() {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        if wanted != done.suspected {
            tracing::info!(count = wanted.len(), "suspected peers get no new connections");
            let update = self.path.set_suspected(wanted.clone()).await.context("data path")?;
            done.suspected = wanted;
            let newer = |one: &EndpointPart| {
                let new = &update.endpoints;
                new.iter().any(|new| (new.network, new.task) == (one.network, one.task))
            };
            done.owed.retain(|one| !newer(one));
            done.owed.extend(update.endpoints);
        }
        let index = self.index.load(Ordering::Relaxed);
        let endpoints = done.owed.clone();
        let update = types::NetworkMapUpdate { index, endpoints, ..Default::default() };
        if !update.is_empty() {
            self.names.update(&update).await.context("names")?;
        }
        done.owed.clear();
        Ok(())
    }
}
