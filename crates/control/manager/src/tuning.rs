//! Settings of the cluster that each manager follows.
//!
//! Owns: telling it. Does not know: what it makes of them.
//! Invariant: what was told last is what the state says, a membership period late at most.

use base::Millis;
use interfaces::Clock;
use interfaces::store::Store;
use tokio::sync::watch;
use types::Cluster;

use crate::options::Timing;

/// Tells what the cluster's settings say; returns on shutdown.
pub async fn run<S: Store, C: Clock>(
    store: S,
    clock: C,
    timing: Timing,
    tell: impl Fn(&Cluster) + Send,
    mut shutdown: watch::Receiver<bool>,
) {
    loop {
        // What a copy that is not whole says may be long outdated.
        if let Some(cluster) = store.snapshot().cluster().filter(|_| store.is_whole()) {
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
