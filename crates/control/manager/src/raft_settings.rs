//! Passes the cluster's snapshot settings on to this manager's store.

use base::Millis;
use interfaces::store::Store;
use interfaces::{AnyClock, AnyStore, Clock};
use state::StateEvent;
use tokio::sync::watch;
use types::Cluster;

use crate::options::ManagerTiming;

/// Calls `tell` whenever the cluster's settings change, and again as long as it returns `false`.
pub async fn run(
    store: AnyStore,
    clock: AnyClock,
    timing: ManagerTiming,
    tell: impl Fn(&Cluster) -> bool + Send,
    mut shutdown: watch::Receiver<bool>,
) {
    let mut changes = store.watch();
    loop {
        // A copy that has not caught up may be badly outdated.
        let is_current = store.is_caught_up();
        let is_applied = is_current && store.snapshot().cluster().is_none_or(|it| tell(it));
        let at = Millis(clock.monotonic().0 + timing.membership_period.0);
        tokio::select! {
            biased;
            _ = shutdown.wait_for(|stop| *stop) => return,
            () = changes.wait_for(|event| *event == StateEvent::Cluster) => {}
            () = clock.sleep_until(at), if !is_applied => {}
        }
    }
}
