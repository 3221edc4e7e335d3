//! Puts a rebooted node back in service if its command is gone, as when it ran on that very host.
//!
//! This loop never drains or restarts a node.

use std::time::Duration;

use futures::future::BoxFuture;
use http::HeaderMap;
use maintenance::{NodeStep, Run};
use manager::ClusterApi;
use types::Fault;

use super::steps::{decide_steps, perform};
use crate::server::ApiServer;

const CHECK_PERIOD: Duration = Duration::from_secs(5);

impl ApiServer {
    /// Runs until it is dropped, and acts while this node leads.
    pub fn restore_rebooted_nodes(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let status = &self.node().status;
            loop {
                tokio::time::sleep(CHECK_PERIOD).await;
                let api = status.next_manager().await;
                // A manager that has stopped must be dropped, so that its files can be reopened.
                let outcome = tokio::select! {
                    biased;
                    () = status.manager_stopped(&api) => continue,
                    outcome = supervision::catch_future(restore(&api)) => outcome,
                };
                match outcome {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::debug!(%error, "cannot restore rebooted nodes yet"),
                    Err(panic) => tracing::error!(%panic, "cannot restore rebooted nodes"),
                }
            }
        })
    }
}

async fn restore(api: &ClusterApi) -> Result<(), Fault> {
    if !api.is_leader() || abandoned_reboot(api, &api.snapshot())?.is_none() {
        return Ok(());
    }
    let facts = api.maintenance_facts().await?;
    let Some(mut run) = abandoned_reboot(api, &facts.view)? else { return Ok(()) };
    if run.completed_unattended {
        return api.store_maintenance(&facts.view, None).await;
    }

    let steps = decide_steps(api, &facts, &run).await;
    for (node, step) in steps {
        if matches!(step, NodeStep::Finish { .. }) {
            perform(api, &facts, &HeaderMap::new(), &mut run, node, step).await?;
        }
    }
    run.complete_unattended(facts.now);
    api.store_maintenance(&facts.view, Some(&run)).await
}

fn abandoned_reboot(api: &ClusterApi, view: &state::Snapshot) -> Result<Option<Run>, Fault> {
    Ok(Run::load(view)?.filter(|run| run.job.is_reboot() && run.expires <= api.now()))
}
