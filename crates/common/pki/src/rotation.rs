//! CA rotation: cross-signs the new CA with the old one, and computes digests of root sets.
//!
//! With the cross-signed certificate in the chain, a certificate from the new CA is accepted by
//! nodes that trust either CA.

use base::Timestamp;
use rustls_pki_types::CertificateDer;

use crate::ca::{self, CaError, RootCa};
use crate::token::CaDigest;

impl RootCa {
    /// Certifies the key of the next CA, and returns the certificate as PEM.
    ///
    /// # Errors
    /// When the system has no entropy, or the provider refuses to sign.
    pub fn cross_sign(&self, next: &Self, now: Timestamp) -> Result<String, CaError> {
        let params = ca::ca_params(self.not_after().min(next.not_after()), 0, now)?;
        let linked = params.signed_by(next.key(), &self.issuer()?);
        Ok(linked.map_err(CaError::Sign)?.pem())
    }
}

/// A digest of the roots in a PEM text, independent of whitespace. Nodes report it for the CAs they
/// trust.
///
/// # Errors
/// When the text does not hold certificates.
pub fn trust_digest(roots_pem: &str) -> Result<String, CaError> {
    Ok(digest_of(&ca::certificates(roots_pem)?))
}

pub(crate) fn digest_of(roots: &[CertificateDer<'_>]) -> String {
    let mut digests: Vec<String> =
        roots.iter().map(|root| CaDigest::of(root).to_string()).collect();
    digests.sort();
    CaDigest::of(digests.concat().as_bytes()).to_string()
}

#[cfg(test)]
mod tests {
    use base::{Id, Millis};
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::CertificateSubject;
    use crate::identity::{CertificateRole, wall_now};
    use crate::key::NodeKey;
    use crate::verify::Trust;

    /// `true` if a node with these roots accepts a server with this chain.
    fn is_trusted(chain: &str, roots: &str) -> bool {
        let chain = ca::certificates(chain).unwrap();
        let roots = ca::certificates(roots).unwrap();
        let trust = Trust::new(&roots).unwrap();
        trust
            .check_server(&chain[0], &chain[1..], CertificateRole::Manager, UnixTime::now())
            .is_ok()
    }

    #[test]
    fn a_cross_signed_chain_is_trusted_under_either_ca() {
        let now = wall_now();
        let old = RootCa::generate(now).unwrap();
        let new = RootCa::generate(now).unwrap();
        let id = |number| Id::from_u128(number).unwrap();
        let subject =
            CertificateSubject { node: id(7), role: CertificateRole::Manager, cluster: id(9) };
        let issued = |root: &RootCa| {
            let request = NodeKey::generate().unwrap().signing_request().unwrap();
            root.issue(&request, &subject, Millis::from_secs(7_200), now).unwrap().chain_pem
        };
        let before = issued(&old);
        let bare = issued(&new);
        let linked = bare.clone() + &old.cross_sign(&new, now).unwrap();
        let old = old.certificate_pem();
        let new = new.certificate_pem();
        let both = old.clone() + &new;
        for (chain, roots, expected) in [
            (&before, &old, true),
            (&before, &both, true),
            (&before, &new, false),
            (&linked, &old, true),
            (&linked, &both, true),
            (&linked, &new, true),
            (&bare, &old, false),
            (&bare, &new, true),
        ] {
            assert_eq!(is_trusted(chain, roots), expected);
        }
    }

    #[test]
    fn the_trust_digest_depends_only_on_the_roots() {
        let root = || RootCa::generate(wall_now()).unwrap().certificate_pem();
        let item = root();
        let two = root();
        let named = |text: &str| trust_digest(text).unwrap();
        assert_eq!(named(&format!("{item}{two}")), named(&format!("\n{two}\n\n{item}")));
        assert_ne!(named(&item), named(&two));
        assert_ne!(named(&item), named(&format!("{item}{two}")));
    }
}
