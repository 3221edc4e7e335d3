//! A node's TLS certificate and trusted roots, which can be replaced while connections are open.
//!
//! Each handshake uses the newest certificate and roots, and open connections keep theirs. Session
//! resumption is off, so an old identity can't come back.

use std::fmt::{self, Debug, Formatter};
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::ca::{self, CaError};
use crate::connect::OwnRoute;
use crate::identity::{IdentityError, NodeIdentity};
use crate::key::NodeKey;
use crate::rotation::digest_of;
use crate::verify::{ClientVerifier, ExpectedPeer, ServerVerifier, Trust, provider};

/// Certificate and trust of this node.
pub struct NodeTls {
    own: ArcSwap<OwnCertificate>,
    trust: ArcSwap<Trust>,
    own_route: OwnRoute,
    detours: crate::detour::Detours,
}

struct OwnCertificate {
    identity: NodeIdentity,
    /// The digest of the trusted roots.
    trust_digest: String,
    /// Shown to servers: the chain alone.
    client: Arc<CertifiedKey>,
    /// Shown to clients: with the roots, of which a joining node looks for the pinned one.
    server: Arc<CertifiedKey>,
}

impl NodeTls {
    /// From the PEM texts that [`crate::IdentityFiles`] keeps.
    ///
    /// # Errors
    /// When a text is damaged, or key, certificate and roots do not belong together.
    pub fn new(key: &NodeKey, chain_pem: &str, roots_pem: &str) -> Result<Arc<Self>, TlsError> {
        let (own, trust) = load(key, chain_pem, roots_pem)?;
        let own = ArcSwap::from_pointee(own);
        let trust = ArcSwap::from_pointee(trust);
        Ok(Arc::new(Self {
            own,
            trust,
            own_route: OwnRoute::default(),
            detours: Default::default(),
        }))
    }

    /// Makes this node's dialers connect to `local` instead of `advertised`, so that a manager
    /// reaches itself at an address that it doesn't listen on. Only the first call has an effect.
    pub fn reach_self_at(&self, advertised: std::net::SocketAddr, local: std::net::SocketAddr) {
        let _ = self.own_route.set((advertised.to_string(), local));
    }

    /// `true` if `address` is the advertised one that was passed to [`Self::reach_self_at`].
    #[must_use]
    pub fn is_forwarded_to_self(&self, address: &str) -> bool {
        self.own_route.get().is_some_and(|(advertised, _)| advertised == address)
    }

    /// The managers through which this node's dialers may reach the leader.
    #[must_use]
    pub fn detours(&self) -> &crate::detour::Detours {
        &self.detours
    }

    pub(crate) fn own_route(&self) -> OwnRoute {
        Arc::clone(&self.own_route)
    }

    /// Uses a new certificate and roots from the next handshake on. Fails like [`Self::new`], and
    /// if the node or cluster would change. Nothing changes on failure.
    pub fn replace(&self, key: &NodeKey, chain_pem: &str, roots_pem: &str) -> Result<(), TlsError> {
        let (own, trust) = load(key, chain_pem, roots_pem)?;
        let before = self.identity();
        if (own.identity.node, own.identity.cluster) != (before.node, before.cluster) {
            return Err(TlsError::OtherNode);
        }
        // New trust first: a peer that has renewed already is then believed either way.
        self.trust.store(Arc::new(trust));
        self.own.store(Arc::new(own));
        Ok(())
    }

    /// Returns this node's identity by its newest certificate.
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.own.load().identity.clone()
    }

    /// The digest of the trusted roots. See [`crate::trust_digest`].
    #[must_use]
    pub fn trust_digest(&self) -> String {
        self.own.load().trust_digest.clone()
    }

    /// For the listening side, speaking `protocol` (ALPN). Clients may come without a
    /// certificate: see [`crate::require_role`].
    ///
    /// # Errors
    /// Only when the provider lacks TLS 1.3, which a build decides.
    pub fn server_config(self: &Arc<Self>, protocol: &[u8]) -> Result<Arc<ServerConfig>, TlsError> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Provider)?
            .with_client_cert_verifier(Arc::new(ClientVerifier { tls: Arc::clone(self) }))
            .with_cert_resolver(Arc::new(CertificateResolver(Arc::clone(self))));
        config.alpn_protocols = vec![protocol.to_vec()];
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Arc::new(config))
    }

    /// For the dialling side, speaking `protocol` (ALPN), which shows this node's certificate.
    ///
    /// # Errors
    /// Only when the provider lacks TLS 1.3, which a build decides.
    pub fn client_config(
        self: &Arc<Self>,
        expected: ExpectedPeer,
        protocol: &[u8],
    ) -> Result<Arc<ClientConfig>, TlsError> {
        self.client_config_for(expected, Some(crate::CertificateRole::Manager), protocol)
    }

    pub(crate) fn client_config_for(
        self: &Arc<Self>,
        expected: ExpectedPeer,
        role: Option<crate::CertificateRole>,
        protocol: &[u8],
    ) -> Result<Arc<ClientConfig>, TlsError> {
        let check = ServerVerifier { tls: Arc::clone(self), expected, role };
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Provider)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(check))
            .with_client_cert_resolver(Arc::new(CertificateResolver(Arc::clone(self))));
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    pub(crate) fn trust(&self) -> Arc<Trust> {
        self.trust.load_full()
    }
}

/// Returns the TLS settings for an external CA, whose server certificate must come from one of
/// `roots_pem`. The client presents the certificate of `own`, if there is one.
pub fn external_ca_config(
    roots_pem: &str,
    own: Option<&Arc<NodeTls>>,
) -> Result<ClientConfig, TlsError> {
    let mut roots = RootCertStore::empty();
    for root in ca::certificates(roots_pem)? {
        roots.add(root).map_err(|_| TlsError::Roots)?;
    }

    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Provider)?
        .with_root_certificates(roots);
    Ok(match own {
        Some(own) => config.with_client_cert_resolver(Arc::new(CertificateResolver(own.clone()))),
        None => config.with_no_client_auth(),
    })
}

impl Debug for NodeTls {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let identity = self.identity();
        write!(f, "NodeTls({} {})", identity.role, identity.node)
    }
}

/// The TLS identity could not be made or replaced.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The chain has no certificate.
    #[error("certificate chain is empty")]
    EmptyChain,
    /// No root, or one that cannot be a trust anchor.
    #[error("CA certificate must contain one or more root certificates and nothing else")]
    Roots,
    /// The private key is of another certificate.
    #[error("private key does not match the certificate")]
    KeyMismatch(#[source] rustls::Error),
    /// The key is damaged.
    #[error("private key must be a P-256 key in PKCS#8 PEM")]
    Key,
    /// A replacement for another node or cluster would change who this node is.
    #[error("a renewed certificate must have the same node ID and cluster ID")]
    OtherNode,
    /// The build lacks TLS 1.3.
    #[error("the TLS provider does not support TLS 1.3")]
    Provider(#[source] rustls::Error),
    /// A PEM text is damaged.
    #[error(transparent)]
    Pem(#[from] CaError),
    /// The certificate is not a node's.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Looks up the current certificate for each handshake.
#[derive(Debug)]
struct CertificateResolver(Arc<NodeTls>);

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.own.load().server))
    }
}

impl ResolvesClientCert for CertificateResolver {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _sigschemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.own.load().client))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// ALPN protocol name of ordinary connections.
pub const PROTOCOL_HTTP: &[u8] = b"h2";

fn load(
    key: &NodeKey,
    chain_pem: &str,
    roots_pem: &str,
) -> Result<(OwnCertificate, Trust), TlsError> {
    let chain = ca::certificates(chain_pem)?;
    let roots = ca::certificates(roots_pem)?;
    let identity = NodeIdentity::from_der(chain.first().ok_or(TlsError::EmptyChain)?)?;
    if roots.is_empty() {
        return Err(TlsError::Roots);
    }
    let trust = Trust::new(&roots).ok_or(TlsError::Roots)?;
    let trust_digest = digest_of(&roots);
    let mut with_roots = chain.clone();
    with_roots.extend(roots.into_iter().filter(|root| !chain.contains(root)));
    let own = OwnCertificate {
        identity,
        trust_digest,
        client: certified(chain, key)?,
        server: certified(with_roots, key)?,
    };
    Ok((own, trust))
}

fn certified(
    chain: Vec<CertificateDer<'static>>,
    key: &NodeKey,
) -> Result<Arc<CertifiedKey>, TlsError> {
    let der = PrivateKeyDer::from_pem_slice(key.pem().as_bytes()).map_err(|_| TlsError::Key)?;
    CertifiedKey::from_der(chain, der, &provider()).map(Arc::new).map_err(TlsError::KeyMismatch)
}
