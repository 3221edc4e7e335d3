//! The start of a confined CLI process: it gives up its access before it reads any input.

use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use process_setup::log_line;

/// The program name that makes the binary confine itself to its working directory.
pub(super) const NAME: &str = "shoal-confined";
pub(super) const OPEN_FILES: &str = "proc/self/fd";
const NOBODY: u32 = 65_534;
/// The allocator reserves 1 GiB at its start, which counts against this.
const DATA_BYTES_MAX: u64 = 1_536 << 20;

/// Confines this process if the daemon has started it for that. No other thread may exist yet.
pub fn confine_if_child() {
    if std::env::args_os().next().is_some_and(|name| name == NAME)
        && let Err(error) = confine()
    {
        log_line!("shoal: cannot confine the command: {error}");
        std::process::exit(1);
    }
}

fn confine() -> io::Result<()> {
    // The daemon's protection from the OOM killer is inherited. Some hosts don't allow a change.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    setrlimit(Resource::RLIMIT_DATA, DATA_BYTES_MAX, DATA_BYTES_MAX)?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    unshare(CloneFlags::CLONE_NEWNET)?;

    if Path::new(OPEN_FILES).is_dir() {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        mount(Some("/proc/self/fd"), OPEN_FILES, none, MsFlags::MS_BIND, none)?;
    }
    std::os::unix::fs::chroot(".")?;
    std::env::set_current_dir(types::limits::CONFINED_DIR)?;

    setgroups(&[])?;
    setgid(Gid::from_raw(NOBODY))?;
    setuid(Uid::from_raw(NOBODY))?;
    prctl::set_no_new_privs()?;
    // webd runs as the same user, and must not be able to trace this process.
    prctl::set_dumpable(false)?;
    std::thread::Builder::new().spawn(exit_with_daemon).map(drop)
}

/// Waits until nobody reads the output. A parent-death signal would instead be tied to whichever of
/// the daemon's threads has started this process.
fn exit_with_daemon() {
    let stdout = io::stdout();
    let mut pipe = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    while poll(&mut pipe, PollTimeout::NONE) == Err(Errno::EINTR) {}
    std::process::exit(1);
}
