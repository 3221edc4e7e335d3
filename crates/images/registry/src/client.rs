//! Fetches manifests and blobs from one repository of a registry.
//!
//! A [`RegistrySession`] keeps its login valid, retries temporary failures and resumes interrupted
//! downloads. Logins and retries are bounded, so every request eventually succeeds or fails.

mod auth;
mod manifests;
#[cfg(test)]
mod tests;
pub(crate) mod upload;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::future::BoxFuture;
use interfaces::runtime::RegistryAuth;
use reqwest::header::RANGE;
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use streams::Watched;
use tokio::sync::mpsc;
use types::ImageName;

use self::auth::{ActiveLogin, RedirectToken, RequestPurpose};
use crate::auth::LoginError;
use crate::cache::DocumentCache;
use crate::digest::digest_of;
use crate::error::{RegistryError, invalid, refused};
use crate::lookup::api_host;
use crate::manifest::{Descriptor, Platform};
use crate::mirror::Mirror;
use crate::retry::{RequestError, retry_delay};
use crate::transport::{Route, STALL_TIMEOUT, Transport, read_body, route_to};
use crate::{DOCUMENT_BYTES_MAX, is_digest};

/// A client for one repository.
pub struct RegistrySession {
    /// For example `registry-1.docker.io` or `host:port`.
    host: String,
    /// The path in front of `/v2/`, which only a mirror can have.
    base_path: String,
    repository: String,
    /// The scopes to request with a token, separated by spaces.
    scopes: String,
    /// Scopes for repositories that a push may mount blobs from. The push works without them.
    source_scopes: String,
    is_push: bool,
    /// A tag or a digest.
    pub(crate) reference: String,
    /// The variant to choose from an index. `None` means this machine's.
    platform: Option<Platform>,
    credentials: Option<RegistryAuth>,
    policy: TransportPolicy,
    documents: DocumentCache,
    pub(crate) retries: u32,
    /// The image's name as the user wrote it, for error messages.
    pub(crate) display_name: String,
    /// One request logs in while the others wait.
    pass: tokio::sync::Mutex<Option<Arc<ActiveLogin>>>,
    redirect_token: parking_lot::Mutex<Option<RedirectToken>>,
    /// The number of requests whose login was accepted.
    served: AtomicU64,
}

const TAGS_PER_PAGE: usize = 1_000;
const TAGS_MAX: usize = 10_000;

/// Decides which transports may be used for the registry.
enum TransportPolicy {
    /// A registry given by name. The list holds the insecure registries.
    Named(Vec<String>),
    /// A mirror with `https://`. The list holds the insecure registries.
    Tls(Vec<String>),
    /// A mirror with `http://`.
    Plain,
}

impl RegistrySession {
    pub(crate) fn new(
        name: &ImageName,
        text: &str,
        credentials: Option<RegistryAuth>,
        insecure: &[String],
    ) -> Self {
        let reference = name.digest.clone().or_else(|| name.tag.clone()).unwrap_or_default();
        Self {
            host: api_host(&name.registry).to_owned(),
            base_path: String::new(),
            repository: name.path.clone(),
            scopes: format!("repository:{}:pull", name.path),
            source_scopes: String::new(),
            is_push: false,
            reference,
            platform: None,
            credentials,
            policy: TransportPolicy::Named(insecure.to_vec()),
            documents: DocumentCache::default(),
            retries: RETRIES_MAX,
            display_name: text.to_owned(),
            pass: tokio::sync::Mutex::default(),
            redirect_token: parking_lot::Mutex::default(),
            served: AtomicU64::new(0),
        }
    }

    /// Creates a session for the same repository on a mirror. A mirror gets no credentials and no
    /// retries.
    pub(crate) fn mirrored(
        name: &ImageName,
        text: &str,
        Mirror { has_tls, host, base_path }: Mirror,
        insecure: &[String],
    ) -> Self {
        let policy =
            if has_tls { TransportPolicy::Tls(insecure.to_vec()) } else { TransportPolicy::Plain };
        Self { host, base_path, policy, retries: 0, ..Self::new(name, text, None, &[]) }
    }

    pub(crate) fn with_cache(self, documents: &DocumentCache) -> Self {
        Self { documents: documents.clone(), ..self }
    }

    /// Returns the reference if it is a digest.
    pub(crate) fn digest(&self) -> Option<&str> {
        Some(self.reference.as_str()).filter(|reference| is_digest(reference))
    }

    async fn route(&self) -> Route {
        let route = match &self.policy {
            TransportPolicy::Named(insecure) => route_to(&self.host, insecure).await,
            TransportPolicy::Plain => Transport::Plain.into(),
            TransportPolicy::Tls(insecure) => {
                let mut route = route_to(&self.host, insecure).await;
                route.transports.retain(|transport| *transport != Transport::Plain);
                route
            }
        };
        Route { base_path: self.base_path.clone(), ..route }
    }

    async fn retry_login<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, LoginError>>,
    {
        let mut failures = 0;
        loop {
            match attempt().await {
                Ok(done) => return Ok(done),
                Err(LoginError::Denied(message)) => return Err(self.denied(&message)),
                Err(LoginError::Final(error)) => return Err(self.with_image_name(&error)),
                Err(LoginError::Temporary { error, after }) => {
                    failures += 1;
                    if failures > self.retries {
                        return Err(self.with_image_name(&error));
                    }
                    tokio::time::sleep(retry_delay(failures, after)).await;
                }
            }
        }
    }

    /// Sends a GET for a path below the repository.
    async fn get(
        &self,
        path: &str,
        purpose: RequestPurpose,
        fill: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, RequestError> {
        self.send(&self.url(path).await?, purpose, |connection, url| {
            fill(connection.client.get(url))
        })
        .await
    }

    /// The URL of a path below the repository. Its scheme is known only after the first contact.
    async fn url(&self, path: &str) -> Result<Url, RequestError> {
        let pass = self.current_login().await.map_err(RequestError::Login)?;
        Ok(pass.connection.url(&format!("/v2/{}/{path}", self.repository)))
    }

    #[must_use]
    pub fn for_platform(self, platform: Option<Platform>) -> Self {
        Self { platform, ..self }
    }

    /// Lists the repository's tags.
    pub async fn tags(&self) -> Result<BTreeSet<String>, RegistryError> {
        #[derive(serde::Deserialize)]
        struct Page {
            tags: Option<Vec<String>>,
        }
        let mut tags = BTreeSet::new();
        let mut path = format!("tags/list?n={TAGS_PER_PAGE}");
        while tags.len() <= TAGS_MAX {
            let fetch = async {
                let response = self.get(&path, RequestPurpose::Other, |request| request).await?;
                let has_more = response.headers().contains_key(reqwest::header::LINK);
                let bytes = read_body(response, DOCUMENT_BYTES_MAX as usize).await;
                Ok((bytes.map_err(RequestError::transport)?, has_more))
            };
            let page = tokio::time::timeout(REQUEST_TIMEOUT, fetch).await;
            let page =
                page.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()));
            let (bytes, has_more) = page.map_err(|error| self.to_registry_error(error))?;
            let page = self.parse::<Page>(&bytes)?.tags.unwrap_or_default();
            let known = tags.len();
            path =
                format!("tags/list?n={TAGS_PER_PAGE}&last={}", page.last().map_or("", |tag| tag));
            tags.extend(page);
            if !has_more || tags.len() == known {
                return Ok(tags);
            }
        }
        Err(refused(self.step(), format!("{} has more than {TAGS_MAX} tags", self.display_name)))
    }

    pub(crate) fn parse<T: serde::de::DeserializeOwned>(
        &self,
        bytes: &[u8],
    ) -> Result<T, RegistryError> {
        serde_json::from_slice(bytes)
            .map_err(|error| refused("cannot pull the image", format!("invalid manifest: {error}")))
    }

    /// Returns a small blob from the cache, or downloads it and verifies its digest.
    pub fn fetch_document<'a>(
        &'a self,
        descriptor: &'a Descriptor,
    ) -> BoxFuture<'a, Result<Vec<u8>, RegistryError>> {
        Box::pin(async move {
            check_descriptor(descriptor)?;
            if let Some(known) = self.documents.get(&descriptor.digest).await {
                return Ok(known.to_vec());
            }
            let (sender, mut receiver) = mpsc::channel::<io::Result<Bytes>>(CHUNKS_MAX);
            // Owns the receiver, so that the download stops when the blob is too large.
            let collect = async move {
                let mut bytes = Vec::new();
                while let Some(Ok(chunk)) = receiver.recv().await {
                    bytes.extend_from_slice(&chunk);
                    if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
                        break;
                    }
                }
                bytes
            };
            let (downloaded, bytes) =
                futures::join!(self.download(descriptor, sender, &|_| ()), collect);
            downloaded?;
            let actual = digest_of(&bytes);
            if actual != descriptor.digest {
                let problem =
                    format!("digest mismatch: expected {}, got {actual}", descriptor.digest);
                return Err(refused("cannot pull the image", problem));
            }
            self.documents.insert(Bytes::copy_from_slice(&bytes));
            Ok(bytes)
        })
    }

    /// Sends a blob to `sender` in chunks, and resumes after an interruption.
    pub fn download<'a>(
        &'a self,
        descriptor: &'a Descriptor,
        sender: mpsc::Sender<io::Result<Bytes>>,
        progress: &'a (dyn Fn(u64) + Sync),
    ) -> BoxFuture<'a, Result<(), DownloadError>> {
        Box::pin(async move {
            let mut offset = 0u64;
            let mut failures = 0u32;
            loop {
                let before = offset;
                match self.download_once(descriptor, &sender, &mut offset, progress).await {
                    Ok(()) => return Ok(()),
                    Err(DownloadError::Broken(error)) => {
                        failures = if offset > before { 1 } else { failures + 1 };
                        if failures > self.retries || error.is_final() {
                            return Err(DownloadError::Failed(self.to_registry_error(error)));
                        }
                        tokio::time::sleep(error.retry_delay(failures)).await;
                    }
                    Err(other) => return Err(other),
                }
            }
        })
    }

    async fn download_once(
        &self,
        descriptor: &Descriptor,
        sender: &mpsc::Sender<io::Result<Bytes>>,
        offset: &mut u64,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), DownloadError> {
        let from = *offset;
        let path = format!("blobs/{}", descriptor.digest);
        let ask = self.get(&path, RequestPurpose::Blob, |request| match from {
            0 => request,
            from => request.header(RANGE, format!("bytes={from}-")),
        });
        let response = ask.await.map_err(DownloadError::Broken)?;
        // A registry without ranges sends everything again.
        let mut skip = if response.status() == StatusCode::PARTIAL_CONTENT { 0 } else { from };
        let mut stream = Watched::new(response.bytes_stream(), STALL_TIMEOUT);
        while let Some(chunk) = stream.next().await {
            let chunk = chunk.map_err(|it| DownloadError::Broken(io::Error::from(it).into()))?;
            let mut chunk =
                chunk.map_err(|error| DownloadError::Broken(RequestError::transport(error)))?;
            let drop_now = skip.min(chunk.len() as u64);
            chunk.advance(drop_now as usize);
            skip -= drop_now;
            if chunk.is_empty() {
                continue;
            }
            let length = chunk.len() as u64;
            if descriptor.size > 0 && *offset + length > descriptor.size {
                let Descriptor { digest, size, .. } = descriptor;
                let problem = format!("digest mismatch: {digest} is longer than its {size} bytes");
                return Err(DownloadError::Failed(refused(self.step(), problem)));
            }
            if sender.send(Ok(chunk)).await.is_err() {
                return Err(DownloadError::ReceiverGone);
            }
            *offset += length;
            progress(*offset);
        }
        if descriptor.size > 0 && *offset < descriptor.size {
            return Err(DownloadError::Broken(
                io::Error::from(io::ErrorKind::UnexpectedEof).into(),
            ));
        }
        Ok(())
    }

    fn to_registry_error(&self, error: RequestError) -> RegistryError {
        if error.is_missing() && !self.is_push {
            return RegistryError::ImageMissing {
                reference: self.display_name.clone(),
                detail: format!(
                    ": the registry {} does not have it (manifest unknown: not found)",
                    self.host
                ),
            };
        }
        if error.is_denied() {
            return self.denied(&base::chain(&error).to_string());
        }
        match error {
            RequestError::Login(error) => error,
            error => {
                refused(self.step(), format!("{}: {}", self.display_name, base::chain(&error)))
            }
        }
    }

    /// Adds the image's name to an error.
    fn with_image_name(&self, error: &RegistryError) -> RegistryError {
        let step = self.step();
        let problem = format!("{}: {}", self.display_name, base::chain(error));
        match error {
            RegistryError::LoginRejected { .. } => RegistryError::LoginRejected { step, problem },
            _ => refused(step, problem),
        }
    }

    /// The operation that error messages name.
    fn step(&self) -> &'static str {
        if self.is_push { upload::PUSH_STEP } else { "cannot pull the image" }
    }

    fn denied(&self, message: &str) -> RegistryError {
        if self.is_push {
            let hint = "push access denied: log in as a user with write access";
            // Scripts look for Docker's words.
            let cause = if self.credentials.is_none() { ": no basic auth credentials" } else { "" };
            return refused(
                self.step(),
                format!("{}: {hint} ({message}){cause}", self.display_name),
            );
        }
        RegistryError::ImageDenied {
            reference: self.display_name.clone(),
            detail: format!(
                ": access denied or it does not exist, log in first ({message}): pull access \
                 denied for {}, repository does not exist or may require 'docker login'",
                self.repository.trim_start_matches("library/")
            ),
        }
    }
}

/// Why a download stopped early.
pub enum DownloadError {
    /// The connection or the registry failed, and a retry may help.
    Broken(RequestError),
    /// The retries are used up.
    Failed(RegistryError),
    /// The receiver of the chunks was dropped.
    ReceiverGone,
}

impl From<DownloadError> for RegistryError {
    fn from(download: DownloadError) -> Self {
        match download {
            DownloadError::Failed(error) => error,
            DownloadError::Broken(error) => {
                refused("cannot pull the image", base::chain(&error).to_string())
            }
            DownloadError::ReceiverGone => refused("cannot pull the image", "unpacking stopped"),
        }
    }
}

pub fn check_descriptor(descriptor: &Descriptor) -> Result<(), RegistryError> {
    if is_digest(&descriptor.digest) {
        return Ok(());
    }
    Err(invalid("image manifest", format!("{:?} is not a sha256 digest", descriptor.digest)))
}

/// How many chunks, of up to a few hundred kilobytes each, may wait to be unpacked.
pub const CHUNKS_MAX: usize = 4;

/// How many attempts in a row may fail without making progress.
const RETRIES_MAX: u32 = 5;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
