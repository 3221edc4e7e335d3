//! Entry points for fuzzing the parsers of CDI files, logs and seccomp profiles.
//!
//! Whatever the input is, each one must return normally.

use crate::seccomp::Architecture;
use crate::seccomp::profile::{CompileTarget, compile};

/// Parses the bytes as a CDI file.
pub fn cdi_file(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        drop(crate::cdi::parse(text));
    }
}

/// Compiles the bytes as a seccomp profile.
pub fn seccomp_profile(bytes: &[u8]) {
    for machine in [Architecture::X86_64, Architecture::Aarch64] {
        let host = CompileTarget { machine, capabilities: 0, kernel: (6, 1) };
        drop(compile(bytes, host));
    }
}

pub use logs::fuzz_search as log_search;
