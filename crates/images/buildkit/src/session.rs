//! BuildKit's session, over which the daemon calls the client for files, credentials, secrets, SSH
//! agents and policy decisions, and sends it outputs.
//!
//! A service that the client does not offer is treated as one that has nothing.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::files::{self, Destination};
use crate::grpc::{self, Channel, Message, metadata};
use crate::proto::{self, Credentials, Data, Empty, Name, PolicyResponse};
use crate::{BuildError, Vertex, method};

#[derive(Clone, Debug)]
pub struct ClientSession {
    pub(crate) channel: Channel,
    /// Stable across builds of one directory by one client. It may be empty.
    pub shared_key: String,
}

/// Files of a directory that the client is to send.
#[derive(Clone, Debug, Default)]
pub struct FileFilter {
    /// Includes the targets of their symlinks. An empty list selects everything.
    pub paths: Vec<String>,
    pub exclude: Vec<String>,
    /// The sender's own choice, which the receiver can't ask for.
    pub rejects_lfs_pointers: bool,
    /// The time that the sender gives every file, in seconds.
    pub epoch: Option<u32>,
}

impl ClientSession {
    /// Mirrors the client's directory `name` into `dir`. Only changed files are transferred, up to
    /// the size limits. `dir` stays alive until the last write, even if the future is dropped.
    pub async fn receive(
        &self,
        (name, filter): (&str, &FileFilter),
        dir: impl AsRef<Path> + Send + 'static,
        limits: crate::SizeLimits,
        vertex: &Vertex,
    ) -> Result<(), BuildError> {
        let headers = metadata(&[
            (method::DIRECTORY, &[name.to_owned()]),
            (method::FOLLOW, &filter.paths),
            (method::EXCLUDE, &filter.exclude),
        ])?;
        let (requests, outgoing) = files::request_queue();
        let incoming = self.channel.stream(method::FILES_IN, headers, outgoing).await?;
        let progress = Some((vertex.clone(), format!("transferring {name}:")));
        let requested = filter.paths.clone();
        let destination =
            Destination { dir: Box::new(dir), is_mirror: true, limits, requested, progress };
        Ok(files::receive(incoming, requests, destination).await?)
    }

    /// Sends a directory to the client's exporter with this number. With `epoch`, every file gets
    /// that time, in seconds.
    pub async fn send_directory(
        &self,
        exporter: usize,
        dir: impl AsRef<Path> + Clone + Send + 'static,
        epoch: Option<u32>,
    ) -> Result<(), BuildError> {
        let headers = metadata(&[(method::EXPORTER, &[exporter.to_string()])])?;
        let (packets, outgoing) = mpsc::channel(files::PACKETS_MAX);
        // The client responds only after it has received packets.
        let incoming =
            self.channel.stream(method::FILES_OUT, headers, ReceiverStream::new(outgoing).boxed());
        let filter = FileFilter { epoch, ..FileFilter::default() };
        let mut rest = files::send(dir, filter, incoming, packets).await?;
        Ok(rest.trailers().await.map(drop)?)
    }

    /// Sends one file to the client's exporter with this number.
    pub async fn send_file(
        &self,
        exporter: usize,
        mut content: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<(), BuildError> {
        let headers = metadata(&[(method::EXPORTER, &[exporter.to_string()])])?;
        let (pieces, outgoing) = mpsc::channel(files::PACKETS_MAX);
        let sent = async move {
            while let Some(data) = content.try_next().await?
                && pieces.send(Data { data }).await.is_ok()
            {}
            Ok::<_, Status>(())
        };
        let responded = async {
            let call = self.channel.stream::<_, Empty>(
                method::FILES_OUT,
                headers,
                ReceiverStream::new(outgoing).boxed(),
            );
            call.await?.trailers().await
        };
        Ok(futures::try_join!(sent, responded).map(drop)?)
    }

    /// The context behind `url`, if that names a stream of the client.
    pub async fn upload(
        &self,
        url: &str,
    ) -> Result<Option<BoxStream<'static, io::Result<Bytes>>>, BuildError> {
        let Some(path) = url.strip_prefix(method::UPLOAD_URL).filter(|path| path.starts_with('/'))
        else {
            return Ok(None);
        };
        let headers = metadata(&[
            ("urlpath", &[path.to_owned()]),
            ("urlhost", &["buildkit-session".into()]),
        ])?;
        let pieces =
            self.channel.stream(method::UPLOAD, headers, futures::stream::empty::<Empty>().boxed());
        Ok(Some(grpc::bytes_of(pieces.await?).boxed()))
    }

    /// Without a user name the secret is an identity token.
    pub async fn credentials(&self, registry: &str) -> Result<Option<Credentials>, BuildError> {
        let host = if registry == "docker.io" { "registry-1.docker.io" } else { registry };
        let found: Option<Credentials> =
            self.call(method::CREDENTIALS, Name { name: host.into() }).await?;
        Ok(found.filter(|login| !login.secret.is_empty()))
    }

    pub async fn secret(&self, id: &str) -> Result<Option<Bytes>, BuildError> {
        Ok(self.call(method::SECRET, Name { name: id.into() }).await?.map(|found: Data| found.data))
    }

    pub async fn has_agent(&self, id: &str) -> bool {
        matches!(self.call(method::CHECK_AGENT, Name { name: id.into() }).await, Ok(Some(Empty {})))
    }

    /// Forwards one connection to the client's SSH agent.
    pub async fn forward_agent(&self, id: &str, connection: UnixStream) -> Result<(), BuildError> {
        let (reader, writer) = connection.into_split();
        let headers = metadata(&[(method::AGENT_ID, &[id.to_owned()])])?;
        let answers = self.channel.stream(
            method::FORWARD_AGENT,
            headers,
            grpc::until_error(grpc::read_data(reader)),
        );
        Ok(grpc::write_data(answers.await?, writer).await?)
    }

    /// # Errors
    ///
    /// Fails unless the client's policy allows the source.
    pub async fn check_policy(
        &self,
        source: proto::SourceOp,
        platform: dockerfile::ImagePlatform,
    ) -> Result<(), BuildError> {
        let name = source.identifier.clone();
        let source = Some(proto::PolicySource { source: Some(source) });
        let request = proto::PolicyRequest { platform: Some(platform.into()), source };
        let response: Option<PolicyResponse> = self.call(method::POLICY, request).await?;
        let reason = match response.and_then(|response| response.decision) {
            Some(decision) if decision.action == ALLOW => return Ok(()),
            Some(decision) if decision.action == DENY => decision
                .messages
                .iter()
                .fold("action DENY".to_owned(), |all, item| all + ": " + &item.name),
            Some(_) => "a policy that converts sources is not supported".into(),
            None => "a policy that needs more than the source's name is not supported".into(),
        };
        Err(format!("source {name:?} not allowed by policy: {reason}").into())
    }

    async fn call<Q: Message, R: Message>(
        &self,
        path: &'static str,
        question: Q,
    ) -> Result<Option<R>, BuildError> {
        let response =
            tokio::time::timeout(RESPONSE_TIMEOUT, self.channel.unary(path, question)).await;
        match response.map_err(|_| BuildError::new("the client is not responding"))? {
            Err(status) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => {
                Ok(None)
            }
            response => Ok(Some(response?)),
        }
    }
}

impl From<dockerfile::ImagePlatform> for proto::Platform {
    fn from(
        dockerfile::ImagePlatform { os, architecture, variant }: dockerfile::ImagePlatform,
    ) -> Self {
        Self { architecture, os, variant }
    }
}

const ALLOW: i32 = 0;
const DENY: i32 = 1;
/// Long, because a credential helper may prompt the user.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
