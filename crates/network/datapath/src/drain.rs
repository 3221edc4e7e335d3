//! Counts the open connections to a container that is being drained, and removes its UDP flows from
//! conntrack.
//!
//! The kernel walks its whole conntrack table for each query, so that is the last resort. A
//! container's own sockets are counted first, and only backends with UDP flows are flushed. One
//! scan of a namespace serves all waiting requests, and scanning takes at most a tenth of a core.
//! Scans run separately from the node's other work.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use base::chain;
use linux_net::netlink::NetlinkSocket;
use linux_net::netns::enter;
use linux_net::{conntrack, sock_diag};
use netplan::NamespaceId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::DataPath;
use crate::state::DataPathState;

/// Addresses, grouped by the namespace that tracks connections to them.
pub(crate) type TrackedAddresses = BTreeMap<NamespaceId, BTreeSet<IpAddr>>;

/// A container whose connections are being drained.
#[derive(Clone, Debug)]
pub(crate) struct DrainingContainer {
    pub(crate) id: String,
    pub(crate) addresses: TrackedAddresses,
    /// When draining began, if this is a short drain. New connections are then refused
    /// until the container has stopped, so only requests from before this time are waited for.
    pub(crate) outage_start: Option<Instant>,
}

type CountRequest = (DrainingContainer, oneshot::Sender<usize>);

/// The requests that the next scan has to serve.
#[derive(Debug, Default)]
struct ScanRequests {
    to_count: Vec<CountRequest>,
    to_flush: TrackedAddresses,
    /// The part of `to_flush` whose containers are gone, so that their own flows are removed too.
    exited: TrackedAddresses,
    told: Vec<oneshot::Sender<()>>,
}

/// The requests that are waiting for a scan.
#[derive(Debug, Default)]
pub(crate) struct ScanQueue(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    running: bool,
    requests: ScanRequests,
}

impl ScanQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl DataPath {
    /// Counts the open TCP connections to the container in its own namespace, or if it has none
    /// there, in conntrack. Returns `None` if they cannot be counted.
    pub(crate) async fn open_connections(&self, container: DrainingContainer) -> Option<usize> {
        let (answer, responded) = oneshot::channel();
        self.request_scan(|requests| requests.to_count.push((container, answer)));
        responded.await.ok()
    }

    /// Removes the UDP flows to these addresses in the background, so that they are balanced again.
    pub(crate) fn flush_flows_soon(&self, addresses: TrackedAddresses) {
        if !addresses.is_empty() {
            self.request_scan(|requests| merge(&mut requests.to_flush, addresses));
        }
    }

    /// Like [`Self::flush_flows_soon`], but also removes the flows from these addresses.
    pub(crate) fn flush_flows_of_exited(&self, addresses: TrackedAddresses) {
        if !addresses.is_empty() {
            self.request_scan(|requests| {
                merge(&mut requests.to_flush, addresses.clone());
                merge(&mut requests.exited, addresses);
            });
        }
    }

    /// Like [`Self::flush_flows_soon`], but waits for the result.
    pub(crate) async fn flush_flows(&self, addresses: TrackedAddresses) {
        let (tell, reported) = oneshot::channel();
        self.request_scan(|requests| {
            merge(&mut requests.to_flush, addresses);
            requests.told.push(tell);
        });
        let _ = reported.await;
    }

    #[cfg(test)]
    pub(crate) fn is_scanning(&self) -> bool {
        self.inner.scans.state().running || self.inner.resets.lock().is_running()
    }

    fn request_scan(&self, add: impl FnOnce(&mut ScanRequests)) {
        let mut state = self.inner.scans.state();
        add(&mut state.requests);
        if !std::mem::replace(&mut state.running, true) {
            let path = self.clone();
            tokio::spawn(supervision::essential("connection-scans", path.scan_until_idle()));
        }
    }

    async fn scan_until_idle(self) {
        loop {
            let requests = {
                let mut state = self.inner.scans.state();
                let requests = std::mem::take(&mut state.requests);
                if requests.to_count.is_empty() && requests.to_flush.is_empty() {
                    state.running = false;
                    return;
                }
                requests
            };
            let started = Instant::now();
            let path = self.clone();
            let _ = tokio::task::spawn_blocking(move || path.serve_scan(requests)).await;
            tokio::time::sleep((started.elapsed() * SCAN_REST_FACTOR).min(SCAN_REST_MAX)).await;
        }
    }

    /// A missing namespace has no connections. A count that fails gets no result.
    fn serve_scan(&self, requests: ScanRequests) {
        let ScanRequests { to_count, mut to_flush, mut exited, told } = requests;
        let to_count = self.answer_from_sockets(to_count);
        let mut counted = TrackedAddresses::new();
        for (container, _) in &to_count {
            merge(&mut counted, container.addresses.clone());
        }

        let scopes: BTreeSet<NamespaceId> =
            counted.keys().chain(to_flush.keys()).copied().collect();
        let mut open = BTreeMap::new();
        for scope in scopes {
            let [counted, flushed, exited] = [&mut counted, &mut to_flush, &mut exited]
                .map(|addresses| addresses.remove(&scope).unwrap_or_default());
            match self.scan(scope, &counted, flushed, &exited) {
                Ok(found) => drop(open.insert(scope, found)),
                Err(error) => {
                    let error = chain(&error);
                    tracing::warn!(?scope, %error, "cannot inspect open connections");
                }
            }
        }

        for (container, answer) in to_count {
            let count = |(scope, addresses): (&NamespaceId, &BTreeSet<IpAddr>)| -> Option<usize> {
                let found = open.get(scope)?;
                Some(addresses.iter().filter_map(|address| found.get(address)).sum())
            };
            if let Some(tracked) = container.addresses.iter().map(count).sum() {
                let _ = answer.send(tracked);
            }
        }
        for tell in told {
            let _ = tell.send(());
        }
    }

    /// Returns the requests that need conntrack. It sees connections that a container's namespace
    /// has no socket for, such as those of gVisor.
    fn answer_from_sockets(&self, requests: Vec<CountRequest>) -> Vec<CountRequest> {
        let mut remaining = Vec::new();
        for (container, answer) in requests {
            match self.count_sockets(&container) {
                Ok(0) if container.outage_start.is_none() => remaining.push((container, answer)),
                Ok(own) => drop(answer.send(own)),
                Err(error) => {
                    let error = chain(&error);
                    let id = &container.id;
                    tracing::warn!(id, %error, "cannot inspect a container's sockets");
                }
            }
        }
        remaining
    }

    /// Counts open TCP connections by backend address, and removes UDP flows on the way.
    fn scan(
        &self,
        scope: NamespaceId,
        counted: &BTreeSet<IpAddr>,
        mut flushed: BTreeSet<IpAddr>,
        exited: &BTreeSet<IpAddr>,
    ) -> io::Result<BTreeMap<IpAddr, usize>> {
        if let Some(handle) = self.inner.node().handle(scope).filter(|_| !flushed.is_empty()) {
            handle.retain_udp_backends(&mut flushed);
        }
        flushed.extend(exited);

        let mut open = BTreeMap::new();
        if counted.is_empty() && flushed.is_empty() {
            return Ok(open);
        }
        let Some(namespace) = self.inner.node().namespace_of(scope)? else { return Ok(open) };
        let mut socket = enter(&namespace, || NetlinkSocket::open(libc::NETLINK_NETFILTER))?;
        if conntrack::is_empty(&mut socket)? {
            return Ok(open);
        }

        conntrack::delete_udp_flows(&mut socket, &flushed, exited)?;
        for connection in conntrack::tcp_to(&mut socket, counted)? {
            *open.entry(connection.server).or_default() += usize::from(connection.is_in_use());
        }
        Ok(open)
    }

    fn count_sockets(&self, container: &DrainingContainer) -> io::Result<usize> {
        let addresses: BTreeSet<IpAddr> = container.addresses.values().flatten().copied().collect();
        if addresses.is_empty() {
            return Ok(0);
        }
        let namespace = self.inner.node().containers.open_one(&container.id);
        let counted = namespace.and_then(|namespace| {
            enter(&namespace, || match container.outage_start {
                Some(start) => sock_diag::busy_for(&addresses, start.elapsed()),
                None => sock_diag::open_to(&addresses),
            })
        });
        match counted {
            // The container is gone, or the kernel can't list sockets. Then only conntrack counts.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            counted => counted,
        }
    }
}

impl DataPathState {
    /// Returns the namespaces and addresses through which connections reach a container.
    pub(crate) fn tracked_addresses(&self, id: &str) -> TrackedAddresses {
        let mut places = TrackedAddresses::new();
        for end in self.planner.containers().get(id).into_iter().flat_map(|c| &c.links) {
            let scope = end.network.map_or(NamespaceId::Mesh, NamespaceId::Overlay);
            let addresses = end.v4.map(IpAddr::V4).into_iter().chain(end.v6.map(IpAddr::V6));
            places.entry(scope).or_default().extend(addresses);
        }
        places
    }

    pub(crate) fn namespace_of(&self, scope: NamespaceId) -> io::Result<Option<OwnedFd>> {
        if scope == NamespaceId::Host {
            return self.namespace.try_clone().map(Some);
        }
        match self.sandboxes.open_one(&Self::sandbox_name(scope)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }
}

fn merge(places: &mut TrackedAddresses, more: TrackedAddresses) {
    for (scope, addresses) in more {
        places.entry(scope).or_default().extend(addresses);
    }
}

/// The pause between two scans, as a multiple of the last scan's duration.
const SCAN_REST_FACTOR: u32 = 9;

/// The longest pause between two scans.
const SCAN_REST_MAX: Duration = Duration::from_secs(1);
