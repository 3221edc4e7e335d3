//! The dashboard's HTTP server on the loopback address. Without a session it only serves the static
//! files.

use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use docker_api::{ApiRequest, ApiResult, Body, ErrorOrigin};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use types::{ErrorCode, Fault};

use crate::allowed::{self, Read};
use crate::auth::{SessionAuth, text};
use crate::commands::{CliProgram, Commands};
use crate::daemon::{Daemon, Dialer};
use crate::shells::Shells;
use crate::{assets, unavailable};

pub struct DashboardOptions {
    /// Zero: any free one.
    pub port: u16,
    /// Name in the page's header.
    pub title: String,
    /// Beginning of the commands that the page shows, such as `shoal -H ssh://m1`.
    pub prefix: String,
    pub program: CliProgram,
}

pub struct DashboardServer {
    listener: TcpListener,
    site: Arc<Site>,
}

struct Site {
    options: DashboardOptions,
    guard: SessionAuth,
    daemon: Arc<Daemon>,
    commands: Mutex<Commands>,
    shells: Shells,
}

impl DashboardServer {
    /// # Errors
    /// The port is taken.
    pub async fn bind(options: DashboardOptions, dialer: Dialer) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await?;
        let guard = SessionAuth::new(listener.local_addr()?.port())?;
        let daemon = Arc::new(Daemon::new(dialer));
        let (commands, shells) = Default::default();
        Ok(Self { listener, site: Arc::new(Site { options, guard, daemon, commands, shells }) })
    }

    /// The URL with its key. The key follows a `#`, so browsers don't send it.
    #[must_use]
    pub fn link(&self) -> String {
        self.link_with(&self.site.guard.key)
    }

    #[must_use]
    pub fn single_use_link(&self) -> String {
        self.link_with(&self.site.guard.single_use_key)
    }

    fn link_with(&self, key: &str) -> String {
        format!("http://127.0.0.1:{}/#key={key}", self.site.guard.port)
    }

    pub async fn run(self, shutdown: impl Future<Output = ()>) {
        let mut connections = JoinSet::new();
        let mut shutdown = std::pin::pin!(shutdown);
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut shutdown => break,
                Some(_) = connections.join_next() => continue,
                next = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => next,
            };
            let Ok((stream, _)) = accepted else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            // Without it a shell is only slower.
            let _ = stream.set_nodelay(true);
            let site = Arc::clone(&self.site);
            connections.spawn(docker_api::serve(stream, move |requested| {
                Arc::clone(&site).handle(requested)
            }));
        }
        connections.shutdown().await;
        let _ = tokio::time::timeout(HANG_UP_TIMEOUT, self.site.shells.join()).await;
    }
}

impl Site {
    async fn handle(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let answer = self.route(request).await;
        let mut response =
            answer.unwrap_or_else(|fault| docker_api::error_response(&fault, ErrorOrigin::Node));
        for (name, value) in HEADERS {
            response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
        }
        response
    }

    async fn route(&self, request: Request<Body>) -> ApiResult {
        let method = request.method().clone();
        let uri = request.uri().clone();
        let headers = request.headers().clone();
        self.guard.check_host(&headers)?;
        if let Some((kind, content)) = assets::find(uri.path()).filter(|_| method == "GET") {
            let keep = if uri.path() == "/" { "no-store" } else { "max-age=31536000, immutable" };
            let response = Response::builder().header(header::CONTENT_TYPE, kind);
            let response = response.header(header::CACHE_CONTROL, keep).body(content);
            return compressed(response.map_err(unavailable)?, &headers);
        }
        if method == "POST" && uri.path() == "/session" {
            return self.open_session(&headers);
        }
        self.guard.check_session(&headers)?;
        let mut request = ApiRequest::new(String::new(), request);
        let absent = || Fault::new(ErrorCode::NotFound, "page not found");
        let target = uri.path_and_query().map_or("", |target| target.as_str());
        let segments: Vec<_> = uri.path().split('/').skip(1).collect();
        match (method.as_str(), &segments[..]) {
            ("POST", ["commands"]) => {
                let requested = request.json().await?;
                Ok(docker_api::json(&self.commands.lock().start(&self.options.program, requested)?))
            }
            ("GET", ["commands", number]) => {
                Ok(docker_api::json(&self.commands.lock().status(number).ok_or_else(absent)?))
            }
            ("POST", ["shells"]) => {
                self.shells.open(Arc::clone(&self.daemon), request.json().await?).await
            }
            ("POST", ["shells", id]) => self.shells.send(id, request.json().await?).await,
            ("GET", path) => match allowed::read(path).ok_or_else(absent)? {
                Read::Stream => self.daemon.follow(target).await,
                Read::Whole => compressed(self.daemon.send(target, None).await?, &headers),
            },
            _ => Err(absent()),
        }
    }

    fn open_session(&self, headers: &HeaderMap) -> ApiResult {
        let (cookie, token) = self.guard.open_session(headers)?;
        let DashboardOptions { title, prefix, .. } = &self.options;
        let mut response =
            docker_api::json(&json!({ "token": token, "title": title, "prefix": prefix }));
        response.headers_mut().insert(header::SET_COOKIE, cookie.parse().map_err(unavailable)?);
        Ok(response)
    }
}

/// For a port that is forwarded to another machine.
fn compressed(response: Response<impl AsRef<[u8]>>, requested: &HeaderMap) -> ApiResult {
    let (mut head, content) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::TRANSFER_ENCODING);
    if !text(requested, "accept-encoding").contains("gzip") {
        return Ok(Response::from_parts(head, docker_api::full(content.as_ref().to_vec())));
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(2));
    let bytes = encoder.write_all(content.as_ref()).and_then(|()| encoder.finish());
    head.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    Ok(Response::from_parts(head, docker_api::full(bytes.map_err(unavailable)?)))
}

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         object-src 'none'; require-trusted-types-for 'script'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];
const CONNECTIONS_MAX: usize = 128;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const HANG_UP_TIMEOUT: Duration = Duration::from_secs(3);
