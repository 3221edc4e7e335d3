//! Sends HTTP/2 requests through the proxy to an h2c task on loopback.

use std::task::Context;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use types::web::{ProxyRoute, RouteOptions, RouteTarget, WebPart};

use super::*;
use crate::ProxyUpdate;
use crate::limits::test_slot;

const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(300);
/// HTTP/2's default window.
const TASK_WINDOW_BYTES: usize = 65_535;

// A frame has three bytes for its length, one each for its type and flags, and four for its stream.
/// Settings and a window update that allow a request of 1 MiB.
const PREFACE: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x04\0\x10\0\0\
                         \0\0\x04\x08\0\0\0\0\0\0\x10\0\0";
const REFUSED_STREAM: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x07";
const INTERNAL_ERROR: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x02";
const GOAWAY_BEFORE_ANY_STREAM: &[u8] = b"\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";
/// Status 200, some data, and a reset with `NO_ERROR`.
const HALF_A_RESPONSE: &[u8] = b"\0\0\x01\x01\x04\0\0\0\x01\x88\
                                 \0\0\x04\0\0\0\0\0\x01half\
                                 \0\0\x04\x03\0\0\0\0\x01\0\0\0\0";
/// Status 200 with gRPC's content type, and then an invalid frame, which ends the connection.
const GRPC_HEAD_THEN_FAILURE: &[u8] = b"\0\0\x14\x01\x04\0\0\0\x01\x88\x0f\x10\x10application/grpc\
                                        \0\0\0\0\0\0\0\0\0";

struct Chunks(mpsc::Receiver<Bytes>);

impl Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

fn post(path: &str) -> (mpsc::Sender<Bytes>, Request<Chunks>) {
    let (sender, receiver) = mpsc::channel(16);
    (sender, Request::post(format!("https://a.test{path}")).body(Chunks(receiver)).unwrap())
}

fn set_tasks(proxy: &Proxy, port: u16, tasks: &[&str]) {
    let route = ProxyRoute {
        host: "a.test".into(),
        target: RouteTarget::Service { id: "a".into(), port },
        options: RouteOptions { is_h2c: true, allows_http: true, ..Default::default() },
        ..ProxyRoute::default()
    };
    let tasks = tasks.iter().map(|task| (task.to_string(), [127, 0, 0, 1].into())).collect();
    let parts = [WebPart::Route(Box::new(route)), WebPart::Backends { service: "a".into(), tasks }];
    let changes = parts.into_iter().map(|part| (part.key(), Some(Arc::new(part)))).collect();
    assert!(proxy.apply(ProxyUpdate { is_full: true, changes, ..Default::default() }).is_empty());
}

/// Starts a proxy for two tasks that share the port, and returns a connection to it.
fn start_proxy(port: u16) -> (Arc<Proxy>, DuplexStream) {
    let proxy = Proxy::new("unused".into());
    set_tasks(&proxy, port, &["one", "two"]);
    let mut client = Client::new([127, 0, 0, 1].into(), &test_slot(&proxy, "127.0.0.1").unwrap());
    client.tls_name = Some("a.test".into());
    let (near, far) = tokio::io::duplex(1 << 16);
    tokio::spawn(serve_http2(far, Arc::new(client), Instant::now() + FIRST_REQUEST_TIMEOUT));
    (proxy, near)
}

async fn connect(port: u16) -> (Arc<Proxy>, SendRequest<Chunks>) {
    let (proxy, stream) = start_proxy(port);
    let handshake = Builder::new(TokioExecutor::new()).handshake(TokioIo::new(stream));
    let (sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    (proxy, sender)
}

/// `/early` responds at once, `/hold` never does, and both hand over their unread bodies. Any other
/// path echoes the body. If there is a `script`, the first connection gets those frames instead.
async fn start_task(script: Option<&'static [u8]>) -> (u16, mpsc::Receiver<Incoming>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (unread, bodies) = mpsc::channel(STREAMS_MAX as usize);
    let service = service_fn(move |request: Request<Incoming>| {
        let unread = unread.clone();
        async move {
            let (head, body) = request.into_parts();
            let mut echo = Bytes::new();
            match head.uri.path() {
                "/early" | "/hold" => unread.send(body).await.unwrap(),
                _ => echo = body.collect().await?.to_bytes(),
            }
            if head.uri.path() == "/hold" {
                std::future::pending::<()>().await;
            }
            Ok::<_, hyper::Error>(Response::new(Full::new(echo)))
        }
    });
    tokio::spawn(async move {
        if let Some(frames) = script {
            tokio::spawn(play(listener.accept().await.unwrap().0, frames));
        }
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let mut server = http2::Builder::new(TokioExecutor::new());
            server.initial_stream_window_size(TASK_WINDOW_BYTES as u32);
            server.initial_connection_window_size(TASK_WINDOW_BYTES as u32);
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    (port, bodies)
}

/// Sends `frames` once the request has had time to arrive.
async fn play(mut stream: TcpStream, frames: &[u8]) -> io::Result<usize> {
    stream.write_all(PREFACE).await?;
    stream.read_exact(&mut [0; 100]).await?;
    sleep(PAUSE).await;
    stream.write_all(frames).await?;
    stream.read_to_end(&mut Vec::new()).await
}

async fn echo(sender: &mut SendRequest<Chunks>, message: &[u8]) -> Response<Incoming> {
    let (upload, request) = post("/echo");
    upload.send(Bytes::copy_from_slice(message)).await.unwrap();
    drop(upload);
    timeout(PATIENCE, sender.send_request(request)).await.expect("the call stalls").unwrap()
}

async fn assert_echoes(sender: &mut SendRequest<Chunks>, bytes: usize) {
    let message: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
    let response = echo(sender, &message).await;
    assert_eq!(response.status(), 200);
    assert!(response.collect().await.unwrap().to_bytes() == message);
}

async fn upload_after_response(sender: &mut SendRequest<Chunks>, sizes: &[usize]) {
    let (upload, request) = post("/early");
    sender.send_request(request).await.unwrap();
    for size in sizes {
        sleep(PAUSE).await;
        upload.send(vec![0; *size].into()).await.unwrap();
    }
    drop(upload);
    sleep(PAUSE).await;
}

#[tokio::test]
async fn bodies_that_are_larger_than_every_window_arrive_whole() {
    let (port, _) = start_task(None).await;
    assert_echoes(&mut connect(port).await.1, 10 << 20).await;
}

#[tokio::test]
async fn http2_is_served_without_tls() {
    let (port, _) = start_task(None).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    tokio::spawn(start_proxy(port).0.serve(listener, false));
    let handshake = Builder::new(TokioExecutor::new()).handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    assert_echoes(&mut sender, 5).await;
}

#[tokio::test]
async fn a_grpc_call_that_loses_its_task_ends_as_unavailable() {
    let (port, _) = start_task(Some(GRPC_HEAD_THEN_FAILURE)).await;
    let (_proxy, mut sender) = connect(port).await;
    let body = echo(&mut sender, b"hello").await.collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "14");
}

#[tokio::test]
async fn an_unread_upload_does_not_stall_the_next_calls() {
    for sizes in [&[TASK_WINDOW_BYTES][..], &[60_000, 10_000]] {
        let (port, _unread) = start_task(None).await;
        let (_proxy, mut sender) = connect(port).await;
        upload_after_response(&mut sender, sizes).await;
        for _task in 0..2 {
            assert_echoes(&mut sender, 5).await;
        }
    }
}

#[tokio::test]
async fn the_end_of_an_upload_reaches_a_slow_task_that_is_leaving() {
    let (port, mut unread) = start_task(None).await;
    let (proxy, mut sender) = connect(port).await;
    upload_after_response(&mut sender, &[60_000, 10_000]).await;
    set_tasks(&proxy, port, &["three"]);
    sleep(Duration::from_secs(2)).await;
    let body = unread.recv().await.unwrap().collect().await.unwrap();
    assert_eq!(body.to_bytes().len(), 70_000);
}

#[tokio::test]
async fn an_upload_that_pauses_too_long_after_its_response_is_cancelled() {
    let (port, mut unread) = start_task(None).await;
    let (_proxy, mut sender) = connect(port).await;
    let (_upload, request) = post("/early");
    let _response = sender.send_request(request).await.unwrap();
    sleep(PAUSE).await;
    tokio::time::pause();
    tokio::time::advance(crate::body::BODY_PAUSE_MAX).await;
    tokio::time::resume();
    let body = unread.recv().await.unwrap().collect();
    assert!(timeout(PATIENCE, body).await.unwrap().is_err());
}

#[tokio::test]
async fn a_call_succeeds_beside_a_hundred_blocked_uploads() {
    let (port, mut unread) = start_task(None).await;
    let (_proxy, mut sender) = connect(port).await;
    let mut blocked = Vec::new();
    for _ in 0..100 {
        let (upload, request) = post("/hold");
        tokio::spawn(sender.send_request(request));
        upload.send(vec![0; 4 * TASK_WINDOW_BYTES].into()).await.unwrap();
        blocked.push((upload, unread.recv().await));
    }
    sleep(PAUSE).await;
    assert_echoes(&mut sender, 1 << 20).await;
}

#[tokio::test]
async fn a_refused_request_goes_to_another_task() {
    for script in [REFUSED_STREAM, GOAWAY_BEFORE_ANY_STREAM] {
        for bytes in [5, 60_000] {
            let (port, _) = start_task(Some(script)).await;
            assert_echoes(&mut connect(port).await.1, bytes).await;
        }
    }
}

#[tokio::test]
async fn a_request_is_not_repeated_if_it_may_have_been_processed_or_has_no_copy() {
    for (script, bytes) in [(INTERNAL_ERROR, 5), (REFUSED_STREAM, 100_000)] {
        let (port, _) = start_task(Some(script)).await;
        assert_eq!(echo(&mut connect(port).await.1, &vec![0; bytes]).await.status(), 502);
    }
}

#[tokio::test]
async fn a_response_that_is_reset_without_an_error_code_fails() {
    let (port, _) = start_task(Some(HALF_A_RESPONSE)).await;
    let (_proxy, mut sender) = connect(port).await;
    let (_upload, request) = post("/echo");
    let whole = async { sender.send_request(request).await?.collect().await };
    assert!(timeout(PATIENCE, whole).await.unwrap().is_err());
}

#[tokio::test]
async fn an_upload_that_is_reset_without_an_error_code_fails_at_the_task() {
    let (port, mut unread) = start_task(None).await;
    let (_proxy, stream) = start_proxy(port);
    let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post("https://a.test/early").body(()).unwrap();
    let (response, mut upload) = sender.send_request(request, false).unwrap();
    upload.send_data("half".into(), false).unwrap();
    let _response = response.await.unwrap();
    upload.send_reset(h2::Reason::NO_ERROR);
    let body = unread.recv().await.unwrap().collect();
    assert!(timeout(PATIENCE, body).await.unwrap().is_err());
}

/// Serves every request with status 200 at once, then reads the body and reports its length.
/// With `is_left_open`, the response has `Content-Length: 2` and only ends after the upload.
async fn start_late_reader(is_left_open: bool) -> (u16, mpsc::Receiver<Result<usize, String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (report, reports) = mpsc::channel(1);
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut builder = h2::server::Builder::new();
        builder.initial_window_size(1 << 20).initial_connection_window_size(1 << 20);
        let mut connection = builder.handshake::<_, Bytes>(stream).await.unwrap();
        let (request, mut respond) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(async move { while let Some(Ok(_)) = connection.accept().await {} });
        let head = Response::builder().header("content-length", 2).body(()).unwrap();
        let mut response = respond.send_response(head, false).unwrap();
        response.send_data("ok".into(), !is_left_open).unwrap();
        let mut body = request.into_body();
        let mut length = 0;
        let outcome = loop {
            match body.data().await {
                Some(Ok(data)) => {
                    length += data.len();
                    let _ = body.flow_control().release_capacity(data.len());
                }
                Some(Err(error)) => break Err(format!("after {length} bytes: {error}")),
                None => break Ok(length),
            }
        };
        report.send(outcome).await.unwrap();
    });
    (port, reports)
}

#[tokio::test]
async fn an_http1_upload_arrives_whole_if_the_task_ends_its_response_afterwards() {
    for is_left_open in [false, true] {
        let (port, mut reports) = start_late_reader(is_left_open).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(start_proxy(port).0.serve(listener, false));
        let start = b"POST / HTTP/1.1\r\nhost: a.test\r\ncontent-length: 10\r\n\r\n12345";
        stream.write_all(start).await.unwrap();
        sleep(PAUSE).await;
        stream.write_all(b"67890").await.unwrap();
        let report = timeout(PATIENCE, reports.recv()).await.unwrap().unwrap();
        assert_eq!(report, Ok(10), "{is_left_open}");
    }
}

/// Forwards one connection to `port`, at about 16 KiB in 2 ms.
async fn start_slow_link(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut from_proxy, mut to_proxy) = listener.accept().await.unwrap().0.into_split();
        let task = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let (mut from_task, mut to_task) = task.into_split();
        tokio::spawn(async move {
            let _ = tokio::io::copy(&mut from_task, &mut to_proxy).await;
            tokio::io::copy(&mut from_task, &mut tokio::io::sink()).await
        });
        let mut buffer = vec![0; 16 << 10];
        while let Ok(length @ 1..) = from_proxy.read(&mut buffer).await {
            to_task.write_all(&buffer[..length]).await.unwrap();
            sleep(Duration::from_millis(2)).await;
        }
    });
    own
}

#[tokio::test]
async fn an_upload_that_outlasts_its_response_arrives_whole_over_a_slow_link() {
    let (port, mut reports) = start_late_reader(false).await;
    let (_proxy, mut sender) = connect(start_slow_link(port).await).await;
    upload_after_response(&mut sender, &[3 << 20]).await;
    assert_eq!(timeout(PATIENCE, reports.recv()).await.unwrap().unwrap(), Ok(3 << 20));
}

#[tokio::test]
async fn an_upload_that_outlasts_its_response_arrives_whole_with_a_large_window() {
    let (port, mut reports) = start_late_reader(false).await;
    let (_proxy, mut sender) = connect(port).await;
    upload_after_response(&mut sender, &[3 << 20]).await;
    assert_eq!(timeout(PATIENCE, reports.recv()).await.unwrap().unwrap(), Ok(3 << 20));
}

#[tokio::test]
async fn small_unread_uploads_do_not_stall_later_calls() {
    let (port, _unread) = start_task(None).await;
    let (proxy, mut sender) = connect(port).await;
    set_tasks(&proxy, port, &["one"]);
    for _ in 0..5 {
        upload_after_response(&mut sender, &[TASK_WINDOW_BYTES / 5]).await;
    }
    assert_echoes(&mut sender, 5).await;
}

#[tokio::test]
async fn the_proxys_own_response_to_head_has_no_body() {
    let (_proxy, mut sender) = connect(1).await;
    let (_, mut request) = post("/../a");
    *request.method_mut() = http::Method::HEAD;

    let response = timeout(PATIENCE, sender.send_request(request)).await.unwrap().unwrap();
    assert_eq!(response.status(), 400);
    assert_ne!(response.headers()["content-length"], "0");
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "");
}
