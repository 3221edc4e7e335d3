//! Timings and limits of the leader's loops. The simulation uses the same defaults as the daemon.

use base::Millis;

/// Periods and bounds of a manager's loops.
#[derive(Clone, Copy, Debug)]
pub struct ManagerTiming {
    /// How often every decider rescans all its keys, regardless of events.
    pub full_scan_period: Millis,
    /// The shortest pause between two rounds of sending assignments and storing reports.
    pub coalesce_period: Millis,
    /// A decider turn that was refused is tried again after this.
    pub retry_period: Millis,
    /// How often a change of the managers is checked while it is in progress.
    pub membership_period: Millis,
}

impl Default for ManagerTiming {
    fn default() -> Self {
        Self {
            full_scan_period: Millis::from_secs(30),
            coalesce_period: Millis(10),
            retry_period: Millis(50),
            membership_period: Millis(500),
        }
    }
}

/// Keys decided in one pass of the loop, before their changes are proposed.
pub const KEYS_PER_PASS_MAX: usize = 1_000;
pub const CHANGE_SETS_PER_PROPOSAL_MAX: usize = 200;
/// A pass also ends once it has changed this many objects, so that its entry is applied quickly.
pub const EVENTS_PER_PASS_MAX: usize = 20_000;
/// In a large cluster, full scans are a millisecond apart for every this many tasks.
pub const TASKS_PER_SCAN_PAUSE_MS: u64 = 5;
/// Reports gathered into one proposal.
pub const REPORTS_PER_PROPOSAL_MAX: usize = 10_000;
/// Their bytes. With the largest single report on top, they still fit one proposal.
pub const REPORT_BYTES_PER_PROPOSAL_MAX: usize = 1024 * 1024;
/// Messages waiting for the dispatcher's loop.
pub const INBOX_MAX: usize = 4_096;
/// Messages waiting for one session. Its updates are held back long before the queue is full.
pub const OUTBOX_MAX: usize = 256;
/// Bytes of one message with assignments, or with a part of a network map. With the largest single
/// part on top it is half of what the protocol takes.
pub const PART_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The most log subscriptions at a time. Followers have their own budget, so that they can't starve
/// the requests that end.
#[must_use]
pub const fn subscriptions_max(follows: bool) -> usize {
    if follows { 2_048 } else { 256 }
}
/// How long a node may take to check one network.
pub const CHECK_TIMEOUT: Millis = Millis::from_secs(15);
/// Nodes that run one `network check` at the same time.
pub const CONCURRENT_CHECKS: usize = 32;
/// How long a node may take to open the connection that it was asked for.
pub const CALL_TIMEOUT: Millis = Millis::from_secs(10);
/// Requests that wait for such connections, of one node and of all.
pub const CALLS_PER_NODE_MAX: usize = 64;
pub const CALLS_MAX: usize = 512;
