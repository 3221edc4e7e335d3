//! A file from a web server, to be imported as an image.
//!
//! Owns: the request. Does not know: what the file holds.
//! Invariant: TLS is always checked, also behind a redirection from plain HTTP.

use std::io;

use bytes::Bytes;
use futures::TryStreamExt;
use ports::runtime::{BoxStream, RuntimeError};
use reqwest::Url;

use super::reach::{Line, Way};
use crate::ContainerRuntime;
use crate::fail::{failed, invalid, refused};

/// A client for a server, with this node's authorities and proxies. It follows no redirection, and
/// each request needs a limit of time.
pub fn http_client(server: &Url) -> Result<reqwest::Client, RuntimeError> {
    let way = if server.scheme() == "http" { Way::Plain } else { Way::Checked };
    Ok(Line::new(server.authority(), way)?.patient)
}

impl ContainerRuntime {
    /// The body of the answer to a GET of `url`; without a scheme that is HTTP.
    pub async fn download(&self, url: &str) -> Result<BoxStream<io::Result<Bytes>>, RuntimeError> {
        let step = "download the archive";
        let whole = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let url = Url::parse(&whole).map_err(|error| invalid("fromSrc", error.to_string()))?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(invalid(
                "fromSrc",
                format!("unsupported protocol scheme {:?}", url.scheme()),
            ));
        }
        let host = url.authority().rsplit('@').next().unwrap_or_default();
        let client = match Line::new(host, Way::Checked) {
            // A machine that knows no authority follows no redirection.
            Err(_) if url.scheme() == "http" => Line::new(host, Way::Plain)?.faithful,
            line => line?.free,
        };
        let answer = client.get(url).send().await.map_err(|error| failed(step, &error))?;
        if !answer.status().is_success() {
            return Err(refused(step, format!("the server answers {}", answer.status())));
        }
        Ok(Box::pin(answer.bytes_stream().map_err(io::Error::other)))
    }
}
