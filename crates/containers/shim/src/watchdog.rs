//! A process that kills a container when its shim can't, so that no task outlives its lease.
//!
//! A shim writes logs, so a disk that hangs can block it past the deadline. It may also die: the
//! built-in executor has the kernel kill the container then, but other runtimes don't.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::unistd::{ForkResult, fork};

use crate::cgroup::Cgroups;
use crate::launch::LaunchRecord;
use crate::sys;

/// Kills a container at a deadline that the shim keeps moving.
#[derive(Default)]
pub(crate) struct LeaseWatchdog {
    /// Shared with the process, which starts with the first deadline.
    timer: Option<TimerFd>,
    /// Milliseconds of `CLOCK_BOOTTIME`.
    deadline: Option<u64>,
}

impl LeaseWatchdog {
    pub(crate) fn set(
        &mut self,
        deadline: Option<u64>,
        pid: i32,
        launch: &LaunchRecord,
        cgroups: &Cgroups,
    ) -> io::Result<()> {
        if std::mem::replace(&mut self.deadline, deadline) == deadline {
            return Ok(());
        }

        let timer = match &mut self.timer {
            Some(timer) => timer,
            empty => {
                // A health check leaves the shim set to create its children inside the container.
                setns(File::open("/proc/self/ns/pid")?, CloneFlags::CLONE_NEWPID)?;
                let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
                start(pid, Some(timer.as_fd()), launch, cgroups)?;
                empty.insert(timer)
            }
        };

        let Some(deadline) = deadline else { return Ok(timer.unset()?) };
        let at = Expiration::OneShot(Duration::from_millis(deadline).into());
        Ok(timer.set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?)
    }
}

/// Forks a process that kills the container's process `pid` once the shim has died or `timer` has
/// expired. It exits with the container.
pub(crate) fn start(
    pid: i32,
    timer: Option<BorrowedFd<'_>>,
    launch: &LaunchRecord,
    cgroups: &Cgroups,
) -> io::Result<()> {
    let shim = sys::pidfd_open(std::process::id() as i32)?;
    let container = sys::pidfd_open(pid)?;
    let events: Vec<BorrowedFd<'_>> =
        [shim.as_fd(), container.as_fd()].into_iter().chain(timer).collect();

    // SAFETY: the shim has one thread.
    if let ForkResult::Child = unsafe { fork() }? {
        // The daemon must see the shim's lock and sockets close when the shim dies.
        let kept: Vec<RawFd> = events.iter().map(AsRawFd::as_raw_fd).collect();
        let _ = sys::close_all_but(&kept);
        let _ = sys::set_name(c"shoal-watchdog");
        if let Some(group) = launch.shims_group() {
            let _ = cgroups.join_unified(&group);
        }

        kill_after_any(&events, &container);
        // SAFETY: exits the child without running destructors, which belong to the parent.
        unsafe { libc::_exit(0) }
    }
    Ok(())
}

fn kill_after_any(events: &[BorrowedFd<'_>], container: &OwnedFd) {
    let mut polled: Vec<PollFd<'_>> =
        events.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)).collect();
    while poll(&mut polled, PollTimeout::NONE) == Err(nix::Error::EINTR) {}

    let no_info = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: the kernel reads no memory if the signal's information is null.
    unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, container.as_raw_fd(), libc::SIGKILL, no_info, 0)
    };
}
