//! The leader's loops for stacks that follow Git. Each stack has its own, so a repository that
//! hangs delays no other.

pub(crate) mod drift;
mod images;
pub(crate) mod secrets;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use manager::ClusterApi;
use state::StateEvent;
use supervision::Restarts;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::worker::SyncWorker;
use crate::server::ApiServer;

/// A new leader checks every stack, each in a process of its own.
const CHECKS_AT_ONCE: usize = 4;

impl ApiServer {
    /// Deploys new commits whenever this node is the leader.
    pub fn sync_stacks_from_git(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let status = &self.node().status;
            loop {
                let cluster = status.next_manager().await;
                let work = cluster.while_leading(|| run_workers(&self, &cluster));
                // A manager that has stopped must be dropped, so that its files can be reopened.
                tokio::select! {
                    biased;
                    () = status.manager_stopped(&cluster) => {}
                    () = work => status.manager_stopped(&cluster).await,
                }
            }
        })
    }
}

async fn run_workers(server: &ApiServer, cluster: &ClusterApi) {
    let checks = Arc::new(Semaphore::new(CHECKS_AT_ONCE));
    let mut changes = cluster.watch();
    let mut workers = BTreeMap::new();
    loop {
        let view = cluster.snapshot();
        let mut old = std::mem::take(&mut workers);
        for follow in view.git_follows().filter(|follow| !view.is_follow_paused(follow)) {
            let task = old.remove(&follow.id).unwrap_or_else(|| {
                spawn(SyncWorker {
                    server: server.clone(),
                    cluster: cluster.clone(),
                    stack: follow.name.clone(),
                    id: follow.id.clone(),
                    checks: Arc::clone(&checks),
                })
            });
            workers.insert(follow.id.clone(), task);
        }

        // This stops the remaining workers, together with their processes.
        drop((old, view));
        changes.wait_for(is_relevant).await;
    }
}

fn spawn(worker: SyncWorker) -> JoinSet<()> {
    let restarts = Restarts::new("git-sync", &worker.stack);
    let mut task = JoinSet::new();
    task.spawn(async move { restarts.run(|| worker.run()).await });
    task
}

fn is_relevant(event: &StateEvent) -> bool {
    matches!(event, StateEvent::Records | StateEvent::Cluster)
}
