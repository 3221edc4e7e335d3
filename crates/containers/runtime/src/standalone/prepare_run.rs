//! Prepares one run of a standalone container.
//!
//! It writes the shim's instructions, and finds the namespaces that the run shares with other
//! containers. The record is written last, so until then a restarted daemon still sees the previous
//! run.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{io_failed, refused};
use shim::files;
use shim::launch::LaunchRecord;
use shim::oci::{ConsoleSize, Namespace, NamespaceKind, OciConfig, Resources};
use shim::process::ProcessIdentity;
use types::container_id_for_name;

use super::{INIT_LAYER, RecordedSources, StandaloneConfig, program};
use crate::container::Container;
use crate::create::build;
use crate::lifecycle::SHIM_EXIT_TIMEOUT;
use crate::record::{ContainerRecord, Owner, StandaloneRecord};
use crate::spec::{MountPlan, MountSources};
use crate::{Inner, etc_files};

pub(super) const STEP: &str = "cannot prepare the container";

/// Replaces the run `last` with run number `run`. Blocks.
pub(super) fn prepare_run(
    inner: &Arc<Inner>,
    last: &Container,
    mut config: StandaloneConfig,
    run: u64,
) -> Result<(), RuntimeError> {
    let own = check_run_number(last, run)?;
    config.check_sandbox(inner)?;
    let dir = &last.dir;
    let step = io_failed(STEP, &last.dir);
    let network = config.network_of.as_ref().map(|id| inner.existing(id)).transpose()?;
    let namespaces = find_shared_namespaces(inner, &config)?;
    if let Some(network) = &network {
        let name = fs::read_to_string(network.dir.join("hostname")).map_err(&step)?;
        name.trim_end().clone_into(&mut config.container.spec.hostname);
    }
    let container = &config.container;
    let program = program(container, own)?;
    let sources = RecordedSources { inner, images: &own.images };
    let wanted = MountPlan::new(container, dir, &sources)?;
    inner.volumes.mount_named(&wanted.named)?;
    let record = ContainerRecord {
        name: container.name.clone(),
        boot_id: inner.boot_id.clone(),
        owner: Owner::User(StandaloneRecord {
            run,
            plugin_rootfs: config.plugin_rootfs.clone(),
            ..own.clone()
        }),
        ..last.record.clone()
    };
    let mut layers = sources.image(&record.image_id)?;
    // The path of the last run is wrong if the data directory has been moved.
    layers.extend(config.plugin_rootfs.iter().map(|dir| dir.display().to_string()));
    layers.push(dir.join(INIT_LAYER).display().to_string());
    let (mut launch, mut spec) = build(inner, container, layers, &program, &record, wanted)?;
    launch.more.run = run;
    launch.more.volatile = !own.durable;
    launch.more.shims_group = Some(inner.options.instance_cgroup().join(shim::SHIMS_CGROUP));
    // Local volumes were filled at creation, and one that has been emptied since stays empty. A
    // plugin's volume is only mounted while a container runs, so it has to be filled now.
    for volume in &mut launch.more.volumes {
        let name = inner.volumes.name_of(&volume.path);
        volume.fill &= name.is_some_and(|name| inner.volumes.is_from_plugin(&name));
    }
    add_standalone_settings(inner, &config, &mut spec)?;
    join_namespaces(namespaces, &mut launch, &mut spec);
    remove_shim_files(last, run)?;
    match network {
        Some(network) => share_host_files(&network.dir, dir)
            .and_then(|()| etc_files::link_hostname(dir, &container.id)),
        None => etc_files::write_all(dir, container, &config.domainname),
    }
    .map_err(&step)?;
    for (name, bytes) in
        [(files::SPEC, serde_json::to_vec(&spec)), (files::LAUNCH, serde_json::to_vec(&launch))]
    {
        record.save_file(&dir.join(name), &bytes.map_err(|error| step(error.into()))?)?;
    }
    record.save(dir)?;
    last.shared.name.lock().clone_from(&record.name);
    inner.replace(last.next_run(inner, record));
    last.wake_waiters();
    Ok(())
}

fn check_run_number(last: &Container, run: u64) -> Result<&StandaloneRecord, RuntimeError> {
    let own = last.record.standalone().ok_or_else(|| refused(STEP, "it belongs to a task"))?;
    if last.phase().is_alive() {
        return Err(refused(STEP, "it is running"));
    }
    if run < own.run.max(1) || run == own.run && last.started_at.get().is_some() {
        return Err(refused(STEP, format!("run {run} does not follow run {}", own.run)));
    }
    Ok(own)
}

/// Removes the previous shim's files, which would be mistaken for those of the next.
fn remove_shim_files(last: &Container, run: u64) -> Result<(), RuntimeError> {
    let step = io_failed(STEP, &last.run_dir);
    if last.record.run() > 0 {
        last.wait_for_shim(SHIM_EXIT_TIMEOUT)?;
        last.kill_cgroup()?;
        let mut traces = [files::STATE, files::LOCK].map(|name| last.run_dir.join(name)).to_vec();
        traces.push(last.dir.join(files::SHIM_LOG));
        if last.record.run() == run {
            traces.extend([&last.dir, &last.run_dir].map(|dir| dir.join(files::EXIT)));
        }
        traces.iter().try_for_each(|path| remove_if_exists(path)).map_err(&step)?;
    }
    safefs::create_private_dir(&last.run_dir).map_err(step)
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Hard-links the files. They are only ever written in place, so both containers see every change.
fn share_host_files(from: &Path, dir: &Path) -> io::Result<()> {
    images::init_layer::HOST_FILES.iter().try_for_each(|name| {
        remove_if_exists(&dir.join(name))?;
        fs::hard_link(from.join(name), dir.join(name))
    })
}

/// Adds the settings that a task's container does not have.
fn add_standalone_settings(
    inner: &Inner,
    config: &StandaloneConfig,
    spec: &mut OciConfig,
) -> Result<(), RuntimeError> {
    let linux = &mut spec.linux;
    let devices = std::mem::take(&mut linux.resources.devices);
    linux.resources = Resources { devices, ..config.limits.resources(inner.features())? };
    linux.namespaces.retain(|namespace| namespace.kind != NamespaceKind::Cgroup);
    if config.private_cgroup_namespace {
        linux.namespaces.push(Namespace { kind: NamespaceKind::Cgroup, path: None });
    }
    for (requested, paths) in [
        (&config.masked_paths, &mut linux.masked_paths),
        (&config.readonly_paths, &mut linux.readonly_paths),
    ] {
        if let Some(requested) = requested {
            *paths = requested.iter().map(PathBuf::from).collect();
        }
    }
    if linux.creates(NamespaceKind::Uts) {
        spec.domainname.clone_from(&config.domainname);
    }
    for mount in spec.mounts.iter_mut().filter(|it| config.writable_cgroups && it.kind == "cgroup")
    {
        mount.options.retain(|option| option != "ro");
    }
    spec.annotations.clone_from(&config.annotations);
    spec.process.user.umask = config.umask;
    let size = config.console_size.filter(|_| spec.process.terminal);
    spec.process.console_size = size.map(|(height, width)| ConsoleSize { height, width });
    Ok(())
}

/// A namespace of another running container that this run joins.
struct SharedNamespace {
    namespace: Namespace,
    process: ProcessIdentity,
}

fn find_shared_namespaces(
    inner: &Inner,
    config: &StandaloneConfig,
) -> Result<Vec<SharedNamespace>, RuntimeError> {
    let host = &config.container.spec.host;
    let mut namespaces = Vec::new();
    for (id, kind, file, word) in [
        (config.network_of.as_deref(), NamespaceKind::Network, "net", "network"),
        (host.ipc_mode.strip_prefix("container:"), NamespaceKind::Ipc, "ipc", "IPC"),
        (host.pid_mode.strip_prefix("container:"), NamespaceKind::Pid, "pid", "PID"),
    ] {
        let Some(id) = id else { continue };
        let rejection = |reason: &str| {
            let id = container_id_for_name(id);
            refused(STEP, format!("failed to join {word} namespace: container {id}{reason}"))
        };
        let shared = inner.existing(id)?;
        let process =
            shared.require_running(STEP).ok().and_then(|pid| ProcessIdentity::observe(pid).ok());
        let process = process.filter(|process| shared.has_process(process.pid));
        let process = process.ok_or_else(|| rejection(" is not running"))?;
        if kind != NamespaceKind::Network && shared.is_in_gvisor() {
            return Err(rejection(" runs in gVisor, which can't share it"));
        }
        if kind == NamespaceKind::Ipc
            && !shared.record.standalone().is_some_and(|own| own.shares_ipc)
        {
            let hint = "use IpcMode:shareable for the donor container";
            return Err(rejection(&format!(": non-shareable IPC (hint: {hint})")));
        }
        let path = Some(format!("/proc/{}/ns/{file}", process.pid).into());
        namespaces.push(SharedNamespace { namespace: Namespace { kind, path }, process });
    }
    Ok(namespaces)
}

fn join_namespaces(
    namespaces: Vec<SharedNamespace>,
    launch: &mut LaunchRecord,
    spec: &mut OciConfig,
) {
    for SharedNamespace { namespace, process } in namespaces {
        if namespace.kind == NamespaceKind::Ipc {
            launch.more.shm_of = Some(process.clone());
        }
        launch.more.donors.push(process);
        spec.linux.namespaces.retain(|own| own.kind != namespace.kind);
        spec.linux.namespaces.push(namespace);
    }
}
