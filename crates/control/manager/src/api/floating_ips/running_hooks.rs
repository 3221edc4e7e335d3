//! Runs the hooks of several addresses side by side, while the leader keeps deciding.

use std::collections::BTreeMap;
use std::net::IpAddr;

use cluster::floating_ip::FloatingStatus;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use types::floating_ip::FloatingClaim;

type HookOutcome = (IpAddr, FloatingClaim, Result<(), String>);

/// Dropping it kills the hooks.
#[derive(Default)]
pub(super) struct RunningHooks<'a> {
    statuses: BTreeMap<IpAddr, FloatingStatus>,
    runs: FuturesUnordered<BoxFuture<'a, HookOutcome>>,
    finished: Vec<HookOutcome>,
}

impl<'a> RunningHooks<'a> {
    pub(super) fn start(
        &mut self,
        address: IpAddr,
        status: FloatingStatus,
        run: BoxFuture<'a, HookOutcome>,
    ) {
        self.statuses.insert(address, status);
        self.runs.push(run);
    }

    /// Returns the status that an address had when its hook started, until the outcome is taken.
    pub(super) fn status(&self, address: IpAddr) -> Option<FloatingStatus> {
        self.statuses.get(&address).cloned()
    }

    /// Keeps the hooks running until `work` is done.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                Some(outcome) = self.runs.next() => self.finished.push(outcome),
                output = &mut work => return output,
            }
        }
    }

    /// Waits until there is an outcome to take. Returns `None` if no hook is running.
    pub(super) async fn any_finished(&mut self) -> Option<()> {
        if self.finished.is_empty() {
            let outcome = self.runs.next().await?;
            self.finished.push(outcome);
        }
        Some(())
    }

    pub(super) fn take_finished(&mut self) -> Vec<HookOutcome> {
        for (address, ..) in &self.finished {
            self.statuses.remove(address);
        }
        std::mem::take(&mut self.finished)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;
    use types::NodeId;

    use super::*;

    #[test]
    fn a_slow_hook_does_not_delay_another_address() {
        let [slow, fast] = [1_u8, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let claim = FloatingClaim { node: NodeId::MAX, generation: 1 };
        let mut hooks = RunningHooks::default();

        hooks.start(slow, FloatingStatus::Pending, pending().boxed());
        assert_eq!(hooks.during(ready(7)).now_or_never(), Some(7));

        hooks.start(fast, FloatingStatus::Pending, ready((fast, claim, Ok(()))).boxed());
        assert_eq!(hooks.any_finished().now_or_never(), Some(Some(())));
        assert_eq!(hooks.take_finished(), [(fast, claim, Ok(()))]);
        assert_eq!(hooks.status(fast), None);
        assert_eq!(hooks.status(slow), Some(FloatingStatus::Pending));
    }
}
