//! Lets one request at a time claim an HTTP host name.
//!
//! Routes are derived from labels, so the state machine doesn't reject a name that is taken. The
//! leader does, and has to keep other requests for that name waiting from its check until its write
//! is applied. Requests for other names can still be committed together.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use base::Millis;
use interfaces::Clock;
use state::Change;
use tokio::sync::{Mutex, OwnedMutexGuard};
use types::{ErrorCode, Fault, ServiceId, ServiceSpec};

use super::ClusterRequest;

/// Names share the locks by their hash.
const LOCKS: usize = 1_024;
const WAIT_MAX: Millis = Millis::from_secs(15);

pub(super) struct HostLocks([Arc<Mutex<()>>; LOCKS]);

impl Default for HostLocks {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Arc::default()))
    }
}

impl ClusterRequest {
    /// Checks the routes of a new spec, and makes the change that stores it. Returns the warnings
    /// about the routes.
    pub(super) async fn write_service(
        &self,
        id: Option<ServiceId>,
        spec: &ServiceSpec,
        changes: Vec<Change>,
    ) -> Result<Vec<String>, Fault> {
        let wanted = self.locks_needed(id, spec);
        if wanted.is_empty() {
            let warnings = self.check_routes(id, spec)?;
            return self.write(changes).await.map(|()| warnings);
        }

        let locks = self.lock_hosts(wanted).await?;
        // The request's own snapshot may lack the write of the last holder.
        let warnings = self.check_routes_in(&self.api.snapshot(), id, spec)?;

        // If the client disconnects, this future is dropped, but its proposal is still committed.
        let request = self.continued_on(self.view.clone());
        let writing = tokio::spawn(async move {
            let _locks = locks;
            request.write(changes).await
        });
        let stopped = |_| Fault::new(ErrorCode::Internal, "the write stopped unexpectedly");
        writing.await.map_err(stopped)?.map(|()| warnings)
    }

    /// Keeps other requests from claiming the host names of these specs, until the result is
    /// dropped. Only a snapshot from after this call has the writes of all earlier holders.
    pub async fn lock_routes<'a>(
        &self,
        specs: impl Iterator<Item = &'a ServiceSpec>,
    ) -> Result<Vec<OwnedMutexGuard<()>>, Fault> {
        let id_of = |spec: &ServiceSpec| self.view.service_by_name(&spec.name).map(|it| it.id);
        let wanted = specs.flat_map(|spec| self.locks_needed(id_of(spec), spec)).collect();
        self.lock_hosts(wanted).await
    }

    async fn lock_hosts(&self, wanted: BTreeSet<usize>) -> Result<Vec<OwnedMutexGuard<()>>, Fault> {
        // Every request takes its locks in the same order, which rules out a deadlock.
        let lock_all = async {
            let mut locks = Vec::new();
            for index in wanted {
                locks.push(Arc::clone(&self.api.host_locks.0[index]).lock_owned().await);
            }
            locks
        };
        let deadline = Millis(self.api.clock.monotonic().0 + WAIT_MAX.0);
        tokio::select! {
            biased;
            locks = lock_all => Ok(locks),
            () = self.api.clock.sleep_until(deadline) => {
                let message = "timed out waiting for other requests that change HTTP routes";
                Err(Fault::new(ErrorCode::Unavailable, message).hint("try again"))
            }
        }
    }

    fn locks_needed(&self, id: Option<ServiceId>, spec: &ServiceSpec) -> BTreeSet<usize> {
        let known = id.and_then(|id| self.view.service(id));
        // A write under locks continues as a request of its own, which would be a real one.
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
