//! Fetches an HTTP challenge before the CA does, because CAs limit failed validations.
//!
//! With hairpin NAT or split DNS, the leader can't see what the CA sees. A failed check therefore
//! only ever delays the validation.

use std::net::IpAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};
use types::web::HTTP_PORT;

const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Covers the default stop grace period of the task that had the port.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_PERIOD: Duration = Duration::from_millis(250);
const RESPONSE_BYTES_MAX: u64 = 8 << 10;

pub(crate) struct SelfCheck<'a> {
    pub name: &'a str,
    pub token: &'a str,
    pub response: &'a str,
}

impl SelfCheck<'_> {
    /// Gives these nodes time to open a port that has just become free.
    pub(crate) async fn wait_for_proxies(&self, nodes: &[IpAddr]) {
        let all = async {
            for address in nodes {
                while self.fetch(&address.to_string()).await != Some(true) {
                    sleep(POLL_PERIOD).await;
                }
            }
        };
        if timeout(TAKEOVER_TIMEOUT, all).await.is_err() {
            tracing::warn!(name = self.name, "cannot fetch the ACME challenge from every node");
        }
    }

    /// Returns whether `host` has the right response, or `None` if it doesn't respond. The request
    /// bypasses any outbound proxy, as the CA's does.
    pub(crate) async fn fetch(&self, host: &str) -> Option<bool> {
        // The token comes from the CA, which must not be able to shape the request.
        if !self.token.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it)) {
            return None;
        }

        let path = format!("/.well-known/acme-challenge/{}", self.token);
        let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", self.name);
        let exchange = async {
            let mut stream = streams::dial((host, HTTP_PORT)).await.ok()?;
            stream.write_all(request.as_bytes()).await.ok()?;
            let mut bytes = Vec::new();
            stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes).await.ok()?;
            (!bytes.is_empty()).then(|| bytes.trim_ascii_end().ends_with(self.response.as_bytes()))
        };
        timeout(FETCH_TIMEOUT, exchange).await.ok().flatten()
    }
}
