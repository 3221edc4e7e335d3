//! Kills a container of another runtime when its shim dies.
//!
//! Without a shim, nothing would stop the container when its lease expires. The built-in executor
//! asks the kernel for this, which only the process itself can do.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{ForkResult, fork};

use crate::cgroup::Cgroups;
use crate::launch::LaunchRecord;
use crate::sys;

/// Forks a process that exits with the container's process `pid`.
pub(super) fn start(pid: i32, launch: &LaunchRecord, cgroups: &Cgroups) -> io::Result<()> {
    let shim = sys::pidfd_open(std::process::id() as i32)?;
    let container = sys::pidfd_open(pid)?;

    // SAFETY: the shim has one thread.
    if let ForkResult::Child = unsafe { fork() }? {
        // The daemon must see the shim's lock and sockets close when the shim dies.
        let _ = sys::close_all_but(&[shim.as_raw_fd(), container.as_raw_fd()]);
        let _ = sys::set_name(c"shoal-watchdog");
        if let Some(group) = launch.shims_group() {
            let _ = cgroups.join_unified(&group);
        }

        kill_after_either(&shim, &container);
        // SAFETY: exits the child without running destructors, which belong to the parent.
        unsafe { libc::_exit(0) }
    }
    Ok(())
}

fn kill_after_either(shim: &OwnedFd, container: &OwnedFd) {
    let mut exits = [shim, container].map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN));
    while poll(&mut exits, PollTimeout::NONE) == Err(nix::Error::EINTR) {}

    let no_info = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: the kernel reads no memory if the signal's information is null.
    unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, container.as_raw_fd(), libc::SIGKILL, no_info, 0)
    };
}
