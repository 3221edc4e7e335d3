//! Finds out which cgroup controllers this host lacks, and explains how to enable them.

use std::fs;
use std::io;
use std::path::Path;

use super::Cgroups;

/// A cgroup controller that resource limits need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controller {
    Cpu,
    Cpuset,
    Io,
    Memory,
    Pids,
}

impl Controller {
    pub const ALL: [Self; 5] = [Self::Cpu, Self::Cpuset, Self::Io, Self::Memory, Self::Pids];

    /// Returns its name in cgroup v2.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Cpuset => "cpuset",
            Self::Io => "io",
            Self::Memory => "memory",
            Self::Pids => "pids",
        }
    }

    /// Says what happens without it.
    #[must_use]
    pub fn warning(self) -> String {
        let limits = match self {
            Self::Cpu => "CPU limits",
            Self::Cpuset => "CPU sets",
            Self::Io => "block I/O limits",
            Self::Memory => "memory limits",
            Self::Pids => "process limits",
        };
        format!("the {} cgroup controller is unavailable, so {limits} are ignored", self.name())
    }

    /// Says how to enable it.
    #[must_use]
    pub fn fix(self) -> &'static str {
        match self {
            _ if safefs::is_in_user_namespace() => {
                "delegate it to the container that Shoal runs in, and keep processes out of that \
                 container's root cgroup"
            }
            Self::Memory => {
                "remove `cgroup_disable=memory` from the kernel command line, or on Raspberry Pi \
                 OS add `cgroup_enable=memory` to /boot/firmware/cmdline.txt, and reboot"
            }
            _ => "boot a kernel that has it, without the `cgroup_disable` option",
        }
    }
}

impl Cgroups {
    /// Returns the controllers that a new cgroup below `parent` can't have.
    pub fn missing_controllers(&self, parent: &Path) -> io::Result<Vec<Controller>> {
        let mut missing = Controller::ALL.to_vec();
        if !self.unified {
            let hierarchies = self.hierarchies()?;
            let names = hierarchies.iter().filter_map(|dir| dir.file_name()?.to_str());
            for name in names.flat_map(|names| names.split(',')) {
                let name = if name == "blkio" { "io" } else { name };
                missing.retain(|controller| controller.name() != name);
            }
            return Ok(missing);
        }

        let dir = self.root.join(parent.strip_prefix("/").unwrap_or(parent));
        for name in offered_by(&dir)?.split_whitespace() {
            missing.retain(|controller| controller.name() != name);
        }
        Ok(missing)
    }
}

/// Lists the controllers that a v2 cgroup can pass on to its children.
///
/// A cgroup with processes has none, unless it is the machine's root, which has no `cgroup.type`.
/// Enabling `cpu` or `pids` there would succeed, but its children would then accept no process.
pub(super) fn offered_by(dir: &Path) -> io::Result<String> {
    if dir.join("cgroup.type").exists() && !fs::read(dir.join("cgroup.procs"))?.is_empty() {
        return Ok(String::new());
    }
    fs::read_to_string(dir.join("cgroup.controllers"))
}
