//! rustls verifiers that check a peer's chain, role, cluster and node ID against the current roots.
//!
//! They only add restrictions: nothing that webpki rejects is accepted.

use std::sync::Arc;

use base::{Id, Timestamp};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::identity::{CertificateRole, IdentityError, NodeIdentity};
use crate::pin::RootPin;
use crate::tls::NodeTls;
use crate::token::CaDigest;

/// The roots that a node trusts, with the verifiers built from them.
#[derive(Debug)]
pub(crate) struct Trust {
    server: Arc<WebPkiServerVerifier>,
    client: Arc<dyn ClientCertVerifier>,
}

impl Trust {
    /// `None` when there is no usable root among `roots`.
    pub(crate) fn new(roots: &[CertificateDer<'static>]) -> Option<Self> {
        let mut store = RootCertStore::empty();
        for root in roots {
            store.add(root.clone()).ok()?;
        }
        let store = Arc::new(store);
        let provider = provider();
        let server =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&store), provider.clone());
        let client = WebPkiClientVerifier::builder_with_provider(store, provider);
        Some(Self { server: server.build().ok()?, client: client.build().ok()? })
    }

    pub(crate) fn check_server(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        role: CertificateRole,
        now: UnixTime,
    ) -> Result<NodeIdentity, Error> {
        let name = ServerName::try_from(role.organizational_unit())
            .map_err(|_| Error::General("server name".to_owned()))?;
        self.server.verify_server_cert(leaf, chain, &name, &[], now)?;
        identity(leaf)
    }

    /// Checks that the certificate is accepted at both ends of a connection.
    pub(crate) fn check_node(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        self.check_server(leaf, chain, identity(leaf)?.role, now)?;
        self.client.verify_client_cert(leaf, chain, now).map(drop)
    }
}

/// Requirements on the peer, beyond being a member of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExpectedPeer {
    /// The node it must be; `None` where only the address is known.
    pub node: Option<Id>,
}

/// Accepts a server of this node's cluster.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) tls: Arc<NodeTls>,
    pub(crate) expected: ExpectedPeer,
    /// `None`: any role.
    pub(crate) role: Option<CertificateRole>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // This comes first, so that an invalid chain means that the peer claims to be of this
        // cluster. `is_from_own_cluster` relies on that.
        let claimed = identity(end_entity)?;
        if claimed.cluster != self.tls.identity().cluster {
            return Err(refuse(PeerMismatch::Cluster(claimed.cluster)));
        }

        // So does this, because a former manager that listens as a worker is no manager.
        let role = self.role.unwrap_or(claimed.role);
        if claimed.role != role {
            return Err(refuse(PeerMismatch::Role(claimed.role)));
        }

        let found = self.tls.trust().check_server(end_entity, intermediates, role, now)?;
        match self.expected.node {
            Some(expected) if expected != found.node => {
                Err(refuse(PeerMismatch::Node { expected, found: found.node }))
            }
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

/// Accepts a client of this node's cluster, or one without a certificate.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) tls: Arc<NodeTls>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified =
            self.tls.trust().client.verify_client_cert(end_entity, intermediates, now)?;
        let found = identity(end_entity)?;
        if found.cluster != self.tls.identity().cluster {
            return Err(refuse(PeerMismatch::Cluster(found.cluster)));
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

/// Accepts a manager whose root matches a join token's digest, and records the result in `pin`.
#[derive(Debug)]
pub(crate) struct PinVerifier {
    pub(crate) pin: Arc<RootPin>,
}

impl PinVerifier {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<CertificateDer<'static>, PeerMismatch> {
        let pinned = |root: &&CertificateDer<'_>| CaDigest::of(root) == self.pin.digest();
        let root = chain.iter().find(pinned).ok_or(PeerMismatch::Digest)?;
        let root = root.clone().into_owned();
        let trust = Trust::new(std::slice::from_ref(&root)).ok_or(PeerMismatch::Root)?;
        let found = trust
            .check_server(leaf, chain, CertificateRole::Manager, now)
            .map_err(|error| mismatch_of(error, now))?;
        if found.role != CertificateRole::Manager {
            return Err(PeerMismatch::Role(found.role));
        }
        Ok(root)
    }
}

impl ServerCertVerifier for PinVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let outcome = self.check(end_entity, intermediates, now);
        let answer = match &outcome {
            Ok(_) => Ok(ServerCertVerified::assertion()),
            Err(mismatch) => Err(refuse(mismatch.clone())),
        };
        self.pin.record(outcome);
        answer
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

/// The peer is not the one this node meant to reach.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum PeerMismatch {
    /// A worker answered where a manager was expected.
    #[error("peer must be a manager, but its certificate says {0}")]
    Role(CertificateRole),
    /// The address belongs to another cluster.
    #[error("peer belongs to another cluster, {0}")]
    Cluster(Id),
    /// The address belongs to another node by now.
    #[error("peer must be node {expected}, but its certificate says {found}")]
    Node { expected: Id, found: Id },
    /// The token is for another cluster, or the connection is being intercepted.
    #[error("remote CA does not match fingerprint: the token belongs to another cluster")]
    Digest,
    /// The pinned certificate is no root.
    #[error("the CA certificate of the cluster cannot be used as a root")]
    Root,
    /// A certificate of the cluster is not valid yet or any more, by this host's clock.
    #[error(
        "the manager's certificates are not valid according to this host's clock, which says {0}"
    )]
    Clock(Timestamp),
    /// The manager's own certificate does not follow from the pinned root.
    #[error("the manager's certificate was rejected")]
    Chain(#[source] Error),
}

fn mismatch_of(error: Error, now: UnixTime) -> PeerMismatch {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    match error {
        Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
        ) => PeerMismatch::Clock(Timestamp(now.as_secs().saturating_mul(1_000))),
        error => PeerMismatch::Chain(error),
    }
}

/// The one cryptography provider of the program.
#[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}

fn identity(leaf: &CertificateDer<'_>) -> Result<NodeIdentity, Error> {
    NodeIdentity::from_der(leaf).map_err(|error: IdentityError| {
        Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))
    })
}

fn refuse(mismatch: PeerMismatch) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(mismatch))))
}

fn only_tls13() -> Error {
    Error::PeerIncompatible(rustls::PeerIncompatible::Tls12NotOffered)
}
