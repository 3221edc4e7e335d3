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
use tokio::sync::mpsc;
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
/// The lowest limit that RFC 9113 recommends for a server.
const TASK_STREAMS_MAX: u32 = 100;

type Replies = BoxStream<'static, Result<String, Status>>;

/// Echoes each message, except that `fail` ends the call and `flood` gets endless replies.
async fn chat(request: Request<Streaming<String>>) -> Result<Response<Replies>, Status> {
    if !request.metadata().contains_key("authorization") {
        return Err(Status::unauthenticated("no token"));
    }
    assert_eq!(request.metadata().get("te").unwrap(), "trailers");
    let replies = request.into_inner().flat_map(|message| match message.as_deref() {
        Ok("fail") => stream::iter([Err(Status::not_found("no such thing"))]).boxed(),
        Ok("flood") => stream::repeat(Ok("x".repeat(60_000))).boxed(),
        _ => stream::iter([message]).boxed(),
    });
    Ok(Response::new(replies.boxed()))
}

async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

async fn start_task() -> u16 {
    let (listener, port) = listen().await;
    let service = hyper::service::service_fn(|request| async {
        let mut grpc = tonic::server::Grpc::new(ProstCodec::<String, String>::default());
        Ok::<_, Infallible>(grpc.streaming(tower::service_fn(chat), request).await)
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.max_concurrent_streams(TASK_STREAMS_MAX);
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    });
    port
}

/// A proxy that serves `a.test` with one task.
struct Door {
    port: u16,
    tls: TlsConnector,
}

impl Door {
    async fn open() -> Self {
        let pair = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let route = ProxyRoute {
            host: "a.test".into(),
            target: RouteTarget::Service { id: "a".into(), port: start_task().await },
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
        let mut config =
            ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Self { port, tls: Arc::new(config).into() }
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
        let endpoint = Endpoint::from_static("http://a.test").initial_stream_window_size(65_535);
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
    for _ in 0..4 {
        unread.push(open_call(&slow, "flood").await);
    }
    // By the time that this much has been read, the unread calls have filled their windows.
    let mut replies = open_call(&door.connect().await, "flood").await;
    for _ in 0..200 {
        assert!(reply(&mut replies).await.unwrap().is_some());
    }
}
