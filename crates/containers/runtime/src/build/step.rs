//! Runs the container of one `RUN` step.
//!
//! The container has no record and is in no list, so clients never see it, and the next daemon
//! kills it as a leftover. Its mount points are in a separate layer, which is discarded.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use images::init_layer::{LowerLayers, PathKind};
use interfaces::runtime::{ContainerConfig, MountedSecretOrConfig, RuntimeError};
use interfaces::runtime_errors::{blocking, io_failed, refused};
use shim::files;
use shim::oci::{OciConfig, Resources};
use tokio::sync::mpsc;
use types::VolumeOptions;

use super::{LayerStack, ScratchDir};
use crate::container::{Container, Phase};
use crate::create::{build, create_writable_layer, with_hostname};
use crate::layer_copies::{fill_upper, read_launch};
use crate::record::ContainerRecord;
use crate::spec::{MountPlan, MountSources, clean_path, resolve_process};
use crate::standalone::INIT_LAYER;
use crate::{
    AttachOptions, ContainerRuntime, Inner, ResourceLimits, StreamEvent, attach, etc_files,
    lifecycle,
};

#[derive(Debug, Default)]
pub struct BuildStepConfig {
    /// The source of an image mount is a key of `sources`.
    pub container: ContainerConfig,
    pub base: LayerStack,
    pub sources: BTreeMap<String, BuildStepSource>,
    pub secrets: Vec<MountedSecretOrConfig>,
    pub limits: ResourceLimits,
    /// If empty, the daemon's cgroup parent is used.
    pub cgroup_parent: String,
}

#[derive(Debug)]
pub struct BuildStepSource {
    /// Must not be empty.
    pub layers: LayerStack,
    /// The mount's subpath is a directory.
    pub is_directory: bool,
}

#[derive(Debug)]
pub enum BuildStepOutcome {
    Done(LayerStack),
    Failed { code: i32, is_out_of_memory: bool },
}

impl ContainerRuntime {
    /// Runs a step and sends its output, with `true` for stderr. Dropping the receiver kills the
    /// step. `held` is dropped once its processes are gone.
    pub fn run_step(
        &self,
        config: BuildStepConfig,
        output: mpsc::Sender<(bool, Bytes)>,
        held: Box<dyn Send>,
    ) -> BoxFuture<'_, Result<BuildStepOutcome, RuntimeError>> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            let whole = tokio::spawn(async move {
                let _held = held;
                let config = Arc::new(config);
                let id = &config.container.id;
                let _dirs =
                    [inner.container_dir(id), inner.container_run_dir(id)].map(ScratchDir::adopt);
                let this = Arc::clone(&inner);
                let own = Arc::clone(&config);
                let container = Arc::new(blocking(STEP, move || prepare(&this, &own)).await?);
                let followed = forward_output(&inner, &container, &output).await;
                if container.phase().is_alive() {
                    lifecycle::kill(&container).await?;
                }
                let kept = inner.images.pause_gc().await;
                blocking(STEP, move || {
                    let _kept = kept;
                    container.wait_for_shim(lifecycle::SHIM_EXIT_TIMEOUT)?;
                    container.kill_cgroup()?;
                    match followed.map(|()| container.phase())? {
                        Phase::Exited(exit) if exit.code == 0 => {
                            read_launch(&container.dir)
                                .and_then(|launch| fill_upper(&container.dir, &launch))
                                .and_then(|()| keep_system_directories(&container.dir))
                                .map_err(io_failed(STEP, &container.dir))?;
                            let stack = &config.base;
                            let images = &inner.images;
                            Ok(BuildStepOutcome::Done(images.stack_upper(
                                &container.dir,
                                stack,
                                stack,
                            )?))
                        }
                        Phase::Exited(exit) => Ok(BuildStepOutcome::Failed {
                            code: exit.code,
                            is_out_of_memory: exit.oom,
                        }),
                        _ => Err(refused(STEP, "its shim exited unexpectedly")),
                    }
                })
                .await
            });
            whole.await.map_err(|_| refused(STEP, "its task stopped unexpectedly"))?
        })
    }
}

/// BuildKit leaves these mount points in an image that lacked them, so a `chroot` into its files
/// can rely on them.
fn keep_system_directories(dir: &Path) -> io::Result<()> {
    for name in ["dev", "proc", "sys"] {
        let kept = dir.join("upper").join(name);
        if dir.join(INIT_LAYER).join(name).is_dir() && fs::symlink_metadata(&kept).is_err() {
            fs::create_dir(&kept)?;
            safefs::set_mode(&fs::File::open(&kept)?, 0o755)?;
        }
    }
    Ok(())
}

async fn forward_output(
    inner: &Inner,
    container: &Arc<Container>,
    output: &mpsc::Sender<(bool, Bytes)>,
) -> Result<(), RuntimeError> {
    let guard = Arc::clone(&container.shared.operation_lock).lock_owned().await;
    lifecycle::launch(container, &inner.binary, 1, guard).await?;
    let wanted =
        AttachOptions { stdin: false, stdout: true, stderr: true, recent: false, lossless: true };
    let (mut reader, _writer) = attach::attach(container, wanted).await?;
    loop {
        let event = tokio::select! {
            biased;
            () = output.closed() => return Err(refused(STEP, "it was cancelled")),
            event = reader.next() => event,
        };
        match event {
            Some(StreamEvent::Output { stderr, bytes }) => drop(output.send((stderr, bytes)).await),
            Some(StreamEvent::Missed(_)) => {}
            Some(StreamEvent::Exited(_)) | None => return Ok(()),
        }
    }
}

fn prepare(inner: &Arc<Inner>, step: &BuildStepConfig) -> Result<Container, RuntimeError> {
    let config = with_hostname(&step.container)?;
    let id = config.id.clone();
    let dir = inner.container_dir(&config.id);
    let parent = match step.cgroup_parent.as_str() {
        "" => inner.options.instance_cgroup(),
        own => clean_path(own.as_ref()),
    };
    let record = ContainerRecord {
        cgroup: parent.join(&id),
        id,
        boot_id: inner.boot_id.clone(),
        ..<_>::default()
    };
    let failed = io_failed(STEP, &dir);
    safefs::create_private_dir(&inner.container_run_dir(&record.id))
        .and_then(|()| safefs::create_private_dir(&dir))
        .map_err(&failed)?;
    create_writable_layer(&dir, &config, &record)?;
    etc_files::write_all(&dir, &config, "").map_err(&failed)?;
    let program = resolve_process(&config, &<_>::default())?;
    let mounts = MountPlan::new(&config, &dir, &StepSources { inner, step })?;
    let names = step.base.names();
    let init = dir.join(INIT_LAYER);
    let layers = [inner.images.layer_links(&names)?, vec![init.display().to_string()]].concat();
    let (mut launch, mut spec) = build(inner, &config, layers, &program, &record, mounts)?;
    launch.more.volatile = true;
    launch.more.images.iter_mut().for_each(|image| image.follows_absolute_links = true);
    launch.more.shims_group = Some(inner.options.instance_cgroup().join(shim::SHIMS_CGROUP));
    let mut devices = std::mem::take(&mut spec.linux.resources.devices);
    devices.retain(|rule| *rule != crate::spec::console_rule());
    spec.linux.resources = Resources { devices, ..step.limits.resources(inner.features())? };
    // As in BuildKit, this file belongs to the image, so that a step can change it.
    let hostname = etc_files::hostname_source(&dir, &config.id);
    spec.mounts.retain(|mount| Path::new(&mount.source) != hostname);
    LowerLayers::create_mount_points(&inner.images, &names, &init, &mount_points(step, &spec))
        .map_err(&failed)?;
    inner.storage_mode.copy_layers(&launch, &dir, &dir)?;

    for (name, bytes) in
        [(files::SPEC, serde_json::to_vec(&spec)), (files::LAUNCH, serde_json::to_vec(&launch))]
    {
        bytes
            .map_err(Into::into)
            .and_then(|bytes| fs::write(dir.join(name), bytes))
            .map_err(&failed)?;
    }
    let container = Container::unlisted(inner, record);
    container.pending_files.lock().clone_from(&step.secrets);
    Ok(container)
}

/// Returns the mount targets that are in the root file system rather than in another mount.
fn mount_points(step: &BuildStepConfig, spec: &OciConfig) -> Vec<(PathBuf, PathKind)> {
    let mut points: Vec<(PathBuf, PathKind)> = Vec::new();
    for mount in &spec.mounts {
        let own = step
            .container
            .spec
            .mounts
            .iter()
            .find(|own| mount.destination == clean_path(own.target.as_ref()));
        let is_directory = match own.and_then(|own| step.sources.get(&own.source)) {
            Some(source) => source.is_directory,
            None => mount.kind != "bind" || Path::new(&mount.source).is_dir(),
        };
        if !points.iter().any(|(above, _)| mount.destination.starts_with(above)) {
            points.push((
                mount.destination.clone(),
                if is_directory { PathKind::Directory } else { PathKind::Other },
            ));
        }
    }
    points
}

struct StepSources<'a> {
    inner: &'a Inner,
    step: &'a BuildStepConfig,
}

impl MountSources for StepSources<'_> {
    fn volume(
        &self,
        _: Option<&str>,
        _: &VolumeOptions,
    ) -> Result<(String, PathBuf), RuntimeError> {
        Err(refused(STEP, "a build step cannot have a volume"))
    }

    fn image(&self, key: &str) -> Result<Vec<String>, RuntimeError> {
        let source =
            self.step.sources.get(key).ok_or_else(|| refused(STEP, "a mount has no source"))?;
        Ok(self.inner.images.layer_links(&source.layers.names())?)
    }

    fn api_socket(&self) -> PathBuf {
        self.inner.options.run_dir.join(crate::API_SOCKET)
    }

    fn data_dir(&self) -> PathBuf {
        self.inner.options.data_dir.clone()
    }
}

const STEP: &str = "cannot run the step";
