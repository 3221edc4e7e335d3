//! Finds the leader and forwards requests to it.
//!
//! A caller that reaches a follower is told the leader's address, or that there is none.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use docker_api::{Body, HttpConnection};
use http::{Request, Response, StatusCode, Uri};
use interfaces::AnyStore;
use interfaces::store::{Leadership, ProposeError, Store};
use parking_lot::Mutex;
use pki::{ExpectedPeer, NodeTls, TlsDialer};
use types::{ErrorCode, Fault, FaultCause};

/// The ALPN protocol for Docker API requests between managers.
pub const PROTOCOL: &[u8] = b"shoal-engine";
/// Marks a response that no leader with a quorum has confirmed.
pub const LEADER_HEADER: &str = "shoal-leader";
/// How many successive leaders a read is forwarded to, before this manager answers it itself.
pub const FORWARD_ATTEMPTS_MAX: usize = 2;
/// Connections to the leader that are kept for the next request.
const IDLE_MAX: usize = 16;

/// Swarm's message for a cluster without a leader.
const NO_LEADER: &str = "The swarm does not have a leader. It's possible that too few managers are \
                         online. Make sure more than half of the managers are online.";

/// Several times the length of an election among reachable managers.
const ELECTION_MAX: Duration = Duration::from_secs(4);

/// How long a call waits for its leader to be elected again.
const REELECTION_WAIT: Duration = Duration::from_millis(1_500);

/// The fault that redirects a caller to the leader, whose address is in the hint.
#[must_use]
pub fn not_leader(leader: Option<&str>) -> Fault {
    match leader {
        Some(address) => Fault {
            field: "leader".into(),
            cause: FaultCause::NotLeader,
            ..Fault::new(ErrorCode::Unavailable, "this manager is not the leader").hint(address)
        },
        None => Fault::new(ErrorCode::NoQuorum, NO_LEADER),
    }
}

/// The fault of a change whose leader cannot be reached.
#[must_use]
pub fn leader_unreachable(address: &str) -> Fault {
    not_leader(None).hint(format!("the last known leader, {address}, is unreachable"))
}

/// Converts any proposal error into a fault.
#[must_use]
pub fn proposal_fault(error: &ProposeError) -> Fault {
    let code = match error {
        ProposeError::NotLeader { leader } => return not_leader(leader.as_deref()),
        ProposeError::NoQuorum => return not_leader(None),
        ProposeError::AwaitsUpgrade => {
            let hint = "`shoal status` names the nodes that it waits for";
            return Fault::new(ErrorCode::FailedPrecondition, error.to_string()).hint(hint);
        }
        ProposeError::TooLarge { .. } => ErrorCode::Invalid,
        ProposeError::NoSpace { .. } => ErrorCode::NoSpace,
        ProposeError::TimedOut => ErrorCode::TimedOut,
        ProposeError::Stopped { .. } => ErrorCode::Unavailable,
    };
    Fault::new(code, error.to_string())
}

/// Returns the error for a write whose outcome is unknown, because its leader was replaced before
/// it answered.
#[must_use]
pub fn replaced_meanwhile() -> Fault {
    let message = "the leader changed before it responded: the write may have been stored";
    Fault::new(ErrorCode::Unavailable, message)
        .hint("check whether the change was applied, and repeat it if not")
}

/// The answer to a call, unless the leader that was asked is replaced first.
pub async fn unless_replaced<T>(
    call: impl Future<Output = T>,
    replaced: impl Future<Output = ()>,
) -> Option<T> {
    tokio::select! {
        biased;
        response = call => Some(response),
        () = replaced => None,
    }
}

/// A leader that hands over is still there, and answers the requests that it has.
const HANDOVER_GRACE: Duration = Duration::from_millis(750);

/// The connections from this manager to the leader. Clones share them.
#[derive(Clone)]
pub struct LeaderClient {
    store: AnyStore,
    pool: Arc<ConnectionPool>,
    /// A wait for a leader has timed out. Until there is one again, requests don't wait.
    given_up: Arc<AtomicBool>,
}

/// Where the leader is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderLocation {
    Local,
    /// At this address.
    Remote(String),
    NoLeader,
}

/// Result of forwarding a request to the leader.
pub enum ForwardOutcome {
    Answered(Response<Body>),
    /// The leader did not accept the connection.
    Unreachable,
    /// The request was sent, and then the connection broke.
    Lost,
}

impl LeaderClient {
    pub(crate) fn new(store: AnyStore, tls: &Arc<NodeTls>) -> Result<Self, pki::TlsError> {
        let connector = pki::connector_for(tls, ExpectedPeer::default(), PROTOCOL)?;
        let pool = Arc::new(ConnectionPool { connector, idle: Mutex::default() });
        Ok(Self { store, pool, given_up: Arc::default() })
    }

    #[must_use]
    pub fn own_raft_id(&self) -> u64 {
        self.store.raft_id()
    }

    /// Address of the last known leader.
    #[must_use]
    pub fn address(&self) -> Option<String> {
        self.store.leadership().borrow().leader.clone().map(|(_, address)| address)
    }

    /// Finds the leader, waiting for an election in progress. One takes less than a second, and
    /// requests meanwhile would fail or get stale answers.
    pub async fn locate(&self) -> LeaderLocation {
        let own = self.store.raft_id();
        let leads = move |now: &Leadership| {
            now.is_elected() || now.leader.as_ref().is_some_and(|(id, _)| *id != own)
        };
        let mut leadership = self.store.leadership();
        if !leads(&leadership.borrow_and_update()) && !self.given_up.load(Ordering::Relaxed) {
            let led = tokio::time::timeout(ELECTION_MAX, leadership.wait_for(leads)).await.is_ok();
            self.given_up.store(!led, Ordering::Relaxed);
        }
        let now = leadership.borrow().clone();
        if leads(&now) {
            self.given_up.store(false, Ordering::Relaxed);
        }
        match now.leader {
            _ if now.is_elected() => LeaderLocation::Local,
            Some((id, address)) if id != own => LeaderLocation::Remote(address),
            _ => LeaderLocation::NoLeader,
        }
    }

    /// Returns the error for a write that this manager has not stored because it doesn't lead. It
    /// names the leader if an election produces one, so that the write can be sent there.
    pub async fn redirection(&self) -> Fault {
        match self.locate().await {
            LeaderLocation::NoLeader => not_leader(None),
            _ => not_leader(self.address().as_deref()),
        }
    }

    /// `true` if a leader with a quorum answers a query. If that is another node, it has also
    /// accepted this node as a manager.
    pub async fn is_confirmed(&self) -> bool {
        let address = match self.locate().await {
            LeaderLocation::Local => return self.store.read_barrier().await.is_ok(),
            LeaderLocation::NoLeader => return false,
            LeaderLocation::Remote(address) => address,
        };
        // No node has this ID, so the response stays small.
        let mut query = Request::new(Body::default());
        *query.uri_mut() = Uri::from_static("/nodes?filters=%7B%22id%22:%5B%22-%22%5D%7D");
        let ForwardOutcome::Answered(response) = self.forward(&address, query).await else {
            return false;
        };
        response.status().is_success() && !response.headers().contains_key(LEADER_HEADER)
    }

    /// Returns when the manager at `address` no longer counts as the leader: another one has taken
    /// over, or this manager has stopped hearing from any. Calls to it can then be abandoned, since
    /// their connection may take a long time to fail.
    pub fn wait_until_replaced(&self, address: &str) -> impl Future<Output = ()> + Send + use<> {
        let mut leadership = self.store.leadership();
        let address = address.to_owned();
        let given_up = Arc::clone(&self.given_up);
        let store = self.store.clone();
        async move {
            let is_same = |now: &Leadership| now.leader.as_ref().is_some_and(|it| it.1 == address);
            loop {
                if leadership.wait_for(|now| !is_same(now)).await.is_err() {
                    // The store has ended; the call itself will notice.
                    std::future::pending::<()>().await;
                }
                let elected = leadership.wait_for(|now| now.leader.is_some());
                match tokio::time::timeout(REELECTION_WAIT, elected).await {
                    Ok(Ok(now)) if is_same(&now) => {}
                    Ok(_) => break,
                    Err(_) => break given_up.store(true, Ordering::Relaxed),
                }
            }

            // This manager's store stops when it is demoted, which says nothing about the leader.
            let has_stopped = leadership.has_changed().is_err();
            if has_stopped || store.has_seen_handover() {
                tokio::time::sleep(HANDOVER_GRACE).await;
            }
        }
    }

    /// Forwards a Docker API request unchanged.
    pub async fn forward(&self, address: &str, request: Request<Body>) -> ForwardOutcome {
        self.pool.forward(address, request).await
    }
}

/// Idle connections to the leader.
struct ConnectionPool {
    connector: TlsDialer,
    /// With the address that each leads to.
    idle: Mutex<Vec<(String, HttpConnection)>>,
}

impl ConnectionPool {
    async fn forward(&self, address: &str, mut request: Request<Body>) -> ForwardOutcome {
        while let Some(mut line) = self.take(address) {
            match line.send(request).await {
                Ok(response) => return self.answered(address, line, response),
                // The connection was closed meanwhile, and nothing was sent.
                Err(unsent) => match unsent.request {
                    Some(unsent) => request = *unsent,
                    None => return ForwardOutcome::Lost,
                },
            }
        }
        let opened = match self.connector.open(address).await {
            Ok(stream) => HttpConnection::open(stream).await,
            Err(error) => Err(error),
        };
        let mut line = match opened {
            Ok(line) => line,
            Err(error) => {
                tracing::debug!(address, %error, "the leader cannot be reached");
                return ForwardOutcome::Unreachable;
            }
        };
        match line.send(request).await {
            Ok(response) => self.answered(address, line, response),
            Err(unsent) if unsent.request.is_some() => ForwardOutcome::Unreachable,
            Err(_) => ForwardOutcome::Lost,
        }
    }

    fn answered(
        &self,
        address: &str,
        line: HttpConnection,
        response: Response<Body>,
    ) -> ForwardOutcome {
        let mut idle = self.idle.lock();
        idle.retain(|(known, line)| known == address && !line.is_closed());
        if idle.len() < IDLE_MAX && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            idle.push((address.to_owned(), line));
        }
        ForwardOutcome::Answered(response)
    }

    /// Takes a connection whose last response is complete.
    fn take(&self, address: &str) -> Option<HttpConnection> {
        let mut idle = self.idle.lock();
        let at = idle.iter().position(|(known, line)| known == address && line.is_ready())?;
        Some(idle.swap_remove(at).1)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn a_leader_that_is_replaced_is_not_waited_for() {
        assert_eq!(unless_replaced(ready(1), pending()).await, Some(1));
        assert_eq!(unless_replaced(ready(1), ready(())).await, Some(1), "an answer is one");
        assert_eq!(unless_replaced(pending::<u8>(), ready(())).await, None);
        assert!(replaced_meanwhile().message.contains("may have been stored"));
    }
}
