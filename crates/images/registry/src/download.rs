//! Downloads a file from a web server, for `image import` or a Dockerfile's `ADD`.
//!
//! TLS certificates are always verified, even after a redirect from plain HTTP.

use std::io;
use std::time::SystemTime;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use http_client::ViaProxy;
use interfaces::runtime::BoxStream;
use reqwest::{Url, header};

use crate::RegistryClient;
use crate::error::{RegistryError, failed, invalid, refused};
use crate::redirect::{self, RedirectPolicy};
use crate::transport::{Connection, Transport};

type Body = BoxStream<io::Result<Bytes>>;

impl RegistryClient {
    /// Streams the file at `url`. A URL without a scheme uses HTTP.
    pub fn download<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<Body, RegistryError>> {
        Box::pin(async move { Ok(self.download_with(url, None).await?.0) })
    }

    /// Like [`Self::download`], but sends an `Authorization` header and also returns the file's
    /// modification time.
    pub fn download_with<'a>(
        &'a self,
        url: &'a str,
        authorization: Option<String>,
    ) -> BoxFuture<'a, Result<(Body, Option<SystemTime>), RegistryError>> {
        Box::pin(async move {
            let step = "cannot download the file";
            let with_scheme =
                if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
            let url =
                Url::parse(&with_scheme).map_err(|error| invalid("fromSrc", error.to_string()))?;
            if !matches!(url.scheme(), "http" | "https") {
                return Err(invalid(
                    "fromSrc",
                    format!("unsupported protocol scheme {:?}", url.scheme()),
                ));
            }
            let host = url.authority().rsplit('@').next().unwrap_or_default();
            let (client, follow) = match Connection::new(host, Transport::VerifiedTls) {
                // Without CA certificates, a redirect to HTTPS could not be verified.
                Err(_) if url.scheme() == "http" => {
                    (Connection::new(host, Transport::Plain)?.client, RedirectPolicy::SameOrigin)
                }
                line => (line?.client, RedirectPolicy::Anywhere),
            };
            let origin = url.origin();
            // reqwest turns credentials in the URL into a header. It is sent again after a
            // redirect only if that stays on the same server.
            let first = client.get(url.clone()).build();
            let first = first.map_err(|error| failed(step, &error.without_url()))?;
            let in_url =
                first.headers().get(header::AUTHORIZATION).and_then(|item| item.to_str().ok());
            let authorization = authorization.or(in_url.map(str::to_owned));
            let url = first.url().clone();
            let get = |hop: Url| match &authorization {
                Some(value) if hop.origin() == origin => {
                    client.get(hop).header(header::AUTHORIZATION, value)
                }
                _ => client.get(hop),
            };
            let response = redirect::send(url, follow, get).await;
            let response = response.map_err(|error| failed(step, &error))?;
            if !response.status().is_success() {
                let via = ViaProxy::of_response(&response);
                let problem = format!("the server returned {}{via}", response.status());
                return Err(match response.status() {
                    reqwest::StatusCode::NOT_FOUND => {
                        RegistryError::DownloadMissing { step, problem }
                    }
                    _ => refused(step, problem),
                });
            }
            let modified = response.headers().get(header::LAST_MODIFIED);
            let modified =
                modified.and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
            let body: Body = Box::pin(response.bytes_stream().map_err(io::Error::other));
            Ok((body, modified))
        })
    }
}
