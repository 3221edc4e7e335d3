//! Starts the program of a container, in namespaces of its own or in those of one that runs.
//!
//! Owns: the order of the steps from an OCI configuration to the executed program.
//! Does not know: images, logs, records; what happens to the process afterwards.
//! Invariant: the program runs only in its group, behind its filter and with its capabilities; on
//! any failure nothing of it is left running. The calling process has one thread: the child is a
//! copy of it that runs ordinary code, and would find a lock taken that nobody releases.
//!
//! In order: the child is made, in the group where the kernel can; it moves into all other
//! groups; joins the namespaces that it was told; mounts, each target by a descriptor that cannot
//! lead out of the root; makes `/dev`, hides and protects paths, sets kernel parameters, all while
//! `/proc` is still the host's own; changes the root; gives up what it may not have; executes.

mod channel;
mod devices;
mod groups;
mod hooks;
mod inside;
mod loopback;
mod mounts;
mod privileges;
mod program;
mod reaper;
mod root;
mod sysctl;
mod terminal;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use self::channel::{Channel, News};
pub(crate) use self::hooks::{Moment, run as run_hooks};
pub(crate) use self::mounts::make as make_mount;
pub(crate) use self::root::path_of;
pub(crate) use self::terminal::resize;
use crate::cgroup::Cgroups;
use crate::oci::{Config, NamespaceKind};
use crate::sys;

/// A program to start.
#[derive(Debug)]
pub struct Job {
    /// With numbers for its user, and a home.
    pub config: Config,
    /// Compiled system call filter; empty: none.
    pub filter: Vec<libc::sock_filter>,
    /// The first process of the container that the program joins, as a pidfd. Only `process` and
    /// the group of the configuration count then.
    pub join: Option<OwnedFd>,
    /// Standard input, output and error; `None`: a terminal.
    pub streams: Option<[OwnedFd; 3]>,
    /// When this process ends, so does the program.
    pub dies_with_parent: bool,
    /// The first process is one of ours, with the program as its child.
    pub init: bool,
}

/// A program that has been executed.
#[derive(Debug)]
pub struct StartedProgram {
    pub pid: i32,
    /// Our end of its terminal.
    pub terminal: Option<OwnedFd>,
}

/// Why a program was not executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Docker's 126 or 127; 128 when it is not about the program.
    pub code: i32,
    pub no_space: bool,
    pub message: String,
}

impl Failure {
    fn new(code: i32, message: impl Into<String>) -> Self {
        Self { code, no_space: false, message: message.into() }
    }

    /// For `map_err`: names the step that failed.
    fn at<E: Into<io::Error>>(step: impl std::fmt::Display) -> impl FnOnce(E) -> Self {
        move |error| {
            let error: io::Error = error.into();
            let no_space = error.raw_os_error() == Some(libc::ENOSPC);
            Self { code: NOT_STARTED, no_space, message: format!("{step}: {}", os_text(&error)) }
        }
    }
}

/// Docker's code for a container that could not be started.
pub const NOT_STARTED: i32 = 128;

/// Returns once the program has been executed, or nothing of it is left. The group must be there.
pub fn spawn(job: &Job, cgroups: &Cgroups) -> Result<StartedProgram, Failure> {
    let group = &job.config.linux.cgroups_path;
    let (ours, theirs) = Channel::pair().map_err(Failure::at("make a channel"))?;
    // The child inherits it: else a container that it joins could look into it before it is the
    // program, and reach what this process has open (CVE-2016-9962). runc's `nsexec.c` does so too.
    sys::prctl(libc::PR_SET_DUMPABLE, 0).map_err(Failure::at("hide this process"))?;
    if job.join.is_none() {
        sysctl::check_all(&job.config)?;
    }
    join_pids(job)?;
    let (pid, placed) = make_in_group(job, cgroups)?;
    if pid == 0 {
        drop(ours);
        inside::run(job, theirs, || cgroups.join(group, placed))
    }
    drop(theirs);
    let ended = |failure| {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        let _ = waitpid(Pid::from_raw(pid), None);
        failure
    };
    let mut terminal = None;
    let more = hooks::limit_before_start(&job.config);
    loop {
        match ours.hear(more).map_err(Failure::at("wait for the program")).map_err(ended)? {
            News::Built => {
                run_hooks(Moment::CreateRuntime, &job.config, pid).map_err(ended)?;
                ours.let_go().map_err(Failure::at("let the program go")).map_err(ended)?;
            }
            News::Executed => {
                if job.join.is_none() {
                    run_hooks(Moment::PostStart, &job.config, pid).map_err(ended)?;
                }
                return Ok(StartedProgram { pid, terminal });
            }
            News::Terminal(master) => terminal = Some(master),
            News::Failed(failure) => return Err(ended(failure)),
        }
    }
}

/// Namespaces made together with the process. That of its groups comes later, as its root is the
/// group that the process is in.
fn new_namespaces(job: &Job) -> CloneFlags {
    if job.join.is_some() {
        return CloneFlags::empty();
    }
    let makes = |kind| job.config.linux.makes(kind);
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

/// A namespace of processes is joined by whoever makes the process.
fn join_pids(job: &Job) -> Result<(), Failure> {
    let step = "join the container's processes";
    if let Some(process) = &job.join {
        return setns(process, CloneFlags::CLONE_NEWPID).map_err(Failure::at(step));
    }
    let Some(path) = job.config.linux.namespace(NamespaceKind::Pid).and_then(|n| n.path.as_ref())
    else {
        return Ok(());
    };
    let joined = std::fs::File::open(path)
        .and_then(|file| setns(file, CloneFlags::CLONE_NEWPID).map_err(io::Error::from));
    joined.map_err(Failure::at(step))
}

/// Copies this process into the container's group.
///
/// On cgroup v2 a group that passes controllers on to groups below it takes no processes
/// (`Documentation/admin-guide/cgroup-v2.rst`, "No Internal Process Constraint"). A container that
/// has made some for itself, as systemd does, is joined where its first process is; as with runc.
fn make_in_group(job: &Job, cgroups: &Cgroups) -> Result<(i32, bool), Failure> {
    let group = &job.config.linux.cgroups_path;
    let find = || Failure::at("find the group");
    let place = cgroups.birthplace(group).map_err(find())?;
    let made = match (make_process(new_namespaces(job), place.as_ref()), &job.join) {
        (Err(error), Some(first)) if error.raw_os_error() == Some(libc::EBUSY) => {
            let place = sys::number_of(first).and_then(|pid| cgroups.place_of(pid, group));
            make_process(new_namespaces(job), Some(&place.map_err(find())?))
        }
        (made, _) => made,
    };
    made.map_err(Failure::at("clone"))
}

/// Copies this process: zero in the copy, its number here, and whether it was made in the group.
fn make_process(namespaces: CloneFlags, birthplace: Option<&OwnedFd>) -> io::Result<(i32, bool)> {
    const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;
    let flags = namespaces.bits() as u64;
    // SAFETY: all fields are numbers, for which zero means unset.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.flags = flags;
    args.exit_signal = libc::SIGCHLD as u64;
    if let Some(group) = birthplace {
        args.flags |= CLONE_INTO_CGROUP;
        args.cgroup = group.as_raw_fd() as u64;
    }
    let size = std::mem::size_of::<libc::clone_args>();
    // SAFETY: the structure is live and of the size given. Without CLONE_VM the child has its own
    // copy of all memory, and this process has only one thread.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size) };
    if pid >= 0 {
        return Ok((pid as i32, birthplace.is_some()));
    }
    let error = io::Error::last_os_error();
    // A filter around the daemon may not know the call.
    if error.raw_os_error() != Some(libc::ENOSYS) {
        return Err(error);
    }
    let flags = flags | libc::SIGCHLD as u64;
    // SAFETY: as above; no memory is given.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
    if pid < 0 { Err(io::Error::last_os_error()) } else { Ok((pid as i32, false)) }
}

/// The system's words without Rust's `(os error N)`, as docker prints them.
#[must_use]
pub fn os_text(error: &io::Error) -> String {
    let text = error.to_string();
    let words = text.split(" (os error").next().unwrap_or_default();
    let mut characters = words.chars();
    characters.next().map_or_else(String::new, |first| {
        first.to_lowercase().collect::<String>() + characters.as_str()
    })
}
