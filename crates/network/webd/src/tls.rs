//! Builds the TLS settings of each host name.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ProducesTickets, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig};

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
