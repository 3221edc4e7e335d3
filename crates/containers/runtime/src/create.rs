//! Creates a task's container: validates its configuration and writes its directory, without
//! starting anything.
//!
//! The directory gets its final name only when it is complete, so a container either exists or does
//! not. Nothing is synced, because a task's container is lost after a power cut anyway, and an
//! unreadable record counts as missing.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, PoisonError};

use clock::now_ms;
use images::StoredImage;
use interfaces::runtime::{ContainerConfig, RuntimeError};
use interfaces::runtime_errors::{invalid, io_failed, refused};
use local_volumes::{Volume, random_name};
use registry::ImageConfig;
use shim::files;
use shim::launch::{Launch, Lease, More};
use shim::oci::Config;
use types::last_copy::Permit;
use types::{ContainerSpec, VolumeOptions};

use crate::cdi::Devices;
use crate::facts::DisplayFacts;
use crate::record::{ContainerRecord, Owner, RECORD};
use crate::spec::{
    Confinement, MountPlan, Program, ResolvedSpec, Sources, SpecContext, build_spec,
    resolve_program,
};
use crate::{Inner, hostfiles, kernel, seccomp};

/// Creates the container unless it exists. Blocks.
pub(crate) fn create(inner: &Arc<Inner>, config: &ContainerConfig) -> Result<(), RuntimeError> {
    check_id(&config.id)?;
    if inner.container(&config.id).is_some() {
        return Ok(());
    }
    let config = with_hostname(config)?;
    let image = inner.images.get(&config.spec.image)?;
    let image_config = ImageConfig::parse(image.config_json.as_bytes())?;
    let program = resolve_program(&config, &image_config)?;
    let sources = NodeSources { inner, layers: RefCell::new(image.layers.clone()) };
    let dir = inner.container_dir(&config.id);
    let wanted = MountPlan::new(&config, &dir, &program.volumes, &sources)?;
    let record = ContainerRecord {
        layers: sources.layers.take(),
        ..new_record(inner, &config, &image, &program, &wanted)
    };
    let own_volumes = record.own_volumes.clone();
    let written = build_and_write(inner, &config, &image, &program, &record, wanted);
    if written.is_err() {
        own_volumes
            .iter()
            .for_each(|name| drop(inner.volumes.remove_blocking(name, Permit::named_by_user())));
    }
    written?;
    inner.add(record);
    Ok(())
}

/// Returns the record of a task's container, without its layers.
pub(crate) fn new_record(
    inner: &Inner,
    config: &ContainerConfig,
    image: &StoredImage,
    program: &Program,
    wanted: &MountPlan,
) -> ContainerRecord {
    ContainerRecord {
        format: files::FORMAT,
        id: config.id.clone(),
        name: config.name.clone(),
        image_id: image.id.clone(),
        layers: Vec::new(),
        stop_signal: program.stop_signal,
        cgroup: inner.options.instance_group().join(&config.id),
        boot_id: inner.boot_id.clone(),
        created_at_ms: now_ms(),
        shown: DisplayFacts {
            image: config.spec.image.clone(),
            command: program.args.clone(),
            labels: config.labels.clone(),
        },
        volumes: wanted.named.clone(),
        own_volumes: wanted.anonymous.clone(),
        health_retries: program.health.as_ref().map_or(0, |health| health.retries),
        tty: config.spec.tty,
        log_driver: config.log_driver.clone(),
        owner: Owner::Task,
    }
}

fn build_and_write(
    inner: &Inner,
    config: &ContainerConfig,
    image: &StoredImage,
    program: &Program,
    record: &ContainerRecord,
    wanted: MountPlan,
) -> Result<(), RuntimeError> {
    let mut layers = inner.images.layer_links(&image.layers)?;
    if layers.is_empty() {
        // Overlayfs wants a lower directory: an image without layers gets its own empty one.
        layers.push(inner.container_dir(&config.id).join(EMPTY_LAYER).display().to_string());
    }
    let (launch, spec) = build(inner, config, layers, program, record, wanted)?;
    write_directories(inner, config, record, &launch, &spec)
}

/// Builds the shim's instructions for one run.
pub(crate) fn build(
    inner: &Inner,
    config: &ContainerConfig,
    layers: Vec<String>,
    program: &Program,
    record: &ContainerRecord,
    wanted: MountPlan,
) -> Result<(Launch, Config), RuntimeError> {
    let dir = inner.container_dir(&config.id);
    let place = SpecContext {
        dir: &dir,
        cgroup: &record.cgroup,
        swap_limit: inner.features().swap_limit,
        unified: inner.cgroups.is_unified(),
    };
    let mut resolved = build_spec(config, program, &place, wanted)?;
    if !config.spec.host.device_requests.is_empty() {
        Devices::read(&inner.options.cdi_dirs)
            .inject(&config.spec.host.device_requests, &mut resolved.config)?;
    }
    let launch = build_launch(inner, config, layers, program, record, &resolved)?;
    Ok((launch, resolved.config))
}

/// Provides this node's volumes and images for the mounts of one container.
struct NodeSources<'a> {
    inner: &'a Inner,
    /// All layers that the container uses.
    layers: RefCell<Vec<String>>,
}

impl Sources for NodeSources<'_> {
    fn volume(
        &self,
        name: Option<&str>,
        options: &VolumeOptions,
    ) -> Result<(String, PathBuf), RuntimeError> {
        let driver = options.driver.clone().unwrap_or_default();
        let volume = self.inner.volumes.get_or_create(&Volume {
            name: name.map_or_else(random_name, str::to_owned),
            labels: options.labels.clone(),
            options: driver.options,
            anonymous: name.is_none(),
            ..Volume::default()
        })?;
        self.inner.volumes.mount(&volume)?;
        let path = self.inner.volumes.path(&volume.name);
        Ok((volume.name, path))
    }

    fn image(&self, reference: &str) -> Result<Vec<String>, RuntimeError> {
        let image = self.inner.images.get(reference)?;
        self.layers.borrow_mut().extend(image.layers.iter().cloned());
        self.inner.images.layer_links(&image.layers)
    }

    fn api(&self) -> PathBuf {
        self.inner.options.run_dir.join(crate::API_SOCKET)
    }

    fn data(&self) -> PathBuf {
        self.inner.options.data_dir.clone()
    }
}

pub(crate) fn check_id(id: &str) -> Result<(), RuntimeError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if id.is_empty() || id.len() > 64 || !id.bytes().all(allowed) || id == shim::SHIMS_GROUP {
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
    program: &Program,
    record: &ContainerRecord,
    resolved: &ResolvedSpec,
) -> Result<Launch, RuntimeError> {
    let filtered = Confinement::new(&config.spec)?.filtered;
    let seccomp = match filtered {
        true => match own_profile(&config.spec) {
            Some(profile) => own_filter(inner, profile, program.capabilities)?,
            None => filter(inner, program.capabilities)?,
        },
        false => PathBuf::new(),
    };
    Ok(Launch {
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
        more: More {
            stdin: config.spec.open_stdin,
            init: config.spec.init.unwrap_or_default(),
            files: config.spec.files().count() as u32,
            volumes: resolved.volumes.clone(),
            images: resolved.images.clone(),
            shared: resolved.shared.clone(),
            health: program.health.clone(),
            lease: config.spec.isolation_stop().map(|_| Lease {
                signal: program.stop_signal,
                grace_ms: config.spec.stop_grace().0,
            }),
            ..More::default()
        },
    })
}

/// Returns the path of the compiled filter for these capabilities, and compiles it on first use.
pub(crate) fn filter(inner: &Inner, capabilities: u64) -> Result<PathBuf, RuntimeError> {
    let mut filters = inner.filters.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(path) = filters.get(&capabilities) {
        return Ok(path.clone());
    }
    let path = keep_filter(inner, &seccomp::compile(machine()?, capabilities))?;
    filters.insert(capabilities, path.clone());
    Ok(path)
}

fn own_profile(spec: &ContainerSpec) -> Option<&[u8]> {
    let own = spec.privileges.as_ref().filter(|own| own.seccomp_mode == "custom")?;
    Some(&own.seccomp_profile)
}

/// Compiles a service's own seccomp profile.
fn own_filter(inner: &Inner, text: &[u8], capabilities: u64) -> Result<PathBuf, RuntimeError> {
    let host =
        seccomp::profile::Host { machine: machine()?, capabilities, kernel: kernel::release() };
    let compiled = seccomp::profile::compile(text, host);
    let compiled = compiled
        .map_err(|problem| invalid("--security-opt", format!("seccomp profile: {problem}")))?;
    if compiled.len() > INSTRUCTIONS_MAX {
        return Err(invalid("--security-opt", "seccomp profile: it has too many rules"));
    }
    keep_filter(inner, &compiled)
}

fn machine() -> Result<seccomp::Machine, RuntimeError> {
    seccomp::Machine::current().ok_or_else(|| {
        refused("compile the system call filter", "this machine's architecture is not supported")
    })
}

fn keep_filter(inner: &Inner, program: &[seccomp::Instruction]) -> Result<PathBuf, RuntimeError> {
    let bytes = seccomp::to_bytes(program);
    // The name holds the content's digest, so that a later release does not use an old filter.
    let digest = registry::digest_of(&bytes);
    let name = format!("{}.bpf", &digest["sha256:".len()..][..32]);
    let path = inner.options.run_dir.join(crate::FILTERS_DIR).join(name);
    safefs::write_atomic(&path, &bytes)
        .map_err(io_failed("write the system call filter", &path))?;
    Ok(path)
}

/// The kernel's limit for one filter.
const INSTRUCTIONS_MAX: usize = 4_096;

fn write_directories(
    inner: &Inner,
    config: &ContainerConfig,
    record: &ContainerRecord,
    launch: &Launch,
    spec: &Config,
) -> Result<(), RuntimeError> {
    let run_dir = &launch.run_dir;
    make_dir(run_dir).map_err(io_failed("make the container's run directory", run_dir))?;
    let dir = inner.container_dir(&config.id);
    let staging = inner.images.ingest_path()?;
    make_layer(&staging, config, record).inspect_err(|_| inner.images.discard(&staging))?;
    let written = serde_json::to_vec(spec)
        .map_err(io::Error::from)
        .and_then(|spec| fs::write(staging.join(files::SPEC), spec))
        .and_then(|()| write_files(&staging, config, record, launch))
        .map_err(io_failed("write the container's files", &staging));
    let renamed = written.and_then(|()| match fs::rename(&staging, &dir) {
        // Somebody else made it meanwhile.
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
            inner.images.discard(&staging);
            Ok(())
        }
        other => other.map_err(io_failed("name the container's directory", &dir)),
    });
    if renamed.is_err() {
        inner.images.discard(&staging);
    }
    renamed
}

/// Creates the directories of the container's writable layer.
pub(crate) fn make_layer(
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
        .map_err(io_failed("write the container's files", dir))?;
    size.map_or(Ok(()), |size| make_space(dir, size, record))
}

/// Creates a file system of this size for the container's writes. The file is sparse, so it uses
/// disk space only as it fills.
fn make_space(dir: &Path, size: u64, record: &ContainerRecord) -> Result<(), RuntimeError> {
    let path = dir.join(files::SPACE);
    let made = fs::File::create(&path)
        .and_then(|file| file.set_len(size))
        .and_then(|()| fs::create_dir(dir.join(files::SPACE_MOUNT)));
    made.map_err(io_failed("make room for the container's layer", &path))?;
    let step = "limit the container's layer";
    // Only a layer that is used after a crash needs a journal.
    let journal = if record.is_durable() { "has_journal" } else { "^has_journal" };
    let result = Command::new("mkfs.ext4")
        .args(["-q", "-F", "-m", "0", "-O", journal, "-E", "nodiscard,lazy_itable_init=1"])
        .arg(&path)
        .output();
    match result {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(refused(step, String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(refused(step, format!("mkfs.ext4, of e2fsprogs: {error}"))),
    }
}

fn write_files(
    dir: &Path,
    config: &ContainerConfig,
    record: &ContainerRecord,
    launch: &Launch,
) -> io::Result<()> {
    fs::create_dir(dir.join(EMPTY_LAYER))?;
    hostfiles::write_all(dir, config, "")?;
    fs::write(dir.join(files::LAUNCH), serde_json::to_vec(launch)?)?;
    fs::write(dir.join(RECORD), serde_json::to_vec(record)?)
}

pub(crate) fn make_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

const EMPTY_LAYER: &str = "empty";

/// The kernel's limit.
const HOSTNAME_BYTES_MAX: usize = 64;
