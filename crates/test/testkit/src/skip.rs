//! Reports tests that cannot run on this machine.
//!
//! Rust's test harness counts every test that returns as passed. A skipped test therefore prints a
//! line that `cargo xtask test` and [`crate::run_tests`] count separately.

use std::cell::Cell;
use std::fmt::Display;
use std::io::Write;
use std::panic::Location;

thread_local! {
    /// The running test of [`crate::run_tests`], which has no thread of its own.
    static CURRENT: Cell<Option<&'static str>> = const { Cell::new(None) };
    static IS_SKIPPED: Cell<bool> = const { Cell::new(false) };
}

/// Reports the running test as skipped. Call it before a test returns early or leaves out a part.
#[track_caller]
pub fn skip(reason: impl Display) {
    let thread = std::thread::current();
    let caller = Location::caller();
    let name = CURRENT.get().or(thread.name().filter(|name| *name != "main"));
    let name = name.map_or_else(|| caller.to_string(), str::to_owned);
    IS_SKIPPED.set(true);
    // The harness captures `eprintln!` and drops it when the test returns, but not a direct write.
    let line = format!("\nSKIPPED {name}: {}\n", reason.to_string().replace('\n', " "));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

pub(crate) fn begin_test(name: &'static str) {
    CURRENT.set(Some(name));
    IS_SKIPPED.set(false);
}

pub(crate) fn is_skipped() -> bool {
    IS_SKIPPED.get()
}
