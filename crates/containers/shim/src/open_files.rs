//! Raises the daemon's limit on open files, without passing the higher limit on to containers.
//!
//! A program that loops over all possible descriptors, or keeps a table of them, would need minutes
//! and gigabytes with the raised limit. Containers therefore get the limit that the daemon started
//! with, unless their service sets one. Docker behaves the same, because Go restores the original
//! limit for child processes.

use std::sync::OnceLock;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::oci::{OciProcess, Rlimit};

/// The environment variable that tells a shim the daemon's original soft limit.
const VARIABLE: &str = "SHOAL_OPEN_FILES";

static ORIGINAL: OnceLock<u64> = OnceLock::new();

/// Raises this process's soft limit to its hard limit, because a manager holds a connection for
/// every node. If that fails, the old limit stays.
pub fn raise() -> std::io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let _ = ORIGINAL.set(soft);
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    }
    Ok(())
}

/// Returns the variable to set for every shim.
#[must_use]
pub fn variable() -> Option<(&'static str, String)> {
    ORIGINAL.get().map(|soft| (VARIABLE, soft.to_string()))
}

/// Gives a process the daemon's original limit, unless it has its own.
pub(crate) fn apply_original(process: &mut OciProcess) {
    let is_own = process.rlimits.iter().any(|limit| limit.kind == KIND);
    let first = std::env::var(VARIABLE).ok().and_then(|text| text.parse::<u64>().ok());
    if let Some(first) = first.filter(|_| !is_own)
        && let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
    {
        process.rlimits.push(Rlimit { kind: KIND.into(), soft: first.min(hard), hard });
    }
}

const KIND: &str = "RLIMIT_NOFILE";
