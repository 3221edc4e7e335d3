//! Freezes and thaws the processes of a cgroup, on cgroup v1 and v2.
//!
//! A cgroup that does not freeze in time is thawed again.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{Cgroups, POLL_PERIOD, parse_counter};

impl Cgroups {
    /// Returns once all processes of the cgroup are frozen.
    pub fn freeze(&self, path: &Path, limit: Duration) -> io::Result<()> {
        let (file, frozen, _) = self.freezer(path);
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            // Write it on every attempt: on v1 that also freezes processes created meanwhile.
            fs::write(&file, frozen)?;
            let is_done = match self.unified {
                true => {
                    let events = fs::read_to_string(file.with_file_name("cgroup.events"))?;
                    parse_counter(&events, "frozen") == 1
                }
                false => fs::read_to_string(&file)?.trim() == frozen,
            };
            if is_done {
                return Ok(());
            }
            std::thread::sleep(POLL_PERIOD);
        }
        self.thaw(path)?;
        Err(io::Error::new(io::ErrorKind::TimedOut, "some processes could not be frozen"))
    }

    /// Starts a freeze without waiting for processes that are blocked on a disk.
    pub fn begin_freeze(&self, path: &Path) -> io::Result<()> {
        let (file, frozen, _) = self.freezer(path);
        fs::write(file, frozen)
    }

    pub fn thaw(&self, path: &Path) -> io::Result<()> {
        let (file, _, thawed) = self.freezer(path);
        fs::write(file, thawed)
    }

    /// Returns `true` if the cgroup is frozen or freezing.
    #[must_use]
    pub fn is_frozen(&self, path: &Path) -> bool {
        let (file, _, thawed) = self.freezer(path);
        fs::read_to_string(file).is_ok_and(|state| state.trim() != thawed)
    }

    /// Returns the control file, and the values that freeze and thaw.
    fn freezer(&self, path: &Path) -> (PathBuf, &'static str, &'static str) {
        let below = path.strip_prefix("/").unwrap_or(path);
        match self.unified {
            true => (self.root.join(below).join("cgroup.freeze"), "1", "0"),
            false => {
                (self.root.join("freezer").join(below).join("freezer.state"), "FROZEN", "THAWED")
            }
        }
    }
}
