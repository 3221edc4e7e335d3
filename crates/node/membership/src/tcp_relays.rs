//! Keeps a TCP connection to each relay that UDP doesn't reach.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use node_network::{NodeNetwork, TcpRelay};
use pki::{ExpectedPeer, NodeTls};
use supervision::{Backoff, Restarts};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

/// A connection stays for this long after UDP has begun to work, in case it only does briefly.
const LINGER: Duration = Duration::from_secs(10);
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// How soon a name is resolved again while a relay can't be reached.
const RESOLVE_PERIOD: Duration = Duration::from_secs(30);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
const ENTRIES_MAX: usize = 4;

/// Runs until it is dropped. `entries` are the names and addresses that this node has joined by.
pub(crate) async fn run(network: &NodeNetwork, tls: &Arc<NodeTls>, entries: Vec<String>) {
    let mut wanted = network.tcp_relays();
    let mut tasks = JoinSet::new();
    let mut open: BTreeMap<_, (AbortHandle, Instant)> = BTreeMap::new();
    let mut resolved_at: Option<Instant> = None;
    loop {
        let relays = wanted.borrow_and_update().clone();
        for relay in &relays {
            let start = || {
                let relay = *relay;
                let tls = Arc::clone(tls);
                let entries = entries.clone();
                let connect = move || keep_connected(relay, Arc::clone(&tls), entries.clone());
                tasks.spawn(Restarts::new("tcp-relay", relay.address).run(connect))
            };
            let key = (relay.node, relay.address, relay.netd);
            let handle = open.remove(&key).map_or_else(start, |known| known.0);
            open.insert(key, (handle, Instant::now()));
        }
        for (_, (handle, _)) in open.extract_if(.., |_, known| known.1.elapsed() >= LINGER) {
            handle.abort();
        }
        while tasks.try_join_next().is_some() {}
        if !relays.is_empty() && resolved_at.is_none_or(|at| at.elapsed() >= RESOLVE_PERIOD) {
            resolved_at = Some(Instant::now());
            let addresses = resolve(&entries).await;
            if !addresses.is_empty() {
                network.set_entry_addresses(addresses);
            }
        }
        tokio::select! {
            biased;
            Ok(()) = wanted.changed() => {}
            () = sleep(LINGER / 2), if !open.is_empty() => {}
            else => return,
        }
    }
}

async fn resolve(entries: &[String]) -> Vec<SocketAddr> {
    let mut all = Vec::new();
    for entry in entries {
        let found = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(entry)).await;
        all.extend(found.into_iter().flatten().flatten().filter(|it| !it.ip().is_loopback()));
    }
    all.sort();
    all.truncate(ENTRIES_MAX);
    all
}

async fn keep_connected(relay: TcpRelay, tls: Arc<NodeTls>, mut addresses: Vec<String>) {
    addresses.push(relay.address.to_string());
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    loop {
        match connect(&relay, &tls, &addresses).await {
            Ok(stream) => {
                let opened = Instant::now();
                let ended = peers::datagrams::bridge(stream, relay.netd, Some(relay.announcement));
                let ended = ended.await;
                tracing::debug!(relay = %relay.address, ?ended, "a relay's connection has closed");
                // A relay that has worked is probably restarting, and traffic is waiting for it.
                backoff.set_max(RETRY_MIN * 5);
                if opened.elapsed() > RETRY_MIN * 5 {
                    backoff.reset();
                }
            }
            Err(error) => tracing::debug!(relay = %relay.address, %error, "cannot reach a relay"),
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Tries all addresses at once. The certificate shows which of them leads to this relay.
async fn connect(
    relay: &TcpRelay,
    tls: &Arc<NodeTls>,
    addresses: &[String],
) -> io::Result<impl pki::connect::Transport + use<>> {
    let expected = ExpectedPeer { node: Some(relay.node.0) };
    let dialer =
        pki::connector_for(tls, expected, peers::datagrams::PROTOCOL).map_err(io::Error::other)?;
    let attempts = addresses.iter().map(|address| dialer.open_for_datagrams(address).boxed());
    Ok(futures::future::select_ok(attempts).await?.0)
}
