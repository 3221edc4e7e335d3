//! Runs in the new child process, from the clone until the exec.
//!
//! After the root has changed, nothing may ask the C library for users, hosts, character sets or
//! translations, because that would load libraries from the image.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{sethostname, setsid};
use safefs::Root;

use super::channel::Channel;
use super::hooks::{self, Moment};
use super::{Failure, Job, privileges, program, reaper, root, sysctl, terminal};
use crate::oci::{Config, NamespaceKind};
use crate::sys;

/// Never returns: it either executes the command, or reports why it could not and exits.
pub(super) fn run(job: &Job, channel: Channel, join_groups: impl FnOnce() -> io::Result<()>) -> ! {
    let confined = let_go_of_all(job, &channel)
        .and_then(|()| join_groups().map_err(Failure::at("join the group")));
    let failure = match confined.and_then(|()| steps(job, &channel)) {
        Ok(program) if job.init => reaper::run(&program, &channel),
        Ok(program) => program.execute(),
        Err(failure) => failure,
    };
    channel.fail(&failure);
    // SAFETY: ends this copy without running destructors, which belong to the original.
    unsafe { libc::_exit(failure.code) }
}

/// An exec process is visible in the container from the start, while it is still a copy of the
/// shim. It must therefore hold no descriptor of the host, and `spawn` makes it non-dumpable.
fn let_go_of_all(job: &Job, channel: &Channel) -> Result<(), Failure> {
    let given = match &job.streams {
        Some(streams) => {
            streams.iter().zip(0..).try_for_each(|(fd, number)| sys::duplicate_onto(fd, number))
        }
        None => (0..3).try_for_each(sys::null_onto),
    };
    given.map_err(Failure::at("set the standard streams"))?;
    let keep: Vec<_> = job.join.iter().map(AsRawFd::as_raw_fd).chain([channel.number()]).collect();
    sys::close_all_but(&keep).map_err(Failure::at("close what the program may not have"))
}

fn steps(job: &Job, channel: &Channel) -> Result<program::Program, Failure> {
    let process = &job.config.process;
    setsid().map_err(Failure::at("make a session"))?;
    let score = process.oom_score_adj.unwrap_or_default().to_string();
    std::fs::write("/proc/self/oom_score_adj", score).map_err(Failure::at("set the OOM score"))?;
    privileges::set_label(process).map_err(Failure::at("set the security label"))?;
    match &job.join {
        Some(container) => {
            let all = CloneFlags::CLONE_NEWNS
                | CloneFlags::CLONE_NEWIPC
                | CloneFlags::CLONE_NEWUTS
                | CloneFlags::CLONE_NEWNET
                | CloneFlags::CLONE_NEWCGROUP;
            setns(container, all).map_err(Failure::at("join the container's namespaces"))?;
            if job.streams.is_none() {
                let root = Root::open("/".as_ref()).map_err(Failure::at("open the root"))?;
                terminal::take(&root, process, channel, false)?;
            }
        }
        None => {
            join_namespaces(&job.config)?;
            let root = root::build(&job.config)?;
            if Moment::CreateRuntime.has_any(&job.config) {
                let told = channel.say_built().and_then(|()| channel.wait_for_go());
                told.map_err(Failure::at("wait for the hooks"))?;
            }
            hooks::run(Moment::CreateContainer, &job.config, own_number())?;
            if job.streams.is_none() {
                terminal::take(&root, process, channel, true)?;
            }
            sysctl::set_all(&job.config)?;
            root::protect(&root, &job.config)?;
            root::change(&job.config)?;
        }
    }
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(
        process.user.umask.unwrap_or(0o022),
    ));
    privileges::restrict(process, &job.filter)?;
    let program = program::Program::find(process)?;
    if job.dies_with_parent {
        sys::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong)
            .and_then(|()| channel.check_peer())
            .map_err(Failure::at("follow the container's shim"))?;
    }
    privileges::restrict_last(process, &job.filter)?;
    if job.join.is_none() {
        hooks::run(Moment::StartContainer, &job.config, own_number())?;
    }
    Ok(program)
}

/// Returns this process's PID in its own namespace.
fn own_number() -> i32 {
    nix::unistd::getpid().as_raw()
}

/// Joins the existing namespaces, and creates the cgroup namespace.
fn join_namespaces(config: &Config) -> Result<(), Failure> {
    for (kind, flag) in [
        (NamespaceKind::Network, CloneFlags::CLONE_NEWNET),
        (NamespaceKind::Ipc, CloneFlags::CLONE_NEWIPC),
        (NamespaceKind::Uts, CloneFlags::CLONE_NEWUTS),
        (NamespaceKind::Cgroup, CloneFlags::CLONE_NEWCGROUP),
    ] {
        if let Some(path) = config.linux.namespace(kind).and_then(|space| space.path.as_ref()) {
            let joined =
                File::open(path).and_then(|file| setns(file, flag).map_err(io::Error::from));
            joined.map_err(Failure::at(format_args!("join {}", path.display())))?;
        }
    }
    if config.linux.makes(NamespaceKind::Network) {
        super::loopback::bring_up().map_err(Failure::at("bring up the loopback interface"))?;
    }
    if config.linux.makes(NamespaceKind::Cgroup) {
        unshare(CloneFlags::CLONE_NEWCGROUP).map_err(Failure::at("leave the host's groups"))?;
    }
    if !config.linux.makes(NamespaceKind::Mount) {
        return Err(Failure::new(super::NOT_STARTED, "a container needs mounts of its own"));
    }
    let own_names = config.linux.makes(NamespaceKind::Uts);
    if !(own_names || config.hostname.is_empty() && config.domainname.is_empty()) {
        let message = "a host name cannot be set without names of the container's own";
        return Err(Failure::new(super::NOT_STARTED, message));
    }
    if !config.hostname.is_empty() {
        sethostname(&config.hostname).map_err(Failure::at("set the host name"))?;
    }
    if !config.domainname.is_empty() {
        sys::set_domain_name(&config.domainname).map_err(Failure::at("set the domain name"))?;
    }
    Ok(())
}
