//! The TLS client of a joining node, which has a join token but no certificate yet.
//!
//! The manager's root is checked against the token's digest before any byte of the secret is sent.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls_pki_types::CertificateDer;

use crate::ca;
use crate::connect::TlsDialer;
use crate::tls::{PROTOCOL_HTTP, TlsError};
use crate::token::CaDigest;
use crate::verify::{PeerMismatch, PinVerifier, provider};

/// Dials managers that chain up to one pinned root, showing no certificate.
#[derive(Debug, Clone)]
pub struct PinnedConnector {
    pin: Arc<RootPin>,
    config: Arc<ClientConfig>,
    /// The managers through which the leader may be reached.
    pub detours: crate::detour::Detours,
}

impl PinnedConnector {
    /// For the digest of a join token.
    ///
    /// # Errors
    /// Only when the provider lacks TLS 1.3, which a build decides.
    pub fn new(digest: CaDigest) -> Result<Self, TlsError> {
        let pin = Arc::new(RootPin { digest, outcome: Mutex::new(None) });
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Provider)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(PinVerifier { pin: Arc::clone(&pin) }))
            .with_no_client_auth();
        config.alpn_protocols = vec![PROTOCOL_HTTP.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Self { pin, config: Arc::new(config), detours: Default::default() })
    }

    /// For `Endpoint::connect_with_connector_lazy`; see [`crate::channel`].
    #[must_use]
    pub fn connector(&self) -> TlsDialer {
        TlsDialer::from_config(Arc::clone(&self.config), self.detours.clone())
    }

    /// The root of the cluster, PEM, once a handshake was done.
    ///
    /// # Errors
    /// When there was none yet, or why the last one was refused.
    pub fn root_pem(&self) -> Result<String, PinError> {
        let outcome = self.pin.outcome.lock();
        match outcome.as_ref() {
            None => Err(PinError::NoHandshake),
            Some(Err(mismatch)) => Err(PinError::Refused(mismatch.clone())),
            Some(Ok(root)) => Ok(ca::to_pem(root)),
        }
    }
}

/// The manager's root is not known.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum PinError {
    /// No manager was reached: address, port or network are wrong.
    #[error("no manager has presented a certificate yet")]
    NoHandshake,
    /// A manager was reached and is not one of the token's cluster.
    #[error(transparent)]
    Refused(#[from] PeerMismatch),
}

/// Root digest that is looked for, and the result of the last handshake.
#[derive(Debug)]
pub(crate) struct RootPin {
    digest: CaDigest,
    outcome: Mutex<Option<Result<CertificateDer<'static>, PeerMismatch>>>,
}

impl RootPin {
    pub(crate) fn digest(&self) -> CaDigest {
        self.digest
    }

    pub(crate) fn record(&self, outcome: Result<CertificateDer<'static>, PeerMismatch>) {
        *self.outcome.lock() = Some(outcome);
    }
}
