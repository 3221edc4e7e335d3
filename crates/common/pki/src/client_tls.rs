//! Mutual TLS for remote API clients, with a CA that the administrator provides.
//!
//! It uses the same three PEM files as Docker. Clients without a certificate from that CA are
//! rejected.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::ca::certificates;
use crate::limits::CLIENT_HANDSHAKE_TIMEOUT;
use crate::verify::provider;

/// PEM files: `ca.pem`, `cert.pem` and `key.pem` of Docker's clients and daemons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTlsFiles {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// The files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ClientTlsError {
    #[error("cannot read {path}")]
    Read {
        path: String,
        #[source]
        source: io::Error,
    },
    #[error("{path} must contain PEM certificates")]
    Certificates { path: String },
    #[error("{path} must contain a PEM private key without a passphrase")]
    Key { path: String },
    #[error("the certificate, its key and the CA certificate cannot be used together")]
    Mismatch(#[source] rustls::Error),
    #[error("the CA certificate cannot be used")]
    Ca(#[source] rustls::client::VerifierBuilderError),
}

fn read(path: &Path) -> Result<String, ClientTlsError> {
    let failed = |source| ClientTlsError::Read { path: path.display().to_string(), source };
    let bytes = std::fs::read(path).map_err(failed)?;
    base::decode_text(&bytes).map_err(|error| failed(std::io::Error::other(error)))
}

fn chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, ClientTlsError> {
    let wrong = || ClientTlsError::Certificates { path: path.display().to_string() };
    let chain = certificates(&read(path)?).map_err(|_| wrong())?;
    if chain.is_empty() { Err(wrong()) } else { Ok(chain) }
}

/// Reads trusted CAs. Unlike a chain, a system's bundle has hundreds of certificates, and one that
/// can't be parsed must not disable the others.
fn trust_store(path: &Path) -> Result<Arc<RootCertStore>, ClientTlsError> {
    let wrong = || ClientTlsError::Certificates { path: path.display().to_string() };
    let blocks = pem::parse_many(read(path)?).map_err(|_| wrong())?;
    let certificates = blocks.into_iter().filter(|block| block.tag() == "CERTIFICATE");

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.map(|block| block.into_contents().into()));
    if roots.is_empty() { Err(wrong()) } else { Ok(Arc::new(roots)) }
}

impl ClientTlsFiles {
    fn key(&self) -> Result<PrivateKeyDer<'static>, ClientTlsError> {
        let wrong = |_| ClientTlsError::Key { path: self.key.display().to_string() };
        PrivateKeyDer::from_pem_slice(read(&self.key)?.as_bytes()).map_err(wrong)
    }

    /// Builds the daemon's side. The error names the file that can't be used.
    pub fn acceptor(&self) -> Result<ClientAcceptor, ClientTlsError> {
        let clients =
            WebPkiClientVerifier::builder_with_provider(trust_store(&self.ca)?, provider());
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(ClientTlsError::Mismatch)?
            .with_client_cert_verifier(clients.build().map_err(ClientTlsError::Ca)?)
            .with_single_cert(chain(&self.cert)?, self.key()?)
            .map_err(ClientTlsError::Mismatch)?;
        Ok(ClientAcceptor(TlsAcceptor::from(Arc::new(config))))
    }

    /// Builds the client's side. The error names the file that can't be used.
    pub fn connector(&self) -> Result<ClientConnector, ClientTlsError> {
        let servers =
            WebPkiServerVerifier::builder_with_provider(trust_store(&self.ca)?, provider());
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(ClientTlsError::Mismatch)?
            .with_webpki_verifier(servers.build().map_err(ClientTlsError::Ca)?)
            .with_client_auth_cert(chain(&self.cert)?, self.key()?)
            .map_err(ClientTlsError::Mismatch)?;
        Ok(ClientConnector(TlsConnector::from(Arc::new(config))))
    }
}

impl ClientConnector {
    /// Returns a connector without a client certificate, which trusts the CAs in this file.
    ///
    /// # Errors
    /// Fails if the file has no usable certificate.
    pub fn anonymous(ca: &Path) -> Result<Self, ClientTlsError> {
        let servers = WebPkiServerVerifier::builder_with_provider(trust_store(ca)?, provider());
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(ClientTlsError::Mismatch)?
            .with_webpki_verifier(servers.build().map_err(ClientTlsError::Ca)?)
            .with_no_client_auth();
        Ok(Self(TlsConnector::from(Arc::new(config))))
    }
}

/// Accepts TLS connections from API clients.
#[derive(Clone)]
pub struct ClientAcceptor(TlsAcceptor);

impl ClientAcceptor {
    /// Completes the handshake and returns the client certificate's subject. Fails if the client
    /// has no valid certificate or times out.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(impl AsyncRead + AsyncWrite + Unpin + Send + use<>, ClientSubject)> {
        let stream = timeout(CLIENT_HANDSHAKE_TIMEOUT, self.0.accept(stream)).await??;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let subject = certificate.map(ClientSubject::of).unwrap_or_default();
        Ok((stream, subject))
    }
}

/// Subject of a client's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientSubject {
    /// Its common name; when it has none, the whole subject.
    pub name: String,
    /// The subject's organizations, which other systems also treat as groups.
    pub groups: Vec<String>,
}

impl ClientSubject {
    fn of(certificate: &CertificateDer<'_>) -> Self {
        let Ok((_, read)) = X509Certificate::from_der(certificate) else { return Self::default() };
        let subject = read.subject();
        let mut names = subject.iter_common_name().filter_map(|name| name.as_str().ok());
        let groups = subject.iter_organization().filter_map(|name| name.as_str().ok());
        Self {
            name: names.next().map_or_else(|| subject.to_string(), str::to_owned),
            groups: groups.map(str::to_owned).collect(),
        }
    }
}

/// Connects to daemons.
#[derive(Clone)]
pub struct ClientConnector(TlsConnector);

impl ClientConnector {
    /// Fails if the daemon's certificate is not for `host` or not from the CA, or on a timeout.
    pub async fn connect(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        timeout(CLIENT_HANDSHAKE_TIMEOUT, self.0.connect(name, stream)).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RootCa, wall_now};

    #[test]
    fn a_bundle_may_have_more_cas_than_a_chain_and_some_that_are_invalid() {
        let ca = |_| format!("# A CA\n{}", RootCa::generate(wall_now()).unwrap().certificate_pem());
        let invalid = pem::encode(&pem::Pem::new("CERTIFICATE", "invalid"));
        let file = tempfile::NamedTempFile::new().unwrap();

        std::fs::write(&file, invalid.clone() + &(0..150).map(ca).collect::<String>()).unwrap();
        assert_eq!(trust_store(file.path()).unwrap().len(), 150);
        assert!(ClientConnector::anonymous(file.path()).is_ok());

        std::fs::write(&file, invalid).unwrap();
        assert!(matches!(trust_store(file.path()), Err(ClientTlsError::Certificates { .. })));
    }
}
