//! Mounts `/sys/fs/cgroup` inside a container, on cgroup v1, hybrid and v2.
//!
//! A read-only mount is enforced on both versions, because a container that can write to its
//! cgroups can raise its own limits.

use std::io;

use nix::fcntl::{OFlag, openat};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::symlinkat;
use safefs::Root;
use safefs::mount::MountOptions;

use super::mount_point::MountPoint;
use super::rootfs::path_of;
use crate::cgroup::Cgroups;
use crate::oci::{Mount, NamespaceKind, OciConfig};

const NONE: Option<&str> = None;

pub(super) fn mount_all(
    root: &Root,
    wanted: &Mount,
    options: &MountOptions,
    config: &OciConfig,
) -> io::Result<()> {
    let at = &wanted.destination;
    let target = MountPoint::directory(root, wanted)?.fd;
    if Cgroups::detect()?.is_unified() {
        mount(Some("cgroup"), path_of(&target).as_str(), Some("cgroup2"), options.flags, NONE)?;
        return Ok(());
    }
    let table = safefs::mount::mount_table()?;
    let own = std::fs::read_to_string("/proc/self/cgroup")?;
    let flags = MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), path_of(&target).as_str(), Some("tmpfs"), flags, Some("mode=755"))?;

    // The file system is new and empty, so nothing below it has to be checked for symlinks.
    let top = root.open_at(at, OFlag::O_PATH)?;
    let open = |name: &str| openat(&top, name, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
    let read_only = options.flags & MsFlags::MS_RDONLY;
    for hierarchy in table.into_iter().filter(|it| it.kind == "cgroup").map(|it| it.point) {
        let Some(name) = hierarchy.file_name().and_then(|name| name.to_str()) else { continue };
        match mkdirat(&top, name, Mode::from_bits_truncate(0o755)) {
            Ok(()) | Err(nix::Error::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let target = open(name)?;
        if config.linux.creates(NamespaceKind::Cgroup) {
            let (source, data) = match name {
                "systemd" => ("systemd", "name=systemd".to_owned()),
                _ => ("cgroup", name.to_owned()),
            };
            let path = path_of(&target);
            mount(
                Some(source),
                path.as_str(),
                Some("cgroup"),
                flags | read_only,
                Some(data.as_str()),
            )?;
        } else {
            let group = hierarchy.join(own_cgroup(&own, name).trim_start_matches('/'));
            mount(Some(&group), path_of(&target).as_str(), NONE, MsFlags::MS_BIND, NONE)?;
            let again = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | flags | read_only;
            let target = open(name)?;
            mount(NONE, path_of(&target).as_str(), NONE, again, NONE)?;
        }
        for single in name.split(',').filter(|single| *single != name) {
            match symlinkat(name, &top, single) {
                Ok(()) | Err(nix::Error::EEXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    if !read_only.is_empty() {
        let again = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | flags | read_only;
        mount(NONE, path_of(&top).as_str(), NONE, again, NONE)?;
    }
    Ok(())
}

/// Finds this process's cgroup for a hierarchy in the contents of `/proc/self/cgroup`.
fn own_cgroup<'a>(table: &'a str, hierarchy: &str) -> &'a str {
    let fits = |names: &str| names.strip_prefix("name=").unwrap_or(names) == hierarchy;
    let mut lines = table.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    lines.find(|(names, _)| fits(names)).map_or("/", |(_, group)| group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_cgroup_of_each_v1_hierarchy_is_found() {
        let own = "5:cpu,cpuacct:/a/b\n1:name=systemd:/c\n0::/d\n";
        assert_eq!(own_cgroup(own, "cpu,cpuacct"), "/a/b");
        assert_eq!(own_cgroup(own, "systemd"), "/c");
        assert_eq!(own_cgroup(own, "pids"), "/");
    }
}
