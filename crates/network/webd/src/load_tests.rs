//! Sends requests through the proxy on loopback, to a service that is measured and may sleep.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixStream};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{sleep, timeout};
use types::RedactedString;
use types::delivery::{LoadOrder, RequestCounts};
use types::web::{BasicAuth, Middleware, ProxyRoute, RouteOptions, RouteTarget, WebPart};

use crate::{Proxy, ProxyUpdate, protocol, use_watch};

const PATIENCE: Duration = Duration::from_secs(30);

struct Fixture {
    proxy: Arc<Proxy>,
    port: u16,
    route: ProxyRoute,
}

impl Fixture {
    /// The service has no tasks yet, and their socket refuses connections until it is served.
    async fn start() -> (Self, TcpSocket) {
        let task = TcpSocket::new_v4().unwrap();
        task.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let route = ProxyRoute {
            host: "a.test".into(),
            target: RouteTarget::Service {
                id: "a".into(),
                port: task.local_addr().unwrap().port(),
            },
            options: RouteOptions { allows_http: true, ..RouteOptions::default() },
            ..ProxyRoute::default()
        };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let fixture = Self { proxy: Proxy::new("unused".into()), port, route };
        tokio::spawn(Arc::clone(&fixture.proxy).serve(listener, false));

        fixture.apply(WebPart::Route(Box::new(fixture.route.clone())));
        fixture.set_may_sleep(true);
        (fixture, task)
    }

    fn apply(&self, part: WebPart) {
        let changes = [(part.key(), Some(Arc::new(part)))].into();
        assert!(self.proxy.apply(ProxyUpdate { changes, ..ProxyUpdate::default() }).is_empty());
    }

    fn set_may_sleep(&self, may_sleep: bool) {
        let order = LoadOrder { counts_errors: true, may_sleep, ..LoadOrder::default() };
        self.apply(WebPart::Load { service: "a".into(), order });
    }

    /// Each task has a name and the last byte of its loopback address.
    fn set_tasks(&self, tasks: &[(&str, u8)]) {
        let tasks = tasks.iter().map(|(name, last)| (name.to_string(), [127, 0, 0, *last].into()));
        self.apply(WebPart::Backends { service: "a".into(), tasks: tasks.collect() });
    }

    /// Sends a request that must not be repeated, and asks the task for this status.
    fn post(&self, status: u16) -> JoinHandle<String> {
        let port = self.port;
        let head = "Host: a.test\r\nConnection: close\r\nContent-Length: 4";
        let request = format!("POST /{status} HTTP/1.1\r\n{head}\r\n\r\nbody");
        tokio::spawn(async move {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            timeout(PATIENCE, stream.read_to_string(&mut response)).await.unwrap().unwrap();
            response
        })
    }

    /// Sends the first request, and waits until the daemon would hear of it.
    async fn wake(&self) -> JoinHandle<String> {
        let (mut daemon, mut webd) = UnixStream::pair().unwrap();
        let proxy = Arc::clone(&self.proxy);
        let serving = tokio::spawn(async move { use_watch::serve(&proxy, &mut webd).await });
        assert!(!next_use(&mut daemon).await);

        let response = self.post(200);
        assert!(next_use(&mut daemon).await);

        drop(daemon);
        assert!(timeout(PATIENCE, serving).await.is_ok(), "a dismissed webd could never exit");
        response
    }

    fn take_counts(&self) -> BTreeMap<String, RequestCounts> {
        self.proxy.take_load().remove(0).1.tasks
    }
}

async fn next_use(daemon: &mut UnixStream) -> bool {
    let next = protocol::receive::<BTreeMap<String, bool>>(daemon);
    timeout(PATIENCE, next).await.unwrap().unwrap()["a"]
}

fn serve_task(socket: TcpSocket) {
    let listener = socket.listen(1_024).unwrap();
    let echo = |request: Request<Incoming>| async move {
        let response = Response::builder().status(&request.uri().path()[1..]);
        let body = request.into_body().collect().await.unwrap().to_bytes();
        Ok::<_, Infallible>(response.body(Full::new(body)).unwrap())
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = hyper::server::conn::http1::Builder::new();
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service_fn(echo)));
        }
    });
}

async fn expect(response: JoinHandle<String>, status: u16) -> String {
    let response = response.await.unwrap();
    assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    response
}

#[tokio::test]
async fn errors_are_counted_for_each_task_even_if_a_retry_succeeds() {
    let (fixture, task) = Fixture::start().await;
    serve_task(task);
    fixture.set_tasks(&[("dead", 2), ("live", 1)]);
    expect(fixture.post(200), 200).await;
    fixture.set_tasks(&[("live", 1)]);
    expect(fixture.post(404), 404).await;
    expect(fixture.post(500), 500).await;

    let counts = fixture.take_counts();
    assert_eq!(counts["dead"], RequestCounts { attempts: 1, errors: 1 });
    assert_eq!(counts["live"], RequestCounts { attempts: 3, errors: 1 });
    assert!(fixture.take_counts().is_empty(), "nothing is reported twice");
}

#[tokio::test]
async fn a_request_wakes_the_service_and_waits_until_its_task_listens() {
    let (fixture, task) = Fixture::start().await;
    let response = fixture.wake().await;
    fixture.set_tasks(&[("slow", 1)]);
    sleep(Duration::from_millis(50)).await;
    serve_task(task);

    assert!(expect(response, 200).await.ends_with("body"));
    assert_eq!(fixture.take_counts()["slow"], RequestCounts { attempts: 1, errors: 0 });
}

#[tokio::test]
async fn stopping_the_service_rejects_its_held_requests() {
    let (fixture, _task) = Fixture::start().await;
    let response = fixture.wake().await;
    fixture.set_may_sleep(false);

    assert!(expect(response, 503).await.to_lowercase().contains("retry-after: "));
    assert!(fixture.proxy.service_use().is_empty());
}

#[tokio::test]
async fn a_request_without_the_password_wakes_nothing() {
    let (fixture, _task) = Fixture::start().await;
    let users = RedactedString("ann:$apr1$r31.....$HqJZimcKQFAMYayBlzkrA/".into());
    let middlewares = vec![Middleware::BasicAuth(BasicAuth { users, ..BasicAuth::default() })];
    fixture.apply(WebPart::Route(Box::new(ProxyRoute { middlewares, ..fixture.route.clone() })));

    expect(fixture.post(200), 401).await;
    assert!(!fixture.proxy.service_use()["a"]);
}

#[tokio::test]
async fn no_request_fails_while_the_service_falls_asleep_and_wakes() {
    let (fixture, task) = Fixture::start().await;
    serve_task(task);
    for cycle in 0..100 {
        // The requests start one after another, so the task leaves at each stage of one of them.
        let mut responses = Vec::new();
        for number in 0..20 {
            responses.push(fixture.post(200));
            yield_now().await;
            if number == cycle % 20 {
                fixture.set_tasks(&[]);
            }
        }

        fixture.set_tasks(&[(cycle.to_string().as_str(), 1)]);
        for response in responses {
            expect(response, 200).await;
        }
    }
}
