//! Runs the probes of the paths to this node's peers, both continuously and on request.
//!
//! `netplan` decides what to probe, and this module does the I/O. Each namespace has one monitoring
//! socket, which is opened on first use and reopened if its device is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Millis;
use netplan::probes::{AllPeers, MEASURE_TICK, PathMeasurement, PathMonitor, PeerTransport, Probe};
use netplan::{NamespaceId, link};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use types::limits::SUSPICION_PERIOD;
use types::{BadPath, NetworkCheck, NetworkId, NetworkMapUpdate, NodeId, PathCheck};

use crate::probe::echo::{AsyncProbeSocket, ProbeSocket};
use crate::state::DataPathState;
use crate::{DataPath, DataPathError, blocking};

/// The peers that currently do not reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SilentPeers {
    pub silent: BTreeSet<PeerTransport>,
    /// How many peers are watched.
    pub watched: usize,
}

/// The state that the path monitor shares with its readers.
#[derive(Debug)]
pub(crate) struct PathState {
    pub(crate) peers: watch::Sender<AllPeers>,
    pub(crate) silence: watch::Sender<SilentPeers>,
    bad: watch::Sender<Vec<BadPath>>,
    alert: watch::Sender<bool>,
}

impl PathState {
    pub(crate) fn new() -> Self {
        Self {
            peers: watch::Sender::new(AllPeers::new()),
            silence: watch::Sender::default(),
            bad: watch::Sender::default(),
            alert: watch::Sender::new(false),
        }
    }
}

impl DataPathState {
    /// Opens a probe socket in a network's namespace. Returns `None` if it has no device yet.
    fn open_probe(&mut self, scope: NamespaceId) -> io::Result<Option<ProbeSocket>> {
        let Some(space) = self.handles.get_mut(&scope) else { return Ok(None) };
        let Some(device) = space.index_of(link::VXLAN)? else { return Ok(None) };
        let far = space.index_of(link::FAR_VXLAN)?;
        let has_ipv6 = space.has_ipv6;
        let own = self.planner.own().map(|own| own.number);
        let token = self.next_token();
        let name = Self::sandbox_name(scope);

        let open = move || match own {
            Some(own) if !has_ipv6 => ProbeSocket::open_without_ipv6(device, far, token, own),
            _ => ProbeSocket::open(device, far, token),
        };
        self.sandboxes.enter(&name, open).map(Some)
    }
}

impl DataPath {
    /// Watches the peers that do not reply.
    #[must_use]
    pub fn silent_peers(&self) -> watch::Receiver<SilentPeers> {
        self.inner.paths.silence.subscribe()
    }

    /// Watches the paths that have a problem.
    #[must_use]
    pub fn bad_paths(&self) -> watch::Receiver<Vec<BadPath>> {
        self.inner.paths.bad.subscribe()
    }

    /// Sets whether silent peers should be noticed as quickly as possible.
    pub fn set_alert(&self, alert: bool) {
        send_if_changed(&self.inner.paths.alert, alert);
    }

    /// Keeps new connections away from exactly these peers, by number. The returned update lists
    /// the tasks whose availability changed.
    pub async fn set_suspected(
        &self,
        suspected: BTreeSet<PeerTransport>,
    ) -> Result<NetworkMapUpdate, DataPathError> {
        let step = "cannot mark peers as unreachable";
        let (update, departed) =
            self.with_node(step, move |node| node.set_suspected(suspected)).await?;
        self.flush_flows_soon(departed);
        self.reset_lost_connections();
        Ok(update)
    }

    /// Applies the current suspicions to the endpoints of an update that has just been applied.
    pub async fn apply_suspicions(
        &self,
        update: &mut NetworkMapUpdate,
    ) -> Result<(), DataPathError> {
        // DNS and the next update wait for this, so it must not queue behind starting containers.
        let step = "cannot list the unreachable peers";
        let inner = Arc::clone(&self.inner);
        let gate = self.inner.lock.lock_urgent().await;
        let judged = blocking(step, move || Ok(inner.node().planner.suspected_endpoints())).await?;
        drop(gate);

        let keys: BTreeSet<_> = judged.iter().map(|part| (part.network, part.task)).collect();
        update.endpoints.retain(|part| !keys.contains(&(part.network, part.task)));
        update.endpoints.extend(judged);
        Ok(())
    }

    /// Monitors the paths until shutdown.
    pub async fn watch_peers(&self, shutdown: impl Future<Output = ()> + Send) {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut watcher = MonitorTask {
            path: self.clone(),
            started_at: Instant::now(),
            watch: Arc::default(),
            sockets: BTreeMap::new(),
            readers: JoinSet::new(),
        };
        let mut peers = self.inner.paths.peers.subscribe();
        peers.mark_changed();
        let mut alert = self.inner.paths.alert.subscribe();
        let mut evaluated_at = Instant::now();
        loop {
            if peers.has_changed().unwrap_or_default() {
                let all = peers.borrow_and_update().clone();
                watcher.set_peers(&all);
            }
            watcher.send_probes().await;
            let pause = lock(&watcher.watch).pause().map(Millis::as_duration);
            // Before a long pause, the readers must have the latest state.
            if pause.is_none_or(|pause| evaluated_at.elapsed() + pause > EVALUATION_PERIOD) {
                watcher.evaluate();
                evaluated_at = Instant::now();
            }
            // Frequent rounds pick up changes soon enough, and handle a burst of them at once.
            let is_long = pause.is_none_or(|pause| pause > EVALUATION_PERIOD);
            tokio::select! {
                biased;
                () = &mut shutdown => return,
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                Ok(()) = peers.changed(), if is_long => peers.mark_changed(),
                Ok(()) = alert.changed() => {}
            }
        }
    }

    /// Compares one network with the plan, and measures the paths to its peers.
    pub(crate) async fn run_diagnosis(
        &self,
        network: NetworkId,
    ) -> Result<NetworkCheck, DataPathError> {
        let problems = self.check(network).await?;
        let unknown_senders = self
            .with_node("cannot check for unknown senders", move |n| n.unknown_senders(network))
            .await?;
        let paths = match tokio::time::timeout(MEASURE_TIMEOUT, self.measure(network)).await {
            Ok(paths) => paths?,
            Err(_) => return Err(DataPathError::TimedOut { step: "cannot measure the paths" }),
        };
        let step = "cannot inspect the tunnels";
        let paths = self.with_node(step, move |node| node.check_tunnels(network, paths)).await?;
        Ok(NetworkCheck { network, problems, paths, unknown_senders })
    }

    /// Returns the other nodes of a network.
    pub(crate) fn peers_of(&self, network: NetworkId) -> Vec<NodeId> {
        let all = self.inner.paths.peers.borrow();
        let peers = all.values().find(|peers| peers.network == network);
        peers.into_iter().flat_map(|of| of.peers.values()).map(|peer| peer.node).collect()
    }

    async fn measure(&self, network: NetworkId) -> Result<Vec<PathCheck>, DataPathError> {
        let peers = self.inner.paths.peers.borrow().clone();
        let peers = peers.into_iter().find(|(_, peers)| peers.network == network);
        let Some((scope, peers)) = peers else { return Ok(Vec::new()) };
        let socket =
            self.with_node("cannot open a socket for probes", move |n| n.open_probe(scope)).await?;
        let asker = socket.map(AsyncProbeSocket::new).transpose();
        let asker = asker.map_err(DataPathError::io("cannot open a socket for probes"))?;
        let mut measure = PathMeasurement::new(&peers);
        let started = Instant::now();
        let mut ticks = tokio::time::interval(MEASURE_TICK.as_duration());
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let answers = async {
                match &asker {
                    Some(asker) => asker.replies().await,
                    // Without a device, no peer replies.
                    None => std::future::pending().await,
                }
            };
            // On a busy node the next tick is always due, and unread replies would count as lost.
            let answers = tokio::select! {
                biased;
                answers = answers => Some(answers),
                _ = ticks.tick() => None,
            };
            match answers {
                Some(Ok(answers)) => {
                    for echo in answers {
                        measure.record_reply(echo.number, echo.size, echo.round_us);
                    }
                }
                Some(Err(error)) => {
                    return Err(DataPathError::Io {
                        step: "cannot receive probe responses",
                        error,
                    });
                }
                None => {
                    let now = Millis::from_duration(started.elapsed());
                    let Some(all) = measure.next(now) else { return Ok(measure.results()) };
                    for (number, size) in all {
                        // A probe that can't be sent gets no reply, which is handled anyway.
                        let is_far = peers.peers.get(&number).is_some_and(|it| it.uses_far_device);
                        let _ = asker.as_ref().map(|asker| asker.send(number, size, is_far));
                    }
                }
            }
        }
    }
}

/// The running path monitor.
struct MonitorTask {
    path: DataPath,
    started_at: Instant,
    watch: Arc<Mutex<PathMonitor>>,
    sockets: BTreeMap<NamespaceId, (Arc<AsyncProbeSocket>, AbortHandle)>,
    /// One task per socket. They stop with the monitor.
    readers: JoinSet<()>,
}

impl MonitorTask {
    fn set_peers(&mut self, all: &AllPeers) {
        lock(&self.watch).set_peers(all);
        self.sockets.retain(|scope, (_, reader)| {
            let stays = all.contains_key(scope);
            if !stays {
                reader.abort();
            }
            stays
        });
    }

    async fn send_probes(&mut self) {
        while self.readers.try_join_next().is_some() {}
        let probes = {
            let mut watch = lock(&self.watch);
            watch.set_alert(*self.path.inner.paths.alert.borrow());
            watch.next(Millis::from_duration(self.started_at.elapsed()))
        };
        let mut failing = BTreeSet::new();
        for probe in probes {
            if !failing.contains(&probe.scope) && !self.send_probe(&probe).await {
                // Its device may have been replaced.
                failing.insert(probe.scope);
                if let Some((_, reader)) = self.sockets.remove(&probe.scope) {
                    reader.abort();
                }
            }
        }
    }

    /// Returns `false` if this network cannot be probed.
    async fn send_probe(&mut self, probe: &Probe) -> bool {
        if !self.sockets.contains_key(&probe.scope) && !self.open(probe.scope).await {
            return false;
        }
        let Some((socket, _)) = self.sockets.get(&probe.scope) else { return false };
        let peer =
            |all: &AllPeers| Some(all.get(&probe.scope)?.peers.get(&probe.number)?.uses_far_device);
        let is_far = peer(&self.path.inner.paths.peers.borrow()).unwrap_or_default();
        match socket.send(probe.number, probe.size, is_far) {
            // It exceeds the device's current MTU, so it counts as unanswered.
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => true,
            // A full queue is no reason to reopen the socket.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => true,
            sent => sent.is_ok(),
        }
    }

    async fn open(&mut self, scope: NamespaceId) -> bool {
        let opened = self
            .path
            .with_node("cannot open a socket for probes", move |n| n.open_probe(scope))
            .await;
        let asker = match opened {
            Ok(Some(socket)) => AsyncProbeSocket::new(socket),
            Ok(None) => return false,
            Err(error) => {
                tracing::debug!(?scope, %error, "cannot monitor the peers of a network");
                return false;
            }
        };
        let Ok(asker) = asker.map(Arc::new) else { return false };
        let watch = Arc::clone(&self.watch);
        let ears = Arc::clone(&asker);
        let reader = self.readers.spawn(async move {
            let read = || async {
                while let Ok(answers) = ears.replies().await {
                    let mut watch = lock(&watch);
                    for echo in answers {
                        watch.record_reply(scope, echo.number, echo.size);
                    }
                }
            };
            supervision::Restarts::new("probe-replies", format!("{scope:?}")).run(read).await;
        });
        self.sockets.insert(scope, (asker, reader));
        true
    }

    fn evaluate(&self) {
        let now = Millis::from_duration(self.started_at.elapsed());
        let (silence, bad) = {
            let watch = lock(&self.watch);
            let silent = watch.silent(now, SUSPICION_PERIOD);
            (SilentPeers { silent, watched: watch.watched() }, watch.bad_paths(now))
        };
        send_if_changed(&self.path.inner.paths.silence, silence);
        send_if_changed(&self.path.inner.paths.bad, bad);
    }
}

fn lock(watch: &Mutex<PathMonitor>) -> MutexGuard<'_, PathMonitor> {
    watch.lock()
}

pub(crate) fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, now: T) {
    sender.send_if_modified(|known| {
        let other = *known != now;
        *known = now;
        other
    });
}

/// How often the silent peers and bad paths are listed while probes are frequent.
const EVALUATION_PERIOD: Duration = Duration::from_millis(500);
/// Covers all stages of a measurement, with a margin for a busy node.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(20);
