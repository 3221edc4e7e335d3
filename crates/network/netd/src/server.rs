//! The netd process: listens on the control socket, and carries out the daemon's requests one at a
//! time.
//!
//! A request is acknowledged only after it has been written to the state file, or that write is
//! known to have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{dup2_stdout, setsid};
use process_setup::log_line;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, Notify};
use tokio::task::{JoinSet, LocalSet};
use types::PortBinding;
use types::floating_ip::FloatingOrder;

use crate::chunked::{map_requests, reserve_requests, reserved_replies};
use crate::floating::FloatingSet;
use crate::journal::Journal;
use crate::launch::{READY, SOCKET};
use crate::netns::{NamespaceId, NamespaceRunner, namespace_id};
use crate::part::MapChange;
use crate::proto::{CHUNK_BYTES_MAX, Decoder, READ_BYTES, Reply, Request};
use crate::reserve::Reservations;
use crate::resolver::{ServedContainer, Shared};
use crate::tunnels::{self, TunnelSet, tunnel_replies, tunnel_requests};
use crate::zones::NetworkMap;
use crate::{DnsClient, MapSource, TunnelConfig};

/// Why netd could not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// The directory is missing or belongs to another user.
    #[error("the directory {dir} cannot be used")]
    Directory {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The system is out of threads, sockets or descriptors.
    #[error("cannot start")]
    Start(#[source] io::Error),
}

/// Runs until it is told to stop, or until no daemon can reach it any more.
pub(crate) fn run(dir: PathBuf, build: String) -> Result<(), RunError> {
    let absolute = dir.canonicalize();
    let dir = absolute.map_err(|source| RunError::Directory { dir, source })?;
    // Fails only if this process is already a session leader.
    let _ = setsid();
    // Don't keep the daemon's working directory busy, as it may need to be unmounted.
    let _ = std::env::set_current_dir("/");
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        // Each container and each port needs two sockets.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
    supervision::install(supervision::LogTarget::Stderr, &dir.join("netd.faults"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .map_err(RunError::Start)?;
    let serving = supervision::essential("netd", serve(&dir, build));
    let result = LocalSet::new().block_on(&runtime, serving).map_err(RunError::Start);
    runtime.shutdown_background();
    result
}

async fn serve(dir: &Path, build: String) -> io::Result<()> {
    let netd = Rc::new(Netd {
        shared: Rc::new(Shared::new(NamespaceRunner::start()?)),
        build,
        state: Mutex::new(State::new(dir)),
        stopped: Notify::new(),
    });
    netd.replay(dir).await?;
    let (listener, own) = listen(dir)?;
    announce()?;
    netd.state.lock().await.retry(&netd.shared, true).await;

    let mut connections = JoinSet::new();
    let mut alone_since = None;
    loop {
        tokio::select! {
            biased;
            () = netd.stopped.notified() => return Ok(()),
            accepted = listener.accept() => {
                while connections.try_join_next().is_some() {}
                let Ok((stream, _)) = accepted else { continue };
                if connections.len() < CONNECTIONS_MAX {
                    connections.spawn_local(netd.clone().serve_connection(stream));
                }
            }
            () = clock::next_tick(CHECK_PERIOD) => {
                let now = tokio::time::Instant::now();
                while connections.try_join_next().is_some() {}
                let is_reachable = namespace_id(&dir.join(SOCKET)).is_ok_and(|id| id == own);
                if is_reachable || !connections.is_empty() {
                    alone_since = None;
                } else if now - *alone_since.get_or_insert(now) >= ORPHAN_TIMEOUT {
                    return Ok(());
                }
                netd.state.lock().await.retry(&netd.shared, is_reachable).await;
            }
        }
    }
}

/// Listens on the directory's socket, replacing any previous one.
fn listen(dir: &Path) -> io::Result<(UnixListener, NamespaceId)> {
    let fresh = dir.join(format!("{SOCKET}.{}", std::process::id()));
    // An earlier process with the same PID may have died at this point.
    let _ = std::fs::remove_file(&fresh);
    let mask = umask(Mode::from_bits_truncate(0o177));
    let listener = UnixListener::bind(&fresh);
    umask(mask);
    let listener = listener?;
    let id = namespace_id(&fresh)?;
    std::fs::rename(&fresh, dir.join(SOCKET))?;
    Ok((listener, id))
}

/// Tells the parent process that the socket is ready.
fn announce() -> io::Result<()> {
    use io::Write as _;
    // Our parent may have exited, which is fine.
    let _ = io::stdout().write_all(READY);
    let _ = io::stdout().flush();
    dup2_stdout(std::fs::File::options().write(true).open("/dev/null")?)?;
    Ok(())
}

struct Netd {
    shared: Rc<Shared>,
    build: String,
    state: Mutex<State>,
    stopped: Notify,
}

/// The containers, ports and tunnels that netd has been asked to serve.
struct State {
    dir: PathBuf,
    served: BTreeMap<String, ServedContainer>,
    reserved: Reservations,
    missing: Vec<PortBinding>,
    tunnels: TunnelSet,
    floating: FloatingSet,
    index: [u64; 2],
    journal: Journal,
}

/// The chunks of a message from one connection, buffered until it is complete.
#[derive(Default)]
struct PartialMessage {
    /// A network map that is being built next to the one in use.
    network_map: Option<NetworkMap>,
    change: MapChange,
    frames: Vec<u8>,
    bindings: Vec<PortBinding>,
    tunnels: Vec<TunnelConfig>,
}

impl Netd {
    /// Restores the state of an earlier netd.
    async fn replay(&self, dir: &Path) -> io::Result<()> {
        let journal = Journal::new(dir);
        let mut staged = PartialMessage::default();
        let mut state = self.state.lock().await;
        let state = &mut *state;
        journal
            .replay(async |frame| {
                if let Ok(Some(request)) = Request::decode(&frame) {
                    // If a replayed request fails now, the daemon sends it again.
                    let _ = state
                        .handle_request(&self.shared, &mut staged, request, RequestOrigin::File)
                        .await;
                }
                // Tunnels come first in the file, and start before all names have been read.
                tokio::task::yield_now().await;
            })
            .await?;
        state.rewrite_journal(&self.shared);
        Ok(())
    }

    async fn serve_connection(self: Rc<Self>, mut stream: UnixStream) {
        let hello = Reply::Hello { build: self.build.clone(), pid: std::process::id() };
        if stream.write_all(&hello.encode(0)).await.is_err() {
            return;
        }
        let mut decoder = Decoder::default();
        let mut staged = PartialMessage::default();
        let mut buffer = vec![0; READ_BYTES];
        let mut used = self.shared.used_services();
        loop {
            let read = tokio::select! {
                biased;
                read = stream.read(&mut buffer) => read,
                Ok(()) = used.changed() => {
                    let report = Reply::UsedServices(used.borrow_and_update().clone());
                    if stream.write_all(&report.encode(0)).await.is_err() {
                        return;
                    }
                    continue;
                }
            };
            let Ok(length @ 1..) = read else { return };
            decoder.push(&buffer[..length]);
            loop {
                let frame = match decoder.next_frame() {
                    Ok(Some(frame)) => frame,
                    Ok(None) => break,
                    // The stream is out of sync, so the client has to reconnect.
                    Err(_) => return,
                };
                let tag = frame.tag;
                let request = match Request::decode(&frame) {
                    Ok(Some(request)) => request,
                    Ok(None) => continue,
                    Err(_) => return,
                };
                let stop = matches!(request, Request::Stop { .. });
                let mut state = self.state.lock().await;
                let Some(replies) = state
                    .handle_request(&self.shared, &mut staged, request, RequestOrigin::Daemon)
                    .await
                else {
                    return;
                };
                drop(state);
                for reply in replies {
                    if stream.write_all(&reply.encode(tag)).await.is_err() {
                        return;
                    }
                }
                if stop {
                    return self.stopped.notify_one();
                }
                // Let the resolvers run between two chunks of a large network map.
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Where a request comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestOrigin {
    Daemon,
    File,
}

impl State {
    fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            served: BTreeMap::new(),
            reserved: Reservations::default(),
            missing: Vec::new(),
            tunnels: TunnelSet::default(),
            floating: FloatingSet::default(),
            index: [0; 2],
            journal: Journal::new(dir),
        }
    }

    /// Returns `None` if the request exceeds a limit.
    async fn handle_request(
        &mut self,
        shared: &Rc<Shared>,
        staged: &mut PartialMessage,
        request: Request,
        origin: RequestOrigin,
    ) -> Option<Vec<Reply>> {
        let persist = origin == RequestOrigin::Daemon;
        let frame = if persist { request.frame_to_persist() } else { Vec::new() };
        let reply = match request {
            Request::NetworkMap { scope, full, more, index, piece: chunk } => {
                if let Some(change) = staged.add_chunk(shared, full, more, &chunk, &frame)? {
                    self.apply(shared, scope, index, change);
                    let frames = std::mem::take(&mut staged.frames);
                    self.persist(shared, persist, full, &frames);
                }
                Reply::Done
            }
            Request::Serve(container) => {
                let reply = self.serve(shared, container).await;
                self.persist(shared, persist, false, &frame);
                reply
            }
            Request::Release(id) => {
                let was_served = self.release(&id).await;
                self.persist(shared, persist && was_served, false, &frame);
                Reply::Done
            }
            Request::Reserve { more, bindings } => {
                if staged.bindings.len() + bindings.len() > BINDINGS_ALL_MAX {
                    return None;
                }
                staged.bindings.extend(bindings);
                if more {
                    return Some(Vec::new());
                }
                let wanted = staged.bindings.drain(..).collect();
                return Some(self.reserve(shared, wanted, persist).await);
            }
            Request::Loopback6(ports) => {
                self.reserved.forward(shared, ports.into_iter().collect()).await;
                self.persist(shared, persist, false, &frame);
                Reply::Done
            }
            Request::Tunnels { more, tunnels } => {
                tunnels::append_chunk(&mut staged.tunnels, tunnels);
                if tunnels::exceeds_limits(&staged.tunnels) {
                    return None;
                }
                if more {
                    return Some(Vec::new());
                }
                self.set_tunnels(shared, std::mem::take(&mut staged.tunnels), persist).await;
                Reply::Done
            }
            Request::FloatingIps(orders) => self.set_floating_ips(shared, orders, persist),
            Request::TunnelStatus => return Some(tunnel_replies(self.tunnels.statuses())),
            Request::Yield => {
                self.yield_to_successor().await;
                Reply::Done
            }
            Request::Status => return Some(self.status(shared)),
            Request::Stop { forget: false } => Reply::Done,
            Request::Stop { forget: true } => {
                self.forget().await;
                Reply::Done
            }
        };
        Some(vec![reply])
    }

    fn apply(&mut self, shared: &Shared, scope: MapSource, index: u64, change: CompleteUpdate) {
        self.index[scope as usize] = index;
        let mut records = shared.records.borrow_mut();
        let slot = &mut records.scopes[scope as usize];
        match change {
            CompleteUpdate::NetworkMap(network_map) => {
                let old = std::mem::replace(slot, network_map);
                // Dropping a large map takes a while.
                tokio::task::spawn_blocking(move || drop(old));
            }
            CompleteUpdate::Change(change) => {
                let unreadable = &shared.counting.unreadable;
                unreadable.set(unreadable.get() + slot.apply(change) as u64);
            }
        }
    }

    async fn serve(&mut self, shared: &Rc<Shared>, container: DnsClient) -> Reply {
        let id = container.id.clone();
        let container = match self.served.get(&id) {
            None => container,
            Some(served) => match served.reconfigure(shared, container) {
                Ok(()) => return Reply::Served { port: served.port(), error: String::new() },
                // Its namespace has changed.
                Err(container) => *container,
            },
        };
        self.release(&id).await;
        match ServedContainer::start(shared, container) {
            Ok(served) => {
                let port = served.port();
                self.served.insert(id, served);
                Reply::Served { port, error: String::new() }
            }
            Err(error) => Reply::Served { port: 0, error: base::chain(&error).to_string() },
        }
    }

    /// Stops a container's resolver, which frees its port. Returns `true` if it had one.
    async fn release(&mut self, id: &str) -> bool {
        let Some(served) = self.served.remove(id) else { return false };
        served.stop().await;
        true
    }

    /// Releases the ports and devices that only one process can hold.
    async fn yield_to_successor(&mut self) {
        self.tunnels.yield_to_successor().await;
        self.reserved = std::mem::take(&mut self.reserved).release_all().await;
        self.missing.clear();
    }

    /// Removes all state.
    async fn forget(&mut self) {
        self.floating.set(Vec::new());
        self.tunnels.remove().await;
        self.journal.remove();
        let _ = std::fs::remove_file(self.dir.join(SOCKET));
    }

    async fn reserve(
        &mut self,
        shared: &Rc<Shared>,
        wanted: BTreeSet<PortBinding>,
        persist: bool,
    ) -> Vec<Reply> {
        let is_new = !self.reserved.wanted().eq(wanted.iter());
        self.missing = self.reserved.reserve(shared, wanted).await;
        if is_new {
            let bindings: Vec<PortBinding> = self.reserved.wanted().copied().collect();
            let frames: Vec<Vec<u8>> =
                reserve_requests(&bindings).map(|request| request.encode(0)).collect();
            self.persist(shared, persist, false, &frames.concat());
        }
        reserved_replies(&self.missing)
    }

    async fn set_tunnels(&mut self, shared: &Rc<Shared>, wanted: Vec<TunnelConfig>, persist: bool) {
        let is_new = self.tunnels.desired() != wanted;
        // Apply it even if nothing changed, as the daemon may have a reason to send it now.
        self.tunnels.set(shared, wanted).await;
        if persist && is_new {
            let requests = tunnel_requests(self.tunnels.desired());
            let frames: Vec<Vec<u8>> = requests.map(|request| request.encode(0)).collect();
            self.persist(shared, persist, false, &frames.concat());
        }
    }

    fn set_floating_ips(
        &mut self,
        shared: &Shared,
        orders: Option<Vec<FloatingOrder>>,
        persist: bool,
    ) -> Reply {
        match orders {
            Some(orders) if !persist => self.floating.restore(orders),
            Some(orders) if orders != self.floating.orders() => {
                self.floating.set(orders);
                // A replay of outdated orders would remove the addresses that came after them.
                self.rewrite_journal(shared);
            }
            _ => {}
        }
        Reply::FloatingIps(self.floating.reports())
    }

    /// Retries the ports that another process held, and takes back whatever a successor failed to
    /// take over.
    async fn retry(&mut self, shared: &Rc<Shared>, is_reachable: bool) {
        if is_reachable {
            self.tunnels.resume(shared).await;
        } else if self.dir.join(SOCKET).exists() {
            self.floating.leave_to_successor();
        }
        if !self.missing.is_empty() {
            let wanted = self.reserved.wanted().copied().collect();
            self.missing = self.reserved.reserve(shared, wanted).await;
        }
    }

    fn status(&self, shared: &Shared) -> Vec<Reply> {
        let mut containers: Vec<(String, u16)> =
            self.served.iter().map(|(id, served)| (id.clone(), served.port())).collect();
        let mut replies = Vec::new();
        loop {
            let rest = containers.split_off(containers.len().min(CONTAINERS_PER_CHUNK));
            let more = !rest.is_empty();
            let counters = shared.counting.list();
            let index = self.index[MapSource::Cluster as usize];
            replies.push(Reply::Status { more, index, counters, containers });
            if !more {
                return replies;
            }
            containers = rest;
        }
    }

    /// Saves a request for a successor.
    fn persist(&mut self, shared: &Shared, persist: bool, must_rewrite: bool, frames: &[u8]) {
        if !persist {
            return;
        }
        if must_rewrite || self.journal.needs_rewrite() {
            self.rewrite_journal(shared);
        } else {
            self.journal.append(frames);
        }
    }

    fn rewrite_journal(&mut self, shared: &Shared) {
        let records = shared.records.borrow();
        let network_maps = MapSource::ALL.into_iter().flat_map(|scope| {
            let pieces = records.scopes[scope as usize].chunks(CHUNK_BYTES_MAX);
            map_requests(scope, pieces, self.index[scope as usize])
        });
        let served = self.served.values().map(|served| Request::Serve(served.container()));
        let bindings: Vec<PortBinding> = self.reserved.wanted().copied().collect();
        let ports = reserve_requests(&bindings)
            .chain([Request::Loopback6(self.reserved.wanted_loopback())]);
        let tunnels = tunnel_requests(self.tunnels.desired());
        let requests =
            tunnels.chain(self.floating.saved()).chain(network_maps).chain(served).chain(ports);
        let requests = requests.map(|request| request.encode(0));
        if let Err(error) = self.journal.rewrite(requests) {
            log_line!("shoal netd: cannot save the state: {error}");
        }
    }
}

impl Request {
    /// A full network map is not saved as it arrived, but rewritten. Tunnels are saved once they
    /// are complete.
    fn frame_to_persist(&self) -> Vec<u8> {
        match self {
            Self::NetworkMap { full: true, .. } | Self::Tunnels { .. } => Vec::new(),
            _ => self.encode(0),
        }
    }
}

/// A complete network map, or a complete change to one.
enum CompleteUpdate {
    NetworkMap(NetworkMap),
    Change(MapChange),
}

impl PartialMessage {
    /// Adds a chunk, and returns the whole update with the last one. Returns `None` if it is too
    /// large or unreadable.
    #[allow(clippy::option_option)]
    fn add_chunk(
        &mut self,
        shared: &Shared,
        full: bool,
        more: bool,
        chunk: &[u8],
        frame: &[u8],
    ) -> Option<Option<CompleteUpdate>> {
        if full {
            let network_map = self.network_map.get_or_insert_default();
            let unreadable = &shared.counting.unreadable;
            unreadable.set(unreadable.get() + network_map.apply_chunk(chunk).ok()? as u64);
            if network_map.len() > PARTS_MAX {
                return None;
            }
            let whole =
                if more { None } else { self.network_map.take().map(CompleteUpdate::NetworkMap) };
            return Some(whole);
        }
        self.change.add_chunk(chunk).ok()?;
        self.frames.extend_from_slice(frame);
        if self.frames.len() > CHANGE_BYTES_MAX {
            return None;
        }
        if more {
            return Some(None);
        }
        Some(Some(CompleteUpdate::Change(std::mem::take(&mut self.change))))
    }
}

/// netd exits if it has neither a socket nor a connection for this long.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECTIONS_MAX: usize = 16;
const CONTAINERS_PER_CHUNK: usize = 4_096;
/// Ten times what a node is designed for: 10,000 services with 10 endpoints each.
const PARTS_MAX: usize = 2_000_000;
const CHANGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Every port of every protocol, and as many again on single addresses.
const BINDINGS_ALL_MAX: usize = 400_000;

/// All of netd's periodic checks use this period, so that they share their wake-ups.
pub(crate) const CHECK_PERIOD: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write as _;
    use std::net::UdpSocket;
    use std::os::unix::fs::OpenOptionsExt;
    use std::time::Instant;

    use testkit::netns::Namespace;

    use super::*;

    /// Waits until the tunnel has started this many times.
    async fn await_start(state: &State, starts: u64) {
        let started = Instant::now();
        loop {
            let seen = state.tunnels.statuses();
            if let [item] = &*seen
                && item.key.is_some()
            {
                assert_eq!(item.starts, starts);
                return;
            }
            assert!(started.elapsed() < Duration::from_secs(20), "{seen:?}");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn take_back(dir: &Path) {
        let inside = Namespace::create();
        let key_file = dir.join("key");
        let key = tunnel::PrivateKey::generate().unwrap();
        let mut options = File::options();
        let mut file = options.write(true).create_new(true).mode(0o600).open(&key_file).unwrap();
        file.write_all(key.to_text().as_bytes()).unwrap();
        let wanted = TunnelConfig {
            generation: 1,
            netns: inside.path(),
            device: "enc1".into(),
            port: 51_900,
            address: [10, 99, 0, 1].into(),
            mtu: 1_400,
            key_file,
            far: None,
            peers: Vec::new(),
        };
        let is_free = || UdpSocket::bind(("0.0.0.0", wanted.port)).is_ok();
        let shared = Rc::new(Shared::new(NamespaceRunner::start().unwrap()));
        let mut state = State::new(dir);
        let mut staged = PartialMessage::default();
        let request = Request::Tunnels { more: false, tunnels: vec![wanted.clone()] };
        state.handle_request(&shared, &mut staged, request, RequestOrigin::File).await.unwrap();
        await_start(&state, 1).await;
        assert!(!is_free());

        // A successor gets time to start, and reads what to serve from the state file.
        state
            .handle_request(&shared, &mut staged, Request::Yield, RequestOrigin::Daemon)
            .await
            .unwrap();
        let second = Duration::from_secs(1);
        state.tunnels.skip_successor_wait(second);
        state.retry(&shared, true).await;
        assert!(state.tunnels.statuses().is_empty() && is_free());
        assert_eq!(state.tunnels.desired(), std::slice::from_ref(&wanted));
        // A successor that owns the socket exists, however long it takes.
        state.tunnels.skip_successor_wait(Duration::ZERO);
        state.retry(&shared, false).await;
        assert!(state.tunnels.statuses().is_empty() && is_free());
        // No successor came, so the tunnels are served again, once.
        state.retry(&shared, true).await;
        await_start(&state, 1).await;
        state.retry(&shared, true).await;
        await_start(&state, 1).await;
        assert!(!is_free());
        assert_eq!(state.tunnels.desired(), std::slice::from_ref(&wanted));

        // After a handover, the daemon's next request takes precedence.
        state
            .handle_request(&shared, &mut staged, Request::Yield, RequestOrigin::Daemon)
            .await
            .unwrap();
        let request = Request::Tunnels { more: false, tunnels: Vec::new() };
        state.handle_request(&shared, &mut staged, request, RequestOrigin::File).await.unwrap();
        state.tunnels.skip_successor_wait(Duration::ZERO);
        state.retry(&shared, true).await;
        assert!(state.tunnels.statuses().is_empty() && is_free());
    }

    #[test]
    fn tunnels_are_taken_back_when_no_successor_comes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        // Use a separate network namespace, so that the port is free.
        Namespace::create().enter(|| {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().unwrap();
            LocalSet::new().block_on(&runtime, take_back(&path));
        });
    }
}
