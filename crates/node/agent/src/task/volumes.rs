//! Waits for a task's cluster volumes, and passes their lease to the runtime.
//!
//! A container has its lease before it starts, and keeps it while it stops.

use std::sync::Arc;

use base::Millis;
use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::volumes::VolumeLease;
use lifecycle::TaskObservation;
use types::TaskStatus;
use types::volume_policy::LEASE;

use super::{StepOutcome, TaskContext, TaskLoop, is_wanted};
use crate::volumes::{Lease, TaskVolumes};

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    pub(super) async fn wait_for_volumes(&mut self) {
        while let Some(reason) = self.volumes.blocking_reason(self.node.clock.monotonic()) {
            if self.status.message.as_deref() != Some(&reason) {
                self.report(TaskStatus { message: Some(reason.into()), ..self.status.clone() })
                    .await;
            }
            changed(&mut self.volumes).await;
        }
    }

    /// Acquires the task's volumes. Returns `false` if the task is no longer wanted.
    pub(super) async fn take_volumes(&mut self) -> bool {
        if self.volumes.mounted.is_empty() {
            return true;
        }
        let mut wanted = self.wanted.clone();
        tokio::select! {
            biased;
            _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => return false,
            () = self.wait_for_volumes() => {}
        }
        renew(&self.node, &self.id(), &mut self.volumes).await;
        true
    }

    /// Keeps renewing the lease during a stop, because a database may take longer than one lease.
    pub(super) async fn stop_with_lease(&mut self) -> StepOutcome {
        let keeping = self.keep_lease();
        tokio::select! {
            biased;
            never = keeping => match never {},
            outcome = self.stop() => outcome,
        }
    }

    pub(super) async fn wait_with_lease(&mut self) -> bool {
        let keeping = self.keep_lease();
        tokio::select! {
            biased;
            never = keeping => match never {},
            goes_on = self.wait() => goes_on,
        }
    }

    fn keep_lease(&self) -> impl Future<Output = std::convert::Infallible> + use<R, N, C> {
        let runs = matches!(self.observed, TaskObservation::Running { .. });
        let node = Arc::clone(&self.node);
        let id = self.id();
        let mut volumes = TaskVolumes { given: None, ..self.volumes.clone() };
        async move {
            while runs && !volumes.mounted.is_empty() {
                renew(&node, &id, &mut volumes).await;
                changed(&mut volumes).await;
            }
            std::future::pending().await
        }
    }
}

async fn changed(volumes: &mut TaskVolumes) {
    // The agent stops its task loops when it exits.
    if volumes.statuses.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn renew<R: ContainerBackend, N, C: Clock>(
    node: &TaskContext<R, N, C>,
    id: &str,
    volumes: &mut TaskVolumes,
) {
    let lease = volumes.lease();
    let now = node.clock.monotonic();
    let kill_at = |kill_at: Millis| VolumeLease { kill_at, pause_at: None };
    let lease = match (volumes.given.replace(lease), lease) {
        (Some(given), _) if given == lease => return,
        (_, Lease::Expired) => Some(kill_at(now)),
        // The volume has just gained a standby, which has not been synced yet.
        (Some(Lease::Unlimited), Lease::Unanswered) => Some(kill_at(Millis(now.0 + LEASE.0))),
        (Some(Lease::Unlimited), Lease::Until(lease)) => {
            Some(VolumeLease { kill_at: Millis(now.0 + LEASE.0), ..lease })
        }
        (_, Lease::Unanswered) => return,
        (_, Lease::Until(lease)) => Some(lease),
        (_, Lease::Unlimited) => None,
    };
    node.runtime.set_volume_lease(id, lease).await;
}
