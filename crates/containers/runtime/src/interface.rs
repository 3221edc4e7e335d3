//! Implements [`ContainerBackend`], the interface through which the agent runs tasks.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::TryStreamExt;
use interfaces::runtime::{
    BoxStream, ContainerBackend, ContainerConfig, ContainerObservation, ContainerState,
    DirectoryUse, FormerTask, FormerTasks, HealthCounts, ImageRecord, ImageRemoval, LogLine,
    LogOptions, MountedSecretOrConfig, PullItem, RegistryAuth, RuntimeError, SlotVolume, StepCause,
};
use interfaces::runtime_errors::{blocking, io_failed};
use shim::preflight::StartProblem;
use shim::proto::ShimRequest;
use types::ContainerSpec;
use types::sandbox::Sandbox;
use types::slot_data::DirectoryId;

use crate::container::{Container, Phase};
use crate::{ContainerRuntime, create, host_directories, lifecycle, listening_ports};

impl ContainerBackend for ContainerRuntime {
    async fn find_image(&self, reference: &str) -> Result<Option<ImageRecord>, RuntimeError> {
        Ok(self.inner.images.find(reference)?)
    }

    async fn has_bind_source(&self, source: &str) -> bool {
        let path = crate::spec::docker_paths::volume_path(source, &self.inner.options.data_dir);
        let source = source.to_owned();
        // The lookup can hang on a network share.
        let found = tokio::task::spawn_blocking(move || {
            crate::has_substitute(&source)
                || std::path::Path::new(&source).exists()
                || path.is_some_and(|path| path.exists())
        });
        found.await.unwrap_or(false)
    }

    async fn is_file_source(&self, source: &str) -> bool {
        let source = source.to_owned();
        let found = tokio::task::spawn_blocking(move || std::fs::metadata(source));
        matches!(found.await, Ok(Ok(found)) if !found.is_dir())
    }

    async fn identify_directory(&self, path: &str) -> Result<Option<DirectoryId>, RuntimeError> {
        host_directories::identify(&self.inner, path).await
    }

    async fn examine_directory(
        &self,
        id: &str,
        path: &str,
        mount_points: Vec<PathBuf>,
    ) -> Result<DirectoryUse, RuntimeError> {
        host_directories::examine(&self.inner, id, path, mount_points).await
    }

    fn set_claim(&self, id: &str, claim: types::writable_data::Claim) {
        self.inner.holders.set_claim(id, claim);
    }

    fn mark_leaving(&self, id: &str) {
        if let Some(container) = self.inner.container(id) {
            self.inner.holders.mark_leaving(&container);
        }
    }

    async fn wait_for_holder(&self, id: &str, holder: &interfaces::runtime::DataHolder) {
        self.inner.holders.wait_for_change(id, holder).await;
    }

    async fn slot_volumes(&self, id: &str) -> Vec<SlotVolume> {
        self.inner.slot_volumes(id).await.unwrap_or_default()
    }

    async fn wait_for_slot_volumes(&self, id: &str, known: &[SlotVolume]) -> Vec<SlotVolume> {
        self.inner.wait_for_slot_volumes(id, known).await
    }

    fn leave_slot_volumes(&self, service: &str, names: &[&str]) {
        self.inner.leave_slot_volumes(service, names);
    }

    fn is_slot_volume_lost(&self, name: &str) -> bool {
        self.inner.volumes.is_lost(name)
    }

    fn unknown_writers(
        &self,
        is_known: &dyn Fn(types::TaskId) -> bool,
    ) -> Vec<types::writable_data::UnknownWriter> {
        self.inner.holders.unknown_writers(is_known)
    }

    fn watch_writers(&self) -> tokio::sync::watch::Receiver<()> {
        self.inner.holders.subscribe()
    }

    fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> BoxStream<Result<PullItem, RuntimeError>> {
        Box::pin(self.inner.images.pull_image(reference, auth).err_into())
    }

    fn load_image(
        &self,
        archive: BoxStream<std::io::Result<bytes::Bytes>>,
    ) -> BoxStream<Result<PullItem, RuntimeError>> {
        Box::pin(self.inner.images.load_image(archive, Vec::new()).err_into())
    }

    async fn list_images(&self) -> Result<Vec<ImageRecord>, RuntimeError> {
        Ok(self.inner.images.list())
    }

    async fn remove_image(
        &self,
        reference: &str,
        force: bool,
    ) -> Result<Vec<ImageRemoval>, RuntimeError> {
        Ok(self.inner.images.remove_image(reference, force).await?)
    }

    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        if self.inner.container(&config.id).is_none() {
            self.inner.create_plugin_volumes(&config.spec).await?;
        }
        // GC must not remove the layers before the container holds them.
        let kept = self.inner.images.pause_gc().await;
        let inner = Arc::clone(&self.inner);
        let mut config = config.clone();
        let defaults = &self.options().defaults;
        let ulimits = defaults.missing_ulimits(&config.spec.ulimits);
        config.spec.ulimits.extend(ulimits);
        config.spec.init = config.spec.init.or(defaults.init.then_some(true));
        blocking("cannot create the container", move || {
            let _kept = kept;
            create::create(&inner, &config)
        })
        .await
    }

    async fn check(&self, id: &str) -> Result<(), RuntimeError> {
        const STEP: &str = "cannot prepare the container";
        let container = self.container(id)?;
        let inner = Arc::clone(&self.inner);
        blocking(STEP, move || {
            // A plugin's volume is only mounted for a run.
            let names = container.record.volume_names();
            let are_volumes_mounted = !names.iter().any(|name| inner.volumes.is_from_plugin(name));
            let problem = shim::preflight::find_problem(&container.dir, are_volumes_mounted);
            let failed = |problem, cause| RuntimeError::Classified { step: STEP, problem, cause };
            match problem.map_err(io_failed(STEP, &container.dir))? {
                Some(StartProblem::User(problem)) => Err(failed(problem, StepCause::InvalidUser)),
                Some(StartProblem::Mount(problem)) => Err(failed(problem, StepCause::InvalidMount)),
                None => Ok(()),
            }
        })
        .await
    }

    async fn set_secrets_and_configs(
        &self,
        id: &str,
        files: Vec<MountedSecretOrConfig>,
    ) -> Result<(), RuntimeError> {
        let container = self.container(id)?;
        if container.phase() == Phase::Created {
            *container.pending_files.lock() = files;
        } else {
            container.replace_files(&files).await;
        }
        Ok(())
    }

    async fn wait_for_health_change(&self, id: &str, seen: Option<HealthCounts>) -> HealthCounts {
        match self.container(id) {
            Ok(container) => container.health_changed(seen).await,
            Err(_) => std::future::pending().await,
        }
    }

    fn last_health_check(&self, id: &str) -> Option<(i32, String)> {
        self.container(id).ok()?.checks().pop().map(|check| (check.code, check.output))
    }

    fn describe_task(&self, id: &str) -> Option<interfaces::runtime::TaskDescription> {
        let container = self.container(id).ok()?;
        let shown = &container.record.shown;
        Some(interfaces::runtime::TaskDescription {
            service: shown.labels.get("com.docker.swarm.service.id")?.parse().ok()?,
            service_name: shown.labels.get("com.docker.swarm.service.name")?.clone(),
            stop_grace: shown.stop_grace_ms.map(base::Millis),
        })
    }

    fn may_hide_sockets(&self, spec: &ContainerSpec) -> bool {
        let sandbox = self.inner.sandbox_of(spec);
        // With more capabilities, it could forward connections or run its own TCP stack.
        spec.host.privileged
            || !spec.cap_add.is_empty()
            || !matches!(sandbox, Ok(Sandbox::Plain | Sandbox::UserNamespace(_)))
    }

    async fn wait_until_listening(&self, id: &str, ports: &[u16]) -> Vec<u16> {
        match self.container(id) {
            Ok(container) => listening_ports::wait_for_listeners(&container, ports).await,
            Err(_) => std::future::pending().await,
        }
    }

    async fn start(&self, id: &str) -> Result<(), RuntimeError> {
        let container = self.container(id)?;
        if crate::one_off::needs_client(&container) {
            return crate::one_off::start_with_client(&self.inner, &container).await;
        }

        lifecycle::start(&self.inner, id, Vec::new()).await.map(drop)
    }

    async fn stop(&self, id: &str, grace: base::Millis) -> Result<(), RuntimeError> {
        let container = self.container(id)?;
        self.inner.holders.mark_leaving(&container);
        lifecycle::stop(&container, grace).await?;
        // The task's successor may need the same disk on another node.
        container.plugin_volumes_released().await;
        Ok(())
    }

    async fn set_volume_lease(&self, id: &str, lease: Option<interfaces::volumes::VolumeLease>) {
        self.lease_container(id, lease).await;
    }

    async fn extend_isolation_deadline(&self, id: &str, until: base::Millis) {
        let Ok(container) = self.container(id) else { return };
        container.lease.store(until.0, Ordering::Relaxed);
        if container.phase() != Phase::Created {
            container.request(ShimRequest::Lease { until_ms: until.0 }).await;
        }
    }

    async fn wait(&self, id: &str) -> Result<ContainerState, RuntimeError> {
        loop {
            let container = self.container(id)?;
            let ended = container.wait_for(Phase::has_ended).await;
            // A run that was replaced before it started has no exit status.
            if container.phase().has_ended() || !container.is_replaced() {
                container.plugin_volumes_released().await;
                return Ok(ended.state());
            }
        }
    }

    async fn observe(&self) -> Result<Vec<ContainerObservation>, RuntimeError> {
        let observe = |container: &Arc<Container>| ContainerObservation {
            id: container.record.id.clone(),
            state: container.state(),
        };
        let all = self.inner.all_containers();
        Ok(all.iter().filter(|item| item.record.standalone().is_none()).map(observe).collect())
    }

    async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        lifecycle::remove(&self.inner, id).await
    }

    fn logs(&self, id: &str, options: LogOptions) -> BoxStream<Result<LogLine, RuntimeError>> {
        match self.container(id) {
            Ok(container) => logs::read(container, options),
            Err(error) => {
                let task = id.parse().ok();
                let retained = task.and_then(|id| self.inner.former_logs.read_task(id, options));
                retained.unwrap_or_else(|| Box::pin(futures::stream::iter([Err(error)])))
            }
        }
    }

    fn former_logs(
        &self,
        tasks: FormerTasks,
        options: LogOptions,
    ) -> BoxStream<Result<(FormerTask, LogLine), RuntimeError>> {
        self.inner.former_logs.read(&tasks, options)
    }
}
