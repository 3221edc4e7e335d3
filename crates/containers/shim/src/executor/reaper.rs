//! The first process of a container with `--init`.
//!
//! Owns: reaping what others leave behind, and passing signals on to the program.
//! Does not know: the program.
//! Invariant: ends with the program, and with its exit code. A signal reaches the program once. It
//! is a copy of the shim: nobody inside the container may look into its memory.

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork, getpid, setpgid, tcsetpgrp};

use super::channel::Channel;
use super::program::Program;
use super::{Failure, NOT_STARTED};
use crate::sys;

/// Returns only in the child, when the program could not be executed there.
pub(super) fn run(program: &Program, channel: &Channel) -> Failure {
    let all = SigSet::all();
    if let Err(error) = all.thread_block() {
        return Failure::at("block signals")(error);
    }
    // SAFETY: this process has one thread.
    match unsafe { fork() } {
        Err(error) => Failure::at("make the program's process")(error),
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
            // SAFETY: ends this copy without running destructors, which belong to the original.
            unsafe { libc::_exit(code) }
        }
    }
}

/// Gives the program a group of processes of its own, in front of the terminal if there is one.
/// What is typed there reaches that group and not us, who would pass it on a second time. tini does
/// so, too (`isolate_child`).
fn isolate() {
    let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
    // No terminal is no fault. Were signals not blocked, the kernel would stop
    // whoever asks from behind.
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
            // One that has ended at this moment is reaped next.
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
