//! Probes what this host offers to containers. The probes block, and work without a daemon.

use std::io;
use std::path::Path;

pub use safefs::is_in_user_namespace;
use shim::cgroup::Cgroups;
pub use shim::cgroup::Controller;

pub use crate::selinux::{SelinuxState, selinux_state};
pub use crate::storage_mode::{StorageMode, probe_storage, storage_mode};

/// Returns the controllers whose limits this host ignores. Fails if no cgroups are mounted.
pub fn missing_controllers() -> io::Result<Vec<Controller>> {
    Cgroups::detect()?.missing_controllers(Path::new("/"))
}

/// Returns `true` if a time service has told the kernel that the clock is synchronized.
#[allow(unsafe_code)]
pub fn is_clock_synchronized() -> io::Result<bool> {
    // SAFETY: the struct only has integers, for which zero is valid.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid during the call, which changes nothing if `modes` is zero.
    if unsafe { libc::adjtimex(&raw mut state) } < 0 {
        return Err(io::Error::last_os_error());
    }
    // Without a time service, the kernel's error estimate stays at its limit of 16 seconds.
    Ok(state.maxerror < 16_000_000)
}

/// Logs what containers have to do without on this host.
pub(crate) fn log_warnings(storage: StorageMode) {
    if let Some(warning) = crate::AppArmorStatus::refresh().warning() {
        tracing::warn!("{warning}");
    }
    if let Some(warning) = storage.warning() {
        tracing::warn!("{warning}");
    }
    for controller in missing_controllers().unwrap_or_default() {
        tracing::warn!("{}: {}", controller.warning(), controller.fix());
    }
}
