//! Builds the HTTP clients and TLS settings for servers outside the cluster, such as registries,
//! webhooks, ACME servers and log receivers.
//!
//! They use the CA certificates and proxies that Docker would use on this host. Loopback addresses
//! never go through a proxy, and no client follows redirects.

mod no_proxy;
mod proxy;
mod resolver;
mod tls;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Proxy, Url};

use crate::proxy::Proxies;
use crate::resolver::RacingResolver;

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
    addresses: Vec<IpAddr>,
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

        Ok(Self { host: host.to_owned(), addresses: addresses.to_vec(), tls })
    }

    /// Builds a client. Its `read_timeout` also runs while a request is being sent.
    pub fn build(&self, read_timeout: Duration) -> Result<Client, ClientSetupError> {
        let failed = |problem: String| ClientSetupError { host: self.host.clone(), problem };
        let proxies = Proxies::from_env().map_err(|error| failed(error.to_string()))?;
        let resolver = RacingResolver::pinned(without_port(&self.host), &self.addresses);
        let builder = builder(self.tls.clone(), Some(proxies), resolver).read_timeout(read_timeout);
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
    builder(tls, None, RacingResolver::default()).https_only(true).build()
}

fn builder(
    tls: rustls::ClientConfig,
    proxies: Option<Proxies>,
    resolver: RacingResolver,
) -> ClientBuilder {
    let resolver = Arc::new(resolver);
    Client::builder()
        .dns_resolver(Arc::clone(&resolver))
        // reqwest calls this before each connection. It replaces reqwest's own proxy rules.
        .proxy(Proxy::custom(move |url| {
            let proxy = proxies.as_ref().and_then(|proxies| proxies.for_url(url));
            resolver.expect(proxy.unwrap_or(url));
            proxy.cloned()
        }))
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::*;

    /// Starts a server that responds with the request that it has received. Returns its port.
    async fn serve() -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut response = b"HTTP/1.0 200 OK\r\n\r\n".to_vec();
                response.reserve(1_024);
                let _ = stream.read_buf(&mut response).await;
                let _ = stream.write_all(&response).await;
            }
        });
        port
    }

    fn client(proxies: Option<Proxies>, addresses: &[IpAddr]) -> ClientBuilder {
        let tls = TlsSettings::default().insecure_config().unwrap();
        builder(tls, proxies, RacingResolver::pinned("a.corp.test", addresses))
    }

    #[tokio::test]
    async fn only_servers_that_are_not_exempt_are_reached_through_the_proxy() {
        let port = serve().await;
        let proxies = Proxies::parse(|name| match name {
            "HTTP_PROXY" => Some(format!("http://me:hush@127.0.0.1:{port}")),
            "NO_PROXY" => Some("*.corp.test".to_owned()),
            _ => None,
        });
        let client = client(proxies.ok(), &[[127, 0, 0, 1].into()]).build().unwrap();
        for (host, is_proxied) in [("a.corp.test", false), ("127.0.0.1", false), ("b.test", true)] {
            let response = client.get(format!("http://{host}:{port}/")).send().await.unwrap();
            let request = response.text().await.unwrap();
            assert_eq!(request.starts_with("GET http://"), is_proxied, "{request}");
            assert_eq!(request.contains("Basic bWU6aHVzaA=="), is_proxied, "{request}");
        }
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hold_up_a_request() {
        let port = serve().await;
        // Linux drops the packets for a listener whose queue is full.
        let [silent, live] = [2, 1].map(|last| IpAddr::from([127, 0, 0, last]));
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((silent, port).into()).unwrap();
        let _listener = socket.listen(0).unwrap();
        let _queued = TcpStream::connect((silent, port)).await.unwrap();

        // Trying the addresses in turn would spend half of the connect timeout on the first.
        let client = client(None, &[silent, live]).connect_timeout(Duration::from_secs(600));
        let request = client.build().unwrap().get(format!("http://a.corp.test:{port}/"));
        request.timeout(Duration::from_secs(30)).send().await.unwrap();
    }
}
