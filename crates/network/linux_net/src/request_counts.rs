//! Counts this process's netlink requests, so that tests can pin what an event costs.

use std::sync::atomic::{AtomicU64, Ordering};

static COUNTS: [AtomicU64; 4] = [const { AtomicU64::new(0) }; 4];

/// The requests that cost more than a lookup.
#[derive(Clone, Copy, Debug)]
pub enum RequestKind {
    /// One packet of changes.
    Batch,
    /// Any listing, including the next two kinds.
    Dump,
    /// It walks the conntrack table of the whole host, even for an empty namespace.
    ConntrackDump,
    /// It walks the TCP sockets of the whole host.
    SocketDump,
}

impl RequestKind {
    /// Returns how many such requests have been sent so far.
    pub fn count(self) -> u64 {
        COUNTS[self as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn record(self) {
        COUNTS[self as usize].fetch_add(1, Ordering::Relaxed);
    }
}
