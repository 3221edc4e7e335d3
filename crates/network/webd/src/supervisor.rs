//! Supervises webd from inside the daemon: starts it for the first route, keeps it up to date,
//! replaces it without closing its ports, and dismisses it after the last route.
//!
//! The daemon keeps copies of the listening sockets, so if webd crashes, new connections wait for
//! its successor instead of being refused.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::de::DeserializeOwned;
use supervision::{FailingRepairs, Repair};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use types::delivery::{LoadOrders, LoadReport, ServiceUse};
use types::request_log::{NodeRequests, RequestQuery};
use types::web::{FailedRequests, HTTP_PORT, HTTPS_PORT};
use types::{NetworkMapUpdate, PortBinding, PortProtocol};

use crate::NameStats;
use crate::desired::DesiredState;
use crate::launch::{self, Listeners, WorkDir};
use crate::meter::Reading;
use crate::protocol::{self, API_SOCKET, Hello, ProxyUpdate, Request};
use crate::use_watch::{self, UseSource};
use crate::uses::{AwakeGuard, Uses};

/// A webd that takes longer to respond is killed.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often taken ports and failed starts are tried again, and failed requests are collected.
const CHECK_PERIOD: Duration = Duration::from_secs(2);
/// Keeps a webd that crashes at once from using a whole core.
const RESTART_PAUSE: Duration = Duration::from_millis(20);

/// This node's settings for the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebOptions {
    /// This node never opens the proxy's ports.
    pub is_disabled: bool,
    pub trusted_proxies: Vec<IpNet>,
    pub proxy_protocol_from: Vec<IpNet>,
}

/// What the data path knows about the host.
pub struct HostState {
    /// The ports that services and containers publish, which take precedence.
    pub published: watch::Receiver<BTreeSet<PortBinding>>,
    /// The proxy's ports that a host program has had.
    pub yielded: watch::Receiver<BTreeSet<u16>>,
    pub attached_networks: watch::Receiver<Vec<IpNet>>,
}

/// Returns the path of the socket to which webd forwards requests for the API.
///
/// # Errors
/// Fails if its directory can't be created.
pub fn api_socket(run_dir: &Path) -> io::Result<PathBuf> {
    let dir = WorkDir::below(run_dir);
    dir.create()?;
    Ok(dir.0.join(API_SOCKET))
}

/// Clones share the same webd.
#[derive(Clone)]
pub struct WebSupervisor {
    state: Arc<Mutex<State>>,
    wake: Arc<Notify>,
    taken: watch::Receiver<BTreeSet<u16>>,
    listening: watch::Receiver<Option<BTreeSet<u16>>>,
    failed: watch::Sender<Vec<FailedRequests>>,
    orders: watch::Receiver<LoadOrders>,
    uses: Arc<Uses>,
    is_disabled: bool,
}

struct State {
    dir: WorkDir,
    build: String,
    /// The routing mesh's network namespace.
    namespace: PathBuf,
    options: WebOptions,
    host: HostState,
    desired: DesiredState,
    listeners: Listeners,
    running: Option<Running>,
    /// An earlier daemon may have left a webd behind.
    may_find_one: bool,
    wake: Arc<Notify>,
    taken: watch::Sender<BTreeSet<u16>>,
    listening: watch::Sender<Option<BTreeSet<u16>>>,
    orders: watch::Sender<LoadOrders>,
    use_source: watch::Sender<UseSource>,
    repair: Repair,
}

/// A connection to a webd.
struct Running {
    stream: UnixStream,
    hello: Hello,
    process: std::os::fd::OwnedFd,
    /// It has everything but the unsent changes.
    is_synced: bool,
    /// Has a task that ends when webd exits.
    watcher: JoinSet<()>,
}

impl WebSupervisor {
    #[must_use]
    pub fn new(
        run_dir: &Path,
        build: String,
        namespace: PathBuf,
        options: WebOptions,
        host: HostState,
        repairs: &FailingRepairs,
    ) -> Self {
        let wake = Arc::new(Notify::new());
        let (sender, taken) = watch::channel(BTreeSet::new());
        let is_disabled = options.is_disabled;
        let state = State {
            dir: WorkDir::below(run_dir),
            build,
            namespace,
            options,
            host,
            desired: DesiredState::default(),
            listeners: Listeners::new(),
            running: None,
            may_find_one: true,
            wake: Arc::clone(&wake),
            taken: sender,
            listening: watch::Sender::new(None),
            orders: watch::Sender::default(),
            use_source: watch::Sender::new(UseSource::Fixed(ServiceUse::new())),
            repair: repairs.add("run the HTTP proxy"),
        };
        let listening = state.listening.subscribe();
        let failed = watch::Sender::default();
        let orders = state.orders.subscribe();
        let uses = Arc::default();
        Self {
            state: Arc::new(Mutex::new(state)),
            wake,
            taken,
            listening,
            failed,
            orders,
            uses,
            is_disabled,
        }
    }

    /// Returns `true` if this node's settings turn the proxy off.
    #[must_use]
    pub fn is_disabled(&self) -> bool {
        self.is_disabled
    }

    /// Returns the IDs of the keys that this node has, by name, unless webd may be using others.
    pub async fn key_ids(&self) -> Option<BTreeMap<String, String>> {
        let state = self.state.lock().await;
        let is_applied = state.running.is_some() || !state.is_wanted();
        (state.desired.is_known && is_applied).then(|| state.desired.key_ids())
    }

    /// The proxy's ports that other processes of the host are using.
    #[must_use]
    pub fn taken_ports(&self) -> watch::Receiver<BTreeSet<u16>> {
        self.taken.clone()
    }

    /// Watches the ports that the proxy listens on. They are `None` until the routes are known,
    /// because an earlier daemon's webd may still be serving.
    #[must_use]
    pub fn listening_ports(&self) -> watch::Receiver<Option<BTreeSet<u16>>> {
        self.listening.clone()
    }

    /// Applies an update of the network map, and returns once webd has too. A webd that can't be
    /// updated is restarted by [`Self::run`], so that the node's other networking doesn't wait.
    pub async fn update(&self, update: &NetworkMapUpdate) {
        let mut state = self.state.lock().await;
        state.desired.apply(update);
        if update.full || state.desired.has_changes() {
            state.reconcile().await;
            self.wake.notify_one();
        }
    }

    /// Stops the proxy, because this node has left its cluster.
    pub async fn stop(&self) {
        self.update(&NetworkMapUpdate { full: true, ..NetworkMapUpdate::default() }).await;
    }

    /// Returns the counters of each name since webd was started.
    pub async fn stats(&self) -> Vec<NameStats> {
        self.list(Request::Stats).await
    }

    /// Watches the services whose requests fail on this node.
    #[must_use]
    pub fn failed_requests(&self) -> watch::Receiver<Vec<FailedRequests>> {
        self.failed.subscribe()
    }

    /// Watches which services the managers want measured.
    #[must_use]
    pub fn load_orders(&self) -> watch::Receiver<LoadOrders> {
        self.orders.clone()
    }

    /// Watches which of the services that may sleep are in use on this node.
    #[must_use]
    pub fn service_use(&self) -> watch::Receiver<ServiceUse> {
        self.uses.subscribe()
    }

    /// Keeps a service from falling asleep, for a connection that doesn't go through the proxy.
    #[must_use]
    pub fn keep_awake(&self, service: types::ServiceId) -> AwakeGuard {
        Arc::clone(&self.uses).keep_awake(service)
    }

    /// Returns the requests since the last call.
    pub async fn take_load(&self) -> LoadReport {
        let readings = self.list::<(String, Reading)>(Request::Load).await;
        let mut readings: BTreeMap<_, _> = readings.into_iter().collect();
        let state = self.state.lock().await;
        // A node without a proxy has no requests, while those of a broken proxy are unknown.
        let has_no_proxy = !state.is_wanted();

        let mut report = LoadReport::default();
        for (id, order) in &state.desired.orders {
            let reading = readings.remove(&id.to_string());
            let Some(reading) = reading.or_else(|| has_no_proxy.then(Reading::default)) else {
                continue;
            };
            if order.measures_requests {
                report.in_progress_milli.insert(*id, reading.in_progress_milli);
            }
            for (task, counts) in reading.tasks {
                if let Ok(task) = task.parse() {
                    report.requests.insert(task, counts);
                }
            }
        }
        report
    }

    /// Reads the request log. Returns `None` if this node may have a proxy, but can't reach it.
    pub async fn requests(&self, query: RequestQuery) -> Option<NodeRequests> {
        let page = self.ask(Request::Log(query)).await;
        let state = self.state.lock().await;
        let has_no_proxy = self.is_disabled || state.desired.is_known && !state.is_wanted();
        page.or_else(|| has_no_proxy.then(NodeRequests::default))
    }

    async fn list<T: DeserializeOwned + Send + 'static>(&self, request: Request) -> Vec<T> {
        self.ask(request).await.unwrap_or_default()
    }

    async fn ask<T: DeserializeOwned + Send + 'static>(&self, request: Request) -> Option<T> {
        // A caller that gives up must not leave a response unread.
        let state = Arc::clone(&self.state);
        let asked = tokio::spawn(async move {
            let mut state = state.lock().await;
            let response = state.running.as_mut()?.call(&request).await;
            response.inspect_err(|_| state.running = None).ok()
        });
        asked.await.ok().flatten()
    }

    /// Restarts webd and retries its ports until it is dropped. It is idle without routes.
    pub async fn run(&self) {
        let (dir, sources) = {
            let state = self.state.lock().await;
            (state.dir.clone(), state.use_source.subscribe())
        };
        tokio::join!(self.supervise(), use_watch::follow(dir, sources, &self.uses));
    }

    async fn supervise(&self) {
        loop {
            let is_wanted = self.state.lock().await.reconcile().await;
            self.failed.send_replace(self.list(Request::Failures).await);
            tokio::select! {
                biased;
                () = self.wake.notified() => sleep(RESTART_PAUSE).await,
                () = sleep(CHECK_PERIOD), if is_wanted => {}
            }
        }
    }
}

impl State {
    fn is_wanted(&self) -> bool {
        self.desired.has_routes() && !self.options.is_disabled
    }

    /// Returns `true` if this node should have a proxy.
    async fn reconcile(&mut self) -> bool {
        let is_wanted = self.is_wanted();
        let result = match is_wanted {
            true => self.ensure_running().await,
            false if self.desired.is_known || self.options.is_disabled => self.dismiss(),
            false => Ok(()),
        };
        if let Err(error) = result {
            let log = std::fs::read_to_string(self.dir.log()).unwrap_or_default();
            tracing::error!(%error, output = log.trim(), "cannot run the HTTP proxy; retrying");
            self.repair.fail(error);
            self.running = None;
            self.may_find_one = true;
        } else {
            self.repair.succeed();
        }

        if self.desired.is_known || self.options.is_disabled {
            let ports = Some(self.listeners.keys().copied().collect::<BTreeSet<u16>>());
            self.listening.send_if_modified(|known| std::mem::replace(known, ports) != *known);
        }
        self.publish_orders(is_wanted);
        is_wanted
    }

    fn publish_orders(&self, is_wanted: bool) {
        let orders = self.desired.orders.clone();
        let may_sleep = orders.iter().filter(|(_, order)| order.may_sleep);
        let all_idle: ServiceUse = may_sleep.map(|(id, _)| (*id, false)).collect();
        let source = match &self.running {
            _ if !is_wanted || all_idle.is_empty() => UseSource::Fixed(all_idle),
            Some(running) => UseSource::Proxy(running.hello.pid),
            None => UseSource::Fixed(ServiceUse::new()),
        };

        self.use_source.send_if_modified(|known| std::mem::replace(known, source) != *known);
        self.orders.send_if_modified(|known| std::mem::replace(known, orders) != *known);
    }

    fn dismiss(&mut self) -> io::Result<()> {
        self.dir.dismiss()?;
        self.desired.take_changes(false);
        // webd closes its copies later, but the ports are reported as free from now on.
        for socket in std::mem::take(&mut self.listeners).into_values() {
            let _ = socket2::Socket::from(socket).shutdown(std::net::Shutdown::Read);
        }
        self.running = None;
        self.taken.send_if_modified(|taken| !std::mem::take(taken).is_empty());
        Ok(())
    }

    async fn ensure_running(&mut self) -> io::Result<()> {
        if self.running.take_if(|it| it.watcher.try_join_next().is_some()).is_some() {
            tracing::warn!("the HTTP proxy has exited; restarting it");
        }
        if self.running.is_none() && std::mem::take(&mut self.may_find_one) {
            match timeout(REPLY_TIMEOUT, self.dir.connect()).await {
                Ok(Ok((stream, hello, listeners))) => {
                    self.listeners.extend(listeners);
                    // After a crash during a hand-over its ID is unknown, so it is replaced.
                    self.running = Running::new(stream, hello, &self.wake).ok();
                }
                Ok(Err(_)) => {}
                Err(_) => {
                    self.dir.kill_current()?;
                    return Err(io::Error::other(
                        "the previous proxy did not respond, and was killed",
                    ));
                }
            }
        }
        self.open_ports()?;
        let wanted = Hello {
            build: self.build.clone(),
            namespace: std::fs::metadata(&self.namespace)?.ino(),
            ports: self.listeners.keys().copied().collect(),
            ..Hello::default()
        };
        let is_current = |it: &Running| Hello { socket: 0, pid: 0, ..it.hello.clone() } == wanted;
        if let Some(mut running) = self.running.take_if(|it| is_current(it)) {
            self.send_changes(&mut running).await?;
            self.running = Some(running);
            return Ok(());
        }
        tracing::info!(ports = ?wanted.ports, "starting the HTTP proxy");
        let (stream, hello) = self.dir.start(&self.namespace, wanted, &self.listeners).await?;
        let mut next = Running::new(stream, hello, &self.wake)?;
        self.send_changes(&mut next).await?;
        self.dir.make_current(next.hello.pid)?;
        self.running = Some(next);
        Ok(())
    }

    fn open_ports(&mut self) -> io::Result<()> {
        let mut taken = BTreeSet::new();
        for port in [HTTP_PORT, HTTPS_PORT] {
            let is_this = |it: &PortBinding| it.protocol == PortProtocol::Tcp && it.port == port;
            if self.listeners.contains_key(&port)
                || self.host.published.borrow().iter().any(is_this)
            {
                continue;
            }
            if self.host.yielded.borrow().contains(&port) {
                taken.insert(port);
                continue;
            }
            match launch::listen(port) {
                Ok(socket) => drop(self.listeners.insert(port, socket)),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => _ = taken.insert(port),
                Err(error) => return Err(error),
            }
        }
        self.taken.send_if_modified(|known| std::mem::replace(known, taken) != *known);
        Ok(())
    }

    async fn send_changes(&mut self, running: &mut Running) -> io::Result<()> {
        let is_full = !std::mem::replace(&mut running.is_synced, true);
        let has_moved = self.host.attached_networks.has_changed().unwrap_or_default();
        if !is_full && !has_moved && !self.desired.has_changes() {
            return Ok(());
        }
        let update = ProxyUpdate {
            is_full,
            changes: self.desired.take_changes(is_full),
            source: self.desired.source,
            attached_networks: self.host.attached_networks.borrow_and_update().clone(),
            trusted_proxies: self.options.trusted_proxies.clone(),
            proxy_protocol_from: self.options.proxy_protocol_from.clone(),
        };
        for problem in running.call::<Vec<String>>(&Request::Update(update)).await? {
            tracing::warn!(problem, "the HTTP proxy cannot use a route or certificate");
        }
        Ok(())
    }
}

impl Running {
    fn new(stream: UnixStream, hello: Hello, wake: &Arc<Notify>) -> io::Result<Self> {
        let pid = i32::try_from(hello.pid).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| io::Error::other("it has no process ID"))?;
        let process = pidfd_open(pid, PidfdFlags::empty())?;
        // A pidfd becomes readable when its process exits. Nothing is ever read from it.
        let exit = pipe::Receiver::from_owned_fd_unchecked(process.try_clone()?)?;
        let wake = Arc::clone(wake);
        let mut watcher = JoinSet::new();
        watcher.spawn(async move {
            drop(exit.readable().await);
            wake.notify_one();
        });
        Ok(Self { stream, hello, process, is_synced: false, watcher })
    }

    async fn call<T: DeserializeOwned>(&mut self, request: &Request) -> io::Result<T> {
        let exchange = async {
            protocol::send(&mut self.stream, request).await?;
            protocol::receive(&mut self.stream).await
        };
        let Ok(response) = timeout(REPLY_TIMEOUT, exchange).await else {
            let _ = pidfd_send_signal(&self.process, Signal::KILL);
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "it did not respond, and was killed",
            ));
        };
        response
    }
}
