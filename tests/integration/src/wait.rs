//! Polls for a condition until a deadline. A wait that times out reports what it was waiting for
//! and what it saw last.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Time limit for steps that a healthy cluster does at once, on a loaded machine.
pub const SHORT: Duration = Duration::from_secs(30);
/// Time limit for steps that take a down grace, an election or the pull of an image.
pub const LONG: Duration = Duration::from_secs(120);

/// Polls until the closure returns a value. On a timeout, its last error is reported.
///
/// # Errors
/// Fails if the deadline has passed.
pub fn wait_for<T>(
    what: &str,
    deadline: Duration,
    mut look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        let looked = Instant::now();
        let seen = match look() {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => "not yet".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        if started.elapsed() > deadline {
            bail!("{what}: not within {} s; seen last: {seen}", deadline.as_secs());
        }
        std::thread::sleep((looked.elapsed() * 3).clamp(PERIOD_MIN, PERIOD_MAX));
    }
}

/// Polls until the closure returns `true`.
///
/// # Errors
/// Fails if the deadline has passed.
pub fn wait_until(
    what: &str,
    deadline: Duration,
    mut look: impl FnMut() -> Result<bool>,
) -> Result<()> {
    wait_for(what, deadline, || Ok(look()?.then_some(())))
}

/// The pause between two polls is three times as long as a poll took. Most polls start a program,
/// and the cluster needs the CPU too.
const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(1);
