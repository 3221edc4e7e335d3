//! Removes what a test leaves behind: processes, cgroups, mounts and namespaces.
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
use crate::wait::{SHORT, wait_until};

/// Kills the processes and unmounts the mounts that belong to the directory. It continues after
/// errors.
pub(crate) fn remove_all_below(dir: &Path) {
    let mut cgroups = BTreeSet::new();
    let ended = wait_until("the end of all processes", SHORT, || {
        let pids = processes_of(dir);
        for pid in &pids {
            cgroups.extend(cgroups_of(*pid));
            // It may have ended meanwhile.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        // With cgroup v1, a frozen process can't be killed, and its shim is no longer there to thaw
        // it.
        for state in
            cgroups.iter().map(|group| group.join("freezer.state")).filter(|at| at.exists())
        {
            let _ = fs::write(state, "THAWED");
        }
        Ok(pids.is_empty())
    });
    if let Err(error) = ended {
        eprintln!("cleanup: {error:#}");
    }
    for mount in mounts_below(dir) {
        // A shared mount can be listed twice, and the first call removes both.
        if let Err(error) = umount2(&mount, MntFlags::MNT_DETACH)
            && error != nix::Error::EINVAL
        {
            eprintln!("cleanup: cannot unmount {}: {error}", mount.display());
        }
    }
    for cgroup in cgroups {
        remove_cgroup(&cgroup);
    }
    for id in instances(dir) {
        // The stopped trace instance of a daemon that was killed while it copied a volume.
        let remove = "mount -t tracefs none $0 && rmdir $0/instances/shoal-writes-$1-*";
        drop(tool("unshare", &["-m", "sh", "-c", remove, "/sys/kernel/tracing", &id]));
        let pattern = format!("*/shoal/{id}*");
        let find = ["/sys/fs/cgroup", "-depth", "-type", "d", "-path", &pattern];
        // A cgroup that is still in use is left for its user to report.
        drop(tool("find", &[&find[..], &["-exec", "rmdir", "{}", ";"]].concat()));
    }
}

/// Ids of the daemons that kept their data below `folder`: their cgroups carry them.
fn instances(dir: &Path) -> Vec<String> {
    let hosts = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    hosts
        .chain([dir.to_path_buf()])
        .filter_map(|host| fs::read_to_string(host.join("data/instance")).ok())
        .map(|id| id.trim().to_owned())
        .filter(|id| id.len() >= 6 && id.bytes().all(|byte| byte.is_ascii_alphanumeric()))
        .collect()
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

fn pids() -> Vec<i32> {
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
fn remove_cgroup(path: &Path) {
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
