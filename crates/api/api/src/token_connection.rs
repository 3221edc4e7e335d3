//! Closes a connection from the HTTP proxy when its token is revoked or expires.
//!
//! Shutting down the socket ends every kind of stream: responses, uploads and hijacked connections.
//! A connection serves only one token, so no other client is affected.

use std::io;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use manager::ClusterApi;
use manager::leader::LeaderLocation;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;
use types::{Caller, ErrorCode, Fault};

use crate::server::ApiServer;

const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// How long a stream survives while this manager can't know whether its token was revoked. That is
/// enough for an election.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);

/// Lives as long as the connection's stream.
pub(crate) struct TokenConnection {
    socket: Arc<UnixStream>,
    /// The token, and the task that keeps checking it.
    bound: OnceLock<(String, JoinSet<()>)>,
}

impl TokenConnection {
    pub(crate) fn new(socket: impl AsFd) -> io::Result<Self> {
        let socket = Arc::new(socket.as_fd().try_clone_to_owned()?.into());
        Ok(Self { socket, bound: OnceLock::new() })
    }

    /// Keeps the connection open only as long as `token`, which identifies `caller`, is valid.
    pub(crate) fn bind(
        &self,
        server: &ApiServer,
        caller: &Caller,
        token: &str,
    ) -> Result<(), Fault> {
        let (first, _) = self.bound.get_or_init(|| {
            let socket = Arc::clone(&self.socket);
            let caller = caller.name.clone();
            let invalid = until_invalid(server.clone(), token.to_owned(), |_| Ok(()));
            let close = async move {
                let reason = invalid.await.to_string();
                // This fails only if the proxy has already disconnected.
                let _ = socket.shutdown(Shutdown::Both);
                tracing::info!(caller, reason, "closed a token's connection");
            };

            let mut task = JoinSet::new();
            task.spawn(close.in_current_span());
            (token.to_owned(), task)
        });

        if first != token {
            return Err(Fault::new(ErrorCode::Unauthenticated, "use one connection per token"));
        }
        Ok(())
    }
}

/// Waits until the token is no longer valid, or `condition` fails.
pub(crate) async fn until_invalid(
    server: ApiServer,
    token: String,
    condition: fn(&ClusterApi) -> Result<(), Fault>,
) -> Fault {
    let mut leaderless_since = None;
    loop {
        sleep(CHECK_PERIOD).await;
        let has_leader = async {
            let Ok(cluster) = server.cluster().await else { return Ok(false) };
            cluster.authenticate(&token)?;
            condition(&cluster)?;
            Ok(!matches!(cluster.leader().locate().await, LeaderLocation::NoLeader))
        };

        // Waiting for an election must not delay the next check of the expiry time.
        match timeout(CHECK_PERIOD, has_leader).await.unwrap_or(Ok(false)) {
            Err(fault) => return fault,
            Ok(true) => leaderless_since = None,
            Ok(false) => {
                if leaderless_since.get_or_insert_with(Instant::now).elapsed() >= LEADERLESS_MAX {
                    return manager::not_leader(None);
                }
            }
        }
    }
}
