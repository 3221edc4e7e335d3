//! Injects panics and hangs into a host's daemon. `supervision::faults` describes the faults.

use std::fs;

use anyhow::Result;

use crate::{Host, SHORT, eventually};

const DAEMON_FILE: &str = "daemon.faults";

impl Host {
    /// Starts the daemon with fault injection. Returns `false` if its build has none.
    ///
    /// # Errors
    /// Fails if the daemon doesn't start.
    pub fn start_with_faults(&self) -> Result<bool> {
        fs::create_dir_all(self.run_dir())?;
        fs::write(self.run_dir().join(DAEMON_FILE), "")?;

        let starts = || self.log().matches("fault injection is on").count();
        let before = starts();
        self.start()?;
        Ok(starts() > before)
    }

    /// Replaces the daemon's faults, and waits until it has read them or has exited.
    ///
    /// # Errors
    /// Fails if the daemon does neither.
    pub fn inject(&self, faults: &str) -> Result<()> {
        let reads = || self.log().matches(&format!("injected faults: {faults:?}")).count();
        let before = reads();

        // The daemon must never see a half-written file.
        let next = self.run_dir().join("next.faults");
        fs::write(&next, faults)?;
        fs::rename(next, self.run_dir().join(DAEMON_FILE))?;

        eventually("the injection", SHORT, || Ok(reads() > before || self.exit_status()?.is_some()))
    }
}
