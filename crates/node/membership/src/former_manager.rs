//! Keeps a demoted manager's port open for 30 days, to tell the nodes that were off meanwhile where
//! the leader is.
//!
//! The port is only open while this node has a session. Without one, it knows no leader.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use agent::NodeDirectives;
use pki::NodeTls;
use supervision::TaskGroup;
use tokio::sync::watch;

use crate::{Member, Membership};

const MARK: &str = "former-manager";
const PERIOD: Duration = Duration::from_secs(30 * 86_400);
const LISTEN_RETRY: Duration = Duration::from_secs(5);

impl Membership {
    pub(super) fn record_demotion(&self) {
        if let Err(error) = pki::write_atomic(&self.dir.path().join(MARK), b"", 0o600) {
            tracing::warn!(%error, "cannot record that this node was a manager");
        }
    }

    /// Does nothing unless the member is a worker that was demoted lately.
    pub(super) fn start_signpost(&self, member: &mut Member) {
        let demoted = fs::metadata(self.dir.path().join(MARK)).and_then(|it| it.modified());
        let age = demoted.ok().map(|at| at.elapsed().unwrap_or_default());
        let is_worker = member.tls.identity().role == pki::CertificateRole::Worker;
        let Some(left) = age.and_then(|age| PERIOD.checked_sub(age)).filter(|_| is_worker) else {
            return;
        };

        let orders = member.agent.directives.clone();
        let serving = serve(member.settings.listen, Arc::clone(&member.tls), orders);
        member.signpost = TaskGroup::default();
        member.signpost.spawn("signpost", async move {
            let _ = tokio::time::timeout(left, serving).await;
            std::future::pending::<()>().await;
        });
    }
}

async fn serve(
    listen: std::net::SocketAddr,
    tls: Arc<NodeTls>,
    mut orders: watch::Receiver<NodeDirectives>,
) {
    let current = orders.clone();
    while orders.wait_for(|it| it.connected).await.is_ok() {
        let serving = async {
            let leader = || current.borrow().leader.clone();
            if let Ok(listener) = pki::listen(listen).await {
                let _ = pki::signpost::serve(listener, &tls, leader).await;
            }
            tokio::time::sleep(LISTEN_RETRY).await;
        };
        tokio::select! {
            biased;
            _ = async { orders.wait_for(|it| !it.connected).await.is_ok() } => {}
            () = serving => {}
        }
    }
}
