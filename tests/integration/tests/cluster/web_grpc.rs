//! Calls a gRPC server through the proxy, with HTTPS in front of it and h2c behind it.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use http::uri::PathAndQuery;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use types::RedactedString;
use types::web::{ProxyRoute, RouteOptions, RouteTarget, WebPart};
use webd::{Proxy, ProxyUpdate};

const PATIENCE: Duration = Duration::from_secs(20);
/// A stream that makes no progress for this long has filled every buffer on its way.
const QUIET_TIME: Duration = Duration::from_millis(500);
/// The lowest limit that RFC 9113 recommends for a server.
const TASK_STREAMS_MAX: u32 = 100;
const TASK_WINDOW_BYTES: u32 = 1 << 20;

type Replies = BoxStream<'static, Result<String, Status>>;

/// What a task has seen so far.
#[derive(Default)]
struct Activity {
    connections: usize,
    open_calls: usize,
    stored_messages: usize,
}

/// Counts a call for as long as the task works on it.
struct OpenCall(watch::Sender<Activity>);

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.send_modify(|activity| activity.open_calls -= 1);
    }
}

/// Echoes each message, except that `fail` ends the call, `flood` gets endless large replies and
/// `count` gets endless tiny ones. With the token `store`, it ends before reading any message.
async fn chat(
    request: Request<Streaming<String>>,
    activity: watch::Sender<Activity>,
) -> Result<Response<Replies>, Status> {
    let Some(token) = request.metadata().get("authorization") else {
        return Err(Status::unauthenticated("no token"));
    };
    assert_eq!(request.metadata().get("te").unwrap(), "trailers");
    if token == "store" {
        tokio::spawn(request.into_inner().for_each(move |message| {
            activity.send_modify(|it| it.stored_messages += usize::from(message.is_ok()));
            async {}
        }));
        return Ok(Response::new(stream::empty().boxed()));
    }
    activity.send_modify(|activity| activity.open_calls += 1);
    let open = OpenCall(activity);
    let replies = request.into_inner().flat_map(move |message| {
        let _open = &open;
        match message.as_deref() {
            Ok("fail") => stream::iter([Err(Status::not_found("no such thing"))]).boxed(),
            Ok("flood") => stream::repeat(Ok("x".repeat(60_000))).boxed(),
            Ok("count") => digits().map(Ok).boxed(),
            _ => stream::iter([message]).boxed(),
        }
    });
    Ok(Response::new(replies.boxed()))
}

/// Counts from 0 to 9 endlessly. The pauses make tonic send each message in its own frame.
fn digits() -> impl Stream<Item = String> {
    stream::iter((0..10).cycle()).then(|digit: u8| async move {
        tokio::task::yield_now().await;
        digit.to_string()
    })
}

async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

async fn start_task(activity: watch::Sender<Activity>) -> u16 {
    let (listener, port) = listen().await;
    let calls = activity.clone();
    let chat = tower::service_fn(move |request| chat(request, calls.clone()));
    let service = hyper::service::service_fn(move |request| {
        let chat = chat.clone();
        async {
            let mut grpc = tonic::server::Grpc::new(ProstCodec::<String, String>::default());
            Ok::<_, Infallible>(grpc.streaming(chat, request).await)
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            activity.send_modify(|activity| activity.connections += 1);
            stream.set_nodelay(true).unwrap();
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.max_concurrent_streams(TASK_STREAMS_MAX);
            server.initial_stream_window_size(TASK_WINDOW_BYTES);
            server.initial_connection_window_size(TASK_WINDOW_BYTES);
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    port
}

/// A proxy that serves `a.test` with one task.
struct Door {
    port: u16,
    tls: TlsConnector,
    activity: watch::Receiver<Activity>,
}

impl Door {
    async fn open() -> Self {
        let pair = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let (recorder, activity) = watch::channel(Activity::default());
        let route = ProxyRoute {
            host: "a.test".into(),
            target: RouteTarget::Service { id: "a".into(), port: start_task(recorder).await },
            options: RouteOptions { is_h2c: true, ..Default::default() },
            ..ProxyRoute::default()
        };
        let tasks = vec![("one".into(), Ipv4Addr::LOCALHOST.into())];
        let key = RedactedString(pair.signing_key.serialize_pem());
        let parts = [
            WebPart::Route(Box::new(route)),
            WebPart::Backends { service: "a".into(), tasks },
            WebPart::Certificate { name: "a.test".into(), chain: pair.cert.pem(), key },
        ];
        let changes = parts.into_iter().map(|part| (part.key(), Some(Arc::new(part)))).collect();
        let proxy = Proxy::new("unused".into());
        let problems = proxy.apply(ProxyUpdate { is_full: true, changes, ..Default::default() });
        assert!(problems.is_empty(), "{problems:?}");
        let (listener, port) = listen().await;
        tokio::spawn(proxy.serve(listener, true));

        let mut roots = RootCertStore::empty();
        roots.add(pair.cert.der().clone()).unwrap();
        #[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Self { port, tls: Arc::new(config).into(), activity }
    }

    async fn wait_for_task(&mut self, condition: impl FnMut(&Activity) -> bool) {
        timeout(PATIENCE, self.activity.wait_for(condition)).await.unwrap().unwrap();
    }

    async fn connect(&self) -> Channel {
        let port = self.port;
        let tls = self.tls.clone();
        let connector = tower::service_fn(move |_| {
            let tls = tls.clone();
            async move {
                let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
                stream.set_nodelay(true)?;
                tls.connect("a.test".try_into().unwrap(), stream).await.map(TokioIo::new)
            }
        });
        let endpoint = Endpoint::from_static("http://a.test")
            .initial_stream_window_size(65_535)
            .initial_connection_window_size(64 << 20);
        endpoint.connect_with_connector(connector).await.unwrap()
    }
}

async fn call(
    channel: &Channel,
    token: Option<&str>,
    messages: impl Stream<Item = String> + Send + 'static,
) -> Result<Streaming<String>, Status> {
    let mut request = Request::new(messages);
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token.parse().unwrap());
    }
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let path = PathAndQuery::from_static("/test.Chat/Chat");
    let response = timeout(PATIENCE, client.streaming(request, path, ProstCodec::default())).await;
    response.expect("the call should start").map(Response::into_inner)
}

/// Starts a call that sends one message and stays open.
async fn open_call(channel: &Channel, message: &str) -> Streaming<String> {
    let messages = stream::iter([message.to_owned()]).chain(stream::pending());
    call(channel, Some("secret"), messages).await.unwrap()
}

async fn reply(replies: &mut Streaming<String>) -> Result<Option<String>, Status> {
    timeout(PATIENCE, replies.message()).await.expect("a reply should arrive")
}

/// Sends messages without reading the replies, until the call accepts no more.
async fn block_upload(channel: &Channel) -> (mpsc::Sender<String>, Streaming<String>) {
    let (sender, receiver) = mpsc::channel(1);
    let replies = call(channel, Some("secret"), ReceiverStream::new(receiver)).await.unwrap();
    while let Ok(sent) = timeout(QUIET_TIME, sender.send("x".repeat(60_000))).await {
        sent.unwrap();
    }
    (sender, replies)
}

async fn assert_echoes(channel: &Channel) {
    assert_echoes_bytes(channel, 200_000).await;
}

async fn assert_echoes_bytes(channel: &Channel, length: usize) {
    let message = "x".repeat(length);
    let mut replies = call(channel, Some("secret"), stream::iter([message.clone()])).await.unwrap();
    assert!(reply(&mut replies).await.unwrap() == Some(message));
    assert_eq!(reply(&mut replies).await.unwrap(), None);
}

#[tokio::test]
async fn messages_stream_in_both_directions() {
    let channel = Door::open().await.connect().await;
    let (sender, receiver) = mpsc::channel(1);
    let mut replies = call(&channel, Some("secret"), ReceiverStream::new(receiver)).await.unwrap();
    for message in ["one".to_owned(), "x".repeat(3_000_000), "three".to_owned()] {
        sender.send(message.clone()).await.unwrap();
        assert!(reply(&mut replies).await.unwrap() == Some(message));
    }
    drop(sender);
    assert_eq!(reply(&mut replies).await.unwrap(), None);
}

#[tokio::test]
async fn a_status_arrives_in_the_headers_or_the_trailers() {
    let channel = Door::open().await.connect().await;
    let early = call(&channel, None, stream::empty()).await.unwrap_err();
    assert_eq!((early.code(), early.message()), (Code::Unauthenticated, "no token"));
    let late = reply(&mut open_call(&channel, "fail").await).await.unwrap_err();
    assert_eq!((late.code(), late.message()), (Code::NotFound, "no such thing"));
}

#[tokio::test]
async fn more_calls_stay_open_than_a_task_allows_on_one_connection() {
    let channel = Door::open().await.connect().await;
    let mut open = Vec::new();
    for _ in 0..TASK_STREAMS_MAX + 10 {
        let mut replies = open_call(&channel, "hello").await;
        assert_eq!(reply(&mut replies).await.unwrap().unwrap(), "hello");
        open.push(replies);
    }
}

#[tokio::test]
async fn a_client_that_stops_reading_does_not_stall_the_others() {
    let door = Door::open().await;
    let slow = door.connect().await;
    let mut unread = Vec::new();
    for _ in 0..TASK_STREAMS_MAX - 1 {
        unread.push(open_call(&slow, "flood").await);
    }
    // By the time that this much has been read, the unread calls have filled their windows.
    let mut replies = open_call(&door.connect().await, "flood").await;
    for _ in 0..200 {
        assert!(reply(&mut replies).await.unwrap().is_some());
    }
}

#[tokio::test]
async fn a_blocked_upload_does_not_stall_other_calls() {
    let door = Door::open().await;
    let channel = door.connect().await;
    let _blocked = block_upload(&channel).await;
    assert_echoes(&door.connect().await).await;
    assert_echoes(&channel).await;
}

#[tokio::test]
async fn a_blocked_upload_ends_at_the_task_when_its_client_leaves() {
    let mut door = Door::open().await;
    let (relay, port) = listen().await;
    let proxy = (Ipv4Addr::LOCALHOST, std::mem::replace(&mut door.port, port));
    let link = tokio::spawn(async move {
        let mut client = relay.accept().await?.0;
        tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(proxy).await?).await
    });
    let _blocked = block_upload(&door.connect().await).await;
    assert_eq!(door.activity.borrow().open_calls, 1);
    link.abort();
    door.wait_for_task(|activity| activity.open_calls == 0).await;
}

#[tokio::test]
async fn a_slow_reader_receives_every_tiny_message() {
    let channel = Door::open().await.connect().await;
    let mut replies = open_call(&channel, "count").await;
    tokio::time::sleep(4 * QUIET_TIME).await;
    for digit in (0..10).cycle().take(40_000) {
        assert_eq!(reply(&mut replies).await.unwrap(), Some(digit.to_string()));
    }
}

#[tokio::test]
async fn tiny_messages_wait_for_a_task_that_is_busy() {
    let channel = Door::open().await.connect().await;
    // The task reads nothing after `flood`, so the next message fills its window.
    let first = ["flood".to_owned(), "x".repeat(TASK_WINDOW_BYTES as usize)];
    let messages = stream::iter(first).chain(digits());
    let mut replies = call(&channel, Some("secret"), messages).await.unwrap();
    tokio::time::sleep(4 * QUIET_TIME).await;
    for _ in 0..20 {
        assert!(reply(&mut replies).await.unwrap().is_some());
    }
}

#[tokio::test]
async fn an_upload_continues_after_an_early_response() {
    let mut door = Door::open().await;
    let (sender, receiver) = mpsc::channel(1);
    let channel = door.connect().await;
    let mut replies = call(&channel, Some("store"), ReceiverStream::new(receiver)).await.unwrap();
    assert_eq!(reply(&mut replies).await.unwrap(), None);
    // This is longer than a connection to a task stays open once the proxy has given it up.
    tokio::time::sleep(3 * QUIET_TIME).await;
    for _ in 0..50 {
        sender.send("x".repeat(60_000)).await.unwrap();
    }
    drop(sender);
    door.wait_for_task(|activity| activity.stored_messages == 50).await;
}

#[tokio::test]
async fn calls_that_follow_each_other_use_one_connection_to_the_task() {
    let door = Door::open().await;
    let channel = door.connect().await;
    let connections = || door.activity.borrow().connections;
    // A connection is only kept for 100 ms, which a busy machine can miss in any one round.
    for _ in 0..100 {
        let before = connections();
        for _ in 0..2 {
            assert_echoes_bytes(&channel, 20_000).await;
            call(&channel, None, stream::empty()).await.unwrap_err();
        }
        if connections() == before {
            return;
        }
    }
    panic!("every round of four calls has opened a connection");
}
