//! Protects the dashboard from other websites and from other users of the machine.
//!
//! The cookie alone is not enough, because browsers send it to every port on localhost. Each
//! request also needs a token that only the dashboard's origin can read.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use types::{ErrorCode, Fault};

pub(crate) const COOKIE_ATTRIBUTES: &str = "Path=/; Secure; HttpOnly; SameSite=Strict";

pub(crate) struct SessionAuth {
    pub(crate) port: u16,
    pub(crate) key: String,
    /// For the browser's command line, which every user of the machine can read.
    pub(crate) single_use_key: String,
    is_spent: AtomicBool,
    cookie: String,
    token: Mutex<String>,
}

impl SessionAuth {
    pub(crate) fn new(port: u16) -> io::Result<Self> {
        Ok(Self {
            port,
            key: secret()?,
            single_use_key: secret()?,
            is_spent: AtomicBool::new(false),
            cookie: format!("__Host-shoal-{port}={}", secret()?),
            token: Mutex::new(secret()?),
        })
    }

    /// Rejects a foreign host name that resolves to this machine (DNS rebinding).
    pub(crate) fn check_host(&self, headers: &HeaderMap) -> Result<(), Fault> {
        let host = text(headers, "host");
        match host.rsplit_once(':').unwrap_or((host, "80")) {
            ("127.0.0.1" | "localhost", port) if port.parse() == Ok(self.port) => Ok(()),
            _ => {
                let message =
                    format!("invalid Host header: the dashboard is at 127.0.0.1:{}", self.port);
                Err(Fault::new(ErrorCode::PermissionDenied, message))
            }
        }
    }

    /// Trades the key of a link for the value of `Set-Cookie` and the token.
    pub(crate) fn open_session(&self, headers: &HeaderMap) -> Result<(String, String), Fault> {
        check_origin(headers)?;
        let key = text(headers, "shoal-key");
        let is_valid = constant_time_eq(key, &self.key)
            || constant_time_eq(key, &self.single_use_key)
                && !self.is_spent.swap(true, Ordering::SeqCst);
        let cookie = format!("{}; {COOKIE_ATTRIBUTES}", self.cookie);
        is_valid.then_some((cookie, self.token.lock().clone())).ok_or_else(unauthenticated)
    }

    /// Signs out every tab. The printed link still opens a new session.
    pub(crate) fn close_session(&self) -> io::Result<()> {
        *self.token.lock() = secret()?;
        Ok(())
    }

    pub(crate) fn check_session(&self, headers: &HeaderMap) -> Result<(), Fault> {
        check_origin(headers)?;
        let is_valid = cookies(headers).any(|cookie| constant_time_eq(cookie, &self.cookie))
            && constant_time_eq(text(headers, "shoal-token"), &self.token.lock());
        is_valid.then_some(()).ok_or_else(unauthenticated)
    }
}

pub(crate) fn check_origin(headers: &HeaderMap) -> Result<(), Fault> {
    let foreign = || {
        Fault::new(ErrorCode::PermissionDenied, "this request must come from the dashboard itself")
    };
    (text(headers, "sec-fetch-site") == "same-origin").then_some(()).ok_or_else(foreign)
}

/// Returns bytes, because the cookies of other programs need not be ASCII.
pub(crate) fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all("cookie").into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii)
}

fn unauthenticated() -> Fault {
    Fault::new(ErrorCode::Unauthenticated, "open the link that `shoal ui` printed")
}

pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

pub(crate) fn constant_time_eq(given: impl AsRef<[u8]>, secret: &str) -> bool {
    given.as_ref().ct_eq(secret.as_bytes()).into()
}

pub(crate) fn secret() -> io::Result<String> {
    let bytes = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
    Ok(URL_SAFE_NO_PAD
        .encode(bytes.map_err(|_| io::Error::other("cannot generate random numbers"))?.expose()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let value = |text: &str| text.as_bytes().try_into().unwrap();
        pairs.iter().map(|(name, text)| (name.parse().unwrap(), value(text))).collect()
    }

    #[test]
    fn a_request_needs_host_origin_cookie_and_token() {
        let guard = SessionAuth::new(7_000).unwrap();
        let cookies = format!("other=ä; {}", guard.cookie);
        let good = headers(&[
            ("host", "localhost:7000"),
            ("sec-fetch-site", "same-origin"),
            ("cookie", &cookies),
            ("shoal-token", guard.token.lock().as_str()),
        ]);
        let passes = |all: &HeaderMap| guard.check_host(all).and(guard.check_session(all)).is_ok();
        assert!(passes(&good));
        for (name, wrong) in [
            ("host", "localhost.example:7000"),
            ("host", "localhost:7001"),
            ("sec-fetch-site", "same-site"),
            ("cookie", "__Host-shoal-7000="),
            ("shoal-token", &guard.key),
        ] {
            let mut bad = good.clone();
            bad.insert(name, wrong.parse().unwrap());
            assert!(!passes(&bad), "{name}: {wrong}");
            bad.remove(name);
            assert!(!passes(&bad), "without {name}");
        }

        guard.close_session().unwrap();
        assert!(!passes(&good));
    }

    #[test]
    fn the_browsers_key_works_once_and_the_printed_one_again() {
        let guard = SessionAuth::new(7_000).unwrap();
        let opens = |key: &str| {
            let headers = headers(&[("sec-fetch-site", "same-origin"), ("shoal-key", key)]);
            guard.open_session(&headers).is_ok()
        };
        let keys = ["", &guard.single_use_key, &guard.single_use_key, &guard.key, &guard.key];
        assert_eq!(keys.map(opens), [false, true, false, true, true]);
    }
}
