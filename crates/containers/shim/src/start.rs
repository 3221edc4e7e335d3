//! Starts the container: runs the steps from the launch record to the executed process.
//!
//! The image's files are read only as text, and only through [`Root`]. Once the process runs,
//! `supervise` takes over.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::unistd::pipe2;
use safefs::Root;
use safefs::passwd::{ResolvedUser, resolve_user};

use crate::cgroup::Cgroups;
use crate::executor::{self, NOT_STARTED, SpawnError, SpawnRequest};
use crate::external::{self, ExternalRuntime};
use crate::files;
use crate::launch::{LaunchRecord, VolumeSetup};
use crate::oci::{Capabilities, DeviceRule, OciConfig};
use crate::open_files;
use crate::process::ProcessIdentity;
use crate::proto::FailureKind;
use crate::quota::{self, Access};
use crate::rootfs::mount_root;
use crate::sys::{self, check};
use crate::userns::{MappedMounts, MappedRoot, UserNamespace};
use crate::{view, volumes};

/// A process that has been executed.
pub(crate) struct RunningProcess {
    pub(crate) pid: i32,
    pub(crate) stdio: StdioFds,
    /// The configuration that it runs with. A health check uses the same with another command.
    pub(crate) config: OciConfig,
    pub(crate) filter: Vec<libc::sock_filter>,
    pub(crate) runtime: Option<ExternalRuntime>,
}

/// The shim's ends of the process's streams. With a terminal, one descriptor serves all three.
pub(crate) struct StdioFds {
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) stdout: OwnedFd,
    pub(crate) stderr: Option<OwnedFd>,
    pub(crate) terminal: bool,
}

/// Why the process could not be started, and the exit code to report.
#[derive(Debug)]
pub(crate) struct StartFailure {
    pub(crate) kind: FailureKind,
    pub(crate) code: i32,
    pub(crate) message: String,
    /// The executor could not find a file, such as the working directory.
    is_file_missing: bool,
}

impl StartFailure {
    pub(crate) fn step(step: &'static str, error: &io::Error) -> Self {
        let kind = match error.raw_os_error() == Some(libc::ENOSPC) {
            true => FailureKind::NoSpace,
            false => FailureKind::Other,
        };
        Self::new(kind, format!("{step}: {error}"))
    }

    /// Docker reports only the codes 126 and 127 for an exec process, whichever step failed.
    fn for_exec(self) -> Self {
        if self.kind != FailureKind::Other {
            return self;
        }
        let code = if self.is_file_missing { 127 } else { 126 };
        Self { kind: FailureKind::NotExecutable, code, ..self }
    }

    fn new(kind: FailureKind, message: String) -> Self {
        Self { kind, code: NOT_STARTED, message, is_file_missing: false }
    }
}

impl From<SpawnError> for StartFailure {
    fn from(failure: SpawnError) -> Self {
        let SpawnError { code, errno, message } = failure;
        let kind = match code {
            _ if errno == libc::ENOSPC => FailureKind::NoSpace,
            NOT_STARTED => FailureKind::Other,
            _ => FailureKind::NotExecutable,
        };
        Self { kind, code, message, is_file_missing: errno == libc::ENOENT }
    }
}

/// Runs all steps. `dir` is the container's directory.
pub(crate) fn start(
    dir: &Path,
    launch: &LaunchRecord,
    userns: Option<&UserNamespace>,
    cgroups: &Cgroups,
    lease_end: Option<Instant>,
) -> Result<RunningProcess, StartFailure> {
    let step = |name| move |error: io::Error| StartFailure::step(name, &error);
    if let Some(container) = &launch.more.join {
        let (config, process) = complete_exec_config(dir, launch, container)?;
        return execute(launch, config, Some(process), cgroups, None)
            .map_err(StartFailure::for_exec);
    }
    let config = prepare_files(dir, launch, userns)?;
    // Later execs need this file. It isn't synced, because a crash loses the container too.
    serde_json::to_vec(&config)
        .map_err(io::Error::from)
        .and_then(|bytes| std::fs::write(dir.join(files::CONFIG), bytes))
        .map_err(step("cannot write the configuration"))?;

    let mut resources = config.linux.resources.clone();
    if launch.more.runtime.is_some() {
        // The runtime sets the device rules. Its own helpers may need other devices until then.
        resources.devices =
            vec![DeviceRule { allow: true, access: "rwm".into(), ..<_>::default() }];
    }
    cgroups
        .create(&launch.cgroup, &resources)
        .map_err(step("cannot create the container's cgroup"))?;
    if !launch.more.donors.iter().all(ProcessIdentity::is_alive) {
        let message = "a container whose namespaces it joins is no longer running".to_owned();
        return Err(StartFailure::new(FailureKind::Other, message));
    }
    execute(launch, config, None, cgroups, lease_end)
}

/// Mounts the container's files, and returns its final configuration.
fn prepare_files(
    dir: &Path,
    launch: &LaunchRecord,
    userns: Option<&UserNamespace>,
) -> Result<OciConfig, StartFailure> {
    let step = |name| move |error: io::Error| StartFailure::step(name, &error);
    let root_step = step("cannot mount the root filesystem");
    let own = quota::open(dir, Access::Write).map_err(root_step)?;
    let mut config = read_spec(dir)?;
    let Some(userns) = userns else {
        let rootfs = mount_root(launch, &own, dir).map_err(root_step)?;
        volumes::mount_images(dir, &launch.layers_dir, &launch.more.images)
            .map_err(step("cannot mount an image"))?;
        let config = complete_config(config, launch, &rootfs, &launch.more.volumes)?;
        let image = Root::open(&rootfs).map_err(root_step)?;
        crate::inner_directories::create_missing(&image, &launch.more.inner_directories);
        return Ok(config);
    };

    // An idmapped root would show the wrong owners, and none at all above the namespace's range.
    if launch.more.volumes.iter().any(|it| it.fill) || !launch.more.inner_directories.is_empty() {
        view::fill_volumes(dir, launch).map_err(step("cannot prepare a volume"))?;
    }
    let filled = |volume: &VolumeSetup| VolumeSetup { fill: false, ..volume.clone() };
    let volumes: Vec<VolumeSetup> = launch.more.volumes.iter().map(filled).collect();

    userns.add_to(&mut config.linux);
    let mut mounts = MappedMounts::prepare(userns, dir).map_err(root_step)?;
    let _root = MappedRoot::assume(userns.first_id()).map_err(root_step)?;
    let rootfs = mounts.mount_root(launch, &own).map_err(root_step)?;
    mounts.mount_images(launch).map_err(step("cannot mount an image"))?;

    let mut config = complete_config(config, launch, &rootfs, &volumes)?;
    mounts.rewrite(launch, &mut config).map_err(step("cannot map the owners of a mount"))?;
    Ok(config)
}

fn execute(
    launch: &LaunchRecord,
    mut config: OciConfig,
    join: Option<OwnedFd>,
    cgroups: &Cgroups,
    lease_end: Option<Instant>,
) -> Result<RunningProcess, StartFailure> {
    let step = |name| move |error: io::Error| StartFailure::step(name, &error);
    let secrets = crate::secret_env::read(&launch.more).map_err(step("cannot set a variable"))?;
    config.process.env.extend(secrets);

    let (streams, stdio) = match config.process.terminal {
        true => (None, None),
        false => {
            let (streams, stdio) = create_pipes(&config, launch.more.stdin)
                .map_err(step("cannot create the process's pipes"))?;
            (Some(streams), Some(stdio))
        }
    };
    let runtime = ExternalRuntime::of(launch, &config);
    let filter = match runtime {
        Some(_) => Vec::new(),
        None => read_filter(&launch.seccomp).map_err(step("cannot read the system call filter"))?,
    };
    let init = launch.more.init;
    let mut job = SpawnRequest { config, filter, join, streams, dies_with_parent: true, init };
    let started = match &runtime {
        Some(runtime) => runtime.spawn(launch, &job, cgroups, lease_end)?,
        None => executor::spawn(&job, cgroups)?,
    };
    job.streams = None;
    let stdio = match started.terminal {
        None => stdio.ok_or_else(|| {
            StartFailure::step("cannot find the standard streams", &io::ErrorKind::Other.into())
        })?,
        Some(master) => {
            let copy = master.try_clone().and_then(|copy| set_nonblocking(&copy).map(|()| copy));
            let stdin = copy.map_err(step("cannot duplicate the terminal's file descriptor"))?;
            StdioFds { stdin: Some(stdin), stdout: master, stderr: None, terminal: true }
        }
    };
    Ok(RunningProcess { pid: started.pid, stdio, config: job.config, filter: job.filter, runtime })
}

/// Returns the configuration of an exec process, and the container's init process.
fn complete_exec_config(
    dir: &Path,
    launch: &LaunchRecord,
    container: &ProcessIdentity,
) -> Result<(OciConfig, OwnedFd), StartFailure> {
    let step = |name| move |error: io::Error| StartFailure::step(name, &error);
    let process =
        sys::pidfd_open(container.pid as i32).map_err(step("cannot find the container"))?;
    // The PID may have been reused by now. After this check it can't be.
    if !container.is_alive() {
        let message = "the container is no longer running".to_owned();
        return Err(StartFailure::new(FailureKind::Other, message));
    }
    let mut config = read_spec(dir)?;
    let mut root = PathBuf::from(format!("/proc/{}/root", container.pid));
    if let Some(runtime) = &launch.more.runtime {
        external::join_shim_of(container.pid).map_err(step("cannot find the runtime's state"))?;
        if runtime.is_gvisor {
            root.clone_from(&config.root.path);
        }
    }
    let root = Root::open(&root).map_err(step("cannot open the container's root"))?;
    let user = find_user(&root, launch, &config)?;
    let process_config = &mut config.process;
    set_home(&mut process_config.env, &user);
    process_config.user.uid = user.uid;
    process_config.user.gid = user.gid;
    process_config.user.additional_gids = user.groups;
    open_files::apply_original(process_config);
    Ok((config, process))
}

fn read_spec(dir: &Path) -> Result<OciConfig, StartFailure> {
    safefs::read_record::<OciConfig>(&dir.join(files::SPEC))
        .and_then(|config| config.ok_or_else(|| io::ErrorKind::NotFound.into()))
        .map_err(|error| StartFailure::step("cannot read the configuration", &error))
}

pub(crate) fn find_user(
    root: &Root,
    launch: &LaunchRecord,
    config: &OciConfig,
) -> Result<ResolvedUser, StartFailure> {
    let text = |path: &str| {
        let text = root.read_text(Path::new(path));
        let text =
            text.map_err(|error| StartFailure::step("cannot read the image's users", &error))?;
        Ok::<_, StartFailure>(text.unwrap_or_default())
    };
    let user =
        resolve_user(&launch.user, &launch.groups, &text("etc/passwd")?, &text("etc/group")?)
            .map_err(|error| StartFailure::new(FailureKind::User, error.to_string()))?;

    let highest = user.groups.iter().fold(user.uid.max(user.gid), |id, group| id.max(*group));
    match config.linux.host_id(highest) {
        Ok(_) => Ok(user),
        Err(error) => Err(StartFailure::new(FailureKind::User, error.to_string())),
    }
}

/// Resolves the user in the image, and prepares the volumes and the working directory.
fn complete_config(
    mut config: OciConfig,
    launch: &LaunchRecord,
    rootfs: &Path,
    volumes: &[VolumeSetup],
) -> Result<OciConfig, StartFailure> {
    let io_step = |name| move |error: io::Error| StartFailure::step(name, &error);
    let root = Root::open(rootfs).map_err(io_step("cannot open the root filesystem"))?;
    let user = find_user(&root, launch, &config)?;
    volumes::prepare(&root, volumes).map_err(io_step("cannot prepare a volume"))?;
    create_directories(&root, &launch.directories)?;
    create_workdir(&root, &config, &user)?;
    let process = &mut config.process;
    set_home(&mut process.env, &user);
    process.user.uid = user.uid;
    process.user.gid = user.gid;
    // Keep the groups that devices need.
    process.user.additional_gids.extend(user.groups);
    process.user.additional_gids.sort_unstable();
    process.user.additional_gids.dedup();
    process.capabilities.get_or_insert_with(|| capabilities(launch.capabilities));
    open_files::apply_original(process);
    Ok(config)
}

/// Builds the capability sets as the first release did.
fn capabilities(bits: u64) -> Capabilities {
    let names = types::CAPABILITIES.iter().enumerate();
    let names = names.filter(|(number, _)| bits & (1 << number) != 0);
    let names: Vec<String> = names.map(|(_, name)| format!("CAP_{name}")).collect();
    Capabilities {
        bounding: names.clone(),
        effective: names.clone(),
        permitted: names,
        ..Capabilities::default()
    }
}

/// Creates the directories that the image lacks.
fn create_directories(root: &Root, paths: &[PathBuf]) -> Result<(), StartFailure> {
    for path in paths {
        // Leave anything that the image already has at this path.
        if root.open_at(path, OFlag::O_PATH).is_err() {
            root.open_or_create_dir(path).map_err(|error| {
                let message = format!("cannot create {} in the image: {error}", path.display());
                StartFailure::new(FailureKind::Other, message)
            })?;
        }
    }
    Ok(())
}

/// Without HOME, many programs ask the C library, which would look it up wherever the image says.
fn set_home(env: &mut Vec<String>, user: &ResolvedUser) {
    let home = env.iter().rev().find_map(|entry| entry.strip_prefix("HOME="));
    if home.is_none_or(str::is_empty) {
        env.retain(|entry| !entry.starts_with("HOME="));
        env.push(format!("HOME={}", user.home));
    }
}

/// Creates the working directory as a start would.
pub(crate) fn prepare_workdir(
    root: &Root,
    launch: &LaunchRecord,
    config: &OciConfig,
) -> Result<(), StartFailure> {
    create_workdir(root, config, &find_user(root, launch, config)?)
}

/// Creates a missing working directory and, unlike Docker, gives it to the user.
fn create_workdir(
    root: &Root,
    config: &OciConfig,
    user: &ResolvedUser,
) -> Result<(), StartFailure> {
    let path = &config.process.cwd;
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
    let failed = |error: io::Error| {
        let message = format!("working directory {}: {error}", path.display());
        StartFailure::new(FailureKind::Workdir, message)
    };
    match root.open_at(path, flags) {
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }
    let created = root.open_or_create_dir(path).map_err(failed)?;
    let on_host = |id| config.linux.host_id(id).map_err(failed);
    safefs::set_owner(&created, on_host(user.uid)?, on_host(user.gid)?).map_err(failed)
}

/// Creates the process's stdin, stdout and stderr, and the shim's ends of them. The user owns its
/// ends, so that it can reopen `/dev/stdout`.
fn create_pipes(config: &OciConfig, open_stdin: bool) -> io::Result<([OwnedFd; 3], StdioFds)> {
    let (uid, gid) = config.host_user()?;
    let own = |fd: &OwnedFd| safefs::set_owner(fd, uid, gid);
    let make = || -> io::Result<(OwnedFd, OwnedFd)> {
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC)?;
        own(&writer)?;
        // A smaller pipe works too, only slower.
        let _ = fcntl(&reader, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES));
        set_nonblocking(&reader)?;
        Ok((reader, writer))
    };
    let (stdout, child_stdout) = make()?;
    let (stderr, child_stderr) = make()?;
    let (child_stdin, stdin) = if open_stdin {
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC)?;
        own(&reader)?;
        set_nonblocking(&writer)?;
        (reader, Some(writer))
    } else {
        (std::fs::File::open("/dev/null")?.into(), None)
    };
    let stdio = StdioFds { stdin, stdout, stderr: Some(stderr), terminal: false };
    Ok(([child_stdin, child_stdout, child_stderr], stdio))
}

/// Reads a seccomp filter that the daemon compiled, with eight bytes per instruction in native byte
/// order.
fn read_filter(path: &Path) -> io::Result<Vec<libc::sock_filter>> {
    if path.as_os_str().is_empty() {
        return Ok(Vec::new());
    }
    let bytes = std::fs::read(path)?;
    let instructions: Vec<libc::sock_filter> = bytes
        .as_chunks::<8>()
        .0
        .iter()
        .map(|eight| libc::sock_filter {
            code: u16::from_ne_bytes([eight[0], eight[1]]),
            jt: eight[2],
            jf: eight[3],
            k: u32::from_ne_bytes([eight[4], eight[5], eight[6], eight[7]]),
        })
        .collect();
    if instructions.is_empty() || bytes.len() % 8 != 0 {
        return Err(io::Error::other(format!("{}: not a seccomp filter", path.display())));
    }
    Ok(instructions)
}

pub(crate) fn set_nonblocking<F: AsFd>(fd: &F) -> io::Result<()> {
    let raw = fd.as_fd().as_raw_fd();
    // SAFETY: fcntl with numbers; `fd` is open for the call.
    let flags = unsafe { libc::fcntl(raw, libc::F_GETFL) };
    check(flags)?;
    // SAFETY: as above.
    check(unsafe { libc::fcntl(raw, libc::F_SETFL, flags | libc::O_NONBLOCK) })
}

const PIPE_BYTES: libc::c_int = 256 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_of_a_failed_exec_follows_the_error_number() {
        let code = |errno, message: &str| {
            let error = SpawnError { code: NOT_STARTED, errno, message: message.into() };
            StartFailure::from(error).for_exec().code
        };
        assert_eq!(code(libc::ENOENT, "reworded"), 127);
        assert_eq!(code(libc::EACCES, "no such file or directory"), 126);
    }
}
