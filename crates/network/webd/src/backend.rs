//! A service's tasks: which one gets a request, and the connections that are kept to each.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, UnixStream};
use tokio::task::AbortHandle;
use types::delivery::LoadOrder;

use crate::body::RequestBody;
use crate::connection::{HEAD_BYTES_MAX, HEADERS_MAX, configure_socket};
use crate::failures::FailureTracker;
use crate::h2c;
use crate::meter::{Meter, MeteredRequest, Reading};
use crate::middleware::limiter::InFlight;
use crate::waking::{HOLD_TIME_MAX, WakeQueue};

/// Long enough for a lost SYN to be repeated once.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);
/// A request fails if the task closes the connection at that moment, and servers do so after as
/// little as a second. A busy service reuses its connections much sooner, and for a quiet one the
/// cost of connecting doesn't matter.
const UNREPEATABLE_IDLE_TIME_MAX: Duration = Duration::from_millis(100);
const IDLE_CONNECTIONS_MAX: usize = 512;
/// How long a task that can't be reached is only used if there is no other.
const AVOID_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Service {
    backends: ArcSwap<Vec<Arc<Backend>>>,
    turn: AtomicUsize,
    pub failures: Arc<Mutex<FailureTracker>>,
    /// Only set while the managers need the service's load.
    meter: ArcSwapOption<Meter>,
    counts_errors: AtomicBool,
    pub waking: WakeQueue,
}

impl Service {
    /// The daemon's API, as a service with one task.
    pub(crate) fn api(socket: PathBuf) -> Self {
        let backend = Arc::new(Backend::new(String::new(), Address::Unix(socket)));
        Self { backends: ArcSwap::from_pointee(vec![backend]), ..Self::default() }
    }

    /// Idle connections to tasks that have left are closed, so that those tasks can stop.
    pub(crate) fn set_tasks(&self, tasks: &[(String, IpAddr)]) {
        let before = self.backends.load_full();
        let mut known: std::collections::HashMap<_, _> =
            before.iter().map(|backend| (backend.task.as_str(), backend)).collect();
        let backend = |(task, address): &(String, IpAddr)| match known.remove(task.as_str()) {
            Some(backend) => Arc::clone(backend),
            None => Arc::new(Backend::new(task.clone(), Address::Ip(*address))),
        };
        self.backends.store(Arc::new(tasks.iter().map(backend).collect()));
        if !known.is_empty() {
            self.failures.lock().record_replacement();
        }
        for backend in known.into_values() {
            *backend.pool.lock() = Pool { is_retired: true, ..Pool::default() };
        }
        self.waking.set_has_tasks(!tasks.is_empty());
    }

    pub(crate) fn set_order(&self, order: LoadOrder) {
        let is_metered = order.counts_errors || order.measures_requests || order.may_sleep;
        if is_metered != self.meter.load().is_some() {
            self.meter.store(is_metered.then(Arc::default));
        }
        self.counts_errors.store(order.counts_errors, Ordering::Relaxed);
        self.waking.set_enabled(order.may_sleep);
    }

    pub(crate) fn begin_request(&self) -> Option<MeteredRequest> {
        Some(self.meter.load_full()?.begin(self.counts_errors.load(Ordering::Relaxed)))
    }

    pub(crate) fn take_load(&self) -> Option<Reading> {
        self.meter.load_full().map(|meter| meter.take())
    }

    pub(crate) fn is_used(&self) -> bool {
        // A WebSocket may be older than the meter.
        self.meter.load_full().is_some_and(|meter| meter.is_used())
            || self.backends.load().iter().any(|it| it.active.load(Ordering::Relaxed) > 0)
    }

    /// Returns the preferred task if it is usable, and otherwise the less busy of two.
    pub(crate) fn choose(
        &self,
        preferred: &[&str],
        failed: &[Arc<Backend>],
    ) -> Option<Arc<Backend>> {
        let all = self.backends.load();
        let is_untried = |it: &&Arc<Backend>| !failed.iter().any(|other| Arc::ptr_eq(other, it));
        let is_usable = |it: &&Arc<Backend>| is_untried(it) && !it.is_avoided();
        if !preferred.is_empty()
            && let Some(found) =
                all.iter().filter(|it| preferred.contains(&it.task.as_str())).find(is_usable)
        {
            return Some(Arc::clone(found));
        }
        let start = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(all.len())?;
        let in_turn = || all[start..].iter().chain(&all[..start]);
        let load = |it: &&Arc<Backend>| it.active.load(Ordering::Relaxed);
        let best = in_turn().filter(is_usable).take(2).min_by_key(load);
        best.or_else(|| in_turn().find(is_untried)).cloned()
    }

    pub(crate) fn close_idle_connections(&self) {
        for backend in self.backends.load().iter() {
            backend.pool.lock().idle.retain(|idle| idle.since.elapsed() < IDLE_TIME_MAX);
        }
    }
}

enum Address {
    Ip(IpAddr),
    Unix(PathBuf),
}

pub(crate) struct Backend {
    pub task: String,
    address: Address,
    /// The number of requests in flight.
    active: AtomicUsize,
    added: Instant,
    pool: Mutex<Pool>,
}

#[derive(Default)]
struct Pool {
    idle: Vec<IdleConnection>,
    avoided_until: Option<Instant>,
    is_retired: bool,
    has_connected: bool,
}

struct IdleConnection {
    port: u16,
    sender: Sender,
    since: Instant,
    /// When the last response began. The task's idle timer can't have started earlier, but it may
    /// have run for long before a slow client has read that response.
    responded: Option<Instant>,
}

/// Which kept connections a request may use.
#[derive(Clone, Copy)]
pub(crate) enum Reuse {
    /// For a request that is repeated if its connection turns out to be closed.
    Any,
    Recent,
    Never,
}

pub(crate) enum Sender {
    Http1(http1::SendRequest<RequestBody>, AbortHandle),
    Http2(h2c::Connection),
}

impl Sender {
    fn is_ready_for(&self, dial: Dial) -> bool {
        match self {
            Self::Http1(sender, _) => !dial.is_h2c && sender.is_ready(),
            Self::Http2(connection) => dial.is_h2c && connection.is_open(),
        }
    }

    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<TaskBody>, SendError> {
        match self {
            Self::Http1(sender, connection) => {
                let mut guard = CloseOnDrop(Some(&*connection));
                let sent = sender.try_send_request(request).await;
                guard.0.take();

                match sent {
                    Ok(response) => Ok(response.map(TaskBody::Http1)),
                    Err(mut error) => Err(match error.take_message() {
                        Some(request) => SendError::Unsent(Box::new(request)),
                        None if error.error().is_user() => SendError::Client,
                        None => SendError::Task(describe(error.error())),
                    }),
                }
            }
            Self::Http2(connection) => {
                let response = Box::pin(connection.send(request)).await?;
                Ok(response.map(|call| TaskBody::H2c(Box::new(call))))
            }
        }
    }
}

/// Closes the connection of an abandoned request. hyper would first wait for the task to read the
/// data that is queued, which a task that hangs never does.
struct CloseOnDrop<'a>(Option<&'a AbortHandle>);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.0 {
            connection.abort();
        }
    }
}

pub(crate) enum TaskBody {
    Http1(Incoming),
    H2c(Box<h2c::Call>),
}

/// Why a request has got no response.
pub(crate) enum SendError {
    /// The task hasn't processed any of it, so it can be sent again.
    Unsent(Box<Request<RequestBody>>),
    /// The client hasn't sent its whole body.
    Client,
    /// The task has failed, for this reason.
    Task(String),
}

fn describe(error: &hyper::Error) -> String {
    match error.is_parse() {
        true => format!("malformed response: {error}"),
        false => base::chain(error).to_string(),
    }
}

/// How to connect to a task.
#[derive(Clone, Copy)]
pub(crate) struct Dial {
    pub source: Option<Ipv4Addr>,
    pub port: u16,
    pub is_h2c: bool,
}

/// The use of a connection for one request. Dropping it returns the connection to its pool.
pub(crate) struct Lease {
    backend: Arc<Backend>,
    port: u16,
    pub sender: Option<Sender>,
    pub is_reused: bool,
    pub responded: Option<Instant>,
    /// Whether an h2c call has left its connection fit for the next one.
    pub is_reusable: bool,
    /// Keeps the request in progress until its response or its WebSocket has ended.
    metered: Option<MeteredRequest>,
    in_flight: Vec<InFlight>,
}

impl Lease {
    pub(crate) fn keep_in_progress(
        &mut self,
        request: Option<MeteredRequest>,
        in_flight: Vec<InFlight>,
    ) {
        self.in_flight = in_flight;
        self.metered = request;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.backend.active.fetch_sub(1, Ordering::Relaxed);
        drop(self.metered.take());
        self.in_flight.clear();
        let Some(sender) = self.sender.take() else { return };
        let is_reusable = match &sender {
            // hyper closes the connection if an exchange is abandoned.
            Sender::Http1(sender, _) => !sender.is_closed(),
            Sender::Http2(connection) => self.is_reusable && connection.is_open(),
        };
        let mut pool = self.backend.pool.lock();
        if is_reusable && !pool.is_retired && pool.idle.len() < IDLE_CONNECTIONS_MAX {
            let since = Instant::now();
            let responded = self.responded;
            pool.idle.push(IdleConnection { port: self.port, sender, since, responded });
        }
    }
}

impl Backend {
    fn new(task: String, address: Address) -> Self {
        Self {
            task,
            address,
            active: AtomicUsize::new(0),
            added: Instant::now(),
            pool: Mutex::default(),
        }
    }

    /// Returns `true` if a failure may be due to the service waking up or falling asleep.
    pub(crate) fn is_starting_or_retired(&self) -> bool {
        let pool = self.pool.lock();
        pool.is_retired || !pool.has_connected && self.added.elapsed() < HOLD_TIME_MAX
    }

    pub(crate) fn socket_address(&self, port: u16) -> Option<SocketAddr> {
        match self.address {
            Address::Ip(address) => Some(SocketAddr::new(address, port)),
            Address::Unix(_) => None,
        }
    }

    fn is_avoided(&self) -> bool {
        self.pool.lock().avoided_until.is_some_and(|until| Instant::now() < until)
    }

    /// Takes a kept connection if `reuse` allows it, or opens a new one.
    pub(crate) async fn lease(self: &Arc<Self>, dial: Dial, reuse: Reuse) -> io::Result<Lease> {
        self.active.fetch_add(1, Ordering::Relaxed);
        let sender = self.take_kept(dial, reuse);
        let is_reused = sender.is_some();
        let backend = Arc::clone(self);
        let mut lease = Lease {
            backend,
            port: dial.port,
            sender,
            is_reused,
            responded: None,
            is_reusable: false,
            metered: None,
            in_flight: Vec::new(),
        };
        if is_reused {
            return Ok(lease);
        }
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(self.connect(dial))).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        self.pool.lock().avoided_until = connected.is_err().then(|| Instant::now() + AVOID_TIME);
        lease.sender = Some(connected?);
        self.pool.lock().has_connected = true;
        Ok(lease)
    }

    fn take_kept(&self, dial: Dial, reuse: Reuse) -> Option<Sender> {
        let mut pool = self.pool.lock();
        let fits = |it: &IdleConnection| it.port == dial.port && it.sender.is_ready_for(dial);
        let at = pool.idle.iter().rposition(fits)?;
        // An unfit connection is closed, because a server with one thread would keep waiting on it.
        let idle = pool.idle.remove(at);
        let is_fit = match reuse {
            Reuse::Any => idle.since.elapsed() < IDLE_TIME_MAX,
            Reuse::Recent => idle.responded?.elapsed() < UNREPEATABLE_IDLE_TIME_MAX,
            Reuse::Never => false,
        };
        is_fit.then_some(idle.sender)
    }

    async fn connect(&self, dial: Dial) -> io::Result<Sender> {
        let address = match &self.address {
            Address::Unix(path) => return handshake(UnixStream::connect(path).await?, false).await,
            Address::Ip(address) => SocketAddr::new(*address, dial.port),
        };
        let socket = TcpSocket::new_v4()?;
        if let Some(source) = dial.source {
            // The port is then chosen by `connect`, which can use it again for another task.
            nix::sys::socket::setsockopt(
                &socket,
                nix::sys::socket::sockopt::IpBindAddressNoPort,
                &true,
            )?;
            socket.bind((source, 0).into())?;
        }
        let stream = socket.connect(address).await?;
        configure_socket(&stream)?;
        handshake(stream, dial.is_h2c).await
    }
}

async fn handshake<S>(stream: S, is_h2c: bool) -> io::Result<Sender>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    if is_h2c {
        return h2c::Connection::open(stream).await.map(Sender::Http2);
    }
    let stream = TokioIo::new(stream);
    let opened = http1::Builder::new()
        .max_headers(HEADERS_MAX)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .max_buf_size(HEAD_BYTES_MAX * 2)
        .handshake(stream)
        .await;
    let (sender, connection) = opened.map_err(io::Error::other)?;
    Ok(Sender::Http1(sender, tokio::spawn(connection.with_upgrades()).abort_handle()))
}
