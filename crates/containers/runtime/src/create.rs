//! Creates a task's container: validates its configuration and writes its directory, without
//! starting anything.
//!
//! The directory gets its final name only when it is complete, so a container either exists or does
//! not. Nothing is synced, because a task's container is lost after a power cut anyway, and an
//! unreadable record counts as missing.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use clock::now_ms;
use images::StoredImage;
use interfaces::runtime::{ContainerConfig, RuntimeError};
use interfaces::runtime_errors::{invalid, io_failed, program_failed, refused};
use local_volumes::Volume;
use random::random_name;
use registry::ImageConfig;
use shim::files;
use shim::launch::{LaunchExtras, LaunchRecord, LeaseStop};
use shim::oci::OciConfig;
use types::last_copy::DeletionPermit;
use types::sandbox::{Sandbox, SandboxConflict};
use types::{ContainerSpec, VolumeOptions};

use crate::cdi::CdiDevices;
use crate::inspect::{DisplayInfo, TaskVolume};
use crate::record::{ContainerRecord, Owner, RECORD_FILE};
use crate::sandbox::rejection;
use crate::spec::{
    MountPlan, MountSources, ProcessConfig, ResolvedSpec, SpecContext, build_spec, resolve_process,
};
use crate::task_volumes::add_image_volumes;
use crate::volume::recorded_volume;
use crate::{Inner, etc_files, image_labels, seccomp};

/// Creates the container unless it exists. Blocks.
pub(crate) fn create(inner: &Arc<Inner>, config: &ContainerConfig) -> Result<(), RuntimeError> {
    check_id(&config.id)?;
    if inner.container(&config.id).is_some() {
        return Ok(());
    }
    let mut config = with_hostname(config)?;
    let image = inner.images.get(&config.spec.image)?;
    image_labels::inherit(&mut config.labels, &image.config_json);
    let image_config = ImageConfig::parse(image.config_json.as_bytes())?;
    let program = resolve_process(&config, &image_config)?;
    let sources = NodeSources { inner, layers: RefCell::new(image.layers.clone()) };
    let dir = inner.container_dir(&config.id);
    let mut mounts = MountPlan::new(&config, &dir, &sources)?;
    let inherited = add_image_volumes(inner, &config, &program.volumes, &mut mounts, &sources)?;
    let mut record = ContainerRecord {
        layers: sources.layers.take(),
        ..new_record(inner, &config, &image, &program, &mounts)
    };
    record.shown.task_volumes = task_volumes(inner, &mounts);

    let written = build_and_write(inner, &config, &image, &program, &record, mounts);
    if written.is_err() {
        record.own_volumes.iter().filter(|name| !inherited.contains(name)).for_each(|name| {
            drop(inner.volumes.remove_unused(name, DeletionPermit::named_by_user()))
        });
    }
    written?;
    inner.add(record.clone());
    inner.record_origins(&record, &config.spec.mounts);
    Ok(())
}

fn task_volumes(inner: &Inner, mounts: &MountPlan) -> Vec<TaskVolume> {
    let volumes = mounts.volume_uses.iter().map(|(name, mount)| TaskVolume {
        name: name.clone(),
        driver: inner.volumes.driver_of(name),
        target: mount.target.clone(),
        writable: !mount.read_only,
    });
    volumes.collect()
}

/// Returns the record of a task's container, without its layers.
pub(crate) fn new_record(
    inner: &Inner,
    config: &ContainerConfig,
    image: &StoredImage,
    program: &ProcessConfig,
    mounts: &MountPlan,
) -> ContainerRecord {
    ContainerRecord {
        format: files::FORMAT,
        id: config.id.clone(),
        name: config.name.clone(),
        image_id: image.id.clone(),
        layers: Vec::new(),
        stop_signal: program.stop_signal,
        // cAdvisor finds a container by the ID in its cgroup's name.
        cgroup: inner.options.instance_cgroup().join(types::container_id_for_name(&config.id)),
        boot_id: inner.boot_id.clone(),
        created_at_ms: now_ms(),
        shown: DisplayInfo {
            image: config.spec.image.clone(),
            command: program.args.clone(),
            labels: config.labels.clone(),
            runs_once: config.runs_once,
            revision: config.revision,
            task_volumes: Vec::new(),
            stop_grace_ms: Some(config.spec.stop_grace().0),
        },
        volumes: mounts.named.clone(),
        own_volumes: mounts.anonymous.clone(),
        health_retries: program.health.as_ref().map_or(0, |health| health.retries),
        tty: config.spec.tty,
        log_driver: config.log_driver.clone().filter(types::LogDriver::forwards),
        owner: Owner::Task,
    }
}

fn build_and_write(
    inner: &Inner,
    config: &ContainerConfig,
    image: &StoredImage,
    program: &ProcessConfig,
    record: &ContainerRecord,
    mounts: MountPlan,
) -> Result<(), RuntimeError> {
    let mut layers = inner.images.layer_links(&image.layers)?;
    if layers.is_empty() {
        // Overlayfs needs a lower directory, so an image without layers gets an empty one.
        layers.push(inner.container_dir(&config.id).join(EMPTY_LAYER).display().to_string());
    }
    let (launch, spec) = build(inner, config, layers, program, record, mounts)?;
    write_directories(inner, config, record, &launch, &spec)
}

/// Builds the shim's instructions for one run.
pub(crate) fn build(
    inner: &Inner,
    config: &ContainerConfig,
    layers: Vec<String>,
    program: &ProcessConfig,
    record: &ContainerRecord,
    mounts: MountPlan,
) -> Result<(LaunchRecord, OciConfig), RuntimeError> {
    let dir = inner.container_dir(&config.id);
    let place = SpecContext {
        dir: &dir,
        cgroup: &record.cgroup,
        swap_limit: inner.features().swap_limit,
        unified: inner.cgroups.is_unified(),
    };
    let inner_directories = mounts.inner_directories.clone();
    let mut resolved = build_spec(config, program, &place, mounts)?;
    if inner.features().drop_unsupported(&mut resolved.config.linux.resources) {
        tracing::warn!(
            container.name = %config.name,
            "ignoring resource limits that this node can't enforce; see `shoal info`"
        );
    }

    if !config.spec.host.device_requests.is_empty() {
        CdiDevices::read(&inner.options.cdi_dirs)
            .inject(&config.spec.host.device_requests, &mut resolved.config)?;
    }
    let mut launch = build_launch(inner, config, layers, program, record, &resolved)?;
    launch.more.inner_directories = inner_directories;
    Ok((launch, resolved.config))
}

/// Provides this node's volumes and images for the mounts of one container.
struct NodeSources<'a> {
    inner: &'a Inner,
    /// All layers that the container uses.
    layers: RefCell<Vec<String>>,
}

impl MountSources for NodeSources<'_> {
    fn volume(
        &self,
        name: Option<&str>,
        options: &VolumeOptions,
    ) -> Result<(String, PathBuf), RuntimeError> {
        let wanted = recorded_volume(name.map_or_else(random_name, str::to_owned), options);
        let volume =
            self.inner.volumes.get_or_create(&Volume { anonymous: name.is_none(), ..wanted })?;
        if volume.is_expiring() {
            // A service now uses it as a named volume, so it must outlast that service's tasks.
            let step = io_failed("cannot update a volume's record", self.inner.volumes.dir());
            self.inner.volumes.make_named(&volume.name).map_err(step)?;
        }
        self.inner.volumes.mount(&volume)?;
        let path = self.inner.volumes.path(&volume.name);
        Ok((volume.name, path))
    }

    fn image(&self, reference: &str) -> Result<Vec<String>, RuntimeError> {
        let image = self.inner.images.get(reference)?;
        self.layers.borrow_mut().extend(image.layers.iter().cloned());
        Ok(self.inner.images.layer_links(&image.layers)?)
    }

    fn api_socket(&self) -> PathBuf {
        self.inner.options.run_dir.join(crate::API_SOCKET)
    }

    fn data_dir(&self) -> PathBuf {
        self.inner.options.data_dir.clone()
    }
}

pub(crate) fn check_id(id: &str) -> Result<(), RuntimeError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if id.is_empty() || id.len() > 64 || !id.bytes().all(allowed) || id == shim::SHIMS_CGROUP {
        return Err(invalid("id", format!("{id:?} must be 1 to 64 letters, digits, - and _")));
    }
    Ok(())
}

/// Defaults the host name to the start of the ID, as Docker does.
pub(crate) fn with_hostname(config: &ContainerConfig) -> Result<ContainerConfig, RuntimeError> {
    let mut config = config.clone();
    if config.spec.hostname.is_empty() {
        config.spec.hostname = config.id.chars().take(12).collect();
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let hostname = &config.spec.hostname;
    if hostname.len() > HOSTNAME_BYTES_MAX || !hostname.bytes().all(allowed) {
        return Err(invalid(
            "hostname",
            format!("{hostname:?} must be at most 64 letters, digits, -, _ and dots"),
        ));
    }
    Ok(config)
}

fn build_launch(
    inner: &Inner,
    config: &ContainerConfig,
    layers: Vec<String>,
    program: &ProcessConfig,
    record: &ContainerRecord,
    resolved: &ResolvedSpec,
) -> Result<LaunchRecord, RuntimeError> {
    let sandbox = inner.sandbox_of(&config.spec)?;
    let seccomp = seccomp::files::filter_for(inner, &config.spec, sandbox, program.capabilities)?;
    let (userns, runtime) = match sandbox {
        Sandbox::Plain => (None, None),
        // A hook runs as the host's root, who can't create files on idmapped mounts.
        Sandbox::UserNamespace(_) if !resolved.config.hooks.is_empty() => {
            return Err(rejection(SandboxConflict::with_userns("a CDI device with hooks")));
        }
        Sandbox::UserNamespace(pool) => (Some(pool), None),
        Sandbox::Runtime(runtime) => (None, Some(runtime.clone())),
    };
    let log_attrs = config.log_driver.as_ref().filter(|driver| !driver.forwards()).map(|driver| {
        logs::line_attrs(driver, &crate::log_driver::metadata(record), &resolved.config.process.env)
    });

    Ok(LaunchRecord {
        format: files::FORMAT,
        id: config.id.clone(),
        run_dir: inner.container_run_dir(&config.id),
        cgroup: record.cgroup.clone(),
        layers_dir: inner.images.layers_dir(),
        layers,
        seccomp,
        capabilities: program.capabilities,
        user: program.user.clone(),
        groups: config.spec.groups.clone(),
        directories: Vec::new(),
        log_file_bytes: config.log_file_bytes,
        log_files: config.log_files,
        more: LaunchExtras {
            log_attrs: log_attrs.unwrap_or_default(),
            stdin: config.spec.open_stdin,
            init: config.spec.init.unwrap_or_default(),
            files: config.spec.files().count() as u32,
            secret_env: secret_variables(&config.spec, &inner.container_dir(&config.id)),
            volumes: resolved.volumes.clone(),
            images: resolved.images.clone(),
            shared: resolved.shared.clone(),
            health: program.health.clone(),
            lease: config.spec.isolation_stop().map(|_| LeaseStop {
                signal: program.stop_signal,
                grace_ms: config.spec.stop_grace().0,
            }),
            userns,
            runtime,
            ..LaunchExtras::default()
        },
    })
}

/// Pairs each variable that comes from a secret with the shim's file for that secret.
fn secret_variables(spec: &ContainerSpec, dir: &Path) -> Vec<(String, PathBuf)> {
    let variables = spec.secret_env().filter_map(|(name, secret)| {
        let number = spec.files().position(|file| file == secret)?;
        Some((name.to_owned(), shim::secrets::path(dir, number as u32)))
    });
    variables.collect()
}

fn write_directories(
    inner: &Inner,
    config: &ContainerConfig,
    record: &ContainerRecord,
    launch: &LaunchRecord,
    spec: &OciConfig,
) -> Result<(), RuntimeError> {
    let run_dir = &launch.run_dir;
    safefs::create_private_dir(run_dir)
        .map_err(io_failed("cannot create the container's run directory", run_dir))?;
    let dir = inner.container_dir(&config.id);
    let staging = inner.images.ingest_path()?;
    create_writable_layer(&staging, config, record)
        .inspect_err(|_| inner.images.discard(&staging))?;
    let written = serde_json::to_vec(spec)
        .map_err(io::Error::from)
        .and_then(|spec| fs::write(staging.join(files::SPEC), spec))
        .and_then(|()| write_files(&staging, config, record, launch))
        .map_err(io_failed("cannot write the container's files", &staging))
        .and_then(|()| inner.storage_mode.copy_layers(launch, &staging, &dir));
    let renamed = written.and_then(|()| match fs::rename(&staging, &dir) {
        // Another thread created it meanwhile.
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
            inner.images.discard(&staging);
            Ok(())
        }
        other => other.map_err(io_failed("cannot rename the container's directory", &dir)),
    });
    if renamed.is_err() {
        inner.images.discard(&staging);
    }
    renamed
}

/// Creates the directories of the container's writable layer.
pub(crate) fn create_writable_layer(
    dir: &Path,
    config: &ContainerConfig,
    record: &ContainerRecord,
) -> Result<(), RuntimeError> {
    let size =
        config.spec.host.layer_size().map_err(|fault| invalid("storage_opt", fault.message))?;
    [files::ROOTFS, "upper", "work"]
        .iter()
        .try_for_each(|name| fs::create_dir(dir.join(name)))
        // The container's root directory takes its mode from the upper one.
        .and_then(|()| safefs::set_mode(safefs::open(&dir.join("upper"))?, 0o755))
        .map_err(io_failed("cannot write the container's files", dir))?;
    size.map_or(Ok(()), |size| create_quota_image(dir, size, record))
}

/// Creates a file system of this size for the container's writes. The file is sparse, so it uses
/// disk space only as it fills.
fn create_quota_image(dir: &Path, size: u64, record: &ContainerRecord) -> Result<(), RuntimeError> {
    let path = dir.join(files::QUOTA_IMAGE);
    let created = fs::File::create(&path)
        .and_then(|file| file.set_len(size))
        .and_then(|()| fs::create_dir(dir.join(files::QUOTA_MOUNT)));
    created.map_err(io_failed("cannot allocate disk space for the container's layer", &path))?;
    let step = "cannot limit the size of the container's layer";
    if safefs::is_in_user_namespace() {
        let problem = "a user namespace can't mount disk images: remove `--storage-opt size`";
        return Err(refused(step, problem));
    }

    // Only a layer that is used after a crash needs a journal.
    let journal = if record.is_durable() { "has_journal" } else { "^has_journal" };
    let result = Command::new("mkfs.ext4")
        .args(["-q", "-F", "-m", "0", "-O", journal, "-E", "nodiscard,lazy_itable_init=1"])
        .arg(&path)
        .output();
    match result {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(program_failed(step, String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(refused(step, format!("mkfs.ext4 (from e2fsprogs): {error}"))),
    }
}

fn write_files(
    dir: &Path,
    config: &ContainerConfig,
    record: &ContainerRecord,
    launch: &LaunchRecord,
) -> io::Result<()> {
    fs::create_dir(dir.join(EMPTY_LAYER))?;
    etc_files::write_all(dir, config, "")?;
    fs::write(dir.join(files::LAUNCH), serde_json::to_vec(launch)?)?;
    fs::write(dir.join(RECORD_FILE), serde_json::to_vec(record)?)
}

const EMPTY_LAYER: &str = "empty";

/// The kernel's limit.
const HOSTNAME_BYTES_MAX: usize = 64;
