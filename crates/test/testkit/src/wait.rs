//! Waits for a condition in the tests of one crate. The cluster tests have their own version, which
//! polls less often because each poll starts a program.

use std::time::{Duration, Instant};

/// Only a test that fails waits this long, so it is generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PERIOD: Duration = Duration::from_millis(10);

/// Polls until the condition holds.
///
/// # Panics
/// If it doesn't within a minute.
#[track_caller]
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        std::thread::sleep(POLL_PERIOD);
    }
}
