//! Selects the CA that signs certificates, and starts CA rotations.
//!
//! During a rotation, certificates carry a cross-signed link, so nodes that trust either CA accept
//! them.

use base::Timestamp;
use pki::{CaError, JoinToken, RootCa, trust_digest};
use state::{Change, Snapshot};
use types::{CaRotation, Cluster, ErrorCode, Fault, NodeState};

/// The signing CA, with the cross-signed certificate and trusted roots that go out with each
/// certificate.
pub(crate) struct SigningCa {
    pub root: RootCa,
    /// Appended to the certificate, to link it to the CA that some nodes still trust.
    pub cross_signed: String,
    /// All that a node should trust.
    pub roots: String,
}

impl SigningCa {
    pub(crate) fn from_cluster(cluster: &Cluster) -> Result<Self, Fault> {
        let read = |certificate, key| RootCa::from_pem(certificate, key).map_err(internal);
        let known = &cluster.ca_certificate;
        let key = &cluster.ca_key;
        let Some(next) = &cluster.ca_rotation else {
            return Ok(Self {
                root: read(known, key)?,
                cross_signed: String::new(),
                roots: known.clone(),
            });
        };
        let root = read(&next.certificate, &next.key)?;
        Ok(Self {
            root,
            cross_signed: next.cross_signed.clone(),
            roots: known.clone() + &next.certificate,
        })
    }
}

/// Returns the change that starts a CA rotation.
pub fn begin_rotation(view: &Snapshot, cluster: &Cluster, now: Timestamp) -> Result<Change, Fault> {
    let is_older = |node: &&std::sync::Arc<types::Node>| {
        node.status.state == NodeState::Ready && node.description.trust.is_empty()
    };
    if let Some(node) = view.nodes().find(is_older) {
        let message = format!(
            "{} runs a version of Shoal that does not support CA rotation",
            node.hostname()
        );
        let fault = Fault::new(ErrorCode::FailedPrecondition, message);
        return Err(fault.hint("upgrade Shoal on that node first"));
    }
    let old = RootCa::from_pem(&cluster.ca_certificate, &cluster.ca_key).map_err(internal)?;
    let next = RootCa::generate(now).map_err(internal)?;
    let token = || -> Result<String, Fault> {
        let drawn = JoinToken::generate(next.digest());
        let drawn = drawn.map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
        Ok(drawn.text().to_string())
    };
    let certificate = next.certificate_pem();
    Ok(Change::BeginCaRotation(Box::new(CaRotation {
        cross_signed: old.cross_sign(&next, now).map_err(internal)?,
        worker_token: token()?,
        manager_token: token()?,
        trust_both: trust_digest(&(cluster.ca_certificate.clone() + &certificate))
            .map_err(internal)?,
        trust: trust_digest(&certificate).map_err(internal)?,
        key: next.key_pem().to_owned(),
        certificate,
    })))
}

fn internal(error: CaError) -> Fault {
    Fault::new(ErrorCode::Internal, error.to_string())
}
