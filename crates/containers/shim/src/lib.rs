//! The shim: a small process for each container, which keeps it running while the daemon restarts.
//!
//! A shim starts its container, records its output and exit status, and removes its cgroup. It
//! knows nothing about images, the cluster or other containers, and does not use tokio.
//!
//! A shim must have exactly one thread. It creates the container with a raw clone, and the child
//! then runs ordinary code, which could deadlock on a lock that another thread held.
//! [`run_if_shim`] must therefore be the first call in `main`.
//!
//! The daemon's [`launcher`] starts it like `shoal shim DIR`, with three descriptors:
//!
//! - 0 is the control connection (see [`proto`]).
//! - 1 is a lock file. The daemon locks it, and the kernel releases the lock when the shim exits.
//! - 2 is a file for error messages.
//!
//! A restarted daemon reconnects through the shim's socket, or reads its exit record if it is gone.

// These macros panic if the write fails. Use `process_setup::log_line!`.
#![deny(clippy::print_stderr, clippy::print_stdout)]
#![allow(unsafe_code)]

pub mod cgroup;
pub mod executor;
pub mod files;
mod hard_links;
mod inner_directories;
pub mod launch;
pub mod launcher;
pub mod log_losses;
pub mod logfile;
pub mod oci;
pub mod open_files;
pub mod output;
pub mod preflight;
pub mod process;
pub mod proto;
mod secret_env;
pub mod secrets;
pub mod userns;
pub mod view;

mod device;
mod external;
mod quota;
mod rootfs;
mod start;
mod supervise;
mod sys;
mod volumes;
mod watchdog;

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use process_setup::{ProcessKind, log_line, set_signal_actions};

/// Holds the time until which the container may run unless the daemon extends its lease, in
/// milliseconds of `CLOCK_BOOTTIME`.
pub const LEASE_VARIABLE: &str = "SHOAL_LEASE";

/// Holds the initial deadline of [`proto::Request::KillAt`].
pub const KILL_AT_VARIABLE: &str = "SHOAL_KILL_AT";
/// Holds the initial time at which the container is paused.
pub const PAUSE_AT_VARIABLE: &str = "SHOAL_PAUSE_AT";

/// Holds the number of clients that attach right after the start and must not miss any output.
pub const READERS_VARIABLE: &str = "SHOAL_READERS";

/// First argument that makes the binary a shim.
pub const SUBCOMMAND: &str = "shim";

/// The cgroup of all shims of one daemon, next to those of its containers. No container may have
/// this name.
pub const SHIMS_CGROUP: &str = "shims";

/// Runs as a shim or as their launcher, and never returns, if the first argument says so. Call this
/// first in `main`.
pub fn run_if_shim() {
    let mut args = std::env::args_os().skip(1);
    match args.next() {
        Some(first) if first == SUBCOMMAND => main(args.collect()),
        Some(first) if first == launcher::SUBCOMMAND => launcher::main(),
        _ => {}
    }
}

/// Runs the shim for the directory in `args[0]`, and exits the process.
pub fn main(args: Vec<OsString>) -> ! {
    set_signal_actions(ProcessKind::Shim);
    let [dir] = args.as_slice() else {
        log_line!("shoal shim: expected exactly one argument, the container's directory");
        std::process::exit(EXIT_USAGE);
    };
    if let Err(error) = sys::check_single_threaded() {
        log_line!("shoal shim: {error}");
        std::process::exit(EXIT_USAGE);
    }
    let code = match InheritedFiles::take() {
        Ok(inherited) => supervise::run(PathBuf::from(dir), inherited),
        Err(error) => {
            log_line!("shoal shim: inherited descriptors: {error}");
            EXIT_USAGE
        }
    };
    std::process::exit(code);
}

/// The descriptors that the daemon handed over.
struct InheritedFiles {
    /// Connection to the daemon that started this shim.
    control: OwnedFd,
    /// Locked file; kept open, and out of the container, for as long as the shim lives.
    _lock: OwnedFd,
}

impl InheritedFiles {
    /// Moves descriptors 0 and 1 out of the way of the standard streams.
    fn take() -> std::io::Result<Self> {
        let control = sys::duplicate_high(0)?;
        let lock = sys::duplicate_high(1)?;
        sys::null_onto(0)?;
        sys::null_onto(1)?;
        Ok(Self { control, _lock: lock })
    }
}

/// Docker's exit code for a usage error.
const EXIT_USAGE: i32 = 125;
