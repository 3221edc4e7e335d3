//! A gRPC connection to a driver's socket, and the classification of its errors.

use std::error::Error as _;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use plugin_client::{ManagedEndpoint, PluginRegistry};
use prost::Message;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_prost::ProstCodec;
use types::PluginKind;
use types::csi::{CsiSecrets, error_text};

use crate::messages::{Empty, ProbeResponse};

/// Why a step with a driver has not succeeded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CsiError {
    /// The driver has finished with the call, so it can be undone.
    #[error("{0}")]
    Rejected(String),
    /// The driver doesn't know the volume or the node.
    #[error("{0}")]
    NotFound(String),
    /// The driver may still be working on this call or on an earlier attempt. Repeat it.
    #[error("{0}")]
    InDoubt(String),
}

impl CsiError {
    /// Removes the secrets that a driver has quoted, because errors are stored and shown.
    #[must_use]
    pub fn without(mut self, secrets: &CsiSecrets) -> Self {
        let (Self::Rejected(text) | Self::NotFound(text) | Self::InDoubt(text)) = &mut self;
        for secret in secrets.values().map(|it| it.0.trim()).filter(|it| !it.is_empty()) {
            *text = text.replace(secret, "[secret]");
        }
        self
    }
}

pub(crate) struct Connection {
    pub plugin: ManagedEndpoint,
    channel: Channel,
}

impl Connection {
    /// Connects to a driver, and checks that it is ready.
    pub(crate) async fn open(
        registry: &PluginRegistry,
        name: &str,
        kind: PluginKind,
    ) -> Result<Self, CsiError> {
        let unusable = |problem: &str| CsiError::InDoubt(format!("plugin {name} {problem}"));
        let plugin = registry.managed(name).filter(|plugin| plugin.kinds.contains(&kind));
        let plugin = plugin.ok_or_else(|| unusable("is not installed"))?;
        if !plugin.is_enabled || !plugin.is_ready {
            return Err(unusable("is not running"));
        }

        let socket = plugin.socket.clone();
        let connector = tower::service_fn(move |_| connect(socket.clone()));
        let channel =
            Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);
        let connection = Self { plugin, channel };

        let probe: ProbeResponse = connection.query("/csi.v1.Identity/Probe").await?;
        if probe.ready == Some(false) { Err(unusable("is not ready yet")) } else { Ok(connection) }
    }

    /// Makes a call that changes nothing. Its failure says nothing about the call that it prepares.
    pub(crate) async fn query<R>(&self, path: &'static str) -> Result<R, CsiError>
    where
        R: Message + Default + 'static,
    {
        let result = self.call_within(path, Empty {}, QUERY_TIMEOUT).await;
        result.map_err(|error| CsiError::InDoubt(error.to_string()))
    }

    pub(crate) async fn call<Q, R>(&self, path: &'static str, request: Q) -> Result<R, CsiError>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        self.call_within(path, request, CALL_TIMEOUT).await
    }

    async fn call_within<Q, R>(
        &self,
        path: &'static str,
        request: Q,
        limit: Duration,
    ) -> Result<R, CsiError>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut client = Grpc::new(self.channel.clone()).max_decoding_message_size(BYTES_MAX);
        let mut request = tonic::Request::new(request);
        request.set_timeout(limit);

        let call = async {
            client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            client.unary(request, PathAndQuery::from_static(path), ProstCodec::default()).await
        };
        let late = || Status::deadline_exceeded(format!("no response in {} s", limit.as_secs()));
        let result = timeout(limit, call).await.unwrap_or_else(|_| Err(late()));
        result.map(tonic::Response::into_inner).map_err(|status| classify(path, &status))
    }
}

/// Connects through a descriptor, because a socket's path is limited to 107 bytes. The plugin can
/// write to the directory, so a symlink is not followed.
async fn connect(path: PathBuf) -> io::Result<TokioIo<UnixStream>> {
    let socket = open(&path, OFlag::O_PATH | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW, Mode::empty())?;
    UnixStream::connect(safefs::fd_path(&socket)).await.map(TokioIo::new)
}

fn classify(path: &str, status: &Status) -> CsiError {
    let method = path.rsplit('/').next().unwrap_or(path);
    let text = error_text(&format!("{method} failed: {:?}: {}", status.code(), status.message()));
    match status.code() {
        // A status with a source comes from the connection, and not from the driver.
        _ if status.source().is_some() => CsiError::InDoubt(text),
        Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable | Code::Aborted => {
            CsiError::InDoubt(text)
        }
        Code::NotFound => CsiError::NotFound(text),
        _ => CsiError::Rejected(text),
    }
}

/// Cloud providers can take over a minute to attach a disk.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Responses are stored in Raft. The specification allows 4 KiB for each map in them.
const BYTES_MAX: usize = 32 * 1024;
