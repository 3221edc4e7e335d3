//! The deadlines that a container's shim enforces for its replicated volumes.

use parking_lot::MutexGuard;

use base::Millis;
use futures::future::BoxFuture;
use interfaces::volumes::VolumeLease;
use shim::proto::ShimRequest;

use crate::ContainerRuntime;
use crate::container::{Container, Phase};

/// The deadlines that this daemon has sent to a shim, and those that the shim has confirmed.
#[derive(Debug, Default)]
pub(crate) struct LeaseState {
    lease: Option<VolumeLease>,
    /// The daemon is stopping, so the container stays paused whatever its lease says.
    is_held: bool,
    has_limit: bool,
    is_paused: bool,
}

impl LeaseState {
    pub(crate) fn confirm(&mut self, has_limit: bool, is_paused: bool) {
        self.has_limit = has_limit;
        self.is_paused = is_paused;
    }

    /// The deadlines for a shim that is about to start.
    pub(crate) fn variables(&self) -> [(&'static str, String); 2] {
        [
            (shim::KILL_AT_VARIABLE, self.kill_ms().to_string()),
            (shim::PAUSE_AT_VARIABLE, self.pause_ms().to_string()),
        ]
    }

    fn kill_ms(&self) -> u64 {
        // Zero means no deadline to the shim, so a deadline in the past is sent as 1.
        self.lease.map_or(0, |lease| lease.kill_at.0.max(1))
    }

    fn pause_ms(&self) -> u64 {
        match self.lease {
            Some(_) if self.is_held => 1,
            lease => lease.and_then(|lease| lease.pause_at).map_or(0, |at| at.0.max(1)),
        }
    }
}

impl Container {
    pub(crate) fn volume_lease(&self) -> MutexGuard<'_, LeaseState> {
        self.volume_lease.lock()
    }

    async fn send_volume_lease(&self) {
        if self.phase() == Phase::Created {
            // A shim that is being started has the previous deadlines.
            drop(self.shared.operation_lock.lock().await);
        }
        let request = {
            let state = self.volume_lease();
            ShimRequest::KillAt { at_ms: state.kill_ms(), pause_ms: state.pause_ms() }
        };
        self.request(request).await;
    }
}

impl ContainerRuntime {
    /// Sets the deadlines of a container, by `CLOCK_BOOTTIME`, or lifts them.
    pub fn lease_container<'a>(
        &'a self,
        id: &'a str,
        lease: Option<VolumeLease>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Ok(container) = self.container(id) else { return };
            container.volume_lease().lease = lease;
            container.send_volume_lease().await;
        })
    }

    /// `true` if every container that can write to the volume will be paused by `deadline`, even if
    /// this daemon dies. Shims of earlier releases never confirm that.
    #[must_use]
    pub fn pauses_writers_by(&self, name: &str, deadline: Millis) -> bool {
        self.with_volume(name).iter().all(|container| {
            let phase = container.phase();
            let state = container.volume_lease();
            let is_in_time = (1..=deadline.0).contains(&state.pause_ms());
            match phase {
                // It gets a lease before it starts.
                Phase::Created => state.lease.is_none() || is_in_time,
                _ => phase.has_ended() || state.has_limit && is_in_time,
            }
        })
    }

    /// Pauses the volume's leased containers until another daemon renews their lease.
    pub fn hold_writers<'a>(&'a self, name: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            for container in self.with_volume(name) {
                let is_leased = {
                    let mut state = container.volume_lease();
                    state.is_held = true;
                    state.lease.is_some()
                };
                // Without a lease from this daemon, the request would lift the shim's lease.
                if is_leased {
                    container.send_volume_lease().await;
                }
            }
        })
    }

    /// `true` if the shims of all running containers with the volume report them as paused.
    #[must_use]
    pub fn are_writers_held(&self, name: &str) -> bool {
        let all = self.with_volume(name);
        all.iter().all(|item| !item.phase().is_alive() || item.volume_lease().is_paused)
    }
}
