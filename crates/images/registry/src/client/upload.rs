//! Uploads blobs and manifests, and mounts blobs from other repositories.
//!
//! The requests follow the OCI distribution specification. Credentials go only to the registry
//! itself, even if it directs an upload to another server.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE};
use reqwest::{Body, Response, StatusCode, Url};
use tokio::sync::watch;

use super::RegistrySession;
use super::auth::RequestPurpose;
use crate::error::{RegistryError, refused};
use crate::redirect::{SendError, location};
use crate::retry::RequestError;
use crate::transport::{Connection, STALL_TIMEOUT, Transport};

/// The bytes of a blob, in a form that can be sent more than once.
pub enum BlobContent {
    Memory(Bytes),
    File(Arc<File>, u64),
}

impl BlobContent {
    pub fn size(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::File(_, size) => *size,
        }
    }

    fn body(&self, sent: &watch::Sender<u64>) -> Body {
        let (file, size, sent) = match self {
            Self::Memory(bytes) => return bytes.clone().into(),
            Self::File(file, size) => (Arc::clone(file), *size, sent.clone()),
        };
        Body::wrap_stream(futures::stream::try_unfold(0, move |at: u64| {
            sent.send_replace(at);
            let file = Arc::clone(&file);
            let length = (size - at).min(CHUNK_BYTES);
            let read = move || -> io::Result<_> {
                let mut piece = vec![0; length as usize];
                file.read_exact_at(&mut piece, at)?;
                Ok((length > 0).then_some((piece, at + length)))
            };
            async move { interfaces::run_blocking(read).await? }
        }))
    }
}

impl RegistrySession {
    /// Requests write access to the repository, and read access to `sources`, other repositories of
    /// the same registry.
    pub fn for_pushing<'a>(mut self, sources: impl Iterator<Item = &'a str>) -> Self {
        self.is_push = true;
        self.scopes.push_str(",push");
        let scopes = sources.map(|source| format!("repository:{source}:pull"));
        self.source_scopes = Vec::from_iter(scopes).join(" ");
        self
    }

    pub fn has_blob<'a>(&'a self, digest: &'a str) -> BoxFuture<'a, Result<bool, RegistryError>> {
        Box::pin(async move {
            let path = format!("blobs/{digest}");
            let head = |connection: &Connection, url: Url| connection.client.head(url);
            self.retry(|| async {
                match self.send(&self.url(&path).await?, RequestPurpose::Shortcut, head).await {
                    // The storage behind the registry cannot be asked safely, so upload the blob.
                    Err(RequestError::Transport(SendError::Downgrade(_))) => Ok(false),
                    // Some registries deny access to a repository that the first upload will
                    // create.
                    Err(error) if error.is_missing() || error.is_denied() => Ok(false),
                    response => response.map(|_| true),
                }
            })
            .await
        })
    }

    /// Returns `true` if the registry mounted the blob from another of its repositories.
    pub fn mount_blob<'a>(&'a self, digest: &'a str, from: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Ok(response) = self
                .start_upload(RequestPurpose::Shortcut, &[("mount", digest), ("from", from)])
                .await
            else {
                return false;
            };
            if response.status() == StatusCode::CREATED {
                return true;
            }
            // The registry has started an upload instead.
            if let Some(url) =
                location(&response).filter(|url| url.origin() == response.url().origin())
            {
                let _ = self
                    .send(&url, RequestPurpose::Shortcut, |connection, url| {
                        connection.client.delete(url)
                    })
                    .await;
            }
            false
        })
    }

    pub fn put_blob<'a>(
        &'a self,
        digest: &'a str,
        content: &'a BlobContent,
        progress: &'a (dyn Fn(u64) + Sync),
    ) -> BoxFuture<'a, Result<(), RegistryError>> {
        Box::pin(async move { self.retry(|| self.put_once(digest, content, progress)).await })
    }

    /// Stores a manifest under a tag, or under its digest.
    pub fn put_manifest<'a>(
        &'a self,
        reference: &'a str,
        media_type: &'a str,
        manifest: &'a str,
    ) -> BoxFuture<'a, Result<(), RegistryError>> {
        Box::pin(async move {
            let path = format!("manifests/{reference}");
            let put = |connection: &Connection, url: Url| {
                connection
                    .client
                    .put(url)
                    .header(CONTENT_TYPE, media_type)
                    .body(manifest.to_owned())
            };
            let attempt =
                || async { self.send(&self.url(&path).await?, RequestPurpose::Other, put).await };
            self.retry(attempt).await.map(drop)
        })
    }

    async fn start_upload(
        &self,
        purpose: RequestPurpose,
        query: &[(&str, &str)],
    ) -> Result<Response, RequestError> {
        let mut url = self.url("blobs/uploads/").await?;
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        self.send(&url, purpose, |connection, url| {
            connection.client.post(url).header(CONTENT_LENGTH, 0)
        })
        .await
    }

    async fn put_once(
        &self,
        digest: &str,
        content: &BlobContent,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), RequestError> {
        let started = self.start_upload(RequestPurpose::Other, &[]).await?;
        let is_strict =
            self.current_login().await.map_err(RequestError::Login)?.connection.transport
                == Transport::VerifiedTls;
        let Some(mut url) = location(&started).filter(|url| !is_strict || url.scheme() == "https")
        else {
            let words = "returned no upload location, or one without TLS; if it is behind a proxy, \
                         the proxy must set X-Forwarded-Proto";
            return Err(RequestError::Login(refused(PUSH_STEP, format!("{} {words}", self.host))));
        };
        url.query_pairs_mut().append_pair("digest", digest);
        let (sent, mut seen) = watch::channel(0);
        let mut put = std::pin::pin!(self.send(&url, RequestPurpose::Other, |connection, url| {
            let request = connection.upload_client.put(url).header(CONTENT_LENGTH, content.size());
            request.header(CONTENT_TYPE, "application/octet-stream").body(content.body(&sent))
        }));
        loop {
            tokio::select! {
                biased;
                response = &mut put => return response.map(drop),
                // After the last byte a registry moves the whole blob to its storage.
                moved = tokio::time::timeout(5 * STALL_TIMEOUT, seen.changed()) => {
                    drop(moved.map_err(io::Error::from)?);
                    progress(*seen.borrow_and_update());
                }
            }
        }
    }

    async fn retry<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let mut failures = 0;
        loop {
            failures += 1;
            match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) if failures > self.retries || error.is_final() => {
                    return Err(self.to_registry_error(error));
                }
                Err(error) => tokio::time::sleep(error.retry_delay(failures)).await,
            }
        }
    }
}

/// The name of a push in error messages.
pub const PUSH_STEP: &str = "cannot push the image";

const CHUNK_BYTES: u64 = 512 * 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::tests::{CHALLENGE, http, serve};
    use crate::parse_image_name;

    #[tokio::test]
    async fn a_push_token_is_sent_only_to_the_registry() {
        let (storage, stored) =
            serve(vec![http("503 Service Unavailable", "", ""), http("201 Created", "", "")]);
        let started = http("202 Accepted", &format!("Location: http://{storage}/up?a=b\r\n"), "");
        let (address, registry) = serve(vec![
            http("401 Unauthorized", CHALLENGE, ""),
            http("200 OK", "", r#"{"token": "both"}"#),
            started.clone(),
            started,
        ]);
        let text = format!("{address}/team/app:1");
        let session = RegistrySession::new(&parse_image_name(&text).unwrap(), &text, None, &[]);
        let session = session.for_pushing(["base"].into_iter());
        session.put_blob("sha256:1", &BlobContent::Memory("blob".into()), &|_| ()).await.unwrap();
        let requested = registry.join().unwrap();
        let scopes = "scope=repository%3Ateam%2Fapp%3Apull%2Cpush&scope=repository%3Abase%3Apull ";
        assert!(requested[1].contains(scopes), "{}", requested[1]);
        assert!(requested[3].contains("authorization: Bearer both"), "{}", requested[3]);
        let put = stored.join().unwrap().remove(1);
        assert!(put.starts_with("PUT /up?a=b&digest=sha256%3A1 "), "{put}");
        assert!(put.ends_with("blob") && !put.contains("authorization"), "{put}");
    }
}
