//! Probes what this host offers to containers. The probes block, and work without a daemon.

use std::io;
use std::path::Path;

pub use safefs::is_in_user_namespace;
use shim::cgroup::Cgroups;
pub use shim::cgroup::Controller;

pub use crate::selinux::{SelinuxState, selinux_state};

/// Returns the controllers whose limits this host ignores. Fails if no cgroups are mounted.
pub fn missing_controllers() -> io::Result<Vec<Controller>> {
    Cgroups::detect()?.missing_controllers(Path::new("/"))
}
