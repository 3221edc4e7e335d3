//! Watches the state to decide whether this manager may campaign for leadership.
//!
//! The result lags the state by at most one membership period. If no manager may campaign, each
//! store eventually does so anyway.

use base::Millis;
use cluster::may_campaign;
use interfaces::Clock;
use interfaces::store::Store;
use tokio::sync::watch;

use crate::options::ManagerTiming;

/// Calls `tell` whenever the permission changes, until shutdown.
pub async fn run<S: Store, C: Clock>(
    store: S,
    clock: C,
    timing: ManagerTiming,
    tell: impl Fn(bool) + Send,
    mut shutdown: watch::Receiver<bool>,
) {
    let mut reported = true;
    loop {
        let stands = may_campaign(&store.snapshot(), store.raft_id());
        if stands != reported {
            tracing::warn!(stands, "this manager's eligibility for leadership changed");
            tell(stands);
            reported = stands;
        }
        let at = Millis(clock.monotonic().0 + timing.membership_period.0);
        tokio::select! {
            biased;
            _ = shutdown.wait_for(|stop| *stop) => return,
            () = clock.sleep_until(at) => {}
        }
    }
}
