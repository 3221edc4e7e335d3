//! Supervises a node's tunnels, with one task per tunnel that restarts it until it works.
//!
//! Once a new set of tunnels has been applied, the removed ones have released their ports and
//! devices, and removed peers are no longer served. Without tunnels there are no tasks or threads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};
use tunnel::Lifetime;

use super::serving::{ChangeResult, Serving, Sight};
use super::{Tunnel, TunnelStatus};
use crate::site::Shared;

/// All tunnels of this netd.
#[derive(Debug, Default)]
pub(crate) struct Tunnels {
    hosted: BTreeMap<u32, HostedTunnel>,
    /// The tunnels that were released for a successor, and when.
    yielded: Option<(Instant, Vec<Tunnel>)>,
}

#[derive(Debug)]
struct HostedTunnel {
    orders: watch::Sender<Order>,
    /// The configuration that is in effect.
    taken: watch::Receiver<Option<Rc<Tunnel>>>,
    seen: Rc<RefCell<TunnelObservation>>,
    task: JoinHandle<()>,
}

#[derive(Clone, Debug)]
enum Order {
    Serve(Rc<Tunnel>),
    /// Stop the tunnel, and either keep its device for a successor or delete it.
    End(Lifetime),
}

/// The state of a tunnel, from which its status is built.
#[derive(Debug, Default)]
struct TunnelObservation {
    sight: Option<Sight>,
    failure: Option<String>,
    starts: u64,
}

impl Tunnels {
    /// Returns the configured tunnels.
    pub(crate) fn wanted(&self) -> Vec<Tunnel> {
        if let Some((_, tunnels)) = &self.yielded {
            return tunnels.clone();
        }
        let wanted = |hosted: &HostedTunnel| match &*hosted.orders.borrow() {
            Order::Serve(tunnel) => Some(Tunnel::clone(tunnel)),
            Order::End(_) => None,
        };
        self.hosted.values().filter_map(wanted).collect()
    }

    /// Runs exactly these tunnels. One that fails is retried until it works.
    pub(crate) async fn set(&mut self, shared: &Rc<Shared>, wanted: Vec<Tunnel>) {
        self.yielded = None;
        let gone = self.hosted.extract_if(.., |generation, _| {
            !wanted.iter().any(|tunnel| tunnel.generation == *generation)
        });
        end(gone.map(|(_, hosted)| hosted).collect(), Lifetime::Temporary).await;
        let mut changing = Vec::new();
        for tunnel in wanted.into_iter().map(Rc::new) {
            let (generation, order) = (tunnel.generation, Order::Serve(Rc::clone(&tunnel)));
            match self.hosted.get(&generation) {
                Some(hosted) => {
                    hosted.orders.send_replace(order);
                    changing.push((hosted.taken.clone(), tunnel));
                }
                None => drop(self.hosted.insert(generation, HostedTunnel::begin(shared, order))),
            }
        }
        for (mut taken, tunnel) in changing {
            let is_this = |taken: &Option<Rc<Tunnel>>| {
                taken.as_ref().is_some_and(|taken| Rc::ptr_eq(taken, &tunnel))
            };
            // One that takes longer makes very many new peers, and is not waited for.
            let _ = timeout(END_TIME, taken.wait_for(is_this)).await;
        }
    }

    /// Closes all ports and devices, without deleting the devices.
    pub(crate) async fn give_up(&mut self) {
        let wanted = self.wanted();
        end(std::mem::take(&mut self.hosted).into_values().collect(), Lifetime::Persistent).await;
        self.yielded = (!wanted.is_empty()).then(|| (Instant::now(), wanted));
    }

    /// Stops all tunnels and deletes their devices.
    pub(crate) async fn remove(&mut self) {
        self.yielded = None;
        end(std::mem::take(&mut self.hosted).into_values().collect(), Lifetime::Temporary).await;
    }

    /// Takes the tunnels back if no successor has appeared.
    pub(crate) async fn resume(&mut self, shared: &Rc<Shared>) {
        let due = self.yielded.as_ref().is_some_and(|(since, _)| since.elapsed() >= SUCCESSOR_TIME);
        if let Some((_, tunnels)) = self.yielded.take_if(|_| due) {
            self.set(shared, tunnels).await;
        }
    }

    /// Moves the deadline for a successor to `short_of` from now, so that a test need not wait.
    #[cfg(test)]
    pub(crate) fn let_successor_time_pass(&mut self, short_of: Duration) {
        if let Some((since, _)) = &mut self.yielded {
            *since = Instant::now() - (SUCCESSOR_TIME - short_of);
        }
    }

    pub(crate) fn statuses(&self) -> Vec<TunnelStatus> {
        let status = |(generation, hosted): (&u32, &HostedTunnel)| {
            let seen = hosted.seen.borrow();
            let mut status = seen.sight.as_ref().map(Sight::status).unwrap_or_default();
            status.generation = *generation;
            status.starts = seen.starts;
            status.failure = seen.failure.clone().or(status.failure);
            status
        };
        self.hosted.iter().map(status).collect()
    }
}

/// Stops the tunnels concurrently.
async fn end(hosted: Vec<HostedTunnel>, device: Lifetime) {
    for one in &hosted {
        one.orders.send_replace(Order::End(device));
    }
    for mut one in hosted {
        if timeout(END_TIME, &mut one.task).await.is_err() {
            // What it waited for ends by itself.
            one.task.abort();
        }
    }
}

impl HostedTunnel {
    fn begin(shared: &Rc<Shared>, order: Order) -> Self {
        let (orders, receiver) = watch::channel(order);
        let (take, taken) = watch::channel(None);
        let (shared, seen) = (Rc::clone(shared), Rc::default());
        let keeper = Keeper { shared, orders: receiver, taken: take, seen: Rc::clone(&seen) };
        Self { orders, taken, seen, task: spawn_local(keeper.run()) }
    }
}

/// The task that runs one tunnel.
struct Keeper {
    shared: Rc<Shared>,
    orders: watch::Receiver<Order>,
    taken: watch::Sender<Option<Rc<Tunnel>>>,
    seen: Rc<RefCell<TunnelObservation>>,
}

/// Why a tunnel stopped running.
enum ServiceEnd {
    /// It was reconfigured or removed.
    Ordered,
    Failed(String),
}

impl Keeper {
    async fn run(mut self) {
        let mut pause = PAUSE_MIN;
        loop {
            let order = self.orders.borrow_and_update().clone();
            let Order::Serve(tunnel) = order else { return };
            // As long as it has not begun, it serves nobody.
            self.taken.send_replace(Some(Rc::clone(&tunnel)));
            let begun = Instant::now();
            let failure = match Serving::begin(&self.shared.spaces, tunnel).await {
                Ok(serving) => match self.serve(serving).await {
                    ServiceEnd::Ordered => {
                        pause = PAUSE_MIN;
                        continue;
                    }
                    ServiceEnd::Failed(failure) => failure,
                },
                Err(fault) => base::chain(&fault).to_string(),
            };
            self.note_failure(failure);
            if begun.elapsed() >= STEADY_TIME {
                pause = PAUSE_MIN;
            }
            // Asked for otherwise, it is tried otherwise at once.
            match timeout(pause, self.orders.changed()).await {
                Ok(Ok(())) => pause = PAUSE_MIN,
                Ok(Err(_)) => return,
                Err(_) => pause = (pause * 2).min(PAUSE_MAX),
            }
        }
    }

    fn note_failure(&self, failure: String) {
        let mut seen = self.seen.borrow_mut();
        if seen.failure.as_ref() != Some(&failure) {
            eprintln!("shoal netd: {failure}");
        }
        seen.failure = Some(failure);
    }

    /// Runs the tunnel until it fails or has to be replaced, and then releases everything.
    async fn serve(&mut self, mut serving: Serving) -> ServiceEnd {
        self.seen.borrow_mut().starts += 1;
        let (ended, device) = loop {
            {
                let mut seen = self.seen.borrow_mut();
                seen.failure = None;
                seen.sight = Some(serving.sight());
            }
            if let Some(end) = self.wait(&mut serving).await {
                break end;
            }
        };
        self.seen.borrow_mut().sight = None;
        serving.end(device).await;
        ended
    }

    /// Waits for the next event, and handles it.
    async fn wait(&mut self, serving: &mut Serving) -> Option<(ServiceEnd, Lifetime)> {
        let ordered = tokio::select! {
            biased;
            changed = self.orders.changed() => changed,
            () = sleep(CHECK_PERIOD) => {
                return Some((ServiceEnd::Failed(serving.failure()?), Lifetime::Persistent));
            }
        };
        let order = self.orders.borrow_and_update().clone();
        let tunnel = match order {
            // Whoever gave orders is gone.
            _ if ordered.is_err() => return Some((ServiceEnd::Ordered, Lifetime::Persistent)),
            Order::End(device) => return Some((ServiceEnd::Ordered, device)),
            Order::Serve(tunnel) => tunnel,
        };
        let ended = match serving.change(&self.shared.spaces, Rc::clone(&tunnel)).await {
            Ok(ChangeResult::Taken) => {
                self.taken.send_replace(Some(tunnel));
                return None;
            }
            Ok(ChangeResult::TooMuch) => ServiceEnd::Ordered,
            Err(fault) => ServiceEnd::Failed(base::chain(&fault).to_string()),
        };
        Some((ended, Lifetime::Persistent))
    }
}

/// A killed process needs a moment to release the port and the device.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A tunnel that has worked this long did not fail because of how it was started.
const STEADY_TIME: Duration = Duration::from_secs(5);
/// How often a running tunnel is checked.
const CHECK_PERIOD: Duration = Duration::from_millis(500);
/// A thread may be blocked on a saturated link for a second.
const END_TIME: Duration = Duration::from_millis(1_500);
/// A successor that has not started by then is assumed to have failed.
const SUCCESSOR_TIME: Duration = Duration::from_secs(25);
