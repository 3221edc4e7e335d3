//! Counts connections and requests, for the whole proxy and for each client, so that no client can
//! use up what the others need.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Proxy;

const CONNECTIONS_MAX: u32 = 10_000;
const CONNECTIONS_PER_CLIENT_MAX: usize = 2_000;
const REQUESTS_MAX: usize = 20_000;
const REQUESTS_PER_CLIENT_MAX: usize = 5_000;
const DRAIN_CHECK_PERIOD: Duration = Duration::from_millis(100);

pub(crate) struct Limits {
    pub connections: Arc<Semaphore>,
    /// The number of connections from each client, and what they share.
    by_client: Mutex<HashMap<IpAddr, (usize, Arc<ClientShare>)>>,
    requests: AtomicUsize,
}

/// The state that all connections from one client share.
pub(crate) struct ClientShare {
    requests: AtomicUsize,
    /// Allows one password check at a time.
    pub hashing: Semaphore,
    /// Another proxy has no limits of its own, since it speaks for many clients.
    pub is_trusted: bool,
}

impl Limits {
    pub(crate) fn new() -> Self {
        Self {
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)),
            by_client: Mutex::default(),
            requests: AtomicUsize::new(0),
        }
    }

    pub(crate) async fn all_closed(&self) {
        drop(self.connections.acquire_many(CONNECTIONS_MAX).await);
        // An upload to a task can outlast its client's connection.
        while self.requests.load(Relaxed) > 0 {
            tokio::time::sleep(DRAIN_CHECK_PERIOD).await;
        }
    }

    /// Counts a request, or returns `false` if there are too many.
    pub(crate) fn start_request(&self, client: &ClientShare) -> bool {
        let own = client.requests.fetch_add(1, Relaxed);
        let all = self.requests.fetch_add(1, Relaxed);
        let is_allowed = all < REQUESTS_MAX && (own < REQUESTS_PER_CLIENT_MAX || client.is_trusted);
        if !is_allowed {
            self.end_request(client);
        }
        is_allowed
    }

    pub(crate) fn end_request(&self, client: &ClientShare) {
        client.requests.fetch_sub(1, Relaxed);
        self.requests.fetch_sub(1, Relaxed);
    }
}

/// Counts a connection until it is dropped.
pub(crate) struct ConnectionSlot {
    pub proxy: Arc<Proxy>,
    pub share: Arc<ClientShare>,
    network: IpAddr,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionSlot {
    /// Returns `None` if this client has too many connections.
    pub(crate) fn new(
        proxy: &Arc<Proxy>,
        address: IpAddr,
        permit: OwnedSemaphorePermit,
    ) -> Option<Self> {
        let is_trusted = proxy.table.load().trusts(address);
        let network = match address {
            // An IPv6 client usually has a whole /64.
            IpAddr::V6(v6) if !is_trusted => IpAddr::V6((v6.to_bits() >> 64 << 64).into()),
            _ => address,
        };
        let mut by_client = proxy.limits.by_client.lock();
        let (count, share) = by_client.entry(network).or_insert_with(|| {
            let hashing = Semaphore::new(1);
            (0, Arc::new(ClientShare { requests: AtomicUsize::new(0), hashing, is_trusted }))
        });
        if *count >= CONNECTIONS_PER_CLIENT_MAX && !is_trusted {
            return None;
        }
        *count += 1;
        Some(Self { proxy: Arc::clone(proxy), share: Arc::clone(share), network, _permit: permit })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut by_client = self.proxy.limits.by_client.lock();
        if let Some((count, share)) = by_client.remove(&self.network).filter(|it| it.0 > 1) {
            by_client.insert(self.network, (count - 1, share));
        }
    }
}

#[cfg(test)]
pub(crate) fn test_slot(proxy: &Arc<Proxy>, address: &str) -> Option<ConnectionSlot> {
    let permit = Arc::clone(&proxy.limits.connections).try_acquire_owned().ok()?;
    ConnectionSlot::new(proxy, address.parse().ok()?, permit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_use_up_the_connections_or_requests() {
        let proxy = Proxy::new("unused".into());
        let greedy: Vec<_> =
            (0..9_000).filter_map(|at| test_slot(&proxy, &format!("2001:db8::{at}"))).collect();
        assert_eq!(greedy.len(), CONNECTIONS_PER_CLIENT_MAX);
        let requests = greedy.iter().cycle().take(2 * REQUESTS_MAX);
        let started = requests.filter(|it| proxy.limits.start_request(&it.share)).count();
        assert_eq!(started, REQUESTS_PER_CLIENT_MAX);
        assert!(proxy.limits.start_request(&test_slot(&proxy, "2001:db8:1::1").unwrap().share));
    }
}
