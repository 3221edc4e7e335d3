//! Follows HTTP redirects for registries, token servers and downloads.
//!
//! The HTTP client follows none itself. The caller builds the request again for every hop, so it
//! decides from the hop's URL which credentials to attach, and can send a streamed body again.

use http_client::ViaProxy;
use reqwest::header::LOCATION;
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};

/// Where a request may be redirected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RedirectPolicy {
    /// For content that is verified by its digest, and for insecure registries.
    Anywhere,
    /// Any server, but never from HTTPS to HTTP.
    KeepTls,
    /// For a request with a secret in its body.
    SameOrigin,
}

/// Why a request got no final response.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    Http(reqwest::Error),
    #[error("no response{0}")]
    Proxied(ViaProxy, #[source] reqwest::Error),
    #[error("it redirects more than {REDIRECTS_MAX} times")]
    TooManyRedirects,
    #[error("it redirects from HTTPS to {0}, which is not encrypted")]
    Downgrade(String),
    #[error("it redirects to {0}, which must not receive the credentials")]
    OtherOrigin(String),
}

impl From<reqwest::Error> for SendError {
    /// Drops the URL, which may carry a signature.
    fn from(error: reqwest::Error) -> Self {
        match ViaProxy::of_error(&error) {
            via if via.is_used() => Self::Proxied(via, error.without_url()),
            _ => Self::Http(error.without_url()),
        }
    }
}

impl SendError {
    /// Returns `true` if a retry would fail in the same way.
    pub(crate) fn is_final(&self) -> bool {
        !matches!(self, Self::Http(error) | Self::Proxied(_, error) if !error.is_builder())
    }
}

/// Sends the request that `build` creates for `url`, and again for the target of each redirect.
pub(crate) async fn send(
    mut url: Url,
    follow: RedirectPolicy,
    build: impl Fn(Url) -> RequestBuilder,
) -> Result<Response, SendError> {
    for _ in 0..=REDIRECTS_MAX {
        let (client, request) = build(url.clone()).build_split();
        let request = request?;
        let method = request.method().clone();
        let response = client.execute(request).await?;
        let Some(next) = location(&response).filter(|_| is_followed(&method, response.status()))
        else {
            return Ok(response);
        };
        check_hop(&url, &next, follow)?;
        url = next;
    }
    Err(SendError::TooManyRedirects)
}

/// The response's `Location`, which may be relative.
pub(crate) fn location(response: &Response) -> Option<Url> {
    response.url().join(response.headers().get(LOCATION)?.to_str().ok()?).ok()
}

/// The scheme, host and port of a URL, for messages.
pub(crate) fn origin_of(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// A write keeps its method. Turning it into a GET, as browsers do, would report an upload as
/// successful although nothing was stored.
fn is_followed(method: &Method, status: StatusCode) -> bool {
    match status.as_u16() {
        301 | 302 | 307 | 308 => true,
        303 => matches!(*method, Method::GET | Method::HEAD),
        _ => false,
    }
}

fn check_hop(from: &Url, to: &Url, follow: RedirectPolicy) -> Result<(), SendError> {
    match follow {
        RedirectPolicy::KeepTls if from.scheme() == "https" && to.scheme() != "https" => {
            Err(SendError::Downgrade(origin_of(to)))
        }
        RedirectPolicy::SameOrigin if from.origin() != to.origin() => {
            Err(SendError::OtherOrigin(origin_of(to)))
        }
        _ => Ok(()),
    }
}

/// The limit of Go's HTTP client, and so of Docker.
const REDIRECTS_MAX: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_verified_content_is_followed_from_tls_to_plain_http() {
        let from = Url::parse("https://registry.test/v2/").unwrap();
        for (to, follow, is_allowed) in [
            ("http://registry.test/v2/", RedirectPolicy::Anywhere, true),
            ("http://registry.test/v2/", RedirectPolicy::KeepTls, false),
            ("http://registry.test:443/v2/", RedirectPolicy::SameOrigin, false),
            ("https://storage.test/a", RedirectPolicy::KeepTls, true),
            ("https://registry.test:5000/a", RedirectPolicy::SameOrigin, false),
            ("https://registry.test:443/a", RedirectPolicy::SameOrigin, true),
        ] {
            let hop = check_hop(&from, &Url::parse(to).unwrap(), follow);
            assert_eq!(hop.is_ok(), is_allowed, "{to} {follow:?}");
        }
    }
}
