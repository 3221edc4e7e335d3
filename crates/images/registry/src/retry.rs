//! What a registry's refusal means: whether to ask again, and when.
//!
//! Owns: telling final answers from temporary ones, and the waits between tries.
//! Does not know: what was asked for.
//! Invariant: every wait is bounded.

use std::io;
use std::time::{Duration, SystemTime};

use interfaces::runtime::RuntimeError;
use reqwest::header::RETRY_AFTER;
use reqwest::{Response, StatusCode};
use serde::Deserialize;

use crate::redirect::SendError;
use crate::transport::read;

/// Why a registry did not give what it was asked for.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// It answered, in the words of OCI's distribution specification if it knows them.
    #[error("it says {status}{words}")]
    Refused { status: StatusCode, codes: Vec<String>, words: String, after: Option<Duration> },
    #[error("the connection failed")]
    Broken(#[from] SendError),
    /// A server that the registry redirected to has refused the request.
    #[error("it redirects to {server}")]
    Redirected {
        server: String,
        #[source]
        error: Box<Self>,
    },
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// Said already, with the image's name.
    #[error(transparent)]
    Login(RuntimeError),
}

#[derive(Default, Deserialize)]
struct Envelope {
    errors: Vec<RegistryError>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RegistryError {
    code: String,
    message: String,
}

impl AskError {
    pub(crate) fn broken(error: reqwest::Error) -> Self {
        Self::Broken(error.into())
    }

    pub(crate) async fn check(answer: Response) -> Result<Response, Self> {
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let after = retry_after(&answer);
        let body = read(answer, WORDS_BYTES_MAX).await.unwrap_or_default();
        let said = serde_json::from_slice::<Envelope>(&body).unwrap_or_default().errors;
        let words = said.iter().filter(|said| !said.message.is_empty());
        let words = words.map(|said| format!(": {}", said.message)).take(1).collect();
        let codes = said.into_iter().map(|said| said.code).collect();
        Err(Self::Refused { status, codes, words, after })
    }

    fn says(&self, wanted: &[&str]) -> bool {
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
    pub(crate) fn may_be_about_the_login(&self) -> bool {
        let Self::Refused { status, codes, .. } = self else { return false };
        *status == StatusCode::UNAUTHORIZED
            || matches!(*status, StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN)
                && (codes.is_empty() || self.says(&["UNAUTHORIZED", "DENIED"]))
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.status() == Some(StatusCode::NOT_FOUND)
            || self.says(&["MANIFEST_UNKNOWN", "NAME_UNKNOWN", "NOT_FOUND", "BLOB_UNKNOWN"])
    }

    pub(crate) fn is_denied(&self) -> bool {
        matches!(self.status(), Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
            || self.says(&["UNAUTHORIZED", "DENIED"])
    }

    fn is_limited(&self) -> bool {
        self.status() == Some(StatusCode::TOO_MANY_REQUESTS) || self.says(&["TOOMANYREQUESTS"])
    }

    /// Another try would give the same answer.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Refused { status, .. } => {
                !self.is_limited()
                    && *status != StatusCode::REQUEST_TIMEOUT
                    && !status.is_server_error()
            }
            Self::Broken(error) => error.is_final(),
            // A signed URL of a storage service expires, and the next attempt gets a new one.
            Self::Redirected { error, .. } => error.status() != Some(StatusCode::FORBIDDEN),
            Self::Io(_) => false,
            Self::Login(_) => true,
        }
    }

    /// How long to wait before the next try. A registry that has had too many requests gets more
    /// time than others.
    pub(crate) fn pause(&self, failures: u32) -> Duration {
        let after = if let Self::Refused { after, .. } = self { *after } else { None };
        pause(if self.is_limited() { failures + 4 } else { failures }, after)
    }
}

/// The time that a registry asks for before the next try.
pub(crate) fn retry_after(answer: &Response) -> Option<Duration> {
    let after = answer.headers().get(RETRY_AFTER)?.to_str().ok()?;
    let until = || httpdate::parse_http_date(after).ok()?.duration_since(SystemTime::now()).ok();
    after.trim().parse().ok().map(Duration::from_secs).or_else(until)
}

/// How long to wait after so many failures, and at least as long as the registry asks for.
pub(crate) fn pause(failures: u32, after: Option<Duration>) -> Duration {
    backoff(failures).max(after.unwrap_or_default().min(RETRY_AFTER_MAX))
}

/// Doubles, up to ten seconds, with up to a quarter on top so that nodes do not move in step.
fn backoff(failures: u32) -> Duration {
    let base = BACKOFF_MIN.saturating_mul(1 << failures.saturating_sub(1).min(6)).min(BACKOFF_MAX);
    let noise = clock::now_ms().wrapping_mul(0x9E37_79B9) % 1_000;
    base + base.mul_f64(noise as f64 / 4_000.0)
}

const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Longest time that a server may ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Of a refusal, which a page of HTML may be.
const WORDS_BYTES_MAX: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_grow_and_are_bounded() {
        let waits: Vec<Duration> = (1..=20).map(backoff).collect();
        assert!(waits[0] >= BACKOFF_MIN && waits[0] < BACKOFF_MIN * 2);
        assert!(waits[19] <= BACKOFF_MAX.mul_f64(1.25));
    }
}
