//! Watches the state to decide whether this manager may campaign for leadership.
//!
//! If no manager may campaign, each store eventually does so anyway.

use cluster::may_campaign;
use interfaces::AnyStore;
use interfaces::store::Store;
use state::{StateEvent, StoredObject};
use tokio::sync::watch;

/// Calls `tell` whenever the permission changes, until shutdown.
pub async fn run(store: AnyStore, tell: impl Fn(bool) + Send, mut shutdown: watch::Receiver<bool>) {
    let mut reported = true;
    let mut changes = store.watch();
    loop {
        let stands = {
            let view = store.snapshot();
            let decide = || may_campaign(&view, store.raft_id());
            view.isolate("eligibility", StoredObject::Cluster, decide).unwrap_or(true)
        };
        if stands != reported {
            tracing::warn!(stands, "this manager's eligibility for leadership changed");
            tell(stands);
            reported = stands;
        }
        tokio::select! {
            biased;
            _ = shutdown.wait_for(|stop| *stop) => return,
            () = changes.wait_for(|event| matches!(event, StateEvent::Node(_))) => {}
        }
    }
}
