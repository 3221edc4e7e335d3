//! Supervises a node's tunnels, with one task per tunnel that restarts it until it works.
//!
//! Once a new set of tunnels has been applied, the removed ones have released their ports and
//! devices, and removed peers are no longer served. Without tunnels there are no tasks or threads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use process_setup::log_line;
use supervision::{Backoff, Restarts};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, timeout};
use tunnel::DeviceLifetime;

use super::running::{ChangeResult, RunningTunnel, TunnelObserver};
use super::{TunnelConfig, TunnelStatus};
use crate::resolver::Shared;
use crate::server::CHECK_PERIOD;

/// All tunnels of this netd.
#[derive(Debug, Default)]
pub(crate) struct TunnelSet {
    hosted: BTreeMap<u32, TunnelHandle>,
    /// The tunnels that were released for a successor, and when.
    yielded: Option<(Instant, Vec<TunnelConfig>)>,
}

#[derive(Debug)]
struct TunnelHandle {
    orders: watch::Sender<TunnelCommand>,
    /// The configuration that is in effect.
    applied: watch::Receiver<Option<Rc<TunnelConfig>>>,
    observation: Rc<RefCell<TunnelObservation>>,
    task: JoinHandle<()>,
}

#[derive(Clone, Debug)]
enum TunnelCommand {
    Serve(Rc<TunnelConfig>),
    /// Stop the tunnel, and either keep its device for a successor or delete it.
    Stop(DeviceLifetime),
}

/// The state of a tunnel, from which its status is built.
#[derive(Debug, Default)]
struct TunnelObservation {
    observer: Option<TunnelObserver>,
    failure: Option<String>,
    starts: u64,
}

impl TunnelSet {
    /// Returns the configured tunnels.
    pub(crate) fn desired(&self) -> Vec<TunnelConfig> {
        if let Some((_, tunnels)) = &self.yielded {
            return tunnels.clone();
        }
        let wanted = |hosted: &TunnelHandle| match &*hosted.orders.borrow() {
            TunnelCommand::Serve(tunnel) => Some(TunnelConfig::clone(tunnel)),
            TunnelCommand::Stop(_) => None,
        };
        self.hosted.values().filter_map(wanted).collect()
    }

    /// Runs exactly these tunnels. One that fails is retried until it works.
    pub(crate) async fn set(&mut self, shared: &Rc<Shared>, wanted: Vec<TunnelConfig>) {
        self.yielded = None;
        let gone = self.hosted.extract_if(.., |generation, _| {
            !wanted.iter().any(|tunnel| tunnel.generation == *generation)
        });
        stop_all(gone.map(|(_, hosted)| hosted).collect(), DeviceLifetime::Temporary).await;
        let mut changing = Vec::new();
        for tunnel in wanted.into_iter().map(Rc::new) {
            let generation = tunnel.generation;
            let order = TunnelCommand::Serve(Rc::clone(&tunnel));
            match self.hosted.get(&generation) {
                Some(hosted) => {
                    hosted.orders.send_replace(order);
                    changing.push((hosted.applied.clone(), tunnel));
                }
                None => drop(self.hosted.insert(generation, TunnelHandle::start(shared, order))),
            }
        }
        for (mut taken, tunnel) in changing {
            let is_this = |taken: &Option<Rc<TunnelConfig>>| {
                taken.as_ref().is_some_and(|taken| Rc::ptr_eq(taken, &tunnel))
            };
            // It only takes longer if it is adding very many peers, so don't wait for that.
            let _ = timeout(STOP_TIMEOUT, taken.wait_for(is_this)).await;
        }
    }

    /// Closes all ports and devices, without deleting the devices.
    pub(crate) async fn yield_to_successor(&mut self) {
        let wanted = self.desired();
        stop_all(
            std::mem::take(&mut self.hosted).into_values().collect(),
            DeviceLifetime::Persistent,
        )
        .await;
        self.yielded = (!wanted.is_empty()).then(|| (Instant::now(), wanted));
    }

    /// Stops all tunnels and deletes their devices.
    pub(crate) async fn remove(&mut self) {
        self.yielded = None;
        stop_all(
            std::mem::take(&mut self.hosted).into_values().collect(),
            DeviceLifetime::Temporary,
        )
        .await;
    }

    /// Takes the tunnels back if no successor has appeared.
    pub(crate) async fn resume(&mut self, shared: &Rc<Shared>) {
        let due =
            self.yielded.as_ref().is_some_and(|(since, _)| since.elapsed() >= SUCCESSOR_TIMEOUT);
        if let Some((_, tunnels)) = self.yielded.take_if(|_| due) {
            self.set(shared, tunnels).await;
        }
    }

    /// Moves the deadline for a successor to `short_of` from now, so that a test need not wait.
    #[cfg(test)]
    pub(crate) fn skip_successor_wait(&mut self, short_of: Duration) {
        if let Some((since, _)) = &mut self.yielded {
            *since = Instant::now() - (SUCCESSOR_TIMEOUT - short_of);
        }
    }

    pub(crate) fn statuses(&self) -> Vec<TunnelStatus> {
        let status = |(generation, hosted): (&u32, &TunnelHandle)| {
            let seen = hosted.observation.borrow();
            let mut status = seen.observer.as_ref().map(TunnelObserver::status).unwrap_or_default();
            status.generation = *generation;
            status.starts = seen.starts;
            status.failure = seen.failure.clone().or(status.failure);
            status
        };
        self.hosted.iter().map(status).collect()
    }
}

/// Stops the tunnels concurrently.
async fn stop_all(hosted: Vec<TunnelHandle>, device: DeviceLifetime) {
    for item in &hosted {
        item.orders.send_replace(TunnelCommand::Stop(device));
    }
    for mut item in hosted {
        if timeout(STOP_TIMEOUT, &mut item.task).await.is_err() {
            // Any blocking work that it was waiting for finishes on its own.
            item.task.abort();
        }
    }
}

impl TunnelHandle {
    fn start(shared: &Rc<Shared>, order: TunnelCommand) -> Self {
        let (orders, receiver) = watch::channel(order);
        let (take, applied) = watch::channel(None);
        let shared = Rc::clone(shared);
        let observation = Rc::default();
        let supervisor = TunnelSupervisor {
            shared,
            orders: receiver,
            applied: take,
            observation: Rc::clone(&observation),
        };
        Self { orders, applied, observation, task: spawn_local(supervisor.run()) }
    }
}

/// The task that runs one tunnel.
struct TunnelSupervisor {
    shared: Rc<Shared>,
    orders: watch::Receiver<TunnelCommand>,
    applied: watch::Sender<Option<Rc<TunnelConfig>>>,
    observation: Rc<RefCell<TunnelObservation>>,
}

/// Why a tunnel stopped running.
enum StopReason {
    /// It was reconfigured or removed.
    Requested,
    Failed(String),
}

impl TunnelSupervisor {
    async fn run(mut self) {
        let mut restarts = Restarts::new("tunnel", "this node");
        while let Err(panic) = restarts.attempt(self.follow_orders()).await {
            self.record_failure(panic.summary());
        }
    }

    async fn follow_orders(&mut self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let order = self.orders.borrow_and_update().clone();
            let TunnelCommand::Serve(tunnel) = order else { return };
            // Until it has started, it serves no peers.
            self.applied.send_replace(Some(Rc::clone(&tunnel)));
            let started = Instant::now();
            let failure = match RunningTunnel::start(&self.shared.namespaces, tunnel).await {
                Ok(running) => match self.serve(running).await {
                    StopReason::Requested => {
                        backoff.reset();
                        continue;
                    }
                    StopReason::Failed(failure) => failure,
                },
                Err(fault) => base::chain(&fault).to_string(),
            };
            self.record_failure(failure);
            if started.elapsed() >= STABLE_AFTER {
                backoff.reset();
            }
            // If the configuration changes, retry at once.
            match timeout(backoff.delay(), self.orders.changed()).await {
                Ok(Ok(())) => backoff.reset(),
                Ok(Err(_)) => return,
                Err(_) => backoff.grow(),
            }
        }
    }

    fn record_failure(&self, failure: String) {
        let mut seen = self.observation.borrow_mut();
        if seen.failure.as_ref() != Some(&failure) {
            log_line!("shoal netd: {failure}");
        }
        seen.failure = Some(failure);
    }

    /// Runs the tunnel until it fails or has to be replaced, and then releases everything.
    async fn serve(&mut self, mut running: RunningTunnel) -> StopReason {
        self.observation.borrow_mut().starts += 1;
        let (ended, device) = loop {
            {
                let mut seen = self.observation.borrow_mut();
                seen.failure = None;
                seen.observer = Some(running.observer());
            }
            if let Some(end) = self.wait(&mut running).await {
                break end;
            }
        };
        self.observation.borrow_mut().observer = None;
        running.stop(device).await;
        ended
    }

    /// Waits for the next event, and handles it.
    async fn wait(&mut self, running: &mut RunningTunnel) -> Option<(StopReason, DeviceLifetime)> {
        let ordered = tokio::select! {
            biased;
            changed = self.orders.changed() => changed,
            () = clock::next_tick(CHECK_PERIOD) => {
                return Some((StopReason::Failed(running.failure()?), DeviceLifetime::Persistent));
            }
        };
        let order = self.orders.borrow_and_update().clone();
        let tunnel = match order {
            // The sender has been dropped.
            _ if ordered.is_err() => {
                return Some((StopReason::Requested, DeviceLifetime::Persistent));
            }
            TunnelCommand::Stop(device) => return Some((StopReason::Requested, device)),
            TunnelCommand::Serve(tunnel) => tunnel,
        };
        let ended = match running.reconfigure(&self.shared.namespaces, Rc::clone(&tunnel)).await {
            Ok(ChangeResult::Applied) => {
                self.applied.send_replace(Some(tunnel));
                return None;
            }
            Ok(ChangeResult::NeedsRestart) => StopReason::Requested,
            Err(fault) => StopReason::Failed(base::chain(&fault).to_string()),
        };
        Some((ended, DeviceLifetime::Persistent))
    }
}

/// A killed process needs a moment to release the port and the device.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A tunnel that has worked this long did not fail because of how it was started.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// A thread may be blocked on a saturated link for a second.
const STOP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A successor that has not started by then is assumed to have failed.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(25);
