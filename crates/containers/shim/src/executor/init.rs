//! The init process of a container that runs with `--init`.
//!
//! It reaps orphaned processes, forwards each signal to the command once, and exits with the
//! command's exit code. It is a copy of the shim, so nothing in the container may read its memory.

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork, getpid, setpgid, tcsetpgrp};

use super::channel::SyncSocket;
use super::program::Program;
use super::{NOT_STARTED, SpawnError};
use crate::sys;

/// Returns only in the child, if the command could not be executed.
pub(super) fn run(program: &Program, channel: &SyncSocket) -> SpawnError {
    let all = SigSet::all();
    if let Err(error) = all.thread_block() {
        return SpawnError::at("cannot block signals")(error);
    }
    // SAFETY: this process has one thread.
    match unsafe { fork() } {
        Err(error) => SpawnError::at("cannot fork the container's process")(error),
        Ok(ForkResult::Child) => {
            isolate();
            let _ = SigSet::empty().thread_set_mask();
            program.execute()
        }
        Ok(ForkResult::Parent { child }) => {
            channel.close();
            let _ = sys::prctl(libc::PR_SET_DUMPABLE, 0);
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
