//! Turns supervision on for a process, and ends that process when an essential loop fails.

use std::fmt::{Arguments, Display};
use std::io::Write as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// `EX_SOFTWARE`, which tells a bug from a wrong setting.
const EXIT_STATUS: i32 = 70;
/// Logging blocks if nothing reads the log.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

static LOG: OnceLock<LogTarget> = OnceLock::new();
static IS_EXITING: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy, Debug)]
pub enum LogTarget {
    Tracing,
    /// For a process without a `tracing` subscriber.
    Stderr,
}

/// Turns supervision on. Only debug builds read `faults_file`; see [`crate::faults`].
pub fn install(log: LogTarget, faults_file: &Path) {
    if LOG.set(log).is_ok() {
        crate::panics::install_hook();
        crate::faults::follow(faults_file);
    }
}

/// Call this before the runtime shuts down, which drops the remaining tasks in any order.
pub fn begin_exit() {
    IS_EXITING.store(true, Ordering::SeqCst);
}

/// Logs the failure of an essential loop, and exits.
///
/// There is no orderly shutdown, because that might wait for the failed loop. The next process
/// recovers as it does from `kill -9`.
///
/// # Panics
/// Instead of exiting, if the process isn't supervised or is already exiting.
pub fn fail(name: &str, reason: &dyn Display) -> ! {
    if !is_supervised() || IS_EXITING.load(Ordering::SeqCst) {
        panic!("loop {name} failed: {reason}");
    }

    let _ = std::thread::Builder::new().spawn(|| {
        std::thread::sleep(LOG_TIMEOUT);
        std::process::exit(EXIT_STATUS)
    });
    log_error(format_args!("exiting because loop {name} failed: {reason}"));
    std::process::exit(EXIT_STATUS)
}

pub(crate) fn is_supervised() -> bool {
    LOG.get().is_some()
}

pub(crate) fn log_error(message: Arguments<'_>) {
    match LOG.get() {
        // Another thread's panic message ignores the lock on stderr, so the line is one write.
        Some(LogTarget::Stderr) => {
            drop(std::io::stderr().write_all(format!("{message}\n").as_bytes()));
        }
        Some(LogTarget::Tracing) | None => tracing::error!("{message}"),
    }
}
