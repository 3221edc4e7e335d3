//! Resets the TCP connections to endpoints that are gone for good.
//!
//! A host that loses power closes nothing, so its peers would wait for minutes, or forever if they
//! are idle. `netplan` decides which endpoints are lost. Each node then finds the connections that
//! it has balanced to them, and those of its own containers and its HTTP proxy. That search is
//! costly, so a task's own node checks whether the task has closed all of its connections.
//!
//! If a successor has the address, some of those connections may be alive. The node then makes each
//! surviving end send a packet, and the successor's kernel resets the ones that it doesn't know.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::chain;
use linux_net::conntrack::{self, Connection};
use linux_net::netlink::NetlinkSocket;
use linux_net::netns::enter;
use linux_net::sock_diag;
use linux_net::tcp_reset::{self, HalfOpenConnections};
use netplan::{LostAddresses, LostEndpoint, NamespaceId};
use tokio::task::JoinSet;

use crate::DataPath;

type LostEndpoints = BTreeMap<NamespaceId, BTreeSet<LostEndpoint>>;

/// The routing mesh has its own queue, so that slow outside clients don't delay the overlays.
#[derive(Debug, Default)]
pub(crate) struct ResetQueues {
    mesh: ResetQueue,
    overlays: ResetQueue,
}

/// The lost endpoints whose connections have yet to be reset.
#[derive(Debug, Default)]
struct ResetQueue {
    lost: LostEndpoints,
    is_running: bool,
}

impl ResetQueues {
    pub(crate) fn extend(&mut self, lost: Vec<LostEndpoint>) {
        for endpoint in lost {
            let queue = self.queue(endpoint.scope == NamespaceId::Mesh);
            queue.lost.entry(endpoint.scope).or_default().insert(endpoint);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_running(&self) -> bool {
        self.mesh.is_running || self.overlays.is_running
    }

    fn queue(&mut self, is_mesh: bool) -> &mut ResetQueue {
        if is_mesh { &mut self.mesh } else { &mut self.overlays }
    }
}

impl ResetQueue {
    /// Returns `None` if the worker should exit.
    fn take(&mut self) -> Option<LostEndpoints> {
        self.is_running = !self.lost.is_empty();
        self.is_running.then(|| std::mem::take(&mut self.lost))
    }
}

impl DataPath {
    /// A task that exits with unsent data, or while its node is cut off, leaves peers waiting.
    pub(crate) async fn await_closed_sockets(&self, id: &str) -> bool {
        // A socket that sends a reset is freed at once, whether or not the reset arrives.
        if !self.inner.paths.silence.borrow().silent.is_empty() {
            return false;
        }

        let deadline = Instant::now() + CLOSE_TIMEOUT;
        loop {
            let containers = self.inner.containers.clone();
            let id = id.to_owned();
            let check = move || containers.enter(&id, sock_diag::are_all_closed);
            match crate::blocking("cannot list a container's sockets", check).await {
                Ok(false) if Instant::now() < deadline => tokio::time::sleep(CLOSE_PERIOD).await,
                result => return result.unwrap_or(false),
            }
        }
    }

    /// Works off the queues in the background.
    pub(crate) fn reset_lost_connections(&self) {
        let mut queues = self.inner.resets.lock();
        for is_mesh in [false, true] {
            let queue = queues.queue(is_mesh);
            if !queue.lost.is_empty() && !std::mem::replace(&mut queue.is_running, true) {
                let resetting = self.clone().reset_until_idle(is_mesh);
                tokio::spawn(supervision::essential("connection-resets", resetting));
            }
        }
    }

    async fn reset_until_idle(self, is_mesh: bool) {
        loop {
            let Some(lost) = self.inner.resets.lock().queue(is_mesh).take() else { return };
            tokio::time::sleep(SETTLE_TIME).await;

            let started = Instant::now();
            let mut workers = JoinSet::new();
            for (scope, endpoints) in lost {
                if workers.len() >= WORKERS_MAX {
                    workers.join_next().await;
                }
                let path = self.clone();
                workers.spawn_blocking(move || {
                    if let Err(error) = path.reset_in(scope, &endpoints) {
                        let error = chain(&error);
                        tracing::warn!(?scope, %error, "cannot reset connections to lost tasks");
                    }
                });
            }
            while workers.join_next().await.is_some() {}

            tokio::time::sleep((started.elapsed() * REST_FACTOR).min(REST_MAX)).await;
        }
    }

    fn reset_in(&self, scope: NamespaceId, lost: &BTreeSet<LostEndpoint>) -> io::Result<()> {
        let LostAddresses { vacant, reused } = self.inner.node().planner.locate_lost(scope, lost);
        let reset = self.reset_vacant(scope, &vacant);
        self.check_reused(scope, &reused).and(reset)
    }

    fn check_reused(&self, scope: NamespaceId, reused: &BTreeSet<IpAddr>) -> io::Result<()> {
        let namespace = self.inner.node().namespace_of(scope)?;
        let Some(namespace) = namespace.filter(|_| !reused.is_empty()) else { return Ok(()) };
        let mut doubtful = self.container_connections(scope, reused);
        let tracked = enter(&namespace, || {
            tracked_to(&mut NetlinkSocket::open(libc::NETLINK_NETFILTER)?, reused)
        })?;
        doubtful.extend(tracked.iter().filter_map(Connection::half_open));

        if !doubtful.is_empty() {
            tracing::info!(count = doubtful.len(), "checking connections to reused addresses");
            tokio::spawn(self.clone().provoke_acknowledgments(scope, Arc::new(doubtful)));
        }
        Ok(())
    }

    async fn provoke_acknowledgments(self, scope: NamespaceId, doubtful: Arc<HalfOpenConnections>) {
        for pause in CHECK_PAUSES {
            tokio::time::sleep(pause).await;

            let path = self.clone();
            let doubtful = Arc::clone(&doubtful);
            let send = move || {
                let Some(namespace) = path.inner.node().namespace_of(scope)? else { return Ok(()) };
                enter(&namespace, || tcp_reset::provoke_acknowledgments(&doubtful))
            };
            let step = "cannot check the connections to a reused address";
            if let Err(error) = crate::blocking(step, send).await {
                tracing::warn!(?scope, "{}", chain(&error));
            }
        }
    }

    fn reset_vacant(&self, scope: NamespaceId, lost: &BTreeSet<IpAddr>) -> io::Result<()> {
        let namespace = self.inner.node().namespace_of(scope)?;
        let Some(namespace) = namespace.filter(|_| !lost.is_empty()) else { return Ok(()) };
        let mut pending = self.container_connections(scope, lost);

        enter(&namespace, || {
            let mut socket = NetlinkSocket::open(libc::NETLINK_NETFILTER)?;
            let mut tracked = tracked_to(&mut socket, lost)?;
            pending.extend(tracked.iter().filter_map(Connection::half_open));
            if pending.is_empty() {
                return Ok(());
            }

            tracing::info!(count = pending.len(), "resetting connections to tasks that are gone");
            // The proxy's sockets are in this namespace, and send nothing once the route is gone.
            if let Err(error) = sock_diag::abort_waiting_for(lost) {
                tracing::debug!(%error, "cannot list the proxy's connections");
            }
            let result = tcp_reset::reset(&mut pending);

            // The next packet of the remaining clients is balanced to a live task, which resets it.
            tracked.retain(|it| it.half_open().is_some_and(|(key, _)| pending.contains_key(&key)));
            conntrack::delete(&mut socket, tracked).and(result)
        })
    }

    /// Finds the untracked connections, and those that the lost end opened. The latter may hold a
    /// database's locks.
    fn container_connections(
        &self,
        scope: NamespaceId,
        lost: &BTreeSet<IpAddr>,
    ) -> HalfOpenConnections {
        let NamespaceId::Overlay(network) = scope else { return HalfOpenConnections::new() };
        let ids: Vec<String> = {
            let attached = self.inner.attached();
            let members = attached.iter().filter(|(_, it)| it.link(Some(network)).is_some());
            members.map(|(id, _)| id.clone()).collect()
        };

        // A container may be removed at any time.
        let list =
            |id: &String| self.inner.containers.enter(id, || sock_diag::waiting_for(lost)).ok();
        ids.iter().filter_map(list).flatten().collect()
    }
}

fn tracked_to(socket: &mut NetlinkSocket, lost: &BTreeSet<IpAddr>) -> io::Result<Vec<Connection>> {
    match conntrack::is_empty(socket)? {
        true => Ok(Vec::new()),
        false => conntrack::tcp_to(socket, lost),
    }
}

/// A check is repeated, because a packet may get lost or the successor may not be reachable yet.
/// Linux responds to at most two unexpected packets a second on each connection.
const CHECK_PAUSES: [Duration; 3] =
    [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(3)];
/// Lets the last packets of a task that has closed its connections arrive, and DNS catch up before
/// clients reconnect.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// How long an exited task's peers get to acknowledge. Linux usually delays that by 40 ms.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(150);
const CLOSE_PERIOD: Duration = Duration::from_millis(25);
const WORKERS_MAX: usize = 4;
/// Searches through the kernel's tables are spaced out by this multiple of their duration.
const REST_FACTOR: u32 = 50;
const REST_MAX: Duration = Duration::from_secs(1);
