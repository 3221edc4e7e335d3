//! The dashboard's HTTP server on the loopback address. Without a session it only serves the static
//! files.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use docker_api::{ApiResult, Body};
use http::{Request, Response};
use serde_json::{Value as Json, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::auth::{SessionAuth, text};
use crate::commands::CliProgram;
use crate::daemon::{Daemon, Dialer};
use crate::site::{self, Backend, Runner, Slots, Workspace};
use crate::unavailable;

pub struct DashboardOptions {
    /// Zero: any free one.
    pub port: u16,
    /// Name in the page's header.
    pub title: String,
    /// Beginning of the commands that the page shows, such as `shoal -H ssh://m1`.
    pub prefix: String,
    pub program: CliProgram,
    /// The `Caller` of `/shoal/overview`.
    pub caller: Json,
}

pub struct DashboardServer {
    listener: TcpListener,
    site: Arc<Site>,
}

struct Site {
    options: DashboardOptions,
    guard: SessionAuth,
    backend: Backend,
    workspace: Workspace,
}

impl DashboardServer {
    /// # Errors
    /// The port is taken.
    pub async fn bind(options: DashboardOptions, dialer: Dialer) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await?;
        let guard = SessionAuth::new(listener.local_addr()?.port())?;
        let daemon = Arc::new(Daemon::new(dialer));
        let program = options.program.clone();
        let runner: Runner = Arc::new(move |run| Box::pin(program.clone().run(run)));
        let backend = Backend { daemon, runner, is_shared: false };
        let workspace = Workspace::new(Slots::new(COMMANDS_MAX, SHELLS_MAX));
        Ok(Self { listener, site: Arc::new(Site { options, guard, backend, workspace }) })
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
        self.site.workspace.close_shells().await;
    }
}

impl Site {
    async fn handle(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        site::with_security_headers(self.route(request).await)
    }

    async fn route(&self, request: Request<Body>) -> ApiResult {
        self.guard.check_host(request.headers())?;
        if let Some(asset) = site::asset(&request) {
            return asset;
        }

        let is_session = request.uri().path() == "/session";
        if is_session && request.method() == "POST" {
            let (cookie, token) = self.guard.open_session(request.headers())?;
            return site::with_cookie(self.describe_session(&token), &cookie);
        }

        self.guard.check_session(request.headers())?;
        if is_session && request.method() == "GET" {
            return Ok(self.describe_session(text(request.headers(), "shoal-token")));
        }
        if is_session && request.method() == "DELETE" {
            self.guard.close_session().map_err(unavailable)?;
            return Ok(docker_api::no_content());
        }
        self.workspace.route(&self.backend, request).await
    }

    fn describe_session(&self, token: &str) -> Response<Body> {
        let DashboardOptions { title, prefix, caller, .. } = &self.options;
        docker_api::json(&json!({
            "token": token,
            "title": title,
            "prefix": prefix,
            "shared": false,
            "name": caller["Name"].as_str().unwrap_or_default(),
            "role": caller["Role"].as_str().unwrap_or("admin"),
            "stacks": caller["Stacks"],
        }))
    }
}

const COMMANDS_MAX: usize = 16;
const SHELLS_MAX: usize = 16;
const CONNECTIONS_MAX: usize = 128;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
