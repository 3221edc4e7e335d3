//! Tests the shared dashboard's guards, with two managers in memory.

use std::time::Duration;

use bytes::Bytes;
use docker_api::HttpConnection;
use docker_api::dashboard::CliRun;
use futures::future::BoxFuture;
use serde_json::Value as Json;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use types::{CallerTransport, Grants};

use super::*;
use crate::sessions::{COMMANDS_PER_TOKEN_MAX, SESSIONS_PER_TOKEN_MAX};

/// Accepts any token that starts with `token-`. Its streams and commands never end.
#[derive(Clone)]
struct Manager {
    id: u64,
    dashboards: [Arc<DashboardHandler>; 2],
    revoked: Arc<Notify>,
}

impl DashboardHost for Manager {
    fn manager(&self) -> u64 {
        self.id
    }

    fn authenticate(&self, token: String) -> BoxFuture<'static, Result<Caller, Fault>> {
        Box::pin(async move {
            let name = token.strip_prefix("token-").ok_or_else(signed_out)?.to_owned();
            let via = CallerTransport::Token;
            Ok(Caller { name, groups: Vec::new(), via, grants: Grants::admin() })
        })
    }

    fn until_invalid(&self, _: String) -> BoxFuture<'static, Fault> {
        let revoked = Arc::clone(&self.revoked);
        Box::pin(async move {
            revoked.notified().await;
            signed_out()
        })
    }

    fn connect(&self, _: String) -> BoxFuture<'static, Result<HttpConnection, String>> {
        let (near, far) = tokio::io::duplex(4_096);
        tokio::spawn(docker_api::serve(far, |_| async {
            docker_api::stream("text/plain", futures::stream::pending::<std::io::Result<Bytes>>())
        }));
        Box::pin(async move { Ok(HttpConnection::open(near).await.unwrap()) })
    }

    fn run(&self, token: String, run: CliRun) -> BoxFuture<'static, Result<i32, Fault>> {
        (run.stdout)(format!("{token}\n").as_bytes());
        Box::pin(std::future::pending())
    }

    fn forward(
        &self,
        id: u64,
        request: Request<Body>,
    ) -> BoxFuture<'static, Option<Response<Body>>> {
        let other: Host = Arc::new(Self { id, ..self.clone() });
        let response = self.dashboards.get(id as usize).map(|handle| handle(other, request));
        Box::pin(async move { Some(response?.await) })
    }
}

#[derive(Clone)]
struct Browser {
    manager: Manager,
    headers: HeaderMap,
}

impl Browser {
    fn new() -> Self {
        let dashboards = [shared_handler(), shared_handler()];
        let manager = Manager { id: 0, dashboards, revoked: Arc::default() };
        Self { manager, headers: HeaderMap::new() }
            .with("host", "api.example.test")
            .with("origin", "https://api.example.test")
            .with("sec-fetch-site", "same-origin")
    }

    fn with(&self, name: &'static str, value: &str) -> Self {
        let mut changed = self.clone();
        changed.headers.insert(name, value.parse().unwrap());
        changed
    }

    async fn send(&self, method: &str, path: &str) -> Response<Body> {
        let body = docker_api::full(r#"{"words": ["service", "rm", "web"]}"#);
        let mut request = Request::builder().method(method).uri(path).body(body).unwrap();
        request.headers_mut().clone_from(&self.headers);
        self.manager.forward(self.manager.id, request).await.unwrap()
    }

    async fn status(&self, method: &str, path: &str) -> u16 {
        self.send(method, path).await.status().as_u16()
    }

    /// The browser then moves on to the other manager.
    async fn sign_in(&self, token: &str) -> Self {
        let response = self.with("shoal-key", token).send("POST", "/ui/session").await;
        let cookie = text(response.headers(), "set-cookie").to_owned();
        assert!(cookie.starts_with("__Host-") && !cookie.contains(token));
        assert!(cookie.ends_with("; Path=/; Secure; HttpOnly; SameSite=Strict"));

        let session = read(response).await;
        let mut browser = self.with("cookie", cookie.split(';').next().unwrap());
        browser.manager.id = 1;
        browser.with("shoal-token", session["token"].as_str().unwrap())
    }
}

async fn read(response: Response<Body>) -> Json {
    serde_json::from_slice(&docker_api::read_body(response.into_body()).await.unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_shared_request_needs_its_origin_cookie_and_csrf_token() {
    let visitor = Browser::new();
    assert_eq!(visitor.with("shoal-key", "wrong").status("POST", "/ui/session").await, 401);
    let ann = visitor.sign_in("token-ann").await;
    let bob = visitor.sign_in("token-bob").await;

    for (name, value, status) in [
        ("origin", "https://api.example.test", 200),
        ("origin", "https://shop.example.test", 403),
        ("origin", "null", 403),
        ("sec-fetch-site", "same-site", 403),
        ("upgrade", "websocket", 403),
        ("cookie", "", 401),
        ("cookie", "__Host-shoal=0.", 401),
        ("cookie", "__Host-shoal=7.gone", 401),
        ("shoal-token", "", 401),
        ("shoal-token", text(&bob.headers, "shoal-token"), 401),
    ] {
        let found = ann.with(name, value).status("POST", "/ui/commands").await;
        assert_eq!(found, status, "{name}: {value}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_static_files_can_act_as_a_page() {
    let ann = Browser::new().sign_in("token-ann").await;
    for (path, status) in [("/ui/", 200), ("/ui", 302), ("/ui/events", 200), ("/ui/swarm", 404)] {
        let response = ann.send("GET", path).await;
        let policy = text(response.headers(), "content-security-policy");
        assert_eq!(response.status().as_u16(), status, "{path}");
        assert_eq!(policy.contains("sandbox"), path != "/ui/");
        assert!(policy.contains("frame-ancestors 'none'"));
        assert_eq!(text(response.headers(), "x-content-type-options"), "nosniff");
    }
}

#[tokio::test(start_paused = true)]
async fn users_share_neither_output_nor_slots() {
    let visitor = Browser::new();
    let ann = visitor.sign_in("token-ann").await;
    for _ in 0..COMMANDS_PER_TOKEN_MAX {
        assert_eq!(ann.status("POST", "/ui/commands").await, 200);
    }
    // A command starts in a task of its own.
    sleep(Duration::from_millis(1)).await;
    assert_eq!(read(ann.send("GET", "/ui/commands/1").await).await["output"], "token-ann\n");

    ann.send("DELETE", "/ui/session").await;
    sleep(Duration::from_secs(10)).await;
    for (token, status) in [("token-ann", 503), ("token-bob", 200)] {
        let other = visitor.sign_in(token).await;
        assert_eq!(other.status("GET", "/ui/commands/1").await, 404);
        assert_eq!(other.status("POST", "/ui/commands").await, status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_that_ends_loses_its_open_streams() {
    let moment = Duration::from_secs(1);
    for reason in ["sign-out", "revocation", "expiry", "newer sessions"] {
        let visitor = Browser::new();
        let ann = visitor.sign_in("token-ann").await;
        let body = ann.send("GET", "/ui/events").await.into_body();
        let mut stream = Box::pin(docker_api::read_body(body));
        assert!(timeout(moment, &mut stream).await.is_err());

        match reason {
            "sign-out" => assert_eq!(ann.status("DELETE", "/ui/session").await, 204),
            "revocation" => ann.manager.revoked.notify_one(),
            "expiry" => sleep(LIFETIME).await,
            _ => {
                for _ in 0..SESSIONS_PER_TOKEN_MAX {
                    visitor.sign_in("token-ann").await;
                }
            }
        }
        assert!(timeout(moment, stream).await.is_ok(), "{reason}");
        assert_eq!(ann.status("GET", "/ui/session").await, 401, "{reason}");
    }
}
