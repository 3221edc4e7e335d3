//! Options and timing profiles of the store. A follower always waits several heartbeats before it
//! starts an election.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::{Id, Millis};
use openraft::{Config, ConfigError, SnapshotPolicy};
use pki::{DataKey, NodeTls};

use crate::limits::{APPEND_ENTRIES_MAX, PROMOTE_LAG_MAX, SEGMENT_BYTES};
use crate::machine::{Machine, OnApply};

/// Everything a store needs to run.
pub struct StoreOptions<M: Machine> {
    /// Directory of log and snapshots; made where it is missing.
    pub dir: PathBuf,
    /// Encrypts everything in it.
    pub key: DataKey,
    /// This manager's raft number; never used twice in a cluster. See [`crate::new_raft_id`].
    pub raft_id: u64,
    /// This node.
    pub node: Id,
    /// `host:port` under which the other managers reach this one.
    pub address: String,
    /// Certificate and trust for the connections between managers.
    pub tls: Arc<NodeTls>,
    /// The state before the first entry.
    pub machine: M,
    /// Told of every change.
    pub on_apply: OnApply<M::Reply>,
    pub tuning: StoreTuning,
}

/// Limits and timings of the store that may be tuned.
#[derive(Debug, Clone, Copy)]
pub struct StoreTuning {
    /// The shortest timeouts. They grow with the delays that a manager sees.
    pub timing: RaftTiming,
    /// A snapshot is written after this many entries.
    pub snapshot_entries: u64,
    /// And when the log holds this many bytes.
    pub snapshot_bytes: u64,
    /// Entries kept behind a snapshot for followers that are a little late.
    pub keep_entries: u64,
    /// With less free space than this, the manager gives up leadership and takes no proposals.
    pub free_bytes_floor: u64,
    /// A proposal that is not answered in this time is given up, its outcome unknown.
    pub proposal_timeout: Millis,
    /// A manager that may not lead campaigns anyway once there has been no leader or candidate for
    /// this long.
    pub leaderless_timeout: Millis,
    /// A leader hands over once its disk has stored nothing for this long, while a quorum of the
    /// others has the entries that it lacks.
    pub hang_timeout: Millis,
    /// How often the managers compare their states, if those have changed.
    pub check_period: Millis,
    /// How often a running manager verifies its files.
    pub scrub_period: Millis,
}

impl Default for StoreTuning {
    fn default() -> Self {
        Self {
            timing: RaftTiming::LAN,
            snapshot_entries: 10_000,
            snapshot_bytes: 64 * 1024 * 1024,
            keep_entries: 500,
            free_bytes_floor: 4 * SEGMENT_BYTES,
            proposal_timeout: Millis::from_secs(30),
            leaderless_timeout: Millis::from_secs(60),
            hang_timeout: Millis::from_secs(5),
            check_period: Millis::from_secs(300),
            scrub_period: Millis::from_secs(86_400),
        }
    }
}

/// Heartbeat and election timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTiming {
    /// Between two heartbeats.
    pub heartbeat: Millis,
    /// Shortest random wait before an election, on top of the lease.
    pub election_min: Millis,
    /// Longest such wait, and the lease of a leader.
    pub election_max: Millis,
}

impl RaftTiming {
    /// One site: an unreachable leader is replaced in about 0.7 s.
    pub const LAN: Self =
        Self { heartbeat: Millis(120), election_min: Millis(180), election_max: Millis(360) };
    /// Several sites with up to some hundred milliseconds between them.
    pub const WAN: Self =
        Self { heartbeat: Millis(500), election_min: Millis(1_500), election_max: Millis(3_000) };

    pub(crate) const fn heartbeat(&self) -> Duration {
        self.heartbeat.as_duration()
    }

    pub(crate) const fn election_max(&self) -> Duration {
        self.election_max.as_duration()
    }
}

impl StoreTuning {
    pub(crate) fn config(&self) -> Result<Config, ConfigError> {
        // openraft's timeouts are fixed, so it gets the longest, and `timers` acts sooner.
        let RaftTiming { heartbeat, election_min, election_max } = self.timing.slowest();
        let config = Config {
            cluster_name: "shoal".to_owned(),
            heartbeat_interval: heartbeat.0,
            election_timeout_min: election_min.0,
            election_timeout_max: election_max.0,
            max_payload_entries: APPEND_ENTRIES_MAX,
            // Shoal triggers snapshots itself, because the cluster's interval can change at run
            // time.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.keep_entries,
            replication_lag_threshold: PROMOTE_LAG_MAX,
            install_snapshot_timeout: crate::limits::SNAPSHOT_IDLE.as_millis() as u64,
            enable_pre_vote: Some(true),
            // The state is in memory, so a restarted leader must be re-elected to learn what is
            // committed.
            enable_leader_restore: Some(false),
            // A manager that was started from an older disk can only rejoin if the others are a
            // quorum. Otherwise, the leader has to send it the lost entries again.
            allow_log_reversion: Some(true),
            ..Config::default()
        };
        config.validate()
    }
}
