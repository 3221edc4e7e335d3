//! Passes the cluster's snapshot settings on to this manager's store, at most one membership period
//! after they change.

use base::Millis;
use interfaces::Clock;
use interfaces::store::Store;
use tokio::sync::watch;
use types::Cluster;

use crate::options::ManagerTiming;

/// Calls `tell` with the cluster's settings, until shutdown.
pub async fn run<S: Store, C: Clock>(
    store: S,
    clock: C,
    timing: ManagerTiming,
    tell: impl Fn(&Cluster) + Send,
    mut shutdown: watch::Receiver<bool>,
) {
    loop {
        // A copy that has not caught up may be badly outdated.
        if let Some(cluster) = store.snapshot().cluster().filter(|_| store.is_caught_up()) {
            tell(cluster);
        }
        let at = Millis(clock.monotonic().0 + timing.membership_period.0);
        tokio::select! {
            biased;
            _ = shutdown.wait_for(|stop| *stop) => return,
            () = clock.sleep_until(at) => {}
        }
    }
}
