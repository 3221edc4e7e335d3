//! Passes connections on for nodes in other sites: to the leader, if they can't reach it, and to
//! this host's relay, if they can't use UDP.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use pki::{NodeTls, PeerInfo, TlsConn, detour};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::Connected;
use types::NodeId;

use crate::ClusterApi;

const CONNECTIONS_MAX: usize = 4_096;
/// A node that is joining has no certificate yet, so these limits apply to anyone.
const ANONYMOUS_MAX: usize = 64;
const ANONYMOUS_PER_ADDRESS_MAX: usize = 8;
const ANONYMOUS_TIME_MAX: Duration = Duration::from_secs(30);
const CONNECTIONS_PER_NODE_MAX: usize = 512;
const SETUP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Caller {
    Member(NodeId),
    Anonymous(IpAddr),
}

impl Caller {
    fn of(api: &ClusterApi, peer: &PeerInfo) -> Self {
        let node = peer.identity.as_ref().map(|identity| NodeId(identity.node));
        node.filter(|node| api.snapshot().node(*node).is_some())
            .map_or(Self::Anonymous(peer.addr.ip()), Self::Member)
    }
}

/// Counts each caller's open connections.
#[derive(Default)]
struct Shares(BTreeMap<Caller, Arc<()>>);

impl Shares {
    /// The connection counts until the result is dropped.
    fn take(&mut self, caller: Caller) -> Option<Arc<()>> {
        self.0.retain(|_, share| Arc::strong_count(share) > 1);
        let anonymous = self.0.iter().filter(|it| matches!(it.0, Caller::Anonymous(_)));
        let limit = match caller {
            Caller::Member(_) => CONNECTIONS_PER_NODE_MAX,
            _ if anonymous.map(|it| Arc::strong_count(it.1) - 1).sum::<usize>()
                >= ANONYMOUS_MAX =>
            {
                0
            }
            Caller::Anonymous(_) => ANONYMOUS_PER_ADDRESS_MAX,
        };
        let share = self.0.entry(caller).or_default();
        (Arc::strong_count(share) <= limit).then(|| Arc::clone(share))
    }
}

async fn serve<F>(
    api: &ClusterApi,
    incoming: impl Stream<Item = io::Result<TlsConn>>,
    handle: impl Fn(Caller, TlsConn) -> F,
) where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let mut incoming = std::pin::pin!(incoming);
    let mut tasks = JoinSet::new();
    let mut shares = Shares::default();
    while let Some(accepted) = incoming.next().await {
        while tasks.try_join_next().is_some() {}
        let Some(connection) = accepted.ok().filter(|_| tasks.len() < CONNECTIONS_MAX) else {
            continue;
        };
        let caller = Caller::of(api, &connection.connect_info());
        let Some(share) = shares.take(caller) else { continue };
        let handled = handle(caller, connection);
        tasks.spawn(async move {
            let _share = share;
            if let Err(error) = handled.await {
                tracing::debug!(%error, "a connection from another site has closed");
            }
        });
    }
}

/// Connects callers to other managers, and to nothing else.
pub async fn serve_detours(
    api: ClusterApi,
    tls: Arc<NodeTls>,
    incoming: impl Stream<Item = io::Result<TlsConn>>,
) {
    let handle = |caller, mut connection: TlsConn| {
        let api = api.clone();
        let tls = Arc::clone(&tls);
        async move {
            let target = timeout(SETUP_TIMEOUT, detour::read_target(&mut connection)).await??;
            if !api
                .snapshot()
                .managers()
                .flat_map(|node| &node.manager)
                .any(|it| it.address == target)
            {
                return Err(io::ErrorKind::PermissionDenied.into());
            }

            // The router may not forward this host's connections, and passing the caller on over
            // loopback would hide its address.
            if tls.is_forwarded_to_self(&target) {
                return detour::refer_to_self(&mut connection).await;
            }

            let mut manager = timeout(SETUP_TIMEOUT, streams::dial(&target)).await??;
            pki::socket::configure(&manager)?;
            detour::confirm(&mut connection).await?;
            let copied = crate::relay::relay(Box::new(connection), &mut manager);
            match caller {
                Caller::Member(_) => copied.await,
                Caller::Anonymous(_) => timeout(ANONYMOUS_TIME_MAX, copied).await?,
            }
        }
    };
    serve(&api, incoming, handle).await;
}

/// Connects members to the tunnel between sites, which has this UDP port.
pub async fn serve_datagrams(
    api: ClusterApi,
    incoming: impl Stream<Item = io::Result<TlsConn>>,
    port: u16,
) {
    let handle = |caller, connection: TlsConn| async move {
        let Caller::Member(_) = caller else { return Err(io::ErrorKind::PermissionDenied.into()) };
        connection.make_urgent()?;
        peers::datagrams::bridge(connection, (Ipv4Addr::LOCALHOST, port).into(), None).await
    };
    serve(&api, incoming, handle).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_without_a_certificate_cannot_lock_members_out() {
        let mut shares = Shares::default();
        let stranger = |number: u32| Caller::Anonymous(Ipv4Addr::from_bits(number / 100).into());
        let held: Vec<_> = (0..10_000).filter_map(|number| shares.take(stranger(number))).collect();
        assert_eq!(held.len(), ANONYMOUS_MAX);
        assert!(shares.take(Caller::Member(testkit::node_id("a"))).is_some());
    }
}
