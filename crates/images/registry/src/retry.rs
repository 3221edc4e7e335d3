//! Classifies failed requests as temporary or final, and computes the delay before a retry.
//!
//! Every delay is bounded, even one that the server asks for.

use std::io;
use std::time::{Duration, SystemTime};

use http_client::ViaProxy;
use reqwest::header::RETRY_AFTER;
use reqwest::{Response, StatusCode};
use serde::Deserialize;

use crate::error::RegistryError;
use crate::go_json;
use crate::redirect::SendError;
use crate::transport::read_body;

/// Why a request to a registry failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The registry responded with an error, with an OCI distribution error code if it sent one.
    #[error("it returned {status}{words}")]
    Refused { status: StatusCode, codes: Vec<String>, words: String, after: Option<Duration> },
    #[error("the connection failed")]
    Transport(#[from] SendError),
    /// A server that the registry redirected to has refused the request.
    #[error("it redirects to {server}")]
    Redirected {
        server: String,
        #[source]
        error: Box<Self>,
    },
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// The login failed. The error already names the image.
    #[error(transparent)]
    Login(RegistryError),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorResponse {
    #[serde(deserialize_with = "go_json::or_default")]
    errors: Vec<ErrorEntry>,
    /// Token servers give their reason in one of [`REASON_FIELDS`] instead.
    #[serde(flatten)]
    other: serde_json::Map<String, serde_json::Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorEntry {
    #[serde(deserialize_with = "go_json::or_default")]
    code: String,
    #[serde(deserialize_with = "go_json::or_default")]
    message: String,
}

impl RequestError {
    pub(crate) fn transport(error: reqwest::Error) -> Self {
        Self::Transport(error.into())
    }

    pub(crate) async fn check(response: Response) -> Result<Response, Self> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let after = retry_after(&response);
        let via = ViaProxy::of_response(&response);
        let body = read_body(response, ERROR_BODY_BYTES_MAX).await.unwrap_or_default();
        let ErrorResponse { errors, other } = serde_json::from_slice(&body).unwrap_or_default();
        let others = REASON_FIELDS.iter().filter_map(|field| other.get(*field)?.as_str());
        let mut reasons = errors.iter().map(|entry| entry.message.as_str()).chain(others);
        let reason = reasons.find(|reason| !reason.is_empty());
        let words = reason.map_or_else(|| via.to_string(), |reason| format!("{via}: {reason}"));
        let codes = errors.into_iter().map(|entry| entry.code).collect();
        Err(Self::Refused { status, codes, words, after })
    }

    fn has_code(&self, wanted: &[&str]) -> bool {
        let Self::Refused { codes, .. } = self else { return false };
        codes.iter().any(|code| wanted.contains(&code.as_str()))
    }

    pub(crate) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            Self::Redirected { error, .. } => error.status(),
            _ => None,
        }
    }

    /// Returns `true` if a new token might help. Not every registry rejects an expired token with
    /// 401: ECR Public uses 400.
    pub(crate) fn may_need_login(&self) -> bool {
        let Self::Refused { status, codes, .. } = self else { return false };
        *status == StatusCode::UNAUTHORIZED
            || matches!(*status, StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN)
                && (codes.is_empty() || self.has_code(&["UNAUTHORIZED", "DENIED"]))
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.status() == Some(StatusCode::NOT_FOUND)
            || self.has_code(&["MANIFEST_UNKNOWN", "NAME_UNKNOWN", "NOT_FOUND", "BLOB_UNKNOWN"])
    }

    pub(crate) fn is_denied(&self) -> bool {
        matches!(self.status(), Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
            || self.has_code(&["UNAUTHORIZED", "DENIED"])
    }

    pub(crate) fn is_rate_limited(&self) -> bool {
        self.status() == Some(StatusCode::TOO_MANY_REQUESTS) || self.has_code(&["TOOMANYREQUESTS"])
    }

    /// Returns `true` if a retry would fail in the same way.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Refused { status, .. } => {
                !self.is_rate_limited()
                    && *status != StatusCode::REQUEST_TIMEOUT
                    && !status.is_server_error()
            }
            Self::Transport(error) => error.is_final(),
            // A signed URL of a storage service expires, and the next attempt gets a new one.
            Self::Redirected { error, .. } => error.status() != Some(StatusCode::FORBIDDEN),
            Self::Io(_) => false,
            Self::Login(_) => true,
        }
    }

    /// Returns the delay before the next attempt. It is longer after a rate limit.
    pub(crate) fn retry_delay(&self, failures: u32) -> Duration {
        let failures = if self.is_rate_limited() { failures + 4 } else { failures };
        retry_delay(failures, self.retry_after())
    }

    /// Returns the delay that the registry has asked for.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        if let Self::Refused { after, .. } = self { *after } else { None }
    }
}

/// Returns the delay that the response's `Retry-After` header asks for.
pub(crate) fn retry_after(response: &Response) -> Option<Duration> {
    let after = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    let until = || httpdate::parse_http_date(after).ok()?.duration_since(SystemTime::now()).ok();
    after.trim().parse().ok().map(Duration::from_secs).or_else(until)
}

/// Returns the delay after this many failures, which is at least what the registry asked for.
pub(crate) fn retry_delay(failures: u32, after: Option<Duration>) -> Duration {
    backoff(failures).max(after.unwrap_or_default().min(RETRY_AFTER_MAX))
}

/// Doubles up to ten seconds, plus up to 25% of jitter so that nodes do not retry in step.
fn backoff(failures: u32) -> Duration {
    let base =
        supervision::Backoff::new(BACKOFF_MIN, BACKOFF_MAX).after(failures.saturating_sub(1));
    let noise = clock::now_ms().wrapping_mul(0x9E37_79B9) % 1_000;
    base + base.mul_f64(noise as f64 / 4_000.0)
}

const REASON_FIELDS: [&str; 4] = ["details", "error_description", "message", "error"];

const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The longest delay that a server may ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// How much of an error response is read. It may be a whole HTML page.
const ERROR_BODY_BYTES_MAX: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_and_are_bounded() {
        let waits: Vec<Duration> = (1..=20).map(backoff).collect();
        assert!(waits[0] >= BACKOFF_MIN && waits[0] < BACKOFF_MIN * 2);
        assert!(waits[19] <= BACKOFF_MAX.mul_f64(1.25));
    }
}
