//! The limit of open files: the daemon's, and that of the programs in containers.
//!
//! Owns: the soft limit that the daemon began with, on its way to the program.
//! Does not know: a service's own limits; where there is one, it wins.
//! Invariant: what the daemon raises for itself no program inherits. One that goes through all
//! possible descriptors, or has a table of them, would take minutes and gigabytes. Docker's are
//! safe from that, as Go gives the first limit back to all that it starts.

use std::sync::OnceLock;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::oci::{Process, Rlimit};

/// Environment variable that tells a shim the soft limit of open files that the daemon began with.
const VARIABLE: &str = "SHOAL_OPEN_FILES";

static FIRST: OnceLock<u64> = OnceLock::new();

/// Lets this process, the daemon, open as many files as it may. A manager holds a connection for
/// every node.
///
/// # Errors
/// The kernel refuses it: the process goes on with what it has.
pub fn raise() -> std::io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let _ = FIRST.set(soft);
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    }
    Ok(())
}

/// For the environment of every shim.
#[must_use]
pub fn variable() -> Option<(&'static str, String)> {
    FIRST.get().map(|soft| (VARIABLE, soft.to_string()))
}

/// Gives a program the daemon's first limit unless it has one of its own.
pub(crate) fn limit(process: &mut Process) {
    let is_own = process.rlimits.iter().any(|limit| limit.kind == KIND);
    let first = std::env::var(VARIABLE).ok().and_then(|text| text.parse::<u64>().ok());
    if let Some(first) = first.filter(|_| !is_own)
        && let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
    {
        process.rlimits.push(Rlimit { kind: KIND.into(), soft: first.min(hard), hard });
    }
}

const KIND: &str = "RLIMIT_NOFILE";
