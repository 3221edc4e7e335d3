//! Identifies a process by its boot ID, PID and start time.
//!
//! PIDs are reused, so a process counts as alive only if all three match.

use std::fs;
use std::io;

use serde::{Deserialize, Serialize};

/// Tells a process apart from a later one with the same PID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    pub boot_id: String,
    pub pid: u32,
    /// Clock ticks since boot, field 22 of `/proc/PID/stat`.
    pub start_ticks: u64,
}

impl ProcessIdentity {
    /// Reads the identity of a running process.
    pub fn observe(pid: u32) -> io::Result<Self> {
        Ok(Self { boot_id: boot_id()?, pid, start_ticks: start_ticks(pid)? })
    }

    /// Returns `true` if this very process still exists and is not a zombie.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        boot_id().is_ok_and(|id| id == self.boot_id)
            && start_ticks(self.pid).is_ok_and(|ticks| ticks == self.start_ticks)
    }
}

/// Returns the kernel's ID for the current boot.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Returns the PID of a process's parent. For a container's first process, that is its shim.
pub(crate) fn parent_of(pid: u32) -> io::Result<u32> {
    // The kernel escapes line breaks in the process's name, but not invalid UTF-8.
    let status = fs::read(format!("/proc/{pid}/status"))?;
    let status = String::from_utf8_lossy(&status);
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    parent.ok_or_else(|| io::Error::other("cannot find the container's shim"))
}

/// Returns a process's start time in clock ticks since boot. Fails if it is gone or a zombie.
fn start_ticks(pid: u32) -> io::Result<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    parse_start_ticks(&stat)
        .ok_or_else(|| io::Error::other(format!("/proc/{pid}/stat: not a running process")))
}

/// The name in parentheses may itself contain spaces and parentheses.
fn parse_start_ticks(stat: &str) -> Option<u64> {
    let fields: Vec<&str> = stat.get(stat.rfind(')')? + 1..)?.split_whitespace().collect();
    let state = *fields.first()?;
    if state == "Z" || state == "X" {
        return None;
    }
    fields.get(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_time_is_found_behind_any_name() {
        let tail = "1 1 1 0 -1 4194560 0 0 0 0 0 0 0 0 20 0 1 0 4711 2289664 0";
        for (stat, ticks) in [
            (format!("7 (sh) S {tail}"), Some(4711)),
            (format!("7 (a) b) (c) R {tail}"), Some(4711)),
            (format!("7 (sh) Z {tail}"), None),
            ("7 (sh".to_owned(), None),
            ("7 (sh) S 1".to_owned(), None),
        ] {
            assert_eq!(parse_start_ticks(&stat), ticks, "{stat}");
        }
    }

    #[test]
    fn a_reused_pid_is_detected() {
        let me = ProcessIdentity::observe(std::process::id()).unwrap();
        assert!(me.is_alive());
        assert!(!ProcessIdentity { start_ticks: me.start_ticks + 1, ..me.clone() }.is_alive());
        assert!(!ProcessIdentity { boot_id: "other".into(), ..me }.is_alive());
    }
}
