//! Lets one request at a time claim an HTTP host name.
//!
//! Routes are derived from labels, so the state machine doesn't reject a name that is taken. The
//! leader does, and has to keep other requests for that name waiting from its check until its write
//! is applied. Requests for other names can still be committed together.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use base::Millis;
use interfaces::Clock;
use tokio::sync::{Mutex, MutexGuard};
use types::{ErrorCode, Fault, ServiceId, ServiceSpec};

use super::ClusterRequest;

/// Names share the locks by their hash.
const LOCKS: usize = 1_024;
const WAIT_MAX: Millis = Millis::from_secs(15);

pub(super) struct HostLocks([Mutex<()>; LOCKS]);

impl Default for HostLocks {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

/// Keep it until the service has been written.
pub(super) struct HostClaim<'a> {
    pub(super) warnings: Vec<String>,
    _locks: Vec<MutexGuard<'a, ()>>,
}

impl ClusterRequest {
    /// Reserves the host names of a new spec, and then checks its routes.
    pub(super) async fn claim_hosts(
        &self,
        id: Option<ServiceId>,
        spec: &ServiceSpec,
    ) -> Result<HostClaim<'_>, Fault> {
        let wanted = self.locks_needed(id, spec);
        if wanted.is_empty() {
            return Ok(HostClaim { warnings: self.check_routes(id, spec)?, _locks: Vec::new() });
        }

        // Every request takes its locks in the same order, which rules out a deadlock.
        let lock_all = async {
            let mut locks = Vec::new();
            for index in wanted {
                locks.push(self.api.host_locks.0[index].lock().await);
            }
            locks
        };
        let deadline = Millis(self.api.clock.monotonic().0 + WAIT_MAX.0);
        let locks = tokio::select! {
            biased;
            locks = lock_all => locks,
            () = self.api.clock.sleep_until(deadline) => {
                let message = "timed out waiting for other requests that change HTTP routes";
                return Err(Fault::new(ErrorCode::Unavailable, message).hint("try again"));
            }
        };

        // The request's own snapshot may lack the write of the last holder.
        let warnings = self.check_routes_in(&self.api.snapshot(), id, spec)?;
        Ok(HostClaim { warnings, _locks: locks })
    }

    fn locks_needed(&self, id: Option<ServiceId>, spec: &ServiceSpec) -> BTreeSet<usize> {
        let known = id.and_then(|id| self.view.service(id));
        if self.dry_state.is_some() || known.is_some_and(|it| it.spec.labels == spec.labels) {
            return BTreeSet::new();
        }

        // The check reports invalid labels.
        let routes = spec.web(self.view.label_dialect()).unwrap_or_default().routes;
        routes.iter().map(|route| lock_of(&route.host)).collect()
    }
}

fn lock_of(host: &str) -> usize {
    let mut hasher = DefaultHasher::new();
    host.hash(&mut hasher);
    hasher.finish() as usize % LOCKS
}
