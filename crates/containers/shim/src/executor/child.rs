//! Runs in the new child process, from the clone until the exec.
//!
//! After the root has changed, nothing may ask the C library for users, hosts, character sets or
//! translations, because that would load libraries from the image.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{sethostname, setsid};
use safefs::Root;

use super::channel::SyncSocket;
use super::hooks::{self, HookStage};
use super::streams::{self, NullStreams};
use super::{SpawnError, SpawnRequest, init, privileges, program, rootfs, sysctl, terminal};
use crate::oci::{Namespace, NamespaceKind, OciConfig};
use crate::sys;
use crate::userns::MappedRoot;

/// Never returns: it either executes the command, or reports why it could not and exits.
pub(super) fn run(
    job: &SpawnRequest,
    channel: SyncSocket,
    join_groups: impl FnOnce() -> io::Result<()>,
) -> ! {
    let confined = close_host_fds(job, &channel).and_then(|nulls| {
        join_groups().map_err(SpawnError::at("cannot join the cgroup"))?;
        Ok(nulls)
    });
    let init = job.init.then(init::InitProgram::prepare).and_then(Result::ok);
    let failure = match confined.and_then(|nulls| steps(job, &channel, &nulls)) {
        Ok(program) if job.init => init::run(&program, &channel, init),
        Ok(program) => program.execute(),
        Err(failure) => failure,
    };
    channel.send_failure(&failure);
    // SAFETY: exits the child without running destructors, which belong to the parent.
    unsafe { libc::_exit(failure.code) }
}

/// An exec process is visible in the container from the start, while it is still a copy of the
/// shim. It must therefore hold no descriptor of the host, and `spawn` makes it non-dumpable.
fn close_host_fds(job: &SpawnRequest, channel: &SyncSocket) -> Result<NullStreams, SpawnError> {
    let nulls = streams::install(job.streams.as_ref())
        .map_err(SpawnError::at("cannot set the standard streams"))?;

    let keep: Vec<_> = job.join.iter().map(AsRawFd::as_raw_fd).chain([channel.raw_fd()]).collect();
    sys::close_all_but(&keep).map_err(SpawnError::at("cannot close inherited file descriptors"))?;
    Ok(nulls)
}

fn steps(
    job: &SpawnRequest,
    channel: &SyncSocket,
    nulls: &NullStreams,
) -> Result<program::Program, SpawnError> {
    let process = &job.config.process;
    setsid().map_err(SpawnError::at("cannot create a session"))?;

    // This reads the host's `/proc`, which is out of reach later.
    let is_in_user_namespace = safefs::is_in_user_namespace();
    let score = process.oom_score_adj.unwrap_or_default().to_string();
    std::fs::write("/proc/self/oom_score_adj", score)
        .or_else(|error| match error.kind() {
            // Only the machine's root can lower the score.
            io::ErrorKind::PermissionDenied if is_in_user_namespace => Ok(()),
            _ => Err(error),
        })
        .map_err(SpawnError::at("cannot set the OOM score"))?;
    privileges::set_label(process).map_err(SpawnError::at("cannot set the security label"))?;
    let user_namespace = prepare_user_namespace(job)?;
    match &job.join {
        Some(container) => {
            let all = CloneFlags::CLONE_NEWNS
                | CloneFlags::CLONE_NEWIPC
                | CloneFlags::CLONE_NEWUTS
                | CloneFlags::CLONE_NEWNET
                | CloneFlags::CLONE_NEWCGROUP;
            setns(container, all)
                .map_err(SpawnError::at("cannot join the container's namespaces"))?;
            if job.streams.is_none() {
                let root = Root::open("/".as_ref())
                    .map_err(SpawnError::at("cannot open the root directory"))?;
                terminal::allocate(&root, &job.config, channel, false)?;
            }
        }
        None => {
            join_namespaces(&job.config)?;
            let root = rootfs::build(&job.config)?;
            if HookStage::CreateRuntime.has_any(&job.config) {
                let reported = channel.send_root_ready().and_then(|()| channel.wait_for_go());
                reported.map_err(SpawnError::at("cannot wait for the hooks"))?;
            }
            hooks::run(HookStage::CreateContainer, &job.config, own_pid())?;
            if job.streams.is_none() {
                terminal::allocate(&root, &job.config, channel, true)?;
            }
            sysctl::set_all(&job.config)?;
            rootfs::protect(&root, &job.config)?;
            rootfs::pivot(&job.config)?;
        }
    }
    nulls.reopen().map_err(SpawnError::at("cannot reopen /dev/null in the container"))?;

    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(
        process.user.umask.unwrap_or(0o022),
    ));
    privileges::restrict(process, &job.filter, user_namespace)?;
    let program = program::Program::find(process)?;
    if job.dies_with_parent {
        sys::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong)
            .and_then(|()| channel.check_peer())
            .map_err(SpawnError::at("cannot tie the process to the container's shim"))?;
    }
    privileges::restrict_last(process, &job.filter)?;
    if job.join.is_none() {
        hooks::run(HookStage::StartContainer, &job.config, own_pid())?;
    }
    Ok(program)
}

/// Returns a descriptor through which the process can enter the container's user namespace. Until
/// then, the files that it creates belong to the container's root.
fn prepare_user_namespace(job: &SpawnRequest) -> Result<Option<OwnedFd>, SpawnError> {
    let linux = &job.config.linux;
    let (first_id, path) = match (linux.first_id(), linux.namespace(NamespaceKind::User)) {
        (None, None) => return Ok(None),
        (Some(first_id), Some(Namespace { path: Some(path), .. })) => (first_id, path),
        _ => {
            let message = "a user namespace needs a path and its ID mappings";
            return Err(SpawnError::new(super::NOT_STARTED, message));
        }
    };

    let prepared = || -> io::Result<OwnedFd> {
        let namespace = match &job.join {
            Some(container) => container.try_clone()?,
            None => File::open(path)?.into(),
        };
        // This process never returns to its old IDs.
        std::mem::forget(MappedRoot::assume(first_id)?);
        Ok(namespace)
    };
    prepared().map(Some).map_err(SpawnError::at("cannot open the user namespace"))
}

/// Returns this process's PID in its own namespace.
fn own_pid() -> i32 {
    nix::unistd::getpid().as_raw()
}

/// Joins the existing namespaces, and creates the cgroup namespace.
fn join_namespaces(config: &OciConfig) -> Result<(), SpawnError> {
    for (kind, flag) in [
        (NamespaceKind::Network, CloneFlags::CLONE_NEWNET),
        (NamespaceKind::Ipc, CloneFlags::CLONE_NEWIPC),
        (NamespaceKind::Uts, CloneFlags::CLONE_NEWUTS),
        (NamespaceKind::Cgroup, CloneFlags::CLONE_NEWCGROUP),
    ] {
        if let Some(path) = config.linux.namespace(kind).and_then(|space| space.path.as_ref()) {
            let joined =
                File::open(path).and_then(|file| setns(file, flag).map_err(io::Error::from));
            joined.map_err(SpawnError::at(format_args!("cannot join {}", path.display())))?;
        }
    }
    if config.linux.creates(NamespaceKind::Network) {
        super::loopback::bring_up()
            .map_err(SpawnError::at("cannot bring up the loopback interface"))?;
    }
    if config.linux.creates(NamespaceKind::Cgroup) {
        unshare(CloneFlags::CLONE_NEWCGROUP)
            .map_err(SpawnError::at("cannot create the cgroup namespace"))?;
    }
    if !config.linux.creates(NamespaceKind::Mount) {
        return Err(SpawnError::new(
            super::NOT_STARTED,
            "a container needs its own mount namespace",
        ));
    }
    let own_names = config.linux.creates(NamespaceKind::Uts);
    if !(own_names || config.hostname.is_empty() && config.domainname.is_empty()) {
        let message = "a hostname cannot be set without a private UTS namespace";
        return Err(SpawnError::new(super::NOT_STARTED, message));
    }
    if !config.hostname.is_empty() {
        sethostname(&config.hostname).map_err(SpawnError::at("cannot set the host name"))?;
    }
    if !config.domainname.is_empty() {
        sys::set_domain_name(&config.domainname)
            .map_err(SpawnError::at("cannot set the domain name"))?;
    }
    Ok(())
}
