//! The init process of a container that runs with `--init`.
//!
//! It reaps orphaned processes, forwards each signal to the command once, and exits with the
//! command's exit code. Containers use `/proc/1` to reach their log and their environment, so the
//! process executes the small program in `init/`, which holds nothing of the shim. If the host
//! forbids that, it does the same work as a copy of the shim, and `/proc/1` stays closed.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, FcntlArg, FdFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, execveat, fork, getpid, setpgid, tcsetpgrp};

use super::channel::SyncSocket;
use super::program::Program;
use super::{NOT_STARTED, SpawnError};
use crate::sys;

pub(crate) const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/init"));
/// The descriptor on which the program expects its socket to the command.
const COMMAND_SOCKET: i32 = 3;

/// The init program, ready to be executed.
pub(super) struct InitProgram {
    file: File,
    init_end: UnixStream,
    command_end: UnixStream,
}

impl InitProgram {
    /// Call this before the container's system call filter is in force.
    pub(super) fn prepare() -> io::Result<Self> {
        // The sockets come first, so that the file can't get the number that one of them needs.
        let (init_end, command_end) = UnixStream::pair()?;
        let mut file = File::from(memfd_create(c"shoal-init", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(PROGRAM)?;
        Ok(Self { file, init_end, command_end })
    }

    /// Returns only if the program can't be executed, and then lets the command start.
    fn execute(self, program: &Program, command: Pid) {
        // Plain `read` and `write` pass even a filter that denies all socket calls.
        if nix::unistd::write(&self.command_end, &command.as_raw().to_ne_bytes()).is_err() {
            return;
        }
        drop(self.command_end);
        let is_moved = self.init_end.as_raw_fd() != COMMAND_SOCKET;
        let passed = match is_moved {
            true => sys::duplicate_onto(&self.init_end.into(), COMMAND_SOCKET).map(|()| None),
            false => fcntl(&self.init_end, FcntlArg::F_SETFD(FdFlag::empty()))
                .map(|_| Some(self.init_end))
                .map_err(io::Error::from),
        };
        if passed.is_ok() {
            let flags = AtFlags::AT_EMPTY_PATH;
            let _ = execveat(&self.file, c"", &[c"shoal-init"], program.env(), flags);
            if is_moved {
                let _ = nix::unistd::close(COMMAND_SOCKET);
            }
        }
    }

    /// Waits until `/proc/1` is open, because the command may use it at once.
    fn wait_in_command(self) {
        drop(self.init_end);
        let _ = nix::unistd::read(&self.command_end, &mut [0]);
    }
}

/// Returns only in the child, if the command could not be executed.
pub(super) fn run(
    program: &Program,
    channel: &SyncSocket,
    init: Option<InitProgram>,
) -> SpawnError {
    let all = SigSet::all();
    if let Err(error) = all.thread_block() {
        return SpawnError::at("cannot block signals")(error);
    }
    // SAFETY: this process has one thread.
    match unsafe { fork() } {
        Err(error) => SpawnError::at("cannot fork the container's process")(error),
        Ok(ForkResult::Child) => {
            if let Some(init) = init {
                init.wait_in_command();
            }
            isolate();
            let _ = SigSet::empty().thread_set_mask();
            program.execute()
        }
        Ok(ForkResult::Parent { child }) => {
            channel.close();
            let _ = sys::prctl(libc::PR_SET_DUMPABLE, 0);
            if let Some(init) = init {
                init.execute(program, child);
            }
            let _ = sys::set_name(c"shoal-init");
            let code = serve(child, &all);
            // SAFETY: exits the child without running destructors, which belong to the parent.
            unsafe { libc::_exit(code) }
        }
    }
}

/// Puts the command in its own process group, in the foreground if there is a terminal. Signals
/// from the terminal then reach only that group, and are not forwarded a second time. tini does the
/// same (`isolate_child`).
fn isolate() {
    let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
    // Having no terminal is fine. Signals are blocked, or the kernel would stop a background
    // process that makes this call.
    let _ = tcsetpgrp(std::io::stdin(), getpid());
}

fn serve(program: Pid, signals: &SigSet) -> i32 {
    loop {
        match signals.wait() {
            Ok(Signal::SIGCHLD) => {
                if let Some(code) = reap(program) {
                    return code;
                }
            }
            // If the child has just exited, it is reaped next.
            Ok(signal) => drop(nix::sys::signal::kill(program, signal)),
            Err(Errno::EINTR | Errno::EINVAL) => {}
            Err(_) => return NOT_STARTED,
        }
    }
}

fn reap(program: Pid) -> Option<i32> {
    loop {
        let (pid, code) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) => (pid, code),
            Ok(WaitStatus::Signaled(pid, signal, _)) => (pid, 128 + signal as i32),
            Err(Errno::EINTR) => continue,
            Ok(WaitStatus::StillAlive) | Err(_) => return None,
            Ok(_) => continue,
        };
        if pid == program {
            return Some(code);
        }
    }
}
