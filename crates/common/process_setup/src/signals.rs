//! The table of what each signal does to each long-lived process.
//!
//! By default, most signals end a process. Other programs send some of them with a harmless
//! intent: restic tests whether the owner of a lock is alive with SIGHUP, and administrators
//! reload dockerd with it.

#![allow(unsafe_code)]

use libc::{
    SIGABRT, SIGBUS, SIGCHLD, SIGCONT, SIGFPE, SIGILL, SIGINT, SIGKILL, SIGPIPE, SIGSEGV, SIGSTOP,
    SIGSYS, SIGTERM, SIGTRAP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH, c_int,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessKind {
    Daemon,
    Launcher,
    Shim,
    /// netd, webd, or a plugin call that outlives the daemon. None of them starts a program.
    Helper,
}

/// Sets the action of every signal. Call it when the process starts.
pub fn set_signal_actions(process: ProcessKind) {
    for signal in 1..=libc::SIGRTMAX() {
        let handler = match decide_action(process, signal) {
            Action::Keep => continue,
            Action::Default => libc::SIG_DFL,
            Action::Ignore => libc::SIG_IGN,
            Action::Discard => discard as extern "C" fn(c_int) as libc::sighandler_t,
        };
        // SAFETY: the only handler does nothing. `signal` makes interrupted calls restart, and
        // fails harmlessly for the numbers that the C library reserves.
        unsafe { libc::signal(signal, handler) };
    }
}

enum Action {
    Keep,
    Default,
    /// Programs inherit this action, so the shim resets it for each one that it starts.
    Ignore,
    /// Runs a handler that does nothing. Programs start with the default action.
    Discard,
}

fn decide_action(process: ProcessKind, signal: c_int) -> Action {
    use ProcessKind::{Daemon, Launcher, Shim};
    match (signal, process) {
        (SIGKILL | SIGSTOP, _) => Action::Keep,
        // These mean a crash. Rust's runtime handles two of them, to report a stack overflow.
        (SIGABRT | SIGBUS | SIGFPE | SIGILL | SIGSEGV | SIGSYS | SIGTRAP, _) => Action::Keep,
        // The kernel then reaps the shims. Their exit status adds nothing to their records.
        (SIGCHLD, Launcher) => Action::Ignore,
        // These end no process, and job control must work for a daemon in a terminal.
        (SIGCHLD | SIGCONT | SIGTSTP | SIGTTIN | SIGTTOU | SIGURG | SIGWINCH, _) => Action::Default,
        // A shim exits with its container. Stopping the daemon's service must not stop it.
        (SIGINT | SIGTERM, Shim) => Action::Ignore,
        // Once the daemon is ready, it handles both with an orderly stop.
        (SIGINT | SIGTERM, _) => Action::Default,
        // The standard library resets this one for the programs that it starts.
        (SIGPIPE, _) => Action::Ignore,
        // Once the daemon is ready, SIGQUIT stops it too.
        (_, Daemon) => Action::Discard,
        (_, _) => Action::Ignore,
    }
}

extern "C" fn discard(_: c_int) {}
