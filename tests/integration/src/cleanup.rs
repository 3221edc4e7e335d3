//! Removes the processes, cgroups, mounts and namespaces of a host or a lab during a test.
//! The sweeper uses the same steps after an isolated test.
//!
//! They are found by the test's directory or namespace name, which appears in command lines and
//! mount paths. Nothing else is touched.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::command::tool;
use crate::wait::{SHORT, eventually};

/// Kills the processes and unmounts the mounts that belong to the directory. It continues after
/// errors.
pub(crate) fn remove_all_below(dir: &Path) {
    let mut cgroups = BTreeSet::new();
    let ended = eventually("the end of all processes", SHORT, || {
        let pids = processes_of(dir);
        for pid in &pids {
            cgroups.extend(cgroups_of(*pid));
            // It may have ended meanwhile.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        thaw(&cgroups);
        Ok(pids.is_empty())
    });
    if let Err(error) = ended {
        eprintln!("cleanup: {error:#}");
    }

    // A data directory may be on one of the mounts.
    let instances = instances(dir);
    for mount in mounts_below(dir) {
        // A shared mount can be listed twice, and the first call removes both.
        if let Err(error) = umount2(&mount, MntFlags::MNT_DETACH)
            && error != nix::Error::EINVAL
        {
            eprintln!("cleanup: cannot unmount {}: {error}", mount.display());
        }
    }

    cgroups.iter().for_each(|cgroup| remove_cgroup(cgroup));
    instances.iter().for_each(|id| remove_instance(id));
}

/// With cgroup v1, a frozen process can't be killed, and its shim is no longer there to thaw it.
pub(crate) fn thaw(cgroups: &BTreeSet<PathBuf>) {
    for state in cgroups.iter().map(|group| group.join("freezer.state")).filter(|at| at.exists()) {
        let _ = fs::write(state, "THAWED");
    }
}

/// Removes the cgroups and trace instances of a daemon whose processes have all exited.
pub(crate) fn remove_instance(id: &str) {
    // The stopped trace instance of a daemon that was killed while it copied a volume.
    let remove =
        "mount -t tracefs none $0 && find $0/instances/shoal-writes-$1-* -maxdepth 0 -delete";
    drop(tool("unshare", &["-m", "sh", "-c", remove, "/sys/kernel/tracing", id]));

    let pattern = format!("*/shoal/{id}*");
    // A cgroup that is still in use is left for its user to report.
    drop(tool("find", &["/sys/fs/cgroup", "-type", "d", "-path", &pattern, "-delete"]));
}

/// Returns the IDs of the daemons that keep their data below `dir`. Their cgroups carry them.
pub(crate) fn instances(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut pending = vec![(dir.to_path_buf(), 0)];

    while let Some((dir, depth)) = pending.pop() {
        let id = fs::read_to_string(dir.join("instance")).unwrap_or_default().trim().to_owned();
        if id.len() >= 6 && id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            found.push(id);
        } else if depth < DATA_DIR_DEPTH_MAX {
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            pending.extend(dirs.map(|entry| (entry.path(), depth + 1)));
        }
    }
    found
}

/// Detaches the loop devices whose file has this text in its path. A device that is still mounted
/// is freed when it is unmounted.
pub(crate) fn detach_loop_devices(text: &str) {
    let list = tool("losetup", &["-n", "-O", "NAME,BACK-FILE"]).unwrap_or_default();
    for line in list.lines().filter(|line| line.contains(text)) {
        drop(tool("losetup", &["-d", line.split(' ').next().unwrap_or_default()]));
    }
}

/// Processes whose command line names `folder`, and all that descend from them.
pub(crate) fn processes_of(dir: &Path) -> Vec<i32> {
    let needle = dir.to_string_lossy().into_owned();
    let mut parents = Vec::new();
    let mut found = BTreeSet::new();
    for pid in pids() {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        if pid != std::process::id() as i32 && String::from_utf8_lossy(&line).contains(&needle) {
            found.insert(pid);
        }
        parents.push((pid, parent_of(pid)));
    }
    let mut grown = true;
    while grown {
        let before = found.len();
        let children = parents.iter().filter(|(_, parent)| found.contains(parent));
        let children: Vec<i32> = children.map(|(pid, _)| *pid).collect();
        found.extend(children);
        grown = found.len() > before;
    }
    found.into_iter().collect()
}

pub(crate) fn pids() -> Vec<i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_string_lossy().parse().ok()).collect()
}

fn parent_of(pid: i32) -> i32 {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The name in parentheses may contain anything. The state and the parent follow it.
    let rest = text.rsplit(')').next().unwrap_or_default();
    rest.split_whitespace().nth(1).and_then(|word| word.parse().ok()).unwrap_or(0)
}

/// Directories of the cgroups of a process that are Shoal's.
pub(crate) fn cgroups_of(pid: i32) -> Vec<PathBuf> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let mut found = Vec::new();
    for line in text.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        if !path.contains("shoal") {
            continue;
        }
        let relative = path.trim_start_matches('/');
        let named = controllers.strip_prefix("name=").unwrap_or(controllers);
        for root in [named, "unified", ""] {
            found.push(Path::new("/sys/fs/cgroup").join(root).join(relative));
        }
    }
    found
}

/// Removes an empty cgroup and the empty ones above it that are Shoal's.
pub(crate) fn remove_cgroup(path: &Path) {
    let mut path = path.to_path_buf();
    while path.to_string_lossy().contains("shoal") && fs::remove_dir(&path).is_ok() {
        path.pop();
    }
}

/// Mount points below `folder`, the innermost first.
pub(crate) fn mounts_below(dir: &Path) -> Vec<PathBuf> {
    let text = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let points = text.lines().filter_map(|line| line.split(' ').nth(1)).map(PathBuf::from);
    let mut found: Vec<PathBuf> =
        points.filter(|point| point.starts_with(dir) && point != dir).collect();
    found.sort();
    found.reverse();
    found
}

pub(crate) fn remove_namespace(name: &str) {
    if let Err(error) = tool("ip", &["netns", "del", name]) {
        eprintln!("cleanup: {error:#}");
    }
}

/// The deepest data directories are those that the manual creates, such as `LAB/1/lib/shoal/new`.
const DATA_DIR_DEPTH_MAX: usize = 5;
