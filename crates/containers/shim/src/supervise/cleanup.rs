//! Removes what is left of a container after its main process has exited.

use std::io;
use std::path::Path;
use std::time::Duration;

use nix::sys::wait::{WaitPidFlag, waitpid};

use crate::cgroup::Cgroups;

/// How long to wait for the container's last processes and its cgroups to disappear.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Kills the container's remaining processes, and removes its cgroups.
pub(super) fn remove_cgroups(cgroups: &Cgroups, group: &Path) -> io::Result<()> {
    // The processes have usually ended with their PID namespace, and `run --rm` is waiting.
    if cgroups.remove_unused(group) {
        return Ok(());
    }

    cgroups.kill(group, CLEANUP_TIMEOUT)?;
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status.pid().is_some()) {}
    cgroups.remove(group, CLEANUP_TIMEOUT)
}
