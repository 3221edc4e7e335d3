//! The simulated network between nodes and managers, with delays, slow links and partitions.
//!
//! A link behaves like a stream: it may break, but it never loses a message between two that
//! arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent::LogUplink;
use base::IdGenerator;
use futures::StreamExt;
use interfaces::store::Leadership;
use interfaces::{DialError, DialledSession, SessionDialer, SessionLink};
use manager::DispatcherHandle;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use testkit::bottleneck::{Bottleneck, LinkSpeed};
use testkit::fake::SuspendGate;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Duration, Instant, sleep};
use types::NodeId;
use wire::v1::{LogsPublish, ManagerMessage, NodeMessage};

/// A stream that carries nothing for this long is broken.
const STALL_MAX: Duration = Duration::from_secs(8);
const STALL_POLL: Duration = Duration::from_millis(100);

/// A home connection, on which somebody else keeps uploading.
const SLOW_UPLINK: LinkSpeed =
    LinkSpeed { bits_per_second: 128_000, queue: Duration::from_secs(1) };
const SLOW_DOWNLINK: LinkSpeed =
    LinkSpeed { bits_per_second: 1_000_000, queue: Duration::from_millis(100) };

#[derive(Clone, Default)]
struct HostLink {
    up: Bottleneck,
    down: Bottleneck,
}

/// What a node reaches on a running manager.
#[derive(Clone)]
pub(crate) struct ManagerPort {
    pub dispatcher: DispatcherHandle,
    pub leadership: watch::Receiver<Leadership>,
}

struct Inner {
    /// Hosts and managers that do not reach each other.
    cut: BTreeSet<(usize, usize)>,
    managers: BTreeMap<usize, ManagerPort>,
    /// Open links by host and manager.
    open: Vec<(usize, usize, AbortHandle)>,
    /// The managers that each host has dialled.
    dialled: BTreeMap<usize, Vec<usize>>,
    /// Each manager accepts one connection per period, and turns the others away.
    admission_period: Duration,
    last_admissions: BTreeMap<usize, Instant>,
    random: IdGenerator,
    /// One per host, with the managers first.
    gates: Vec<SuspendGate>,
    links: BTreeMap<usize, HostLink>,
}

#[derive(Clone)]
pub(crate) struct SimNetwork {
    inner: Arc<Mutex<Inner>>,
}

impl SimNetwork {
    pub(crate) fn new(random: IdGenerator, gates: Vec<SuspendGate>) -> Self {
        let cut = BTreeSet::new();
        let managers = BTreeMap::new();
        let open = Vec::new();
        let inner = Inner {
            cut,
            managers,
            open,
            dialled: BTreeMap::new(),
            admission_period: Duration::ZERO,
            last_admissions: BTreeMap::new(),
            random,
            gates,
            links: BTreeMap::new(),
        };
        Self { inner: Arc::new(Mutex::new(inner)) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub(crate) fn set_cut(&self, host: usize, manager: usize, cut: bool) {
        let mut inner = self.lock();
        if cut {
            inner.cut.insert((host, manager));
        } else {
            inner.cut.remove(&(host, manager));
        }
    }

    pub(crate) fn make_slow(&self, host: usize) {
        let link = self.link(host);
        link.up.set_speed(Some(SLOW_UPLINK));
        link.down.set_speed(Some(SLOW_DOWNLINK));
    }

    fn link(&self, host: usize) -> HostLink {
        self.lock().links.entry(host).or_default().clone()
    }

    /// Waits for a small request and its response to pass the host's link.
    async fn round_trip(&self, host: usize) {
        let link = self.link(host);
        link.up.transmit(0).await;
        link.down.transmit(0).await;
    }

    pub(crate) fn set_admission_period(&self, period: Duration) {
        self.lock().admission_period = period;
    }

    /// Registers a manager's dispatcher, or removes it (`None`) when its daemon dies.
    pub(crate) fn dispatcher(&self, manager: usize) -> Option<DispatcherHandle> {
        Some(self.lock().managers.get(&manager)?.dispatcher.clone())
    }

    pub(crate) fn set_manager(&self, manager: usize, handle: Option<ManagerPort>) {
        let mut inner = self.lock();
        match handle {
            Some(handle) => drop(inner.managers.insert(manager, handle)),
            None => {
                inner.managers.remove(&manager);
                inner.close(|(_, other)| other == manager);
            }
        }
    }

    /// Closes the links of a host whose daemon has died.
    pub(crate) fn close_host(&self, host: usize) {
        self.lock().close(|(other, _)| other == host);
    }

    /// The managers that the host has dialled since the last call.
    pub(crate) fn take_dialled(&self, host: usize) -> Vec<usize> {
        self.lock().dialled.remove(&host).unwrap_or_default()
    }

    /// `true` if the link is cut, or one of its ends is suspended.
    fn is_blocked(&self, host: usize, manager: usize) -> bool {
        let inner = self.lock();
        let stopped = [host, manager].iter().any(|end| inner.gates[*end].is_stopped());
        stopped || inner.cut.contains(&(host, manager))
    }

    fn gate(&self, host: usize) -> SuspendGate {
        self.lock().gates[host].clone()
    }

    fn delay(&self) -> Duration {
        let mut inner = self.lock();
        // Delays are usually short and occasionally long.
        let wait = match inner.random.random_below(50) {
            0 => inner.random.random_below(1_500),
            _ => 1 + inner.random.random_below(15),
        };
        Duration::from_millis(wait)
    }

    /// Opens a stream in both directions. Returns the node's end and the manager's.
    fn open<Up: Message + 'static, Down: Message + 'static>(
        &self,
        host: usize,
        manager: usize,
    ) -> (SessionLink<Up, Down>, SessionLink<Down, Up>) {
        let (node_end, node_far) = SessionLink::pair(64);
        let (manager_end, manager_far) = SessionLink::pair(64);
        let link = self.link(host);
        let up =
            tokio::spawn(self.clone().carry((host, manager), link.up, node_far.rx, manager_far.tx));
        let down = tokio::spawn(self.clone().carry(
            (host, manager),
            link.down,
            manager_far.rx,
            node_far.tx,
        ));

        let mut inner = self.lock();
        inner.open.retain(|(_, _, task)| !task.is_finished());
        inner.open.push((host, manager, up.abort_handle()));
        inner.open.push((host, manager, down.abort_handle()));
        (node_end, manager_end)
    }

    /// Carries messages one way until either end or the network gives up.
    async fn carry<T: Message>(
        self,
        (host, manager): (usize, usize),
        bottleneck: Bottleneck,
        mut from: mpsc::Receiver<T>,
        to: mpsc::Sender<T>,
    ) {
        let from = futures::stream::poll_fn(|cx| from.poll_recv(cx));
        let mut from = std::pin::pin!(bottleneck.carry(from, Message::encoded_len));
        loop {
            let message = tokio::select! {
                biased;
                () = to.closed() => return,
                message = from.next() => match message { Some(message) => message, None => return },
            };
            sleep(self.delay()).await;
            let mut stalled = Duration::ZERO;
            while self.is_blocked(host, manager) {
                sleep(STALL_POLL).await;
                stalled += STALL_POLL;
                if stalled >= STALL_MAX {
                    return;
                }
            }
            if to.send(message).await.is_err() {
                return;
            }
        }
    }
}

impl Inner {
    fn admit(&mut self, manager: usize) -> bool {
        let last = self.last_admissions.get(&manager);
        let is_free = last.is_none_or(|at| at.elapsed() >= self.admission_period);
        if is_free {
            self.last_admissions.insert(manager, Instant::now());
        }
        is_free
    }

    fn close(&mut self, which: impl Fn((usize, usize)) -> bool) {
        self.open.retain(|(host, manager, task)| {
            let closes = which((*host, *manager));
            if closes {
                task.abort();
            }
            !closes && !task.is_finished()
        });
    }
}

/// Connects one host to the managers.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub net: SimNetwork,
    pub host: usize,
    pub node: NodeId,
}

impl SessionDialer<NodeMessage, ManagerMessage> for Dialer {
    async fn dial(
        &self,
        address: &str,
    ) -> Result<DialledSession<NodeMessage, ManagerMessage>, DialError> {
        sleep(self.net.delay()).await;
        self.net.gate(self.host).wait_until_resumed().await;
        let unreachable =
            || DialError::Unreachable { address: address.to_owned(), problem: "no answer".into() };
        let manager = manager_at(address).ok_or_else(unreachable)?;
        self.net.round_trip(self.host).await;
        self.net.lock().dialled.entry(self.host).or_default().push(manager);
        // The kernel takes the connection, but nobody answers on it.
        self.net.gate(manager).wait_until_resumed().await;
        let handle = {
            let mut inner = self.net.lock();
            let is_open = !inner.cut.contains(&(self.host, manager)) && inner.admit(manager);
            let port = inner.managers.get(&manager).filter(|_| is_open);
            port.ok_or_else(unreachable)?.dispatcher.clone()
        };
        let node = self.node;
        let (link, manager_end) = self.net.open(self.host, manager);
        let session = handle.attach(node, format!("10.0.0.{}", self.host + 1), manager_end).await;

        let (heartbeats, mut manager_end) = self.net.open(self.host, manager);
        tokio::spawn(async move {
            while let Some(beat) = manager_end.rx.recv().await {
                if let Some(reply) = handle.answer_heartbeat(node, session, beat) {
                    let _ = manager_end.tx.send(reply).await;
                }
            }
        });
        // A follower may redirect and close the link before the node has sent anything.
        sleep(self.net.delay()).await;
        Ok(DialledSession { link, heartbeats: Some(heartbeats), failure: Arc::default() })
    }

    async fn find_leader(&self, address: &str) -> Option<String> {
        let manager = manager_at(address)?;
        self.net.round_trip(self.host).await;
        sleep(self.net.delay()).await;
        self.net.gate(self.host).wait_until_resumed().await;
        self.net.gate(manager).wait_until_resumed().await;

        let leader = {
            let inner = self.net.lock();
            let is_open = !inner.cut.contains(&(self.host, manager));
            inner.managers.get(&manager).filter(|_| is_open)?.leadership.borrow().leader.clone()
        };
        sleep(self.net.delay()).await;
        leader.map(|(_, address)| address)
    }
}

fn manager_at(address: &str) -> Option<usize> {
    address.trim_start_matches("manager-").trim_end_matches(":2377").parse().ok()
}

impl LogUplink for Dialer {
    async fn publish(
        &self,
        _: &str,
        mut stream: mpsc::Receiver<LogsPublish>,
    ) -> Result<(), DialError> {
        while stream.recv().await.is_some() {}
        Ok(())
    }
}
