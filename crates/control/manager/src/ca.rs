//! The cluster's CAs as the managers use them: which one signs, and whether it does so with its key
//! or through an external server.

mod cfssl;
mod rotation;
mod signer;

use pki::{CaCertificate, CaError};
use types::{
    CaPhase, CaRotation, Cluster, ErrorCode, ExternalCa, Fault, OutgoingCa, RedactedString,
};
use wire::v1;

pub use self::rotation::{SuppliedCa, replace_ca};
pub(crate) use self::rotation::{decide_external_cas, plan_rotation};
pub use self::signer::{CertificateSigner, SignedCertificate};

/// A CA with the means to sign.
#[derive(Clone, Debug)]
pub(crate) struct SigningCa {
    certificate: CaCertificate,
    /// Empty if only the external CA has it.
    key: RedactedString,
    /// If there are any, they sign instead of the key.
    urls: Vec<String>,
    /// This manager has just generated it.
    is_new: bool,
}

impl SigningCa {
    fn new(certificate: &str, key: &str, external: &[ExternalCa]) -> Result<Self, Fault> {
        let certificate = CaCertificate::from_pem(certificate).map_err(internal)?;
        let key = RedactedString(key.to_owned());
        let mut ca = Self { certificate, key, urls: Vec::new(), is_new: false };
        ca.urls = external.iter().filter(|it| ca.uses(it)).map(|it| it.url.clone()).collect();
        Ok(ca)
    }

    /// Returns the CA that signs node certificates now.
    pub(crate) fn from_cluster(cluster: &Cluster) -> Result<Self, Fault> {
        let external = &cluster.spec.external_cas;
        let rotation = cluster.ca_rotation.as_deref();
        // If only the way of signing changes, every node already trusts the next CA.
        let is_trusted =
            |next: &&CaRotation| next.phase.is_none() || next.certificate == cluster.ca_certificate;
        if let Some(next) = rotation.filter(is_trusted) {
            return Self::new(&next.certificate, &next.key, external);
        }

        // The settings name the next CA's servers as soon as its rotation begins.
        let mut ca = Self::new(&cluster.ca_certificate, &cluster.ca_key, external)?;
        let mut outgoing = rotation.into_iter().flat_map(|next| &next.outgoing);
        if let Some(known) = outgoing.find(|it| it.certificate == cluster.ca_certificate) {
            ca.urls.retain(|url| !known.urls.contains(url));
            ca.urls.splice(..0, known.urls.iter().cloned());
        }
        Ok(ca)
    }

    /// Returns a previous CA with its key, while every node is known to trust it.
    fn fallback(cluster: &Cluster) -> Option<Self> {
        let rotation =
            cluster.ca_rotation.as_ref().filter(|it| it.phase == Some(CaPhase::Renew))?;
        let previous = rotation.outgoing.iter().find(|it| !it.key.0.is_empty())?;
        Self::new(&previous.certificate, &previous.key.0, &[]).ok()
    }

    pub(crate) fn uses(&self, external: &ExternalCa) -> bool {
        let has_key = !self.key.0.is_empty();
        if external.ca_certificate.is_empty() {
            return !has_key;
        }

        // The key of a generated CA never leaves the managers, so no server can sign for it.
        !(has_key && self.certificate.is_generated())
            && CaCertificate::from_pem(&external.ca_certificate)
                .is_ok_and(|it| it == self.certificate)
    }

    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    pub(crate) fn is_external(&self) -> bool {
        !self.urls.is_empty() || self.key.0.is_empty()
    }

    fn to_outgoing(&self) -> OutgoingCa {
        let Self { certificate, key, urls, .. } = self.clone();
        OutgoingCa { certificate: certificate.pem(), key, urls }
    }
}

/// Returns what a node has to do in the current phase of a staged rotation.
pub(crate) fn order(cluster: &Cluster) -> Option<v1::CaOrder> {
    let phase = cluster.ca_phase()?;
    let roots = cluster.trusted_cas();
    let issuer = match phase {
        CaPhase::Trust => roots.clone(),
        CaPhase::Renew | CaPhase::Retire => cluster.ca_certificate.clone(),
    };
    Some(v1::CaOrder { roots, issuer })
}

fn internal(error: CaError) -> Fault {
    Fault::new(ErrorCode::Internal, error.to_string())
}
