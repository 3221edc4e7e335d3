//! Sends requests through the proxy on loopback, to a task that also acts as the login service.

mod access;
mod responses;
mod routing;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use types::web::{ProxyRoute, RouteTarget, WebPart};

use crate::{Proxy, ProxyUpdate};

const PATIENCE: Duration = Duration::from_secs(30);

struct Site {
    proxy: Arc<Proxy>,
    port: u16,
    task_port: u16,
    is_behind_proxy: bool,
}

/// Echoes the request. The status is in the header `x-login`, but only on the login path.
async fn echo(request: Request<Incoming>) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?;
    let mut text = format!("<{}>\n", head.uri);
    for (name, value) in head.headers.iter().chain(body.trailers().into_iter().flatten()) {
        text += &format!("{name}={}\n", value.to_str().unwrap());
    }

    let mut response = Response::builder().header("content-type", "text/plain");
    if head.uri.path() == "/login" {
        response = response
            .status(head.headers["x-login"].as_bytes())
            .header("remote-user", "ann")
            .header("location", "/form")
            .header("set-cookie", "fresh=1");
    }
    Ok(response.body(Full::from(text)).unwrap())
}

async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

impl Site {
    async fn start() -> Self {
        let (front, port) = listen().await;
        let (task, task_port) = listen().await;
        let proxy = Proxy::new("unused".into());
        tokio::spawn(Arc::clone(&proxy).serve(front, false));
        tokio::spawn(async move {
            while let Ok((stream, _)) = task.accept().await {
                let server = hyper::server::conn::http1::Builder::new();
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service_fn(echo)));
            }
        });
        Self { proxy, port, task_port, is_behind_proxy: false }
    }

    /// Completes the fields of a route as Traefik's labels would.
    fn route(&self, fields: Value) -> ProxyRoute {
        let mut route: ProxyRoute = serde_json::from_value(fields).unwrap();
        route.host = "a.test".into();
        route.target = RouteTarget::Service { id: "a".into(), port: self.task_port };
        route.options.allows_http = true;
        route.options.matches_partial_segments = true;
        route
    }

    fn set_routes(&self, routes: Vec<ProxyRoute>) -> Vec<String> {
        let tasks = vec![("one".into(), [127, 0, 0, 1].into())];
        let routes = routes.into_iter().map(|route| WebPart::Route(Box::new(route)));
        let parts = routes.chain([WebPart::Backends { service: "a".into(), tasks }]);
        let changes = parts.map(|part| (part.key(), Some(Arc::new(part)))).collect();
        let mut update = ProxyUpdate { is_full: true, changes, ..ProxyUpdate::default() };
        if self.is_behind_proxy {
            update.trusted_proxies.push("127.0.0.1/32".parse().unwrap());
        }
        self.proxy.apply(update)
    }

    fn set(&self, middlewares: Value) {
        let problems = self.set_routes(vec![self.route(json!({"middlewares": middlewares}))]);
        assert!(problems.is_empty(), "{problems:?}");
    }

    /// `|` ends a line. The version, the host and the last two line ends are added.
    async fn send(&self, request: &str) -> TcpStream {
        let start = " HTTP/1.1|Host: a.test|Connection: close|";
        let text = format!("{request}||").replacen('|', start, 1).replace('|', "\r\n");
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    /// The response must contain each text, except for those that start with `!`.
    async fn expect(&self, request: &str, status: u16, texts: &[&str]) {
        let mut bytes = Vec::new();
        let mut stream = self.send(request).await;
        // A rejected upload may end with a reset.
        let _ = timeout(PATIENCE, stream.read_to_end(&mut bytes)).await.unwrap();

        let response = String::from_utf8_lossy(&bytes);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {response}");
        for text in texts {
            let is_found = response.contains(text.trim_start_matches('!'));
            assert_ne!(is_found, text.starts_with('!'), "{request}: {text}: {response}");
        }
    }
}

#[tokio::test]
async fn a_stalled_upload_is_reported_as_a_timeout() {
    let site = Site::start().await;
    site.set(json!([]));
    let mut stream = site.send("PUT /|Content-Length: 4|Expect: 100-continue").await;
    // The interim response shows that the proxy has started to wait for the body.
    let mut interim = *b"HTTP/1.1 100 Continue\r\n\r\n";
    timeout(PATIENCE, stream.read_exact(&mut interim)).await.unwrap().unwrap();

    tokio::time::pause();
    tokio::time::advance(crate::body::BODY_PAUSE_MAX).await;
    tokio::time::resume();

    let mut status = [0; 12];
    timeout(PATIENCE, stream.read_exact(&mut status)).await.unwrap().unwrap();
    assert_eq!(&status, b"HTTP/1.1 408");
}
