//! Supervises netd from inside the daemon: starts it, replaces one of another build, and restarts
//! it if it hangs.
//!
//! This task owns the connection and remembers the desired state. After every restart it sends that
//! state again, so a call that succeeded stays in effect until it is undone.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::time::Duration;

use supervision::Backoff;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use types::floating_ip::{FloatingOrder, FloatingReport};
use types::{PortBinding, PortProtocol, ServiceId};

use crate::chunked::{map_requests, reserve_requests};
use crate::client::{NetdError, NetdOptions, NetdStatus, ResolverPorts};
use crate::connection::{NetdConnection, REPLY_TIMEOUT};
use crate::counters::Counters;
use crate::launch;
use crate::part::{MapChange, MapMirror};
use crate::proto::{CHUNK_BYTES_MAX, Reply, Request};
use crate::tunnels::{self, tunnel_requests};
use crate::{DnsClient, MapSource, TunnelConfig, TunnelStatus};

#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) call: Call,
    pub(crate) done: Option<ReplySender>,
}

pub(crate) type ReplySender = oneshot::Sender<Result<CallResult, NetdError>>;

#[derive(Debug)]
pub(crate) enum Call {
    Update { scope: MapSource, full: bool, index: u64, change: MapChange },
    Serve(Box<DnsClient>),
    Release(String),
    Reserve(BTreeSet<PortBinding>),
    Loopback6(BTreeSet<(PortProtocol, u16)>),
    Tunnels(Vec<TunnelConfig>),
    TunnelsSeen,
    FloatingIps(Option<Vec<FloatingOrder>>),
    Settled(u64),
    Status,
    Stop,
}

#[derive(Debug)]
pub(crate) enum CallResult {
    Done,
    Port(u16),
    Missing(Vec<PortBinding>),
    FloatingIps(Vec<FloatingReport>),
    Tunnels(Vec<TunnelStatus>),
    Status(Box<NetdStatus>),
}

/// Everything that netd has been asked to do.
#[derive(Debug, Default)]
struct DesiredState {
    mirrors: [MapMirror; 2],
    /// A full network map has arrived. Until then, netd keeps the one from an earlier daemon.
    has_full_map: [bool; 2],
    index: [u64; 2],
    containers: BTreeMap<String, DnsClient>,
    /// `None` until requested, as above.
    bindings: Option<BTreeSet<PortBinding>>,
    loopback: Option<BTreeSet<(PortProtocol, u16)>>,
    tunnels: Option<Vec<TunnelConfig>>,
}

/// A request that netd has not responded to yet.
#[derive(Debug)]
struct PendingRequest {
    kind: RequestKind,
    done: Option<ReplySender>,
    /// The request is part of sending the whole state to a new netd.
    is_resync: bool,
}

#[derive(Debug)]
enum RequestKind {
    /// Any response completes it.
    Plain,
    Serve(String),
    FloatingIps(Option<Vec<FloatingOrder>>),
    Reserve(Vec<PortBinding>),
    Tunnels(Vec<TunnelStatus>),
    Status(Box<NetdStatus>),
    Stop,
}

/// The only task that talks to netd.
pub(crate) struct NetdSupervisor {
    options: NetdOptions,
    commands: mpsc::Receiver<Command>,
    desired: DesiredState,
    /// The resolver ports of the current netd.
    known: BTreeMap<String, u16>,
    /// The containers that were released since the current netd was asked what it serves.
    released: BTreeSet<String>,
    epoch: u64,
    pid: u32,
    ports: watch::Sender<ResolverPorts>,
    used_services: watch::Sender<Vec<ServiceId>>,
    waiting: HashMap<u32, PendingRequest>,
    next_tag: u32,
    /// The frames that are waiting to be written. The first may be partly written.
    outbox: VecDeque<Vec<u8>>,
    /// How many responses are missing until a new netd has the whole state.
    resync_pending: usize,
    /// A netd of another build, which keeps running until the containers use the new one.
    old: Option<(NetdConnection, Instant)>,
    progress: Instant,
}

enum Event {
    Reply(u32, Reply),
    Command(Command),
    Written(usize),
    Lost,
    Abandoned,
    HandoverExpired,
    Unresponsive,
}

impl NetdSupervisor {
    /// Finds or starts netd, and supervises it until all clients are dropped.
    pub(crate) async fn start(
        options: NetdOptions,
        commands: mpsc::Receiver<Command>,
        ports: watch::Sender<ResolverPorts>,
        used_services: watch::Sender<Vec<ServiceId>>,
    ) -> Result<(), NetdError> {
        let mut supervisor = Self {
            options,
            commands,
            desired: DesiredState::default(),
            known: BTreeMap::new(),
            released: BTreeSet::new(),
            epoch: 0,
            pid: 0,
            ports,
            used_services,
            waiting: HashMap::new(),
            next_tag: 0,
            outbox: VecDeque::new(),
            resync_pending: 0,
            old: None,
            progress: Instant::now(),
        };
        let connection = supervisor.connect().await.map_err(|error| unreachable(&error))?;
        tokio::spawn(supervision::essential("netd-supervisor", supervisor.run(connection)));
        Ok(())
    }

    async fn run(mut self, mut connection: NetdConnection) {
        let mut written = 0;
        loop {
            match self.next_event(&mut connection, written).await {
                Event::Reply(_, Reply::UsedServices(services)) => {
                    self.used_services.send_replace(services);
                }
                Event::Reply(tag, reply) => {
                    self.progress = Instant::now();
                    if self.handle_reply(tag, reply) {
                        return;
                    }
                }
                Event::Command(command) => self.handle_command(command),
                Event::Written(count) => {
                    written += count;
                    if self.outbox.front().is_some_and(|frame| frame.len() == written) {
                        self.outbox.pop_front();
                        written = 0;
                    }
                }
                Event::HandoverExpired => self.stop_old().await,
                Event::Unresponsive => {
                    tracing::warn!("netd is not responding; stopping it");
                    connection.kill();
                    // Its exit is handled like any other.
                    self.progress = Instant::now();
                }
                Event::Lost => {
                    written = 0;
                    let Some(fresh) = self.reconnect().await else { return };
                    connection = fresh;
                }
                Event::Abandoned => return,
            }
        }
    }

    async fn next_event(&mut self, connection: &mut NetdConnection, written: usize) -> Event {
        let old_until = self.old.as_ref().map(|(_, until)| *until);
        let hangs_at = (!self.waiting.is_empty()).then(|| self.progress + REPLY_TIMEOUT);
        let rest = self.outbox.front().map_or(&[][..], |frame| &frame[written..]);
        let takes = self.outbox.len() < OUTBOX_MAX && self.waiting.len() < WAITING_MAX;
        tokio::select! {
            biased;
            reply = connection.replies.recv() => match reply {
                Some((tag, reply)) => Event::Reply(tag, reply),
                None => Event::Lost,
            },
            count = connection.writer.write(rest), if !rest.is_empty() => match count {
                Ok(count @ 1..) => Event::Written(count),
                _ => Event::Lost,
            },
            () = sleep_until(old_until.unwrap_or_else(Instant::now)), if old_until.is_some() => {
                Event::HandoverExpired
            }
            () = sleep_until(hangs_at.unwrap_or_else(Instant::now)), if hangs_at.is_some() => {
                Event::Unresponsive
            }
            command = self.commands.recv(), if takes => match command {
                Some(command) => Event::Command(command),
                None => Event::Abandoned,
            },
        }
    }

    fn send(
        &mut self,
        request: &Request,
        kind: RequestKind,
        done: Option<ReplySender>,
        is_resync: bool,
    ) {
        let tag = self.tag();
        self.outbox.push_back(request.encode(tag));
        self.wait(tag, kind, done, is_resync);
    }

    fn tag(&mut self) -> u32 {
        self.next_tag = self.next_tag.wrapping_add(1);
        self.next_tag
    }

    fn wait(&mut self, tag: u32, kind: RequestKind, done: Option<ReplySender>, is_resync: bool) {
        if self.waiting.is_empty() {
            self.progress = Instant::now();
        }
        self.resync_pending += usize::from(is_resync);
        self.waiting.insert(tag, PendingRequest { kind, done, is_resync });
    }

    fn handle_command(&mut self, Command { call, done }: Command) {
        match call {
            Call::Update { scope, full, index, change } => {
                self.update(scope, full, index, change, done);
            }
            Call::Serve(container) => {
                let id = container.id.clone();
                self.desired.containers.insert(id.clone(), (*container).clone());
                self.send(&Request::Serve(*container), RequestKind::Serve(id), done, false);
            }
            Call::Release(id) => {
                self.desired.containers.remove(&id);
                if self.resync_pending > 0 {
                    self.released.insert(id.clone());
                }
                if self.known.remove(&id).is_some() {
                    self.publish();
                }
                self.send(&Request::Release(id), RequestKind::Plain, done, false);
            }
            Call::Reserve(bindings) => {
                self.desired.bindings = Some(bindings);
                self.send_bindings(done, false);
            }
            Call::Loopback6(ports) => {
                let request = Request::Loopback6(ports.iter().copied().collect());
                self.desired.loopback = Some(ports);
                self.send(&request, RequestKind::Plain, done, false);
            }
            Call::Tunnels(tunnels) => {
                self.desired.tunnels = Some(tunnels);
                self.send_tunnels(done, false);
            }
            Call::TunnelsSeen => {
                self.send(&Request::TunnelStatus, RequestKind::Tunnels(Vec::new()), done, false);
            }
            Call::FloatingIps(orders) => self.send_floating_ips(orders, done),
            Call::Settled(epoch) => {
                if let Some((_, until)) = self.old.as_mut().filter(|_| epoch == self.epoch) {
                    *until = Instant::now();
                }
                respond(done, Ok(CallResult::Done));
            }
            Call::Status => {
                self.send(&Request::Status, RequestKind::Status(Box::default()), done, false)
            }
            Call::Stop => {
                self.send(&Request::Stop { forget: true }, RequestKind::Stop, done, false)
            }
        }
    }

    fn update(
        &mut self,
        scope: MapSource,
        full: bool,
        index: u64,
        change: MapChange,
        done: Option<ReplySender>,
    ) {
        let slot = scope as usize;
        if full {
            self.desired.mirrors[slot] = MapMirror::default();
            self.desired.has_full_map[slot] = true;
        }
        self.desired.index[slot] = index;
        let pieces: Vec<Vec<u8>> = change.chunks(CHUNK_BYTES_MAX).collect();
        self.desired.mirrors[slot].apply(change);
        let last = pieces.len() - 1;
        let mut done = done;
        for (at, piece) in pieces.into_iter().enumerate() {
            let more = at < last;
            let done = if more { None } else { done.take() };
            let request = Request::NetworkMap { scope, full, more, index, piece };
            self.send(&request, RequestKind::Plain, done, false);
        }
    }

    fn send_bindings(&mut self, done: Option<ReplySender>, is_resync: bool) {
        let bindings = self.desired.bindings.iter().flatten().copied().collect::<Vec<_>>();
        let tag = self.tag();
        let frames = reserve_requests(&bindings).map(|request| request.encode(tag));
        self.outbox.extend(frames);
        self.wait(tag, RequestKind::Reserve(Vec::new()), done, is_resync);
    }

    fn send_tunnels(&mut self, done: Option<ReplySender>, is_resync: bool) {
        let tunnels = self.desired.tunnels.clone().unwrap_or_default();
        let tag = self.tag();
        self.outbox.extend(tunnel_requests(tunnels).map(|request| request.encode(tag)));
        self.wait(tag, RequestKind::Plain, done, is_resync);
    }

    fn send_floating_ips(&mut self, orders: Option<Vec<FloatingOrder>>, done: Option<ReplySender>) {
        let request = Request::FloatingIps(orders.clone());
        self.send(&request, RequestKind::FloatingIps(orders), done, false);
    }

    /// Returns `true` if netd has been stopped.
    fn handle_reply(&mut self, tag: u32, reply: Reply) -> bool {
        let Some(mut waiting) = self.waiting.remove(&tag) else { return false };
        let result = match (&mut waiting.kind, reply) {
            (RequestKind::Serve(id), Reply::Served { port, error }) if error.is_empty() => {
                // It may have been released meanwhile.
                if self.desired.containers.contains_key(id) {
                    self.known.insert(id.clone(), port);
                }
                Ok(CallResult::Port(port))
            }
            (RequestKind::Serve(id), Reply::Served { error, .. }) => {
                self.known.remove(id);
                Err(NetdError::Container { id: id.clone(), reason: error })
            }
            (RequestKind::Reserve(all), Reply::Reserved { more, missing }) => {
                all.extend(missing);
                if more {
                    self.waiting.insert(tag, waiting);
                    return false;
                }
                Ok(CallResult::Missing(std::mem::take(all)))
            }
            (RequestKind::Tunnels(all), Reply::Tunnels { more, tunnels }) => {
                tunnels::append_chunk(all, tunnels);
                if more {
                    self.waiting.insert(tag, waiting);
                    return false;
                }
                Ok(CallResult::Tunnels(std::mem::take(all)))
            }
            (RequestKind::Status(all), Reply::Status { more, index, counters, containers }) => {
                all.containers.extend(containers);
                all.index = index;
                all.counters = Counters::from_list(&counters);
                all.pid = self.pid;
                if more {
                    self.waiting.insert(tag, waiting);
                    return false;
                }
                if waiting.is_resync {
                    // This includes containers that an earlier daemon requested.
                    let still = all.containers.iter().filter(|(id, _)| !self.released.contains(id));
                    self.known.extend(still.cloned());
                }
                Ok(CallResult::Status(std::mem::take(all)))
            }
            (_, Reply::FloatingIps(reports)) => Ok(CallResult::FloatingIps(reports)),
            (RequestKind::Stop, _) => {
                respond(waiting.done, Ok(CallResult::Done));
                return true;
            }
            _ => Ok(CallResult::Done),
        };
        self.resync_pending -= usize::from(waiting.is_resync);
        if self.resync_pending == 0 {
            self.released.clear();
        }
        self.publish();
        respond(waiting.done, result);
        false
    }

    /// Publishes the resolver ports, once all ports of a new netd are known.
    fn publish(&self) {
        if self.resync_pending > 0 {
            return;
        }
        self.ports.send_if_modified(|ports| {
            if ports.epoch == self.epoch && ports.by_container == self.known {
                return false;
            }
            *ports = ResolverPorts { epoch: self.epoch, by_container: self.known.clone() };
            true
        });
    }

    /// Restarts netd until that works, and sends it the whole state. Returns `None` if no client is
    /// left.
    async fn reconnect(&mut self) -> Option<NetdConnection> {
        tracing::warn!("netd exited; restarting it");
        let unanswered = std::mem::take(&mut self.waiting);
        self.outbox.clear();
        self.resync_pending = 0;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let repair = self.options.repairs.add("start netd, which serves DNS");
        let connection = loop {
            if let Some(connection) = repair.record(self.connect().await) {
                break connection;
            }
            if self.commands.is_closed() {
                return None;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };
        // No request is lost, as the desired state that was just resent includes them all.
        let mut unanswered: Vec<(u32, PendingRequest)> = unanswered.into_iter().collect();
        unanswered.sort_by_key(|(tag, _)| *tag);
        for (_, PendingRequest { kind, done, .. }) in unanswered {
            let Some(done) = done else { continue };
            self.retry_request(kind, done);
        }
        Some(connection)
    }

    fn retry_request(&mut self, kind: RequestKind, done: ReplySender) {
        let done = Some(done);
        match kind {
            RequestKind::Plain => self.send(&Request::Status, RequestKind::Plain, done, false),
            RequestKind::Serve(id) => match self.desired.containers.get(&id).cloned() {
                Some(container) => {
                    self.send(&Request::Serve(container), RequestKind::Serve(id), done, false);
                }
                None => respond(done, Ok(CallResult::Port(0))),
            },
            RequestKind::FloatingIps(orders) => self.send_floating_ips(orders, done),
            RequestKind::Reserve(_) => self.send_bindings(done, false),
            RequestKind::Status(_) => {
                self.send(&Request::Status, RequestKind::Status(Box::default()), done, false);
            }
            RequestKind::Tunnels(_) => {
                self.send(&Request::TunnelStatus, RequestKind::Tunnels(Vec::new()), done, false);
            }
            RequestKind::Stop => {
                self.send(&Request::Stop { forget: true }, RequestKind::Stop, done, false)
            }
        }
    }

    /// Connects to the run directory's netd, replacing one of another build or starting one if
    /// necessary. The whole desired state is then in the outbox.
    async fn connect(&mut self) -> io::Result<NetdConnection> {
        let NetdOptions { dir, executable, build, handover, .. } = self.options.clone();
        let found = NetdConnection::open(&dir).await;
        let connection = match found {
            Ok((connection, found)) if found == build => connection,
            found => {
                if let Ok((mut old, found)) = found {
                    tracing::info!(found, build, "replacing a netd from another build");
                    old.request(&Request::Yield).await;
                    self.old = Some((old, Instant::now() + handover));
                }
                launch::start(&executable, &dir, &build).await?;
                let (connection, started) = NetdConnection::open(&dir).await?;
                if started != build {
                    return Err(io::Error::other(format!("a netd of build {started} is running")));
                }
                connection
            }
        };
        self.epoch += 1;
        self.pid = connection.pid.and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
        self.known.clear();
        self.released.clear();
        self.send(&Request::Status, RequestKind::Status(Box::default()), None, true);
        self.resync();
        Ok(connection)
    }

    fn resync(&mut self) {
        if self.desired.tunnels.is_some() {
            self.send_tunnels(None, true);
        }
        for scope in MapSource::ALL {
            let slot = scope as usize;
            if !self.desired.has_full_map[slot] {
                continue;
            }
            let pieces = self.desired.mirrors[slot].chunks(CHUNK_BYTES_MAX);
            let requests: Vec<Request> =
                map_requests(scope, pieces, self.desired.index[slot]).collect();
            for request in requests {
                self.send(&request, RequestKind::Plain, None, true);
            }
        }
        let containers: Vec<DnsClient> = self.desired.containers.values().cloned().collect();
        for container in containers {
            let id = container.id.clone();
            self.send(&Request::Serve(container), RequestKind::Serve(id), None, true);
        }
        if self.desired.bindings.is_some() {
            self.send_bindings(None, true);
        }
        if let Some(ports) = &self.desired.loopback {
            let request = Request::Loopback6(ports.iter().copied().collect());
            self.send(&request, RequestKind::Plain, None, true);
        }
    }

    async fn stop_old(&mut self) {
        if let Some((mut old, _)) = self.old.take() {
            old.request(&Request::Stop { forget: false }).await;
        }
    }
}

/// The caller may have stopped waiting.
fn respond(done: Option<ReplySender>, result: Result<CallResult, NetdError>) {
    if let Some(done) = done {
        let _ = done.send(result);
    }
}

fn unreachable(error: &io::Error) -> NetdError {
    NetdError::Unreachable(base::chain(error).to_string())
}

/// Each frame has at most 256 KiB. A full network map may exceed this limit, because it is queued
/// at once.
const OUTBOX_MAX: usize = 64;
const WAITING_MAX: usize = 256;
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
