//! The system calls that differ between Linux and macOS.
//!
//! Only the command line runs on macOS. There, symlinks in a tree are still never followed, but an
//! entry is sometimes reached through its path, so the tree must not have other writers.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;
