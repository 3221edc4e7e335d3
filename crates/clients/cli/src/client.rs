//! The client for the daemon's API: sends requests and decodes responses.
//!
//! If the daemon stops responding, the command fails instead of hanging.

mod host;
mod job_token;
pub(crate) mod session;

pub(crate) use self::host::{SshTarget, given_token};

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use docker_api::{
    Body, HijackedStream, HttpConnection, SendError, parse_error_response, percent_encode,
};
use futures::future::LocalBoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use tokio::time::timeout;

pub(crate) use self::host::Host;
use crate::error::CliError;
use crate::hints::missing::MissingObject;

/// The header with which Docker's clients send a login to a registry.
pub(crate) const REGISTRY_LOGIN: &str = "x-registry-auth";

/// A connection to a daemon, for one request at a time.
pub(crate) struct Daemon {
    host: Host,
    connection: HttpConnection,
    /// Marks every request as part of one deploy.
    deploy: Option<HeaderValue>,
    /// Requests that could change something fail without being sent.
    is_read_only: bool,
}

/// Filters of a list: several values of a key mean any of them.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(transparent)]
pub(crate) struct ListFilters(BTreeMap<String, Vec<String>>);

impl ListFilters {
    /// Objects that have a label, written `key` or `key=value`.
    pub(crate) fn labelled(label: impl Into<String>) -> Self {
        Self([("label".to_owned(), vec![label.into()])].into())
    }

    pub(crate) fn add(&mut self, key: &str, value: impl Into<String>) {
        self.0.entry(key.to_owned()).or_default().push(value.into());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `path` with the filters in its query.
    pub(crate) fn append_to(&self, path: &str) -> String {
        let sign = if path.contains('?') { '&' } else { '?' };
        let filters = serde_json::to_string(self).unwrap_or_default();
        format!("{path}{sign}filters={}", percent_encode(&filters))
    }
}

pub(crate) fn request(method: Method, path: &str, body: Body) -> Result<Request<Body>, CliError> {
    let agent = concat!("shoal/", env!("CARGO_PKG_VERSION"));
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(http::header::USER_AGENT, agent)
        .body(body);
    request.map_err(|error| CliError::failed(format!("cannot request {path}: {error}")))
}

/// A query of the values that are given.
pub(crate) fn query<'a>(pairs: impl IntoIterator<Item = (&'a str, Option<&'a str>)>) -> String {
    let pairs = pairs
        .into_iter()
        .filter_map(|(key, value)| Some(format!("{key}={}", percent_encode(value?))));
    pairs.collect::<Vec<_>>().join("&")
}

impl Daemon {
    /// Returns the name or address that the daemon's host was reached by, unless it is this host.
    pub(crate) fn remote_name(&self) -> Option<&str> {
        let name = match &self.host {
            Host::Unix(_) => return None,
            Host::Ssh { target, .. } => target.rsplit('@').next()?,
            Host::Tcp { host, .. } => host,
        };
        Some(name)
            .filter(|name| *name != "localhost" && !name.starts_with("127.") && !name.contains(':'))
    }

    /// Sends a request without a body, and ignores the response body.
    pub(crate) async fn execute(&mut self, method: Method, path: &str) -> Result<(), CliError> {
        self.fetch(method, path).await.map(drop)
    }

    /// Sends a request without a body, and returns the body of the response. The generic methods
    /// only wrap this and its like, so that little code is compiled for each type.
    async fn fetch(&mut self, method: Method, path: &str) -> Result<Bytes, CliError> {
        let response = self.send(request(method, path, Body::default())?).await?;
        read_body(response.into_body()).await
    }

    /// The object at `path`.
    pub(crate) async fn get<T>(&mut self, path: &str) -> Result<T, CliError>
    where
        T: DeserializeOwned + Default,
    {
        decode(&self.fetch(Method::GET, path).await?)
    }

    /// Fetches a list, and warns if no leader has confirmed it.
    pub(crate) async fn list<T>(
        &mut self,
        path: &str,
        wanted: &ListFilters,
    ) -> Result<Vec<T>, CliError>
    where
        T: DeserializeOwned,
    {
        decode(&self.fetch_list(&wanted.append_to(path)).await?)
    }

    async fn fetch_list(&mut self, path: &str) -> Result<Bytes, CliError> {
        let response = self.send(request(Method::GET, path, Body::default())?).await?;
        warn_when_stale(response.headers());
        read_body(response.into_body()).await
    }

    /// Fetches an object as untyped JSON, for printing.
    pub(crate) async fn get_raw(&mut self, path: &str) -> Result<Json, CliError> {
        let bytes = self.fetch(Method::GET, path).await?;
        serde_json::from_slice(&bytes).map_err(|error| CliError::invalid_response(&error))
    }

    /// Sends `body` and reads the answer.
    pub(crate) async fn post<T>(&mut self, path: &str, body: &impl Serialize) -> Result<T, CliError>
    where
        T: DeserializeOwned + Default,
    {
        self.post_with_login(path, body, None).await
    }

    /// Like [`Self::post`], with registry credentials.
    pub(crate) async fn post_with_login<T>(
        &mut self,
        path: &str,
        body: &impl Serialize,
        login: Option<&HeaderValue>,
    ) -> Result<T, CliError>
    where
        T: DeserializeOwned + Default,
    {
        let body = serde_json::to_vec(body).map_err(|error| CliError::invalid_response(&error))?;
        decode(&self.post_bytes(path, body, login).await?)
    }

    async fn post_bytes(
        &mut self,
        path: &str,
        body: Vec<u8>,
        login: Option<&HeaderValue>,
    ) -> Result<Bytes, CliError> {
        let mut request = request(Method::POST, path, docker_api::text(body).into_body())?;
        let kind = HeaderValue::from_static("application/json");
        request.headers_mut().insert(header::CONTENT_TYPE, kind);
        if let Some(login) = login {
            request.headers_mut().insert(REGISTRY_LOGIN, login.clone());
        }
        read_body(self.send(request).await?.into_body()).await
    }

    /// Sends `body` and hijacks the connection. Returns the content type and the raw stream.
    pub(crate) async fn hijack(
        &mut self,
        path: &str,
        body: Option<&Json>,
    ) -> Result<(String, HijackedStream), CliError> {
        self.check_allowed(&Method::POST, path)?;
        // A body that the daemon doesn't read would become the process's first input.
        let body = body.map(Json::to_string).unwrap_or_default();
        let mut request = request(Method::POST, path, docker_api::text(body).into_body())?;
        let kind = HeaderValue::from_static("application/json");
        request.headers_mut().insert(header::CONTENT_TYPE, kind);
        // A connection of its own: others follow on this one.
        let mut line = match self.host.socket() {
            Some(_) => self.host.open().await?,
            None => std::mem::replace(&mut self.connection, self.host.open().await?),
        };
        upgrade(&mut line, request).await
    }

    /// Turns this connection into the raw stream of `path`.
    pub(crate) async fn into_stream(mut self, path: &str) -> Result<HijackedStream, CliError> {
        self.check_allowed(&Method::POST, path)?;
        if !self.connection.ready().await {
            self.connection = self.host.open().await?;
        }
        let request = request(Method::POST, path, Body::default())?;
        upgrade(&mut self.connection, request).await.map(|(_, stream)| stream)
    }

    pub(crate) fn host(&self) -> &Host {
        &self.host
    }

    pub(crate) async fn delete<T>(&mut self, path: &str) -> Result<T, CliError>
    where
        T: DeserializeOwned + Default,
    {
        decode(&self.fetch(Method::DELETE, path).await?)
    }

    /// Sends a request. A refusal is an error.
    ///
    /// The future is boxed because nearly every command would otherwise embed it several times.
    pub(crate) fn send(
        &mut self,
        request: Request<Body>,
    ) -> LocalBoxFuture<'_, Result<Response<Body>, CliError>> {
        Box::pin(self.send_with_retry(request))
    }

    async fn send_with_retry(
        &mut self,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, CliError> {
        self.check_allowed(request.method(), request.uri().path())?;
        if let Some(deploy) = &self.deploy {
            request.headers_mut().insert(docker_api::object::DEPLOY_HEADER, deploy.clone());
        }
        let uri = request.uri().clone();
        let is_local = self.host.socket().is_some();
        if is_local && !self.connection.ready().await {
            self.connection = self.host.open().await?;
        }
        let responded = match self.wait_for_response(request).await? {
            // The connection was closed meanwhile, and nothing was sent.
            Err(SendError { request: Some(request), .. }) if is_local => {
                self.connection = self.host.open().await?;
                self.wait_for_response(*request).await?
            }
            responded => responded,
        };
        let response = responded.map_err(|unsent| lost(&unsent))?;
        if let Some(warning) = response.headers().get(docker_api::WARNING_HEADER) {
            eprintln!("{}", String::from_utf8_lossy(warning.as_bytes()));
        }
        // 304: the container is started or stopped already.
        if response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED {
            return Ok(response);
        }
        Err(rejection(&uri, response).await)
    }

    /// Waits for the response, as long as the daemon still answers pings.
    async fn wait_for_response(
        &mut self,
        request: Request<Body>,
    ) -> Result<Result<Response<Body>, SendError>, CliError> {
        let mut responded = pin!(self.connection.send(request));
        loop {
            if let Ok(responded) = timeout(PING_INTERVAL, &mut responded).await {
                return Ok(responded);
            }
            self.host.ping().await?;
        }
    }

    /// Makes the following changes part of the deploy with this ID.
    pub(crate) fn set_deploy(&mut self, id: &str) {
        self.deploy = HeaderValue::try_from(id).ok();
    }

    /// Rejects all further changes. This is the safeguard behind `--dry-run`.
    pub(crate) fn make_read_only(&mut self) {
        self.is_read_only = true;
    }

    fn check_allowed(&self, method: &Method, path: &str) -> Result<(), CliError> {
        let is_wait = method == Method::POST && path.ends_with("/wait");
        if self.is_read_only && !method.is_safe() && !is_wait {
            return Err(CliError::failed(format!("--dry-run cannot simulate {method} {path}")));
        }
        Ok(())
    }

    /// Opens a second connection to a local daemon. Returns `None` for other hosts, since ssh may
    /// prompt the user.
    pub(crate) async fn parallel(&self) -> Option<Self> {
        self.host.socket()?;
        self.reconnect().await.ok()
    }

    /// Opens another connection, to any kind of host.
    pub(crate) async fn reconnect(&self) -> Result<Self, CliError> {
        let host = self.host.clone();
        let connection = host.open().await?;
        Ok(Self { host, connection, deploy: None, is_read_only: self.is_read_only })
    }
}

async fn upgrade(
    line: &mut HttpConnection,
    request: Request<Body>,
) -> Result<(String, HijackedStream), CliError> {
    let uri = request.uri().clone();
    match line.hijack(request).await.map_err(|unsent| lost(&unsent))? {
        Ok(taken) => Ok(taken),
        Err(response) => Err(rejection(&uri, response).await),
    }
}

async fn rejection(uri: &http::Uri, response: Response<Body>) -> CliError {
    let (head, body) = response.into_parts();
    let mut error = match read_body(body).await {
        Ok(body) => CliError::from_daemon(parse_error_response(head.status, &body)),
        Err(error) => error,
    };
    if error.is_not_found() && error.missing.is_none() {
        error.missing = MissingObject::in_request(uri, &error.message).map(Box::new);
    }
    error
}

/// Reads and decodes a response.
pub(crate) async fn read_json<T: DeserializeOwned + Default>(
    response: Response<Body>,
) -> Result<T, CliError> {
    decode(&read_body(response.into_body()).await?)
}

fn decode<T: DeserializeOwned + Default>(bytes: &[u8]) -> Result<T, CliError> {
    docker_api::decode_json(bytes).map_err(|wrong| types::Fault::from(wrong).into())
}

async fn read_body(body: Body) -> Result<Bytes, CliError> {
    let collected = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let broken =
        |error| CliError::disconnected(format!("cannot read the daemon's response: {error}"));
    Ok(collected.map_err(broken)?.to_bytes())
}

/// Reads a stream of JSON objects, one per line.
pub(crate) struct JsonLines {
    body: Body,
    read: BytesMut,
}

impl JsonLines {
    pub(crate) fn new(response: Response<Body>) -> Self {
        Self { body: response.into_body(), read: BytesMut::new() }
    }

    /// The next object; `None` at the end.
    pub(crate) async fn next<T>(&mut self) -> Result<Option<T>, CliError>
    where
        T: DeserializeOwned + Default,
    {
        self.next_line().await?.map(|line| decode(&line)).transpose()
    }

    async fn next_line(&mut self) -> Result<Option<BytesMut>, CliError> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line = self.read.split_to(end + 1);
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return Ok(Some(line));
            }
            match next_chunk(&mut self.body).await? {
                Some(piece) => self.read.extend_from_slice(&piece),
                None if self.read.trim_ascii().is_empty() => return Ok(None),
                // The last line may lack its newline.
                None => self.read.extend_from_slice(b"\n"),
            }
            if self.read.len() > LINE_BYTES_MAX {
                return Err(CliError::invalid_response(&"a line is too long"));
            }
        }
    }
}

/// The next bytes of an answer.
pub(crate) async fn next_chunk(body: &mut Body) -> Result<Option<Bytes>, CliError> {
    loop {
        let Some(frame) = body.frame().await else { return Ok(None) };
        let broken =
            |error| CliError::disconnected(format!("cannot read the daemon's response: {error}"));
        if let Ok(data) = frame.map_err(broken)?.into_data() {
            return Ok(Some(data));
        }
    }
}

fn lost(unsent: &SendError) -> CliError {
    let error = base::chain(&unsent.error);
    if unsent.error.is_parse() || unsent.error.is_incomplete_message() {
        let hint = "the daemon may have stopped; if it is older than this client, use the `shoal` \
                    binary on its host";
        return CliError::disconnected(format!("unexpected response from the daemon: {error}"))
            .hint(hint);
    }
    CliError::disconnected(format!("lost the connection to the daemon: {error}"))
}

/// `true` if a manager has responded from its own copy, because it can't reach a leader.
pub(crate) fn is_stale(headers: &HeaderMap) -> bool {
    headers.get("shoal-leader").is_some_and(|leader| leader == "none")
}

/// Says how old a list is when no leader confirmed it.
fn warn_when_stale(headers: &HeaderMap) {
    if is_stale(headers) {
        let behind = headers.get("shoal-behind-ms").and_then(|value| value.to_str().ok());
        let seconds = behind.and_then(|text| text.parse::<u64>().ok()).unwrap_or(0) / 1_000;
        eprintln!("WARNING: no leader is reachable; this information may be {seconds} s old");
    }
}

/// Connects, within [`CONNECT_TIMEOUT`].
pub(crate) async fn connect(host: &Host) -> Result<Daemon, CliError> {
    let connection = host.open().await?;
    let mut daemon = Daemon { host: host.clone(), connection, deploy: None, is_read_only: false };
    if let Host::Ssh { target, .. } = host {
        check_ssh(&mut daemon, target).await?;
    }
    Ok(daemon)
}

/// A running ssh doesn't prove that the daemon is reachable, so ping it once.
async fn check_ssh(daemon: &mut Daemon, target: &str) -> Result<(), CliError> {
    let asking = async {
        let response = daemon.send(request(Method::GET, "/_ping", Body::default())?).await?;
        read_body(response.into_body()).await
    };
    let problem = match timeout(CONNECT_TIMEOUT, asking).await {
        Ok(Err(error)) if error.is_disconnected => "the connection was closed".to_owned(),
        Ok(_) => return Ok(()),
        Err(_) => format!("no response within {} s", CONNECT_TIMEOUT.as_secs()),
    };
    let message = format!("the daemon at ssh://{target} is not responding: {problem}");
    Err(CliError::failed(message).hint(format!("try `ssh {target} shoal version`")))
}

/// A local socket answers at once; ssh may ask for a passphrase first.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// After this long without a response, the daemon must answer a ping.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// A list of a million tasks with their specs; the daemon is trusted.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
const LINE_BYTES_MAX: usize = 64 << 20;
