//! Carries the unlock key to a locked manager, which can't use its node certificate.
//!
//! Before a planned restart, the manager creates a temporary certificate and reports it over its
//! authenticated connection. The sender trusts only that certificate. It needs none of its own,
//! because the unlock key is the proof. The temporary private key decrypts nothing on the disk.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use zeroize::Zeroizing;

use crate::UnlockKey;
use crate::verify::provider;

const SERVER_NAME: &str = "shoal-unlock";
/// Nodes that dial the port for another purpose fail before they see the certificate.
const PROTOCOL: &[u8] = b"shoal-unlock";
const KEY_BYTES_MAX: u64 = 128;

/// The locked manager's side.
pub struct UnlockReceiver {
    acceptor: TlsAcceptor,
    /// In PEM format.
    pub certificate: String,
}

impl UnlockReceiver {
    /// Stores a new certificate and its key at `path`, unless they are there already.
    pub fn prepare(path: &Path) -> io::Result<Self> {
        if let Ok(existing) = Self::load(path) {
            return Ok(existing);
        }

        let key = rcgen::KeyPair::generate().map_err(io::Error::other)?;
        let certificate = rcgen::CertificateParams::new(vec![SERVER_NAME.to_owned()])
            .and_then(|params| params.self_signed(&key))
            .map_err(io::Error::other)?;
        let text = Zeroizing::new(format!("{}{}", certificate.pem(), key.serialize_pem()));
        safefs::write_atomic_with_mode(path, text.as_bytes(), 0o600)?;
        Self::load(path)
    }

    pub fn load(path: &Path) -> io::Result<Self> {
        let text = Zeroizing::new(std::fs::read(path)?);
        let leaf = CertificateDer::from_pem_slice(&text).map_err(io::Error::other)?;
        let key = PrivateKeyDer::from_pem_slice(&text).map_err(io::Error::other)?;
        let certificate = crate::ca::to_pem(&leaf);

        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![leaf], key))
            .map_err(io::Error::other)?;
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        config.send_tls13_tickets = 0;
        Ok(Self { acceptor: TlsAcceptor::from(Arc::new(config)), certificate })
    }

    /// Reads a key from a new connection. The caller limits the time.
    pub async fn receive(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<UnlockKey> {
        let mut text = Zeroizing::new(String::new());
        self.acceptor.accept(stream).await?.take(KEY_BYTES_MAX).read_to_string(&mut text).await?;
        text.parse::<UnlockKey>().map_err(io::Error::other)
    }
}

/// Sends the key if the peer proves that `certificate` is its own. The caller limits the time.
pub async fn send_unlock_key(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    certificate: &str,
    key: &UnlockKey,
) -> io::Result<()> {
    let leaf = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(io::Error::other)?;
    let mut roots = RootCertStore::empty();
    roots.add(leaf).map_err(io::Error::other)?;
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![PROTOCOL.to_vec()];

    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
    stream.write_all(key.text().as_bytes()).await?;
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_unlock_key_reaches_only_the_manager_that_prepared_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let prepare = |name: &str| UnlockReceiver::prepare(&dir.path().join(name)).unwrap();
        let certificate = prepare("manager").certificate;
        let key = UnlockKey::generate().unwrap();

        for (name, expected) in [("manager", Some(key.clone())), ("other", None)] {
            let receiver = prepare(name);
            let (near, far) = tokio::io::duplex(1 << 16);
            let (sent, received) =
                tokio::join!(send_unlock_key(near, &certificate, &key), receiver.receive(far));
            assert_eq!(sent.is_ok(), expected.is_some());
            assert_eq!(received.ok(), expected);
        }
    }
}
