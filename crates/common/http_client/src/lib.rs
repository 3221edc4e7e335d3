//! Builds the HTTP clients and TLS settings for servers outside the cluster, such as registries,
//! webhooks, ACME servers and log receivers.
//!
//! They use the CA certificates and proxies that Docker would use on this host. Loopback addresses
//! never go through a proxy, and no client follows redirects.

mod no_proxy;
mod proxy;
mod tls;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Proxy, Url};

use crate::proxy::Proxies;

pub use crate::proxy::ViaProxy;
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
        let proxies = Proxies::from_env().map_err(|error| failed(error.to_string()))?;
        builder = builder.proxy(Proxy::custom(move |url| proxies.for_url(url).cloned()));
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

/// Docker's certificate directory, with a subdirectory for each `HOST[:PORT]`.
const CERTS_DIR: &str = "/etc/docker/certs.d";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Longer than any timeout that a caller sets on a request.
const READ_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);
