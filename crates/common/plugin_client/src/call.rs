//! Sends one call to a plugin, and tells apart a call that failed from one whose result is unknown.

use std::time::Duration;

use docker_api::HttpConnection;
use futures::future::BoxFuture;
use http::{Request, StatusCode, header};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::address::PluginAddress;
use crate::error::printable;
use crate::{PluginError, SharedPaths};

/// How long a call may take, unless its caller says otherwise.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A plugin that was found. It may have stopped since.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plugin {
    pub(crate) name: String,
    pub(crate) address: PluginAddress,
    pub(crate) paths: Option<SharedPaths>,
    /// How long a call waits for a plugin that is not listening, for example while it restarts.
    pub(crate) patience: Duration,
}

/// Reads the response to a method from its status and body.
type ResponseParser<T> = fn(&Plugin, &str, StatusCode, &[u8]) -> Result<T, PluginError>;

/// Most plugins report errors in `Err`, and IPAM plugins in `Error`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ErrorFields {
    err: String,
    error: String,
}

impl Plugin {
    /// Returns its full name, which for a managed plugin includes the tag.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns `None` unless the plugin is managed, and so has a file system of its own.
    #[must_use]
    pub fn shared_paths(&self) -> Option<&SharedPaths> {
        self.paths.as_ref()
    }

    /// Calls a method such as `VolumeDriver.Get`, with the usual time limit.
    pub async fn call<T: DeserializeOwned + Default>(
        &self,
        method: &str,
        body: &Value,
    ) -> Result<T, PluginError> {
        self.call_within(method, body, CALL_TIMEOUT).await
    }

    /// Calls a method. A call that was sent is never repeated, because few calls are idempotent.
    pub async fn call_within<T: DeserializeOwned + Default>(
        &self,
        method: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<T, PluginError> {
        self.decode(method, self.exchange(method, body, limit).await?)
    }

    /// Builds the error for a response that is well-formed but makes no sense.
    #[must_use]
    pub fn invalid_response(&self, method: &str, problem: &str) -> PluginError {
        let plugin = self.name.clone();
        PluginError::InvalidResponse { plugin, method: method.into(), problem: printable(problem) }
    }

    /// Fails unless the plugin accepts a connection.
    pub async fn check_listening(&self) -> Result<(), PluginError> {
        self.connect().await.map(drop)
    }

    pub(crate) fn decode<T: DeserializeOwned + Default>(
        &self,
        method: &str,
        response: Value,
    ) -> Result<T, PluginError> {
        docker_api::decode_value(response)
            .map_err(|error| self.invalid_response(method, &error.to_string()))
    }

    pub(crate) fn exchange<'a>(
        &'a self,
        method: &'a str,
        body: &'a Value,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Value, PluginError>> {
        self.exchange_with(method, body, limit, Self::parse_response)
    }

    pub(crate) fn exchange_with<'a, T: Send + 'a>(
        &'a self,
        method: &'a str,
        body: &'a Value,
        limit: Duration,
        parse: ResponseParser<T>,
    ) -> BoxFuture<'a, Result<T, PluginError>> {
        Box::pin(async move {
            let mut connection = self.connect().await?;
            let request = Request::post(format!("/{method}"))
                .header(header::ACCEPT, MEDIA_TYPE)
                .header(header::CONTENT_TYPE, MEDIA_TYPE)
                .header(header::HOST, self.host_header())
                .body(docker_api::full(format!("{body}\n")))
                .map_err(|error| self.unreachable(&error))?;
            let exchanged = async {
                let response =
                    connection.send(request).await.map_err(|failure| match failure.request {
                        Some(_) => self.unreachable(&failure.error),
                        None => self.no_response(method, failure.error.to_string()),
                    })?;
                let (head, body) = response.into_parts();
                let bytes = docker_api::read_body_limited(body, RESPONSE_BYTES_MAX).await;
                let bytes = bytes.map_err(|fault| self.invalid_response(method, &fault.message))?;
                parse(self, method, head.status, &bytes)
            };
            timeout(limit, exchanged).await.unwrap_or_else(|_| Err(self.timed_out(method, limit)))
        })
    }

    pub(crate) fn parse_response(
        &self,
        method: &str,
        status: StatusCode,
        bytes: &[u8],
    ) -> Result<Value, PluginError> {
        // Like Docker, read the first value and ignore whatever follows it.
        let mut values = serde_json::Deserializer::from_slice(bytes).into_iter::<Value>();
        let parsed = values.next().unwrap_or(Ok(Value::Null));
        let fields = parsed.as_ref().ok().cloned().map(docker_api::decode_value::<ErrorFields>);
        let ErrorFields { err, error } = fields.and_then(Result::ok).unwrap_or_default();
        let message = match [err, error].into_iter().find(|text| !text.is_empty()) {
            Some(message) => message,
            None if status != StatusCode::OK => {
                format!("{status}: {}", String::from_utf8_lossy(bytes))
            }
            None => {
                return parsed.map_err(|error| self.invalid_response(method, &error.to_string()));
            }
        };
        Err(PluginError::Rejected {
            plugin: self.name.clone(),
            method: method.to_owned(),
            status: status.as_u16(),
            message: printable(&message),
        })
    }

    async fn connect(&self) -> Result<HttpConnection, PluginError> {
        let started = Instant::now();
        let deadline = started + self.patience.max(CONNECT_TIMEOUT);
        loop {
            let error = match timeout_at(deadline, self.address.connect()).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => error,
                Err(_) => std::io::ErrorKind::TimedOut.into(),
            };
            if started.elapsed() + RECONNECT_PERIOD >= self.patience {
                return Err(self.unreachable(&error));
            }
            sleep(RECONNECT_PERIOD).await;
        }
    }

    fn host_header(&self) -> &str {
        match &self.address {
            PluginAddress::Tcp(to, _) => to,
            PluginAddress::Unix(_) | PluginAddress::Managed(_) => "plugin.localhost",
        }
    }

    pub(crate) fn unreachable(&self, error: &dyn std::fmt::Display) -> PluginError {
        PluginError::Unreachable { plugin: self.name.clone(), problem: error.to_string() }
    }

    pub(crate) fn no_response(&self, method: &str, problem: String) -> PluginError {
        PluginError::NoResponse { plugin: self.name.clone(), method: method.to_owned(), problem }
    }

    pub(crate) fn timed_out(&self, method: &str, limit: Duration) -> PluginError {
        self.no_response(method, format!("timed out after {} s", limit.as_secs()))
    }
}

const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
/// Enough for a list of 20,000 volumes.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const RECONNECT_PERIOD: Duration = Duration::from_millis(100);
