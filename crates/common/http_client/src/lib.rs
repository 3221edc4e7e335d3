//! Builds the HTTP clients and TLS settings for servers outside the cluster, such as registries,
//! webhooks, ACME servers and log receivers.
//!
//! They use the CA certificates and proxies that Docker would use on this host. Loopback addresses
//! never go through a proxy, and no client follows redirects.

mod tls;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, NoProxy, Proxy, Url};

pub use crate::tls::TlsSettings;

/// How the connection to a server is protected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    VerifiedTls,
    UnverifiedTls,
    Plain,
}

/// The host's certificates or proxy settings can't be used for a server.
#[derive(Debug, thiserror::Error)]
#[error("{host}: {problem}")]
pub struct ClientSetupError {
    host: String,
    problem: String,
}

/// A failed TLS handshake that no retry will fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFailure {
    /// The server responded in another protocol.
    NotTls,
    UntrustedCertificate,
}

impl TlsFailure {
    /// Looks for such a failure among the causes of a request's error.
    #[must_use]
    pub fn find(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        match base::chain::sources(error).find_map(|source| source.downcast_ref())? {
            rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
                Some(Self::NotTls)
            }
            rustls::Error::InvalidCertificate(_) => Some(Self::UntrustedCertificate),
            _ => None,
        }
    }
}

/// The settings for one server. Clients that share them read the certificates only once.
#[derive(Debug)]
pub struct ClientSettings {
    host: String,
    addresses: Vec<SocketAddr>,
    tls: rustls::ClientConfig,
}

impl ClientSettings {
    /// Loads the certificates for `host`, which may include a port. Clients connect to `addresses`
    /// instead of resolving its name, unless there are none.
    pub fn new(
        host: &str,
        transport: Transport,
        addresses: &[IpAddr],
    ) -> Result<Self, ClientSetupError> {
        let failed = |problem: String| ClientSetupError { host: host.to_owned(), problem };
        let trust = match transport {
            Transport::Plain => TlsSettings::default(),
            _ => TlsSettings::from_dir(&Path::new(CERTS_DIR).join(host))
                .map_err(|error| failed(error.to_string()))?,
        };

        let tls = match transport {
            Transport::VerifiedTls if trust.has_no_cas() => {
                let problem =
                    "no trusted CA certificates found; is the ca-certificates package installed?";
                return Err(failed(problem.to_owned()));
            }
            Transport::VerifiedTls => trust.verifying_config(),
            Transport::UnverifiedTls | Transport::Plain => trust.insecure_config(),
        };
        let mut tls = tls.map_err(|error| failed(error.to_string()))?;
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];

        let addresses = addresses.iter().map(|ip| SocketAddr::new(*ip, 0)).collect();
        Ok(Self { host: host.to_owned(), addresses, tls })
    }

    /// Builds a client. Its `read_timeout` also runs while a request is being sent.
    pub fn build(&self, read_timeout: Duration) -> Result<Client, ClientSetupError> {
        let failed = |problem: String| ClientSetupError { host: self.host.clone(), problem };
        let mut builder = builder(self.tls.clone()).read_timeout(read_timeout);

        if !self.addresses.is_empty() {
            builder = builder.resolve_to_addrs(without_port(&self.host), &self.addresses);
        }
        for proxy in proxies(|name| std::env::var(name).ok()).map_err(failed)? {
            builder = builder.proxy(proxy);
        }
        builder.build().map_err(|error| failed(base::chain(&error).to_string()))
    }
}

/// Returns a client for `server`, which verifies its certificate if the URL is an HTTPS URL. The
/// caller must set a timeout on each request.
pub fn for_server(server: &Url) -> Result<Client, ClientSetupError> {
    let transport =
        if server.scheme() == "http" { Transport::Plain } else { Transport::VerifiedTls };
    ClientSettings::new(server.authority(), transport, &[])?.build(READ_TIMEOUT_MAX)
}

/// Returns a client that only speaks HTTPS with these settings, and uses no proxy. The caller must
/// limit the time of each request.
pub fn direct(tls: rustls::ClientConfig) -> reqwest::Result<Client> {
    builder(tls).https_only(true).no_proxy().build()
}

fn builder(tls: rustls::ClientConfig) -> ClientBuilder {
    Client::builder()
        .tls_backend_preconfigured(tls)
        .http1_only()
        .redirect(Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .user_agent(concat!("shoal/", env!("CARGO_PKG_VERSION")))
}

/// Returns the name or address in `HOST[:PORT]`, without the brackets of an IPv6 address.
#[must_use]
pub fn without_port(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    }
}

/// Reads the proxy variables as Go, and therefore Docker, does (`golang.org/x/net/http/httpproxy`).
/// Loopback is always reached directly, whatever `NO_PROXY` says.
fn proxies(variable: impl Fn(&str) -> Option<String>) -> Result<Vec<Proxy>, String> {
    let first = |name: &str| {
        let found = variable(name).filter(|value| !value.is_empty());
        let value = found.or_else(|| variable(&name.to_ascii_lowercase()))?;
        (!value.is_empty()).then_some((name.to_owned(), value))
    };
    let except = first("NO_PROXY").map(|(_, hosts)| hosts).unwrap_or_default();
    let except = NoProxy::from_string(&format!("{except},{LOOPBACK_HOSTS}"));
    let mut found = Vec::new();
    for (name, make) in [
        ("HTTP_PROXY", Proxy::http as fn(String) -> reqwest::Result<Proxy>),
        ("HTTPS_PROXY", Proxy::https),
        ("ALL_PROXY", Proxy::all),
    ] {
        if let Some((name, address)) = first(name) {
            // Leave out the address, as it may contain a password.
            let proxy =
                make(address).map_err(|_| format!("{name} is not a valid proxy address"))?;
            found.push(proxy.no_proxy(except.clone()));
        }
    }
    Ok(found)
}

/// The hosts that never use a proxy.
const LOOPBACK_HOSTS: &str = "localhost,127.0.0.0/8,::1";

/// Docker's certificate directory, with a subdirectory for each `HOST[:PORT]`.
const CERTS_DIR: &str = "/etc/docker/certs.d";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Longer than any timeout that a caller sets on a request.
const READ_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn loopback_bypasses_the_proxy() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        });

        // Nothing listens on this port.
        let set = |name: &str| (name == "HTTP_PROXY").then(|| "http://127.0.0.1:1".to_owned());
        let tls = TlsSettings::default().insecure_config().unwrap();
        let mut client = Client::builder().tls_backend_preconfigured(tls);
        for proxy in proxies(set).unwrap() {
            client = client.proxy(proxy);
        }
        let client = client.build().unwrap();
        client.get(format!("http://{address}/v2/")).send().await.unwrap();
        server.join().unwrap();

        let wrong = |name: &str| (name == "https_proxy").then(|| "http://[".to_owned());
        assert_eq!(proxies(wrong).unwrap_err(), "HTTPS_PROXY is not a valid proxy address");
    }
}
