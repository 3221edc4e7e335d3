//! Fixed limits and timeouts of the store, each with its reason. Errors name any limit that a
//! caller can hit.

use std::time::Duration;

/// Largest proposal. Docker's limit is 1.5 MiB; twice that leaves room and stays streamable.
pub const PROPOSAL_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Size of a log segment: large enough that rolling is rare, small enough to zero in advance.
pub const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// End of each segment that only votes and the like may use, so that a full disk stops no vote.
pub const SEGMENT_RESERVE_BYTES: u64 = 64 * 1024;
/// One frame of the log; an entry is a proposal plus a few bytes.
pub const FRAME_BYTES_MAX: usize = PROPOSAL_BYTES_MAX + 4 * 1024;
/// Bytes of one group commit.
pub const COMMIT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A commit that takes longer is worth a line in the log: the disk, or its neighbours, are slow.
pub const SLOW_COMMIT: Duration = Duration::from_secs(1);
/// Operations waiting for the log's writer.
pub const WRITER_QUEUE_MAX: usize = 4_096;
/// Recent entries kept in memory, by bytes; older ones are read from the log.
pub const CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Entries of one read, by bytes: what one append to a follower carries.
pub const READ_BYTES_MAX: usize = 1024 * 1024;
/// Entries of one append to a follower, by number.
pub const APPEND_ENTRIES_MAX: u64 = 512;
/// Entries handed to the state machine together.
pub const APPLY_BATCH_MAX: usize = 512;
/// Entries waiting for the thread of the state machine.
pub const APPLY_QUEUE_MAX: usize = 4;
/// How long to wait before trying again to make room for the log.
pub const SPACE_RETRY: Duration = Duration::from_millis(500);
/// How often free disk space is checked.
pub const SPACE_PERIOD: Duration = Duration::from_millis(500);
/// How long a leader that is low on disk space waits before it tries again to hand over.
pub const SPACE_TRANSFER_RETRY: Duration = Duration::from_secs(15);
/// How long the handing over of leadership may take, with its repetitions.
pub const TRANSFER_LIMIT: Duration = Duration::from_secs(5);
/// Plain bytes of one sealed piece of a snapshot, on disk and on the wire.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Pieces of a snapshot under way between its reader and the connection.
pub const SNAPSHOT_CHUNKS_QUEUED: usize = 8;
/// A snapshot transfer without progress for this long is given up.
pub const SNAPSHOT_IDLE: Duration = Duration::from_secs(30);
/// The same for the sender, who also waits for the installation after the last piece.
pub const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// A snapshot that could not be written is retried after this long.
pub const SNAPSHOT_RETRY: Duration = Duration::from_secs(2);
/// Size of a message between managers: a full read plus one largest entry.
pub const MESSAGE_BYTES_MAX: usize = READ_BYTES_MAX + FRAME_BYTES_MAX + 64 * 1024;
/// Connections waiting to be taken over by the raft thread.
pub const CONNECTIONS_QUEUED: usize = 64;
/// First pause before a proposal is tried again while leadership is being confirmed.
pub const PROPOSE_RETRY: Duration = Duration::from_millis(5);
/// A member further behind than this many entries is not made a voter.
pub const PROMOTE_LAG_MAX: u64 = 200;
/// A member is lagging if it lacks an entry that the leader has had for this long. The number of
/// entries says little, because one may have a few bytes or a few megabytes.
pub const LAG_TIME_MAX: Duration = Duration::from_secs(10);
/// How often a learner's progress is checked.
pub const PROMOTE_POLL: Duration = Duration::from_millis(20);
/// The niceness requested for the Raft thread. A lack of permission is only logged.
pub const RAFT_THREAD_NICE: i32 = -15;
/// Members of a cluster's raft: seven managers, and room while they are replaced.
pub const MEMBERS_MAX: usize = 32;
/// Length of a member's address.
pub const ADDRESS_BYTES_MAX: usize = 512;
/// The niceness of digests and verification, which must not delay writes.
pub const BACKGROUND_NICE: i32 = 10;
/// The number of past leaders whose entries can be told apart after the log has been purged.
pub const HISTORY_LEADERS_MAX: usize = 256;
/// How long another manager may take to compute its digest and to verify its files.
pub const CHECK_LIMIT: Duration = Duration::from_secs(30);
/// A repair that takes longer than this no longer holds up the next one.
pub const REPAIR_TURN_TIME: Duration = Duration::from_secs(120);
/// How often files that are in use are read before their verification is given up.
pub const VERIFY_ATTEMPTS: usize = 5;
/// The longest pause between two attempts to write a damaged file again.
pub const SCRUB_RETRY_MAX: Duration = Duration::from_secs(60);
/// How long damage is still reported after it has been repaired, so that it raises an alert.
pub const NOTICE_TIME: Duration = Duration::from_secs(3_600);
/// How long a stop waits for damaged files to be repaired. systemd allows 30 s for the whole stop.
pub const HEAL_LIMIT: Duration = Duration::from_secs(15);
/// How long a shutdown waits for openraft, which may itself be waiting for disk space.
pub const SHUTDOWN_LIMIT: Duration = Duration::from_secs(5);
