//! Entry points for fuzzing the parsers of CDI files and seccomp profiles.
//!
//! Whatever the input is, each one must return normally.

use crate::seccomp::Machine;
use crate::seccomp::profile::{Host, compile};

/// Parses the bytes as a CDI file.
pub fn cdi_file(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        drop(crate::cdi::parse(text));
    }
}

/// Compiles the bytes as a seccomp profile.
pub fn seccomp_profile(bytes: &[u8]) {
    for machine in [Machine::X86_64, Machine::Aarch64] {
        let host = Host { machine, capabilities: 0, kernel: (6, 1) };
        drop(compile(bytes, host));
    }
}
