//! Hosts the shared dashboard: passes it the requests below `/ui`, and lets it use the API and the
//! confined CLI with its users' tokens.

use std::sync::Arc;
use std::time::Duration;

use docker_api::dashboard::{CliRun, DashboardHost, ROOT};
use docker_api::{Body, ErrorOrigin, HttpConnection, error_response};
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use manager::ClusterApi;
use manager::leader::ForwardOutcome;
use tracing::Instrument as _;
use types::audit::AuditRecord;
use types::{Caller, ErrorCode, Fault};

use crate::confined::ConfinedCli;
use crate::server::{ApiServer, is_below};
use crate::token_rejections::record_rejection;
use crate::{audit, caller, forward, hsts, token_auth, token_connection};

/// Both are longer than the dashboard's own limits, which have better messages.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(65);
const RUN_TIMEOUT: Duration = Duration::from_secs(16 * 60);
const PIPE_BYTES: usize = 64 << 10;

#[derive(Clone)]
struct Host {
    server: ApiServer,
    manager: u64,
    /// The header with the client's address, for the audit log.
    client: HeaderMap,
    /// A request from another manager is never forwarded again.
    is_forwarded: bool,
}

pub(crate) fn is_requested(request: &Request<Body>) -> bool {
    is_below(request.uri().path(), ROOT)
}

fn check_enabled(cluster: &ClusterApi) -> Result<(), Fault> {
    cluster.snapshot().web_settings().has_dashboard.then_some(()).ok_or_else(turned_off)
}

fn turned_off() -> Fault {
    Fault::new(ErrorCode::Unauthenticated, "the shared dashboard is turned off")
        .hint("an administrator can run `shoal swarm update --dashboard on`")
}

/// Handles a browser's request, and logs sign-ins. A failed one counts as a rejected token.
pub(crate) async fn handle_client(server: ApiServer, request: Request<Body>) -> Response<Body> {
    let is_sign_in =
        request.method() == Method::POST && request.headers().contains_key("shoal-key");
    let sign_in = is_sign_in.then(|| forward::clone_request(&request));
    let mut response = handle(server.clone(), request, false).await;

    if let Some(request) = sign_in {
        if let Some(caller) = response.extensions().get::<Caller>() {
            let client = caller::client_address(request.headers());
            tracing::info!(caller = caller.name, client, "signed in to the dashboard");
            let [action, r#type] = ["sign in", "dashboard"].map(str::to_owned);
            let caller = caller.name.clone();
            let record = AuditRecord { caller, client, action, r#type, ..AuditRecord::default() };
            audit::record_access(&server, record);
        } else if response.status() == StatusCode::UNAUTHORIZED {
            let fault = Fault::new(ErrorCode::Unauthenticated, "sign-in failed");
            record_rejection(&server, &request, &fault);
        }
    }

    if let Some(policy) = server.cluster().await.ok().and_then(|cluster| hsts::policy(&cluster)) {
        response.headers_mut().insert(header::STRICT_TRANSPORT_SECURITY, policy);
    }
    response
}

pub(crate) async fn handle(
    server: ApiServer,
    request: Request<Body>,
    is_forwarded: bool,
) -> Response<Body> {
    let found = server.cluster().await.and_then(|cluster| {
        check_enabled(&cluster)?;
        Ok((cluster.leader().own_raft_id(), server.dashboard().ok_or_else(turned_off)?))
    });
    let (manager, handler) = match found {
        Ok(found) => found,
        Err(fault) => return error_response(&fault, ErrorOrigin::Node),
    };

    let client = caller::client_header(request.headers());
    let host: Arc<dyn DashboardHost> = Arc::new(Host { server, manager, client, is_forwarded });
    handler(host, request).await
}

impl Host {
    async fn call_api(self, token: String, mut request: Request<Body>) -> Response<Body> {
        request.headers_mut().extend(self.client.clone());
        match self.authenticate(token).await {
            Ok(caller) => self.server.handle(Arc::new(caller), request).await,
            Err(fault) => error_response(&fault, ErrorOrigin::Node),
        }
    }

    async fn run_confined(self, token: String, run: CliRun) -> Result<i32, Fault> {
        let caller = self.authenticate(token.clone()).await?;
        let mut cli = ConfinedCli::new(&self.server)?;
        cli.attach_client(self.client.clone(), run.stdout, run.stderr);

        let args: Vec<&str> = run.args.iter().map(String::as_str).collect();
        tokio::select! {
            biased;
            fault = self.until_invalid(token) => Err(fault),
            output = cli.run(caller, &args, &run.stdin, RUN_TIMEOUT) => {
                let status = output?.status;
                let message = format!("the command was stopped ({status})");
                status.code().ok_or_else(|| Fault::new(ErrorCode::Internal, message))
            }
        }
    }

    async fn send_to(self, manager: u64, mut request: Request<Body>) -> Option<Response<Body>> {
        let cluster = self.server.cluster().await.ok().filter(|_| !self.is_forwarded)?;
        let address = address_of(&cluster, manager)?;
        // Managers trust each other's caller header, so the browser must not choose it.
        caller::set_caller(&mut request, &Arc::new(token_auth::anonymous()), "-");

        let sent = cluster.leader().forward(&address, request);
        match tokio::time::timeout(FORWARD_TIMEOUT, sent).await {
            Ok(ForwardOutcome::Answered(response)) => Some(response),
            _ => None,
        }
    }
}

fn address_of(cluster: &ClusterApi, raft_id: u64) -> Option<String> {
    let view = cluster.snapshot();
    let mut managers =
        view.managers().filter(|it| !it.is_lost()).filter_map(|it| it.manager.as_ref());
    managers.find(|it| it.raft_id == raft_id).map(|it| it.address.clone())
}

impl DashboardHost for Host {
    fn manager(&self) -> u64 {
        self.manager
    }

    fn authenticate(&self, token: String) -> BoxFuture<'static, Result<Caller, Fault>> {
        let server = self.server.clone();
        Box::pin(async move {
            check_enabled(&server.cluster().await?)?;
            token_auth::authenticate(&server, &token).await
        })
    }

    fn until_invalid(&self, token: String) -> BoxFuture<'static, Fault> {
        Box::pin(token_connection::until_invalid(self.server.clone(), token, check_enabled))
    }

    fn connect(&self, token: String) -> BoxFuture<'static, Result<HttpConnection, String>> {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let host = self.clone();
        let respond = move |request| host.clone().call_api(token.clone(), request);
        // The task ends when the dashboard drops its end.
        tokio::spawn(docker_api::serve(far, respond).in_current_span());
        Box::pin(async move { HttpConnection::open(near).await.map_err(|error| error.to_string()) })
    }

    fn run(&self, token: String, run: CliRun) -> BoxFuture<'static, Result<i32, Fault>> {
        Box::pin(self.clone().run_confined(token, run))
    }

    fn forward(
        &self,
        manager: u64,
        request: Request<Body>,
    ) -> BoxFuture<'static, Option<Response<Body>>> {
        Box::pin(self.clone().send_to(manager, request))
    }
}
