//! Reads the watchdog settings that systemd passes in the environment: `sd_watchdog_enabled(3)`.

use std::env;
use std::time::Duration;

const TIMEOUT: &str = "WATCHDOG_USEC";
const PROCESS: &str = "WATCHDOG_PID";

/// Returns the watchdog's timeout if it applies to this process, and removes the variables so that
/// no child inherits them. Call this before starting threads.
pub(crate) fn take_timeout() -> Option<Duration> {
    let micros = env::var(TIMEOUT).ok().and_then(|text| text.parse().ok());
    let is_ours = env::var(PROCESS).ok().is_none_or(|pid| pid.parse() == Ok(std::process::id()));

    for name in [TIMEOUT, PROCESS] {
        #[expect(unsafe_code, reason = "there is no safe way to remove a variable")]
        // SAFETY: The daemon has no other thread yet that could read the environment.
        unsafe {
            env::remove_var(name);
        }
    }
    micros.filter(|micros| is_ours && *micros > 0).map(Duration::from_micros)
}
