//! Finds, kills and removes a container's cgroups on cgroup v1, hybrid and v2 hosts.
//!
//! Only the given path and the cgroups below it are ever touched.

mod block_io;
mod controllers;
mod create;
mod freezer;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use nix::unistd::{Pid, getsid};

pub use self::controllers::Controller;

/// The cgroup hierarchies of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroups {
    root: PathBuf,
    unified: bool,
}

impl Cgroups {
    /// Inspects `/sys/fs/cgroup`, and fails if no hierarchy is mounted there.
    pub fn detect() -> io::Result<Self> {
        let root = PathBuf::from(ROOT);
        let unified = statfs(&root)?.filesystem_type() == CGROUP2_SUPER_MAGIC;
        let cgroups = Self { root, unified };
        if !unified && cgroups.hierarchies()?.is_empty() {
            return Err(io::Error::other(format!("{ROOT}: no cgroup hierarchy is mounted")));
        }
        Ok(cgroups)
    }

    /// Returns `true` if the host uses only cgroup v2.
    #[must_use]
    pub fn is_unified(&self) -> bool {
        self.unified
    }

    /// Returns the mount point of the v2 hierarchy, if there is one.
    fn unified_mount(&self) -> PathBuf {
        if self.unified { self.root.clone() } else { self.root.join("unified") }
    }

    /// Returns the existing directories of the cgroup `path`, one per hierarchy.
    #[must_use]
    pub fn dirs(&self, path: &Path) -> Vec<PathBuf> {
        let below = path.strip_prefix("/").unwrap_or(path);
        if self.unified {
            let dir = self.root.join(below);
            return if dir.is_dir() { vec![dir] } else { Vec::new() };
        }
        let Ok(hierarchies) = fs::read_dir(&self.root) else { return Vec::new() };
        let mut dirs: Vec<PathBuf> = hierarchies
            .flatten()
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
            .map(|entry| entry.path().join(below))
            .filter(|dir| dir.is_dir())
            .collect();
        dirs.sort();
        dirs
    }

    /// Returns how many of the cgroup's processes were killed for running out of memory, or zero if
    /// the cgroup is gone.
    #[must_use]
    pub fn oom_kills(&self, path: &Path) -> u64 {
        let below = path.strip_prefix("/").unwrap_or(path);
        let file = if self.unified {
            self.root.join(below).join("memory.events")
        } else {
            self.root.join("memory").join(below).join("memory.oom_control")
        };
        fs::read_to_string(file).map_or(0, |text| parse_counter(&text, "oom_kill"))
    }

    /// Returns the processes of the cgroup and its descendants.
    #[must_use]
    pub fn processes(&self, path: &Path) -> Vec<i32> {
        let mut pids: Vec<i32> = Vec::new();
        for dir in self.dirs(path) {
            collect_processes(&dir, DEPTH_MAX, &mut pids);
        }
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// Returns `true` if the process is in the cgroup in every hierarchy that limits or freezes it.
    pub(crate) fn governs(&self, path: &Path, pid: i32) -> bool {
        let has_process = |dir: &PathBuf| {
            let mut pids = Vec::new();
            collect_processes(dir, DEPTH_MAX, &mut pids);
            pids.contains(&pid)
        };
        let matters = |dir: &&PathBuf| {
            let files = ["freezer.state", "memory.limit_in_bytes", "cpu.shares", "pids.max"];
            self.unified || files.iter().any(|file| dir.join(file).exists())
        };

        let dirs = self.dirs(path);
        !dirs.is_empty() && dirs.iter().filter(matters).all(has_process)
    }

    /// Signals every process of the cgroup that belongs to a session, including those started
    /// meanwhile. `session` is the PID of its leader, even if that has exited.
    pub(crate) fn signal_session(&self, path: &Path, session: i32, signal: Signal) {
        let session = Pid::from_raw(session);
        let mut reported: Vec<i32> = Vec::new();
        for _ in 0..SESSION_SCANS_MAX {
            let new = |pid: &i32| {
                !reported.contains(pid) && getsid(Some(Pid::from_raw(*pid))) == Ok(session)
            };
            let found: Vec<i32> = self.processes(path).into_iter().filter(new).collect();
            if found.is_empty() {
                return;
            }
            for pid in &found {
                // It may be gone already.
                let _ = kill(Pid::from_raw(*pid), signal);
            }
            reported.extend(found);
        }
    }

    /// Kills every process of the cgroup, and repeats until none is left or `limit` has passed. A
    /// missing cgroup counts as empty.
    pub fn kill(&self, path: &Path, limit: Duration) -> io::Result<()> {
        let deadline = Instant::now() + limit;
        loop {
            if self.unified {
                for dir in self.dirs(path) {
                    // Kernels before 5.14 lack this file, so the loop below does the work there.
                    let _ = fs::write(dir.join("cgroup.kill"), "1");
                }
            }
            let pids = self.processes(path);
            if pids.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!(
                    "{}: {} processes could not be killed",
                    path.display(),
                    pids.len()
                )));
            }
            for pid in pids {
                // It may be gone already.
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
            // On v1 a frozen process does not die.
            let _ = self.thaw(path);
            std::thread::sleep(POLL_PERIOD);
        }
    }

    /// Removes the cgroup in every hierarchy. The kernel may need a moment after the last process
    /// has exited.
    pub fn remove(&self, path: &Path, limit: Duration) -> io::Result<()> {
        let deadline = Instant::now() + limit;
        loop {
            let mut last = None;
            for dir in self.dirs(path) {
                if let Err(error) = remove_tree(&dir, DEPTH_MAX) {
                    last = Some(io::Error::other(format!("{}: {error}", dir.display())));
                }
            }
            match last {
                None => return Ok(()),
                Some(error) if Instant::now() >= deadline => return Err(error),
                Some(_) => std::thread::sleep(POLL_PERIOD),
            }
        }
    }

    /// Removes the cgroup in every hierarchy where it has neither processes nor children. Returns
    /// `true` if it is completely gone.
    pub fn remove_unused(&self, path: &Path) -> bool {
        let mut gone = true;
        for dir in self.dirs(path) {
            gone &= match fs::remove_dir(dir) {
                Ok(()) => true,
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
        }
        gone
    }

    /// Moves the calling process into `path` in the v2 hierarchy, if there is one, so that stopping
    /// the daemon's cgroup does not stop this process.
    pub fn join_unified(&self, path: &Path) -> io::Result<()> {
        let mount = self.unified_mount();
        if !mount.join("cgroup.procs").exists() {
            return Ok(());
        }
        let dir = mount.join(path.strip_prefix("/").unwrap_or(path));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("cgroup.procs"), "0")
    }
}

fn collect_processes(dir: &Path, depth: u32, pids: &mut Vec<i32>) {
    if let Ok(text) = fs::read_to_string(dir.join("cgroup.procs")) {
        pids.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|p| *p > 0));
    }
    for child in children(dir, depth) {
        collect_processes(&child, depth - 1, pids);
    }
}

fn remove_tree(dir: &Path, depth: u32) -> io::Result<()> {
    for child in children(dir, depth) {
        remove_tree(&child, depth - 1)?;
    }
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn children(dir: &Path, depth: u32) -> Vec<PathBuf> {
    if depth == 0 {
        return Vec::new();
    }
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// Finds the v2 cgroup in the contents of `/proc/PID/cgroup`.
fn parse_unified(text: &str) -> Option<&str> {
    text.lines().find_map(|line| line.strip_prefix("0::"))
}

/// Returns the number after `name` on its own line.
fn parse_counter(text: &str, name: &str) -> u64 {
    text.lines()
        .filter_map(|line| line.split_once(' '))
        .find(|(key, _)| *key == name)
        .and_then(|(_, value)| value.trim().parse().ok())
        .unwrap_or(0)
}

const ROOT: &str = "/sys/fs/cgroup";

/// How often a cgroup that is about to become empty is checked.
const POLL_PERIOD: Duration = Duration::from_millis(2);

/// Bounds the work for a process that forks faster than its children are signalled.
const SESSION_SCANS_MAX: u32 = 8;

/// Deeper cgroups are not visited. A container that can write to its cgroups could otherwise make
/// the walk arbitrarily long.
const DEPTH_MAX: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_found_by_their_whole_name() {
        let v1 = "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n";
        let v2 = "low 0\nhigh 0\nmax 41\noom 2\noom_kill 1\noom_group_kill 7\n";
        for (text, count) in [(v1, 3), (v2, 1), ("", 0), ("oom_kill x", 0)] {
            assert_eq!(parse_counter(text, "oom_kill"), count, "{text:?}");
        }
    }

    #[test]
    fn the_v2_cgroup_is_found() {
        assert_eq!(parse_unified("5:pids:/a\n0::/b/c\n"), Some("/b/c"));
        assert_eq!(parse_unified("5:pids:/a\n"), None);
    }

    #[test]
    fn only_unused_cgroups_are_removed() {
        let cgroups = Cgroups::detect().unwrap();
        let name = format!("/shoal-test-unused-{}", std::process::id());
        let top = Path::new(&name);
        let inner = PathBuf::from(format!("{name}/inner"));
        let base = if cgroups.unified { cgroups.root.clone() } else { cgroups.root.join("pids") };
        fs::create_dir_all(base.join(inner.strip_prefix("/").unwrap())).unwrap();
        assert!(!cgroups.remove_unused(top), "there is a group inside");
        assert!(cgroups.remove_unused(&inner) && cgroups.remove_unused(top));
        assert!(cgroups.dirs(top).is_empty());
        assert!(cgroups.remove_unused(top), "what is not there is not left");
    }

    #[test]
    fn processes_are_killed_and_the_group_is_removed() {
        let cgroups = Cgroups::detect().unwrap();
        let name = format!("/shoal-test-{}/deep/er", std::process::id());
        let path = Path::new(&name);
        let top = Path::new(name.split_at(name.find("/deep").unwrap()).0);
        let base = if cgroups.unified { cgroups.root.clone() } else { cgroups.root.join("pids") };
        let dir = base.join(path.strip_prefix("/").unwrap());
        fs::create_dir_all(&dir).unwrap();
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        fs::write(dir.join("cgroup.procs"), child.id().to_string()).unwrap();
        assert_eq!(cgroups.processes(top), vec![child.id() as i32]);

        // The parent is this test, so the child stays a zombie until it is waited for, and a
        // zombie still counts on v1.
        let waiter = std::thread::spawn(move || child.wait().unwrap());
        cgroups.kill(top, Duration::from_secs(10)).unwrap();
        assert!(!waiter.join().unwrap().success());
        cgroups.remove(top, Duration::from_secs(10)).unwrap();
        assert!(cgroups.dirs(top).is_empty());
        cgroups.kill(top, Duration::ZERO).unwrap();
        cgroups.remove(top, Duration::ZERO).unwrap();
    }
}
