//! Limits and timeouts of this crate, each with its reason. Errors name any limit that a user can
//! hit.

use std::time::Duration;

use base::Millis;

/// Life of a node certificate unless the cluster says otherwise: 90 days, as Docker's.
pub const CERTIFICATE_EXPIRY_DEFAULT: Millis = Millis::from_secs(90 * 24 * 3_600);
/// Shorter lives leave no room for a renewal with retries.
pub const CERTIFICATE_EXPIRY_MIN: Millis = Millis::from_secs(3_600);
/// Certificates are valid from this long before they are issued, to allow for slow clocks.
pub const CERTIFICATE_BACKDATE: Millis = Millis::from_secs(3_600);
/// Life of a cluster's root certificate: 20 years, as Docker's.
pub const ROOT_EXPIRY: Millis = Millis::from_secs(20 * 365 * 24 * 3_600);

/// A CA that a user supplies must last this long, to leave time for its replacement.
pub const CA_LIFETIME_MIN: Millis = Millis::from_secs(30 * 24 * 3_600);
/// A CA's certificate or key has a few kilobytes, even with OpenSSL's text before it.
pub const CA_PEM_BYTES_MAX: usize = 32 * 1024;
/// A node's certificate, and the intermediates between it and an external CA.
pub const ISSUED_CHAIN_MAX: usize = 3;

/// A signing request is a few hundred bytes; nothing honest is larger.
pub const CSR_BYTES_MAX: usize = 16 * 1024;
/// A chain holds a leaf, at most two cross-signed roots and the root.
pub const CHAIN_CERTIFICATES_MAX: usize = 8;

/// Connections whose handshake is not done yet, together.
pub const HANDSHAKES_MAX: usize = 1_024;
/// Connections of a diverted protocol whose handshake is not done yet, together.
pub const DIVERTED_HANDSHAKES_MAX: usize = 512;
/// One address's share of them. It is large because a whole site may be behind that address.
pub const DIVERTED_HANDSHAKES_PER_ADDRESS_MAX: usize = DIVERTED_HANDSHAKES_MAX / 2;
/// The gRPC connections of one node: its session, 64 log uploads, and one for each pending call.
pub const CONNECTIONS_PER_NODE_MAX: usize = 256;
/// The connections of one node for each diverted protocol. Every `exec` or `stats` stream has one.
pub const DIVERTED_CONNECTIONS_PER_NODE_MAX: usize = 1_024;
/// The concurrent HTTP/2 streams of one connection.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 256;
/// When all slots are taken, a handshake older than this is evicted.
pub const HANDSHAKE_EVICT_AGE: Duration = Duration::from_millis(500);
/// Evictions come in batches with this pause, which a busy runtime prolongs. Evicting all at once
/// would discard handshakes that have only been waiting for the CPU.
pub const EVICTION_PAUSE: Duration = Duration::from_millis(1);
pub const EVICTIONS_PER_BATCH: usize = 8;
/// How many handshakes may begin before the runtime's other tasks get their turn.
pub const HANDSHAKES_PER_PASS: usize = 16;
/// The wait for a turn. A client may have waited as long in the kernel's queue, and must have time
/// left for the handshake.
pub const HANDSHAKE_QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// From accept or dial to a finished handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// From the end of the handshake to the HTTP/2 preface, which clients send at once.
pub const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of the HTTP/2 preface. None of that protocol's own limits apply before it.
pub const PREFACE_BYTES: usize = 24;
/// Concurrent connections without a certificate. Only joining nodes need one, briefly.
pub const ANONYMOUS_CONNECTIONS_MAX: usize = 512;
/// A connection without a certificate is closed after this long. A join makes one request of at
/// most 10 s.
pub const ANONYMOUS_LIFETIME: Duration = Duration::from_secs(30);
/// Pause after `accept` failed (no file descriptors left), before the next attempt.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// From dial to an established TCP connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Period of HTTP/2 pings on an otherwise silent client connection. An idle node's heartbeats come
/// a little more often, so they need no pings between them.
pub const KEEP_ALIVE_PERIOD: Duration = Duration::from_millis(5_250);
/// A client ends a gRPC connection that makes no progress for this long. An idle peer has 5 s to
/// answer its ping.
pub const STALL_TIMEOUT: Duration = KEEP_ALIVE_PERIOD.saturating_add(Duration::from_secs(5));

/// Renewal is planned within at least this much of a certificate's life, because an external CA
/// may backdate it by less than [`CERTIFICATE_BACKDATE`].
pub const RENEWAL_WINDOW_MIN: Millis = Millis::from_secs(15 * 60);
/// First pause after a failed renewal.
pub const RENEWAL_RETRY_FLOOR: Millis = Millis::from_secs(5);
/// Longest pause after failed renewals.
pub const RENEWAL_RETRY_CAP: Millis = Millis::from_secs(3_600);

/// Larger key or certificate files are not ours.
pub const KEY_FILE_BYTES_MAX: u64 = 1024 * 1024;

/// How long an API client may take to present its certificate.
pub const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
