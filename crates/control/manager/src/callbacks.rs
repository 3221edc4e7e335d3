//! Matches the connections that nodes open on request with the callers that are waiting for them.
//!
//! A connection is accepted only from the expected node, and only once. A caller that gives up
//! frees its slot.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use base::Id;
use parking_lot::{Mutex, MutexGuard};
use pki::{Shares, TlsConn};
use tokio::io::AsyncReadExt;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::Connected;
use types::NodeId;

use crate::options::{CALL_TIMEOUT, CALLS_MAX, CALLS_PER_NODE_MAX};

/// ALPN protocol name of connections that nodes open for a call: a node sends the number of the
/// call first, then it answers requests of Docker's API.
pub const PROTOCOL: &[u8] = b"shoal-call";

/// Calls that wait for their nodes.
#[derive(Clone, Debug, Default)]
pub struct PendingCalls(Arc<Mutex<Waiting>>);

type Waiting = BTreeMap<Id, (NodeId, oneshot::Sender<TlsConn>)>;

/// One pending call, which is unregistered when this is dropped.
#[derive(Debug)]
pub(crate) struct PendingCall {
    calls: PendingCalls,
    id: Id,
    arrived: oneshot::Receiver<TlsConn>,
}

impl PendingCalls {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock()
    }

    /// Registers a call to a node. Fails with a message if too many are pending.
    pub(crate) fn register(&self, id: Id, node: NodeId) -> Result<PendingCall, &'static str> {
        let mut waiting = self.lock();
        if waiting.len() >= CALLS_MAX {
            return Err("too many requests are waiting for nodes");
        }
        if waiting.values().filter(|(of, _)| *of == node).count() >= CALLS_PER_NODE_MAX {
            return Err("too many requests are waiting for it");
        }
        let (sender, arrived) = oneshot::channel();
        waiting.insert(id, (node, sender));
        Ok(PendingCall { calls: self.clone(), id, arrived })
    }

    fn take(&self, id: Id, node: NodeId) -> Option<oneshot::Sender<TlsConn>> {
        let mut waiting = self.lock();
        let is_called = waiting.get(&id).is_some_and(|(called, _)| *called == node);
        is_called.then(|| waiting.remove(&id)).flatten().map(|(_, sender)| sender)
    }

    /// Finds out which call a connection is for.
    async fn accept(&self, mut connection: TlsConn) -> io::Result<()> {
        let mut id = [0; 16];
        timeout(CALL_TIMEOUT.as_duration(), connection.read_exact(&mut id)).await??;
        let peer = connection.connect_info().identity.map(|identity| NodeId(identity.node));
        let waits = Id::from_bytes(&id).zip(peer).and_then(|(id, node)| self.take(id, node));
        let waits =
            waits.ok_or_else(|| io::Error::other("no request is waiting for this connection"))?;

        // The node sends nothing more until it responds, which can take as long as the request.
        connection.finish_preface();
        // The caller may have just given up.
        let _ = waits.send(connection);
        Ok(())
    }
}

impl PendingCall {
    /// The node's connection, once it is there.
    pub(crate) async fn wait_for_connection(mut self) -> Option<TlsConn> {
        timeout(CALL_TIMEOUT.as_duration(), &mut self.arrived).await.ok()?.ok()
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.calls.lock().remove(&self.id);
    }
}

/// Hands incoming node connections to their callers, until the stream ends.
pub async fn accept_callbacks(
    incoming: impl Stream<Item = io::Result<TlsConn>>,
    calls: PendingCalls,
) {
    let mut incoming: Pin<&mut _> = std::pin::pin!(incoming);
    let mut arriving = JoinSet::new();
    let shares = Shares::default();
    while let Some(accepted) = incoming.next().await {
        while arriving.try_join_next().is_some() {}
        let Ok(connection) = accepted else { continue };
        if arriving.len() >= CALLS_MAX {
            continue;
        }
        let node = connection.connect_info().identity.map(|identity| identity.node);
        // A node may still be responding to calls that have timed out.
        let Some(share) = shares.take(node, 1, 2 * CALLS_PER_NODE_MAX) else { continue };

        let calls = calls.clone();
        arriving.spawn(async move {
            let _share = share;
            if let Err(error) = calls.accept(connection).await {
                tracing::debug!(%error, "a node's callback connection closed");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u128) -> Id {
        Id::from_u128(number).unwrap()
    }

    #[tokio::test]
    async fn a_call_accepts_only_its_node_and_times_out() {
        let calls = PendingCalls::default();
        let a = NodeId(id(1));
        let b = NodeId(id(2));
        let called = calls.register(id(7), a).unwrap();
        assert!(calls.take(id(7), b).is_none(), "another node");
        assert!(calls.take(id(8), a).is_none(), "another number");
        assert!(calls.take(id(7), a).is_some());
        assert!(calls.take(id(7), a).is_none(), "once");
        assert!(called.wait_for_connection().await.is_none());
        let waiting: Vec<_> =
            (0..CALLS_PER_NODE_MAX as u128).map(|n| calls.register(id(100 + n), a)).collect();
        assert!(calls.register(id(9), a).is_err() && calls.register(id(9), b).is_ok());
        drop(waiting);
        assert!(calls.lock().is_empty(), "who goes away takes its place along");
    }
}
