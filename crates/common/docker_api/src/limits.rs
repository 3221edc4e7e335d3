//! API versions, limits and timeouts, each with its reason. Errors name any limit that a user can
//! hit.

use std::time::Duration;

/// The newest and oldest supported versions of Docker's API.
pub const API_VERSION: (u32, u32) = (1, 56);
pub const API_VERSION_MIN: (u32, u32) = (1, 24);

/// The newest that managers of every release take from other nodes.
pub(crate) const CLUSTER_VERSION: (u32, u32) = (1, 50);

/// How long a client may take to send its first bytes.
pub(crate) const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two requests, and for the head of one: clients keep connections for a while.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(300);
/// Pings on an otherwise silent HTTP/2 connection, which ends if it stays silent as long again.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// Bytes of a JSON body: far more than the largest spec.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// How long a JSON body may make no progress.
pub(crate) const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Nesting of JSON is serde's own, 128; values of one filter.
pub(crate) const FILTER_VALUES_MAX: usize = 10_000;
/// Bytes of one frame: far more than the longest line of a log.
pub(crate) const FRAME_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Lists are sent in chunks of this size.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;
