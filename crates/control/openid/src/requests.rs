//! Sends requests to a provider, with limits on their time and size.

use std::net::IpAddr;
use std::time::Duration;

use base::percent::percent_encode;
use reqwest::{Client, RequestBuilder, StatusCode, Url, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::OpenIdError;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// RFC 6749, section 5.2.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorResponse {
    error: String,
    error_description: String,
}

/// Keys and codes only travel without TLS inside the host.
///
/// # Errors
/// States the rule.
pub fn parse_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| format!("`{text}` is not a URL: {error}"))?;
    match url.scheme() {
        _ if !url.username().is_empty() || url.password().is_some() => {
            Err("the URL must not have a user name or password".to_owned())
        }
        "https" => Ok(url),
        "http" if is_loopback(&url) => Ok(url),
        _ => Err(format!("`{text}` must start with https://")),
    }
}

pub(crate) fn is_loopback(url: &Url) -> bool {
    let host = http_client::without_port(url.authority());
    host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

pub(crate) fn client(url: &Url) -> Result<Client, OpenIdError> {
    http_client::for_server(url).map_err(|error| OpenIdError::Unavailable(error.to_string()))
}

pub(crate) fn with_form(request: RequestBuilder, fields: &[(&str, &str)]) -> RequestBuilder {
    let pairs = fields.iter().map(|(name, value)| format!("{name}={}", percent_encode(value)));
    let request = request.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    request.body(Vec::from_iter(pairs).join("&"))
}

pub(crate) async fn get<T: DeserializeOwned>(url: Url) -> Result<T, OpenIdError> {
    send(client(&url)?.get(url)).await
}

pub(crate) async fn send<T: DeserializeOwned>(request: RequestBuilder) -> Result<T, OpenIdError> {
    let failed = |error: reqwest::Error| OpenIdError::Unavailable(base::chain(&error).to_string());
    let request = request.timeout(TIMEOUT).header(header::ACCEPT, "application/json");
    let mut response = request.send().await.map_err(failed)?;
    let url = response.url().clone();
    let unusable = |problem: String| OpenIdError::Unavailable(format!("{url} {problem}"));

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        body.extend_from_slice(&chunk);
        if body.len() > RESPONSE_BYTES_MAX {
            return Err(unusable("sends more than 1 MiB".to_owned()));
        }
    }

    let status = response.status();
    if status.is_success() {
        // The parser's message could quote a token.
        return serde_json::from_slice(&body)
            .map_err(|_| unusable("doesn't respond as OpenID Connect specifies".to_owned()));
    }
    let ErrorResponse { error, error_description } =
        serde_json::from_slice(&body).unwrap_or_default();
    Err(match status {
        StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED if !error.is_empty() => {
            OpenIdError::Rejected(format!("the provider refuses with {error}: {error_description}"))
        }
        _ => unusable(format!("responds with status {status}")),
    })
}
