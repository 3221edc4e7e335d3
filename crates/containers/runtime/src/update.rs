//! Changes an existing container: pauses it, updates its limits, renames it or rewrites its
//! `/etc/hosts`.
//!
//! Changes run one at a time, and have taken effect when the call returns. Remembering them for the
//! next run is the caller's job.

use std::net::IpAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{blocking, failed, io_failed};
use shim::files;
use shim::oci::{NamespaceKind, OciConfig, Pids};

use crate::container::Container;
use crate::record::ContainerRecord;
use crate::{ContainerRuntime, Inner, ResourceLimits, etc_files};

impl ContainerRuntime {
    /// Freezes all processes of a running container.
    pub fn pause<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let step = "cannot pause the container";
            self.with_container_locked(step, id, move |_, container| {
                container.require_running(step)?;
                container.freeze()
            })
            .await
        })
    }

    /// Makes a clean exit count as an exit by the stop signal, so that a task with the restart
    /// policy `on-failure` is replaced too.
    pub fn fail_on_exit(&self, id: &str) -> Result<(), RuntimeError> {
        self.container(id)?.shared.fails_on_exit.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }

    /// Makes standalone containers wait for writers on other nodes too. Only the first call counts.
    pub fn set_remote_holders(&self, remote: Arc<dyn interfaces::runtime::RemoteHolders>) {
        self.inner.holders.remote.set(&remote);
    }

    /// Says whether a standalone container is meant to run, even if it has just exited.
    pub fn set_wanted(&self, id: &str, is_wanted: bool) {
        let name = self.inner.container(id).filter(|_| is_wanted).map(|it| it.name());
        self.inner.holders.set_wanted(id, name);
    }

    /// Resumes a paused container. Does nothing if it is not paused.
    pub fn unpause<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            self.with_container_locked("cannot unpause the container", id, |_, container| {
                container.thaw()
            })
            .await
        })
    }

    /// Applies limits to a running container. A limit that is not set keeps its value, except for
    /// the process limit.
    pub fn update_limits<'a>(
        &'a self,
        id: &'a str,
        limits: &'a ResourceLimits,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let step = "cannot update the container's limits";
            let limits = limits.clone();
            self.with_container_locked(step, id, move |inner, container| {
                container.require_running(step)?;
                let mut resources = limits.resources(inner.features())?;
                resources.pids.get_or_insert(Pids { limit: -1 });
                inner.features().drop_unsupported(&mut resources);
                let updated = inner.cgroups.update(&container.record.cgroup, &resources);
                updated.map_err(|error| failed(step, &error))
            })
            .await
        })
    }

    pub fn rename<'a>(
        &'a self,
        id: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let name = name.to_owned();
            self.with_container_locked("cannot rename the container", id, move |_, container| {
                let record = ContainerRecord { name, ..container.record.clone() };
                record.save(&container.dir)?;
                *container.shared.name.lock() = record.name;
                Ok(())
            })
            .await
        })
    }

    /// Rewrites `/etc/hosts` with the loopback entries followed by these lines.
    pub fn set_hosts<'a>(
        &'a self,
        id: &'a str,
        lines: &'a [(IpAddr, String)],
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let step = "cannot write the container's hosts file";
            let lines = lines.to_vec();
            self.with_container_locked(step, id, move |_, container| {
                let dir = &container.dir;
                let failed = io_failed(step, &container.dir);
                let spec = safefs::read_record::<OciConfig>(&dir.join(files::SPEC));
                let spec = spec.map_err(&failed)?.unwrap_or_default();
                let network = spec.linux.namespace(NamespaceKind::Network);
                let netns = network.and_then(|network| network.path.clone()).unwrap_or_default();
                etc_files::write_hosts(dir, &netns, &lines, &spec.hostname, &spec.domainname)
                    .map_err(failed)
            })
            .await
        })
    }

    /// Runs blocking work on the container's latest run, which cannot be started, replaced or
    /// removed meanwhile.
    pub(crate) async fn with_container_locked(
        &self,
        step: &'static str,
        id: &str,
        work: impl FnOnce(&Arc<Inner>, &Container) -> Result<(), RuntimeError> + Send + 'static,
    ) -> Result<(), RuntimeError> {
        let (container, guard) = self.inner.lock_container(id).await?;
        let inner = Arc::clone(&self.inner);
        blocking(step, move || {
            let _guard = guard;
            work(&inner, &container)
        })
        .await
    }
}
