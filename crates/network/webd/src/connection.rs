//! Accepts client connections, and limits what each of them can cost.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;

use http::HeaderValue;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};

use rustls::pki_types::CertificateDer;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::server::{StartHandshake, TlsStream};
use types::request_log::Severity;

use crate::head_scanner::{ClientStream, HeadFacts};
use crate::limits::{ClientShare, ConnectionSlot};
use crate::log_record::LogRecord;
use crate::passthrough::GREETING;
use crate::request::Origin;
use crate::table::TlsEnd;
use crate::target_escaper::EscapedStream;
use crate::{Proxy, proxy_protocol, tls};

pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;
pub(crate) const HEADERS_MAX: usize = 1_024;
const STREAMS_MAX: u32 = 250;
/// How much of a gRPC call a client may send ahead of the task.
const GRPC_STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// Enough for 127 blocked uploads. h2 also charges up to 256 bytes for each small frame that is
/// unread, and closes the connection once they add up to half of this. A larger window would
/// tolerate more of both, but let each connection hold more memory.
const GRPC_CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may take for its first request's head.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A little longer than the minute for which load balancers keep idle connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(65);
/// How long a client may leave data unread or unacknowledged.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a peer may be silent before it counts as vanished or stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A client that quickly cancels more requests than this, and most of them, is disconnected.
const CANCELLED_MAX: usize = 500;
/// A request that is cancelled later than this has probably just reached its deadline.
const CANCELLED_WITHIN: Duration = Duration::from_millis(100);
/// The start of a connection whose client speaks HTTP/2 without negotiating it.
const HTTP2_PREFACE: [u8; 4] = *b"PRI ";
/// The pause after `accept` has failed, usually for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// One client connection, as its requests see it.
pub(crate) struct Client {
    pub proxy: Arc<Proxy>,
    pub address: IpAddr,
    pub address_header: HeaderValue,
    /// The connection and the client's address come from a worker.
    pub is_passed_through: bool,
    /// The name that the client asked for in its TLS handshake, if there was one.
    pub tls_name: Option<String>,
    pub is_tls13: bool,
    pub certificates: Vec<CertificateDer<'static>>,
    pub head: Arc<HeadFacts>,
    pub share: Arc<ClientShare>,
    /// The API gets each request on a new connection, so it can't keep this itself.
    pub stack_listing: docker_api::StackListing,
    started: AtomicUsize,
    active: AtomicUsize,
    cancelled: AtomicUsize,
    /// The number of responses whose last chunk the client has yet to accept, by whether that chunk
    /// is from an even or an odd `period`.
    blocked: [AtomicUsize; 2],
    period: AtomicUsize,
    misbehaves: Notify,
}

/// Counts a request until its response has been sent, and then logs it.
pub(crate) struct RequestSlot {
    client: Arc<Client>,
    pub is_answered: bool,
    pub is_over_limit: bool,
    pub record: LogRecord,
    /// The size of the response's body, once it is known.
    pub length: Option<u64>,
    blocked_in: Option<usize>,
    started: Instant,
}

impl RequestSlot {
    pub(crate) fn new(client: &Arc<Client>) -> Self {
        client.started.fetch_add(1, Relaxed);
        client.active.fetch_add(1, Relaxed);
        let is_over_limit = !client.proxy.limits.start_request(&client.share);
        Self {
            client: Arc::clone(client),
            is_answered: false,
            is_over_limit,
            record: LogRecord::new(client.address),
            length: None,
            blocked_in: None,
            started: Instant::now(),
        }
    }

    /// Records that the connection has asked for more of the response, and whether it got a chunk.
    pub(crate) fn record_poll(&mut self, has_chunk: bool) {
        let now = has_chunk.then(|| self.client.period.load(Relaxed) % 2);
        if let Some(parity) = std::mem::replace(&mut self.blocked_in, now) {
            self.client.blocked[parity].fetch_sub(1, Relaxed);
        }
        if let Some(parity) = now {
            self.client.blocked[parity].fetch_add(1, Relaxed);
        }
    }
}

impl Drop for RequestSlot {
    fn drop(&mut self) {
        self.record_poll(false);
        if !self.is_answered {
            self.record.fail(Severity::ClientError, "the client left before the response");
        }
        self.record.duration = self.started.elapsed();
        self.client.proxy.log.push(std::mem::take(&mut self.record));

        let client = &self.client;
        client.active.fetch_sub(1, Relaxed);
        if !self.is_over_limit {
            client.proxy.limits.end_request(&client.share);
        }
        if !self.is_answered
            && !client.share.is_trusted
            && self.started.elapsed() < CANCELLED_WITHIN
        {
            let cancelled = client.cancelled.fetch_add(1, Relaxed);
            if cancelled > CANCELLED_MAX.max(client.started.load(Relaxed) / 2) {
                client.misbehaves.notify_one();
            }
        }
    }
}

/// Makes the kernel give up on a peer that has vanished. This sets no `TCP_USER_TIMEOUT`, which
/// would also end an upload to a task that is alive, but too busy to read.
pub(crate) fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new().with_time(STALL_TIMEOUT / 2).with_interval(STALL_TIMEOUT / 6);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&probes.with_retries(3))
}

impl Proxy {
    /// Accepts connections until it is dropped. Those that are open then continue.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, is_tls: bool) {
        while let Ok(permit) = Arc::clone(&self.limits.connections).acquire_owned().await {
            let Ok((stream, peer)) = listener.accept().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let address = peer.ip().to_canonical();
            tokio::spawn(Arc::clone(&self).admit(stream, address, is_tls, permit));
        }
    }

    /// Finds out who the client is, and serves it unless it has too many connections.
    async fn admit(
        self: Arc<Self>,
        mut stream: TcpStream,
        mut address: IpAddr,
        is_tls: bool,
        permit: OwnedSemaphorePermit,
    ) {
        let is_balancer =
            self.table.load().proxy_protocol_from.iter().any(|it| it.contains(&address));
        if is_balancer {
            let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
            let Some(first) = first_byte(&stream, deadline).await else { return };
            // A worker may share the load balancer's subnet. It has its own way to name a client.
            if !is_tls || first != GREETING[0] {
                let header = timeout_at(deadline, proxy_protocol::read(&mut stream)).await;
                match header.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                    Ok(client) => address = client.unwrap_or(address),
                    Err(error) => {
                        let reason = format!("cannot read the PROXY header: {error}");
                        return self.log_refusal(address, reason);
                    }
                }
            }
        }

        match ConnectionSlot::new(&self, address, permit) {
            Some(slot) => drop(serve_client(stream, address, is_tls, slot).await),
            None => self.log_refusal(address, "the client has too many connections".to_owned()),
        }
    }

    fn log_refusal(&self, address: IpAddr, reason: String) {
        let mut record = LogRecord::new(address);
        record.fail(Severity::ClientError, reason);
        self.log.push(record);
    }
}

/// Returns `None` if the peer sends nothing, like a TCP health check, which isn't worth logging.
async fn first_byte(stream: &TcpStream, deadline: Instant) -> Option<u8> {
    let mut first = [0];
    let length = timeout_at(deadline, stream.peek(&mut first)).await.ok()?.ok()?;
    (length > 0).then_some(first[0])
}

async fn serve_client(
    stream: TcpStream,
    address: IpAddr,
    is_tls: bool,
    slot: ConnectionSlot,
) -> io::Result<()> {
    configure_socket(&stream)?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(UNREAD_TIMEOUT))?;
    let mut client = Client::new(address, &slot);
    let head = Arc::clone(&client.head);
    if !is_tls {
        let deadline = Instant::now() + FIRST_REQUEST_TIMEOUT;
        let mut start = [0; HTTP2_PREFACE.len()];
        timeout_at(deadline, stream.peek(&mut start)).await??;
        let stream = ClientStream::new(stream, head, slot);
        match start == HTTP2_PREFACE {
            true => Box::pin(serve_http2(stream, Arc::new(client), deadline)).await,
            false => Box::pin(serve_http1(stream, Arc::new(client), deadline)).await,
        }
        return Ok(());
    }

    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    if first_byte(&stream, deadline).await.is_none() {
        return Ok(());
    }
    let accepted = Box::pin(accept_tls(stream, &mut client, deadline)).await;
    if let Err(error) = &accepted {
        client.log_failure(0, format!("the TLS handshake failed: {error}"));
    }
    let Some(stream) = accepted? else { return Ok(()) };

    let session = stream.get_ref().1;
    let is_http2 = session.alpn_protocol() == Some(b"h2");
    client.is_tls13 = session.protocol_version() == Some(rustls::ProtocolVersion::TLSv1_3);
    client.certificates = session.peer_certificates().unwrap_or_default().to_vec();
    let stream = ClientStream::new(stream, head, slot);
    let deadline = Instant::now() + FIRST_REQUEST_TIMEOUT;
    match is_http2 {
        true => Box::pin(serve_http2(stream, Arc::new(client), deadline)).await,
        false => Box::pin(serve_http1(stream, Arc::new(client), deadline)).await,
    }
    Ok(())
}

/// Returns `None` for a connection that was passed through to a manager.
async fn accept_tls(
    mut stream: TcpStream,
    client: &mut Client,
    deadline: Instant,
) -> io::Result<Option<TlsStream<TcpStream>>> {
    let managers = client.proxy.table.load().managers.clone();
    if let Some(link) = managers
        && let Some(address) = timeout_at(deadline, link.accept(&mut stream)).await??
    {
        client.address = address;
        client.address_header = Origin::address_header(address);
        client.is_passed_through = true;
    }

    let (accepted, hello) = timeout_at(deadline, tls::read_hello(&mut stream)).await??;
    let asked = accepted.client_hello().server_name().map(str::to_owned);
    // A client that connects to an IP address sends no name.
    let local = stream.local_addr()?.ip().to_canonical();
    let name = asked.clone().unwrap_or_else(|| local.to_string());
    let end = {
        let table = client.proxy.table.load();
        // Behind NAT, the address that it has used isn't the local one.
        let by_address = || table.tls_end_for_address().filter(|_| asked.is_none());
        table.tls_end(name.trim_end_matches('.')).or_else(by_address)
    };
    client.tls_name = Some(name);

    match end {
        Some(TlsEnd::Here(config)) => {
            let handshake = StartHandshake::from_parts(accepted, stream).into_stream(config);
            return timeout_at(deadline, handshake).await?.map(Some);
        }
        // Nodes that disagree about who is a manager must not pass a connection in a circle.
        Some(TlsEnd::Manager(link)) if !client.is_passed_through => {
            if let Err(error) = link.forward(stream, client.address, &hello).await {
                client.log_failure(0, format!("the passthrough to a manager failed: {error}"));
            }
        }
        _ => {
            timeout_at(deadline, stream.write_all(&tls::UNRECOGNIZED_NAME)).await??;
            return Err(io::Error::other("this node has no certificate for the name"));
        }
    }
    Ok(None)
}

/// A draining proxy doesn't close an idle HTTP/1 connection, since a request may be on its way.
/// The next response closes it instead.
async fn serve_http1<S>(stream: S, client: Arc<Client>, first_request_by: Instant)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let caller = Arc::clone(&client);
    let service = service_fn(move |request| {
        let slot = RequestSlot::new(&caller);
        let client = Arc::clone(&caller);
        async move { Ok::<_, Infallible>(client.proxy.respond(&client, slot, request).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(HEAD_BYTES_MAX * 2)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(EscapedStream::new(stream)), service)
        .with_upgrades();
    let mut connection = pin!(connection);
    match timeout_at(first_request_by, &mut connection).await {
        Ok(ended) => client.log_protocol_error(ended),
        Err(_) if client.started.load(Relaxed) > 0 => client.log_protocol_error(connection.await),
        Err(_) => client.log_failure(0, "the client sent no complete request in time".to_owned()),
    }
}

async fn serve_http2<S>(stream: S, client: Arc<Client>, first_request_by: Instant)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let caller = Arc::clone(&client);
    let service = service_fn(move |request| {
        let slot = RequestSlot::new(&caller);
        let client = Arc::clone(&caller);
        async move { Ok::<_, Infallible>(client.proxy.respond(&client, slot, request).await) }
    });
    let mut builder = http2::Builder::new(TokioExecutor::new());
    // gRPC clients keep many uploads open on one connection, and tasks read them at their own pace.
    // Other clients keep hyper's windows, which let a single upload go faster.
    if client.may_use_grpc() {
        builder
            .initial_stream_window_size(GRPC_STREAM_WINDOW_BYTES)
            .initial_connection_window_size(GRPC_CONNECTION_WINDOW_BYTES);
    }
    let mut connection = builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .max_send_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let mut draining = client.proxy.draining.subscribe();
    tokio::select! {
        biased;
        ended = in_batches(&mut connection, &client) => return client.log_protocol_error(ended),
        () = client.misbehaves.notified() => {
            return client.log_failure(0, "the client cancelled too many requests".to_owned());
        }
        () = client.idle(first_request_by - Instant::now()) => {}
        () = async { drop(draining.wait_for(|is_draining| *is_draining).await) } => {}
    }
    Pin::new(&mut connection).graceful_shutdown();
    tokio::select! {
        biased;
        _ = connection => {}
        () = client.misbehaves.notified() => {}
        () = client.idle(HANDSHAKE_TIMEOUT) => {}
    }
}

/// Lets other tasks run before each turn of a busy HTTP/2 connection. Responses that are ready at
/// about the same time then share a TLS record and a system call.
async fn in_batches<F: Future + Unpin>(connection: &mut F, client: &Client) -> F::Output {
    let mut has_yielded = false;
    poll_fn(|cx| {
        has_yielded = !has_yielded
            && client.active.load(Relaxed) > 1
            && pin!(tokio::task::yield_now()).poll(cx).is_pending();
        if has_yielded { Poll::Pending } else { Pin::new(&mut *connection).poll(cx) }
    })
    .await
}

impl Client {
    fn new(address: IpAddr, slot: &ConnectionSlot) -> Self {
        Self {
            proxy: Arc::clone(&slot.proxy),
            address,
            address_header: Origin::address_header(address),
            is_passed_through: false,
            tls_name: None,
            is_tls13: false,
            certificates: Vec::new(),
            head: Arc::default(),
            share: Arc::clone(&slot.share),
            stack_listing: docker_api::StackListing::default(),
            started: AtomicUsize::new(0),
            active: AtomicUsize::new(0),
            cancelled: AtomicUsize::new(0),
            blocked: Default::default(),
            period: AtomicUsize::new(0),
            misbehaves: Notify::new(),
        }
    }

    /// Logs a failure that has no valid request.
    fn log_failure(&self, status: u16, reason: String) {
        let mut record = LogRecord::new(self.address);
        record.set_host(self.tls_name.as_deref().unwrap_or_default());
        record.status = status;
        record.fail(Severity::ClientError, reason);
        self.proxy.log.push(record);
    }

    /// Logs what hyper has rejected. Other errors are logged with the requests that they end.
    fn log_protocol_error(&self, ended: hyper::Result<()>) {
        let Err(error) = ended else { return };
        let http2 = std::error::Error::source(&error).and_then(|it| it.downcast_ref::<h2::Error>());
        if error.is_parse() {
            let status = if error.is_parse_too_large() { 431 } else { 400 };
            self.log_failure(status, format!("malformed request: {error}"));
        } else if let Some(error) = http2.filter(|it| it.is_library()) {
            self.log_failure(0, format!("malformed HTTP/2: {error}"));
        }
    }

    fn may_use_grpc(&self) -> bool {
        // Without TLS, the name isn't known yet, and HTTP/2 is rarely used for anything else.
        let Some(name) = &self.tls_name else { return true };
        self.proxy.table.load().has_h2c_route(name.trim_end_matches('.'))
    }

    /// Returns after a whole period without any request, or in which the client has accepted no
    /// more of some response. TCP can't notice that, as HTTP/2 has its own flow control.
    /// The first period is `first`.
    async fn idle(&self, first: Duration) {
        let mut period = first;
        loop {
            let started = self.started.load(Relaxed);

            let was_idle = self.active.load(Relaxed) == 0;
            let earlier = (period >= STALL_TIMEOUT).then(|| self.period.fetch_add(1, Relaxed) % 2);
            sleep(period).await;
            if was_idle && self.started.load(Relaxed) == started
                || earlier.is_some_and(|parity| self.blocked[parity].load(Relaxed) > 0)
            {
                return;
            }
            period = IDLE_TIMEOUT;
        }
    }
}

#[cfg(test)]
mod h2c_tests;

#[cfg(test)]
mod tests {
    use http_body_util::Empty;
    use hyper::client::conn::http2::{Builder, SendRequest};
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    use super::*;
    use crate::limits::test_slot;

    async fn connect(window: u32) -> (SendRequest<Empty<bytes::Bytes>>, JoinHandle<()>) {
        let slot = test_slot(&Proxy::new("unused".into()), "127.0.0.1").unwrap();
        let client = Arc::new(Client::new([127, 0, 0, 1].into(), &slot));
        let (near, far) = tokio::io::duplex(1 << 16);
        let server = tokio::spawn(serve_http2(far, client, Instant::now() + FIRST_REQUEST_TIMEOUT));
        let mut builder = Builder::new(TokioExecutor::new());
        let handshake = builder.initial_stream_window_size(window).handshake(TokioIo::new(near));
        let (sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        (sender, server)
    }

    #[tokio::test]
    async fn a_task_may_leave_an_upload_unread_for_any_time() {
        let task = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(task.local_addr().unwrap()).await.unwrap();
        configure_socket(&stream).unwrap();
        assert_eq!(SockRef::from(&stream).tcp_user_timeout().unwrap(), None);
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn only_requests_that_are_cancelled_quickly_get_a_client_disconnected() {
        for (age, is_disconnected) in [(Duration::ZERO, true), (CANCELLED_WITHIN, false)] {
            let slot = test_slot(&Proxy::new("unused".into()), "127.0.0.1").unwrap();
            let client = Arc::new(Client::new([127, 0, 0, 1].into(), &slot));
            for _ in 0..2 * CANCELLED_MAX {
                let _unanswered = RequestSlot::new(&client);
                tokio::time::advance(age).await;
            }
            let signal = timeout(IDLE_TIMEOUT, client.misbehaves.notified()).await;
            assert_eq!(signal.is_ok(), is_disconnected, "{age:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_http2_client_that_accepts_no_data_is_disconnected() {
        let (mut sender, server) = connect(0).await;
        let request = http::Request::get("https://a.test/").body(Empty::new()).unwrap();
        let _unread = sender.send_request(request).await.unwrap();
        timeout(Duration::from_secs(330), server).await.unwrap().unwrap();
    }
}
