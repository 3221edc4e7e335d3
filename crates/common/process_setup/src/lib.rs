//! Keeps Shoal's long-lived processes from exiting by accident: because of a stray signal, or
//! because their log can't be written.
//!
//! Nothing here starts a thread, so the shim can use it.

mod signals;

use std::fmt::Arguments;
use std::io::Write as _;

pub use signals::{ProcessKind, set_signal_actions};

/// Writes a line to standard error. Unlike `eprintln!`, it doesn't panic if the disk is full or
/// the pipe is closed.
#[macro_export]
macro_rules! log_line {
    ($($argument:tt)+) => {
        $crate::write_line(format_args!($($argument)+))
    };
}

#[doc(hidden)]
pub fn write_line(message: Arguments<'_>) {
    // A single write keeps the lines of processes that share a log apart.
    let _ = std::io::stderr().write_all(format!("{message}\n").as_bytes());
}
