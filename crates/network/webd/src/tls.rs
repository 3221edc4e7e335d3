//! Builds the TLS settings of each host name, and reads which name a client asks for.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    Accepted, Acceptor, NoServerSessionStorage, ProducesTickets, WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// A fatal `unrecognized_name` alert.
pub(crate) const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];
const HELLO_BYTES_MAX: usize = 64 << 10;
/// Most hellos fit into one piece.
const HELLO_PIECE_BYTES: usize = 2 << 10;

#[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));
/// Without it, sessions just aren't resumed.
static TICKETER: LazyLock<Option<Arc<dyn ProducesTickets>>> =
    LazyLock::new(|| rustls::crypto::ring::Ticketer::new().ok());

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_slice_iter(pem.as_bytes());
    all.collect::<Result<_, _>>().map_err(|error| error.to_string())
}

pub(crate) fn certified_key(chain: &str, key: &str) -> Result<Arc<CertifiedKey>, String> {
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| error.to_string())?;
    let pair = CertifiedKey::from_der(certificates(chain)?, key, &PROVIDER);
    pair.map(Arc::new).map_err(|error| error.to_string())
}

/// The handshake lets clients without a certificate in, because other paths may be open to them.
/// Each route checks the certificate again for itself.
pub(crate) fn client_verifier(ca: &str) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(ca)?);
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&PROVIDER));
    builder.allow_unauthenticated().build().map_err(|error| error.to_string())
}

/// `client_cas` is empty unless a route of the name requires client certificates.
pub(crate) fn server_config(
    key: &Arc<CertifiedKey>,
    client_cas: &str,
) -> Result<Arc<ServerConfig>, String> {
    let clients = match client_cas {
        "" => WebPkiClientVerifier::no_client_auth(),
        cas => client_verifier(cas)?,
    };
    let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(clients)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(key))));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 1;
    // A session from before a name required certificates would be resumed without one.
    if let Some(ticketer) = TICKETER.as_ref().filter(|_| client_cas.is_empty()) {
        config.ticketer = Arc::clone(ticketer);
    }
    Ok(Arc::new(config))
}

/// Reads a client's first message. Also returns its bytes, in case the handshake is passed on.
pub(crate) async fn read_hello(stream: &mut TcpStream) -> io::Result<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::new();
    let mut buffer = [0; HELLO_PIECE_BYTES];
    while bytes.len() < HELLO_BYTES_MAX {
        let length = stream.read(&mut buffer).await?;
        let mut piece = &buffer[..length];
        if piece.is_empty() {
            break;
        }
        bytes.extend_from_slice(piece);
        while !piece.is_empty() && acceptor.read_tls(&mut piece)? > 0 {}

        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(accepted)) => return Ok((accepted, bytes)),
            Err((error, mut alert)) => {
                let mut response = Vec::new();
                alert.write_all(&mut response)?;
                stream.write_all(&response).await?;
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}
