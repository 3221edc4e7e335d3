//! Reports tests that cannot run on this machine, or that only run on request.
//!
//! Rust's test harness and nextest count every test that returns as passed. A skipped test
//! therefore prints a line that `cargo xtask test` counts separately.

use std::fmt::Display;
use std::io::Write;

use parking_lot::Mutex;

/// Reports the running test as skipped. Call it before a test returns early or leaves out a part.
pub fn skip(reason: impl Display) {
    let reason = reason.to_string().replace('\n', " ");
    // The harness captures `eprintln!` and drops it when the test returns, but not a direct write.
    let _ = std::io::stderr().write_all(format!("\nSKIPPED: {reason}\n").as_bytes());
    *LAST_REASON.lock() = Some(reason);
}

/// Whether to run the long tests, and the long versions of others. `./test --release` does.
#[must_use]
pub fn is_long_run() -> bool {
    std::env::var_os("SHOAL_LONG_TESTS").is_some()
}

/// Runs a test, and returns its reason if it was skipped. No other test may run meanwhile.
pub(crate) fn reason_given_by(test: fn()) -> Option<String> {
    *LAST_REASON.lock() = None;
    test();
    LAST_REASON.lock().take()
}

static LAST_REASON: Mutex<Option<String>> = Mutex::new(None);
