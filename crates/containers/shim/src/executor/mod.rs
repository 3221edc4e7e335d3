//! Shoal's OCI runtime: starts a container's process in new namespaces, or an exec process in those
//! of a running container.
//!
//! The command runs only inside its cgroup, with its seccomp filter and its capabilities. After any
//! failure, nothing is left running. The caller must be single-threaded, because the child runs
//! ordinary code after a raw clone, and could otherwise find a lock that nobody will release.
//!
//! The child is created directly in its cgroup if the kernel supports that. It then takes these
//! steps:
//!
//! - It moves into its other cgroups, and joins any existing namespaces.
//! - It mounts everything, opening each target through a descriptor that cannot lead out of the
//!   root.
//! - It fills `/dev`, masks and protects paths, and sets sysctls, while `/proc` is still the
//!   host's.
//! - It changes its root, enters its user namespace if it has one, drops its privileges, and
//!   executes the command.

mod cgroupfs;
mod channel;
mod child;
mod devices;
mod hooks;
mod init;
mod loopback;
mod mount_point;
mod mounts;
mod privileges;
mod program;
mod rootfs;
mod streams;
mod sysctl;
mod terminal;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use self::channel::{ChildMessage, SyncSocket};
pub(crate) use self::hooks::{HookStage, run as run_hooks};
pub(crate) use self::init::PROGRAM as INIT_PROGRAM;
pub(crate) use self::mounts::mount_one as make_mount;
pub(crate) use self::privileges::reset_inherited_state;
pub(crate) use self::rootfs::path_of;
pub(crate) use self::terminal::resize;
use crate::cgroup::Cgroups;
use crate::oci::{NamespaceKind, OciConfig};
use crate::sys;

/// A process to start.
#[derive(Debug)]
pub struct SpawnRequest {
    /// The configuration, with numeric user IDs and `HOME` filled in.
    pub config: OciConfig,
    /// The compiled seccomp filter. If it is empty, none is loaded.
    pub filter: Vec<libc::sock_filter>,
    /// For an exec process, a pidfd of the container's init process.
    pub join: Option<OwnedFd>,
    /// Its stdin, stdout and stderr, or `None` for a terminal. A null device is replaced with the
    /// container's own.
    pub streams: Option<[OwnedFd; 3]>,
    /// The process is killed when the calling process exits.
    pub dies_with_parent: bool,
    /// Run Shoal's own init as the first process, with the command as its child.
    pub init: bool,
}

/// A process that has executed its command.
#[derive(Debug)]
pub struct SpawnedProcess {
    pub pid: i32,
    /// The master side of its terminal.
    pub terminal: Option<OwnedFd>,
}

/// Why a command was not executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpawnError {
    /// Docker's 126 or 127, or 128 if the command itself was not the problem.
    pub code: i32,
    /// The error of the system call that failed, or 0.
    pub errno: i32,
    pub message: String,
}

impl SpawnError {
    pub(crate) fn new(code: i32, message: impl Into<String>) -> Self {
        Self { code, errno: 0, message: message.into() }
    }

    /// For `map_err`: names the step that failed.
    pub(crate) fn at<E: Into<io::Error>>(step: impl std::fmt::Display) -> impl FnOnce(E) -> Self {
        move |error| {
            let error: io::Error = error.into();
            let errno = error.raw_os_error().unwrap_or_default();
            Self { code: NOT_STARTED, errno, message: format!("{step}: {}", os_text(&error)) }
        }
    }
}

/// Docker's exit code for a container that could not be started.
pub const NOT_STARTED: i32 = 128;

/// Returns once the command has been executed, or the child is gone. The cgroup must exist.
pub fn spawn(job: &SpawnRequest, cgroups: &Cgroups) -> Result<SpawnedProcess, SpawnError> {
    let group = &job.config.linux.cgroups_path;
    let (ours, theirs) =
        SyncSocket::pair().map_err(SpawnError::at("cannot create a socket pair"))?;
    // The child inherits this. Otherwise the container that it joins could inspect it before the
    // exec, and reach our open files (CVE-2016-9962). runc's `nsexec.c` does the same.
    sys::prctl(libc::PR_SET_DUMPABLE, 0)
        .map_err(SpawnError::at("cannot make the process non-dumpable"))?;
    if job.join.is_none() {
        sysctl::check_all(&job.config)?;
    }
    join_pid_namespace(job)?;
    let (pid, placed) = clone_into_cgroup(job, cgroups)?;
    if pid == 0 {
        drop(ours);
        child::run(job, theirs, || cgroups.join(group, placed))
    }
    drop(theirs);
    let ended = |failure| {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        let _ = waitpid(Pid::from_raw(pid), None);
        failure
    };
    let mut terminal = None;
    let more = hooks::timeout_before_start(&job.config);
    loop {
        match ours
            .next_message(more)
            .map_err(SpawnError::at("cannot wait for the process"))
            .map_err(ended)?
        {
            ChildMessage::RootReady => {
                run_hooks(HookStage::CreateRuntime, &job.config, pid).map_err(ended)?;
                ours.send_go()
                    .map_err(SpawnError::at("cannot release the process"))
                    .map_err(ended)?;
            }
            ChildMessage::Executed => {
                if job.join.is_none() {
                    run_hooks(HookStage::PostStart, &job.config, pid).map_err(ended)?;
                }
                return Ok(SpawnedProcess { pid, terminal });
            }
            ChildMessage::Terminal(master) => terminal = Some(master),
            ChildMessage::Failed(failure) => return Err(ended(failure)),
        }
    }
}

/// Returns the namespaces to create with the process. The cgroup namespace comes later, because its
/// root is the cgroup that the process is in at that time.
fn new_namespaces(job: &SpawnRequest) -> CloneFlags {
    if job.join.is_some() {
        return CloneFlags::empty();
    }
    let makes = |kind| job.config.linux.creates(kind);
    [
        (NamespaceKind::Mount, CloneFlags::CLONE_NEWNS),
        (NamespaceKind::Pid, CloneFlags::CLONE_NEWPID),
        (NamespaceKind::Ipc, CloneFlags::CLONE_NEWIPC),
        (NamespaceKind::Uts, CloneFlags::CLONE_NEWUTS),
        (NamespaceKind::Network, CloneFlags::CLONE_NEWNET),
    ]
    .into_iter()
    .filter(|(kind, _)| makes(*kind))
    .fold(CloneFlags::empty(), |all, (_, flag)| all | flag)
}

/// Joining a PID namespace only affects children, so the parent has to do it.
fn join_pid_namespace(job: &SpawnRequest) -> Result<(), SpawnError> {
    let step = "cannot join the container's processes";
    if let Some(process) = &job.join {
        return setns(process, CloneFlags::CLONE_NEWPID).map_err(SpawnError::at(step));
    }
    let Some(path) = job.config.linux.namespace(NamespaceKind::Pid).and_then(|n| n.path.as_ref())
    else {
        return Ok(());
    };
    let joined = std::fs::File::open(path)
        .and_then(|file| setns(file, CloneFlags::CLONE_NEWPID).map_err(io::Error::from));
    joined.map_err(SpawnError::at(step))
}

/// Clones this process into the container's cgroup. On v2, a cgroup that delegates controllers to
/// its children cannot hold processes (`Documentation/admin-guide/cgroup-v2.rst`, "No Internal
/// Process Constraint"). If the container has created children, as systemd does, an exec process
/// joins the cgroup of its init process, as in runc.
fn clone_into_cgroup(job: &SpawnRequest, cgroups: &Cgroups) -> Result<(i32, bool), SpawnError> {
    let group = &job.config.linux.cgroups_path;
    let find = || SpawnError::at("cannot find the cgroup");
    let place = cgroups.clone_target(group).map_err(find())?;
    let created = match (clone_process(new_namespaces(job), place.as_ref()), &job.join) {
        (Err(error), Some(first)) if error.raw_os_error() == Some(libc::EBUSY) => {
            let place = sys::pid_of(first).and_then(|pid| cgroups.v2_dir_of(pid, group));
            clone_process(new_namespaces(job), Some(&place.map_err(find())?))
        }
        (created, _) => created,
    };
    created.map_err(SpawnError::at("clone"))
}

/// Clones this process. Returns the child's PID, or zero in the child, and whether it was created
/// in the cgroup.
fn clone_process(
    namespaces: CloneFlags,
    clone_target: Option<&OwnedFd>,
) -> io::Result<(i32, bool)> {
    const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;
    let flags = namespaces.bits() as u64;
    // SAFETY: all fields are numbers, for which zero means unset.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.flags = flags;
    args.exit_signal = libc::SIGCHLD as u64;
    if let Some(group) = clone_target {
        args.flags |= CLONE_INTO_CGROUP;
        args.cgroup = group.as_raw_fd() as u64;
    }
    let size = std::mem::size_of::<libc::clone_args>();
    // SAFETY: the structure is live and of the size given. Without CLONE_VM the child has its own
    // copy of all memory, and this process has only one thread.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size) };
    if pid >= 0 {
        return Ok((pid as i32, clone_target.is_some()));
    }
    let error = io::Error::last_os_error();
    // A seccomp filter on the daemon may not allow clone3.
    if error.raw_os_error() != Some(libc::ENOSYS) {
        return Err(error);
    }
    let flags = flags | libc::SIGCHLD as u64;
    // SAFETY: as above, and no pointers are passed.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
    if pid < 0 { Err(io::Error::last_os_error()) } else { Ok((pid as i32, false)) }
}

/// Returns the system's message without Rust's `(os error N)`, as Docker prints it.
#[must_use]
pub fn os_text(error: &io::Error) -> String {
    let text = error.to_string();
    let words = text.split(" (os error").next().unwrap_or_default();
    let mut characters = words.chars();
    characters.next().map_or_else(String::new, |first| {
        first.to_lowercase().collect::<String>() + characters.as_str()
    })
}
