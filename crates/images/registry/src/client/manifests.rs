//! Resolves a session's tag or digest to the manifest for its platform.
//!
//! Docker Hub counts a GET of a manifest as a pull, but not a HEAD. So HEAD finds the digest, and
//! GET is only used for a manifest that the node's cache lacks. Even a digest is looked up with
//! HEAD, so that the registry decides whether this login may have the image.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use reqwest::header::ACCEPT;
use tokio::time::timeout;

use super::auth::RequestPurpose;
use super::{REQUEST_TIMEOUT, RegistrySession, check_descriptor};
use crate::error::{RegistryError, refused};
use crate::manifest::{Manifest, ManifestIndex, check_unambiguous, is_index};
use crate::platform::{architecture, choose_entry};
use crate::proof::ManifestChain;
use crate::retry::RequestError;
use crate::transport::read_body;
use crate::{DOCUMENT_BYTES_MAX, is_digest};

impl RegistrySession {
    /// Returns the manifest for the session's platform, the digest of the requested document, and
    /// the documents that lead from that digest to the manifest.
    pub fn manifest(
        &self,
    ) -> BoxFuture<'_, Result<(Manifest, String, ManifestChain), RegistryError>> {
        Box::pin(async move {
            let (mut bytes, digest) = self.resolve().await?;
            let mut chain = ManifestChain::default();
            for _ in 0..=NESTING_MAX {
                chain.0.push(String::from_utf8_lossy(&bytes).into_owned());
                if !is_index(&bytes) {
                    return Ok((self.parse(&bytes)?, digest, chain));
                }
                let index: ManifestIndex = self.parse(&bytes)?;
                let platform = self.platform.as_ref();
                let chosen = choose_entry(&index.manifests, platform).ok_or_else(|| {
                    let wanted = platform.map_or(architecture(), |wanted| &wanted.architecture);
                    RegistryError::ImageMissing {
                        reference: self.display_name.clone(),
                        detail: format!(
                            ": it has no variant for linux/{wanted} (no matching manifest for \
                             linux/{wanted} in the manifest list entries: no match for platform \
                             in manifest: not found)"
                        ),
                    }
                })?;
                check_descriptor(chosen)?;
                bytes = self.load_manifest(&chosen.digest, Some(&chosen.digest)).await?.0;
            }
            Err(refused("cannot pull the image", "its indexes are nested too deeply"))
        })
    }

    /// Returns the manifest or index that the session's reference points to, and its digest.
    pub(crate) async fn resolve(&self) -> Result<(Bytes, String), RegistryError> {
        let current = self.head_digest().await?;
        self.load_manifest(&self.reference, current.as_deref()).await
    }

    /// Returns the digest that the session's reference points to, or `None` if only a GET can tell.
    pub(crate) async fn head_digest(&self) -> Result<Option<String>, RegistryError> {
        let url = self.url(&format!("manifests/{}", self.reference)).await;
        let url = url.map_err(|error| self.to_registry_error(error))?;
        let head = self.send(&url, RequestPurpose::Other, |connection, url| {
            connection.client.head(url).header(ACCEPT, MANIFEST_TYPES)
        });
        match timeout(REQUEST_TIMEOUT, head).await {
            Ok(Ok(response)) => {
                let header = response.headers().get("docker-content-digest");
                let reported = header.and_then(|it| it.to_str().ok()).filter(|it| is_digest(it));
                Ok(self.digest().or(reported).map(str::to_owned))
            }
            // Some registries ban an address after repeated failed logins.
            Ok(Err(RequestError::Login(error))) => Err(error),
            // Registries without HEAD reject it in many ways, and only a GET returns the reason
            // for a real failure.
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Returns a manifest and its digest: from the cache if it has the `expected` digest, or else
    /// from the registry.
    async fn load_manifest(
        &self,
        reference: &str,
        expected: Option<&str>,
    ) -> Result<(Bytes, String), RegistryError> {
        let location = format!("{}/{}/{reference}", self.host, self.repository);
        let _turn = self.documents.lock_fetch(&location).await;
        if let Some(digest) = expected
            && let Some(known) = self.documents.get(digest).await
        {
            // The cache also has blobs, and manifests from other nodes.
            check_unambiguous(&known)?;
            return Ok((known, digest.to_owned()));
        }
        let (bytes, digest) = self.manifest_bytes(reference).await?;
        if is_digest(reference) && reference != digest {
            let problem = format!("digest mismatch: expected {reference}, got {digest}");
            return Err(refused("cannot pull the image", problem));
        }
        Ok((bytes, digest))
    }

    /// Downloads the manifest with this tag or digest, and returns it with its digest.
    pub(crate) async fn manifest_bytes(
        &self,
        reference: &str,
    ) -> Result<(Bytes, String), RegistryError> {
        let path = format!("manifests/{reference}");
        let mut failures = 0;
        let bytes = loop {
            let ask = async {
                let response = self.get(&path, RequestPurpose::Other, |request| {
                    request.header(ACCEPT, MANIFEST_TYPES)
                });
                let bytes = read_body(response.await?, DOCUMENT_BYTES_MAX as usize).await;
                bytes.map_err(RequestError::transport)
            };
            let result = timeout(REQUEST_TIMEOUT, ask).await;
            match result.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into())) {
                Ok(bytes) => break bytes,
                Err(error) => {
                    failures += 1;
                    match manifest_retry_delay(&error, failures) {
                        Some(delay) if failures <= self.retries => tokio::time::sleep(delay).await,
                        _ => return Err(self.to_registry_error(error)),
                    }
                }
            }
        };
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(refused("cannot pull the image", "its manifest is too large"));
        }
        check_unambiguous(&bytes)?;
        // A copy has no spare capacity, which the cache would not count.
        let bytes = Bytes::copy_from_slice(&bytes);
        let digest = self.documents.insert(bytes.clone());
        Ok((bytes, digest))
    }
}

/// Returns `None` if the error should be reported now. A spent quota lasts for hours, so a rate
/// limit gets a second attempt only if the registry says that it is about to end.
fn manifest_retry_delay(error: &RequestError, failures: u32) -> Option<Duration> {
    if error.is_rate_limited() {
        return error.retry_after().filter(|after| failures == 1 && *after <= RATE_LIMIT_WAIT_MAX);
    }
    (!error.is_final()).then(|| error.retry_delay(failures))
}

const MANIFEST_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, \
    application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, \
    application/vnd.docker.distribution.manifest.list.v2+json";

/// How deeply indexes may be nested.
const NESTING_MAX: u32 = 3;

const RATE_LIMIT_WAIT_MAX: Duration = Duration::from_secs(5);
