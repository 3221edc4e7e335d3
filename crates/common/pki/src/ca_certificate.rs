//! A CA's certificate without its key, and the checks of the node certificates that it has signed.
//!
//! The certificate is the trust anchor even if it is an intermediate, so the CAs above it can't
//! create nodes.

use std::collections::BTreeSet;

use base::Timestamp;
use rcgen::PublicKeyData as _;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{GeneralName, X509Certificate};

use crate::ca::{self, CaError, CertificateSubject, GENERATED_NAME, IssuedCertificate};
use crate::identity::{self, IdentityError, NodeIdentity};
use crate::limits;
use crate::token::CaDigest;
use crate::verify::Trust;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaCertificate {
    der: CertificateDer<'static>,
    not_before: Timestamp,
    not_after: Timestamp,
    is_generated: bool,
}

/// What is wrong with a node certificate that a CA has signed.
#[derive(Debug, thiserror::Error)]
pub enum IssuedError {
    #[error("it is not a chain of up to {} PEM certificates", limits::ISSUED_CHAIN_MAX)]
    Pem,
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("it is for another key than the one in the request")]
    Key,
    #[error("it is for another node, role or cluster than the one in the request")]
    Subject,
    #[error("its alternative names must be exactly the role and the node ID")]
    Names,
    #[error("it is a CA certificate")]
    IsCa,
    #[error("its usages must include digital signature, server auth and client auth")]
    Usage,
    #[error("it must be valid for at least 1h, but is valid from {0} to {1}")]
    Lifetime(Timestamp, Timestamp),
    #[error("it cannot be verified with the CA certificate")]
    Chain(#[source] rustls::Error),
}

impl CaCertificate {
    /// Fails unless the text is exactly one certificate, which may sign others.
    pub fn from_pem(text: &str) -> Result<Self, CaError> {
        if text.len() > limits::CA_PEM_BYTES_MAX {
            return Err(CaError::Pem);
        }
        let [der] = <[_; 1]>::try_from(ca::certificates(text)?).map_err(|_| CaError::Pem)?;

        let parsed = identity::parse(&der)?;
        let usage = parsed.key_usage().map_err(|_| IdentityError::Certificate)?;
        if !parsed.is_ca() || usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
            return Err(CaError::NotACa);
        }

        let subject = parsed.subject();
        let is_generated = subject == parsed.issuer()
            && subject.iter_attributes().map(|it| it.as_str().ok()).eq([Some(GENERATED_NAME)]);
        let not_before = identity::seconds(parsed.validity().not_before.timestamp());
        let not_after = identity::seconds(parsed.validity().not_after.timestamp());
        Ok(Self { der, not_before, not_after, is_generated })
    }

    #[must_use]
    pub fn pem(&self) -> String {
        ca::to_pem(&self.der)
    }

    /// Returns the digest that join tokens pin.
    #[must_use]
    pub fn digest(&self) -> CaDigest {
        CaDigest::of(&self.der)
    }

    #[must_use]
    pub fn not_after(&self) -> Timestamp {
        self.not_after
    }

    /// Returns `true` for the roots that Shoal and Swarm generate.
    #[must_use]
    pub fn is_generated(&self) -> bool {
        self.is_generated
    }

    pub(crate) fn parsed(&self) -> Result<X509Certificate<'_>, IdentityError> {
        identity::parse(&self.der)
    }

    /// Rejects a CA that isn't valid yet, or that would soon have to be replaced.
    pub fn check_lifetime(&self, now: Timestamp) -> Result<(), CaError> {
        if now < self.not_before {
            return Err(CaError::NotValidYet(self.not_before));
        }
        if self.not_after < now + limits::CA_LIFETIME_MIN {
            return Err(CaError::ExpiresSoon(self.not_after));
        }
        Ok(())
    }

    /// Checks that `chain_pem` is what was requested, and that the other nodes will accept it.
    pub fn check_issued(
        &self,
        chain_pem: &str,
        request_pem: &str,
        subject: &CertificateSubject,
        now: Timestamp,
    ) -> Result<IssuedCertificate, IssuedError> {
        let mut chain = ca::certificates(chain_pem).map_err(|_| IssuedError::Pem)?;
        chain.retain(|certificate| *certificate != self.der);
        let leaf = chain.first().filter(|_| chain.len() <= limits::ISSUED_CHAIN_MAX);
        let leaf = leaf.ok_or(IssuedError::Pem)?;

        let identity = NodeIdentity::from_der(leaf)?;
        let NodeIdentity { node, role, cluster, not_before, not_after, .. } = identity;
        if (CertificateSubject { node, role, cluster }) != *subject {
            return Err(IssuedError::Subject);
        }
        if not_after.since(not_before) < limits::CERTIFICATE_EXPIRY_MIN {
            return Err(IssuedError::Lifetime(not_before, not_after));
        }

        let parsed = identity::parse(leaf)?;
        let requested = ca::parse_request(request_pem).map_err(|_| IssuedError::Key)?.public_key;
        if parsed.public_key().subject_public_key.data.as_ref() != requested.der_bytes() {
            return Err(IssuedError::Key);
        }
        check_extensions(&parsed, subject)?;

        verify(&chain, std::slice::from_ref(&self.der), now).map_err(IssuedError::Chain)?;
        Ok(IssuedCertificate { chain_pem: chain.iter().map(ca::to_pem).collect(), identity })
    }
}

/// Returns `true` if nodes that trust these CAs accept this node certificate.
#[must_use]
pub fn is_issued_by(chain_pem: &str, roots_pem: &str, now: Timestamp) -> bool {
    match (ca::certificates(chain_pem), ca::certificates(roots_pem)) {
        (Ok(chain), Ok(roots)) => verify(&chain, &roots, now).is_ok(),
        _ => false,
    }
}

fn verify(
    chain: &[CertificateDer<'static>],
    roots: &[CertificateDer<'static>],
    now: Timestamp,
) -> Result<(), rustls::Error> {
    let (leaf, rest) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let trust = Trust::new(roots).ok_or(rustls::CertificateError::UnknownIssuer)?;
    trust.check_node(
        leaf,
        rest,
        UnixTime::since_unix_epoch(now.since(Timestamp::ZERO).as_duration()),
    )
}

fn check_extensions(
    certificate: &X509Certificate<'_>,
    subject: &CertificateSubject,
) -> Result<(), IssuedError> {
    if certificate.is_ca() {
        return Err(IssuedError::IsCa);
    }

    let usage = certificate.key_usage().map_err(|_| IssuedError::Usage)?;
    let extended = certificate.extended_key_usage().map_err(|_| IssuedError::Usage)?;
    if usage.is_some_and(|it| !it.value.digital_signature())
        || extended.is_some_and(|it| !(it.value.server_auth && it.value.client_auth))
    {
        return Err(IssuedError::Usage);
    }

    // A node writes its own request, and must not get further names through a lenient CA.
    let names = certificate.subject_alternative_name().ok().flatten().ok_or(IssuedError::Names)?;
    let names = names.value.general_names.iter().map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    });
    if names.collect::<Option<BTreeSet<_>>>() != Some(subject.names().into()) {
        return Err(IssuedError::Names);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use base::{Id, Millis};
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
        KeyUsagePurpose, SanType,
    };

    use super::*;
    use crate::{CertificateRole, NodeKey, RootCa};

    const NOW: Timestamp = Timestamp(1_795_000_000_000);
    const DAY: Millis = Millis::from_secs(86_400);

    #[test]
    fn a_certificate_that_differs_from_the_request_is_rejected() {
        let root = RootCa::generate(NOW).unwrap();
        let id = |number| Id::from_u128(number).unwrap();
        let subject =
            CertificateSubject { node: id(7), role: CertificateRole::Worker, cluster: id(9) };
        let key = NodeKey::generate().unwrap();
        let request = key.signing_request().unwrap();
        let check = |signer: &RootCa, key: &NodeKey, edit: &dyn Fn(&mut CertificateParams)| {
            let mut params = ca::leaf_params(&subject, NOW + DAY, NOW).unwrap();
            edit(&mut params);
            let signed = params.signed_by(&key.pair().unwrap(), &signer.issuer().unwrap());
            let chain = signed.unwrap().pem() + &root.certificate_pem();
            let checked = root.certificate().check_issued(&chain, &request, &subject, NOW);
            checked.map_err(|error| error.to_string())
        };

        let issued = check(&root, &key, &|_| {}).unwrap();
        assert_eq!(issued.identity.not_after, NOW + DAY);
        assert_eq!(issued.chain_pem.matches("BEGIN").count(), 1);

        let refusal = |edit: &dyn Fn(&mut CertificateParams)| check(&root, &key, edit).unwrap_err();
        let name = || SanType::DnsName("swarm-manager".try_into().unwrap());
        let unit = || DnType::OrganizationalUnitName;
        for (error, expected) in [
            (refusal(&|it| it.distinguished_name.push(unit(), "swarm-manager")), "another node"),
            (refusal(&|it| it.subject_alt_names.push(name())), "alternative names"),
            (refusal(&|it| it.subject_alt_names.clear()), "alternative names"),
            (refusal(&|it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), "is a CA"),
            (refusal(&|it| it.key_usages = vec![KeyUsagePurpose::KeyAgreement]), "usages"),
            (
                refusal(&|it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]),
                "usages",
            ),
            (refusal(&|it| it.not_after = it.not_before), "at least 1h"),
            (refusal(&|it| it.not_before += DAY.as_duration() / 2), "cannot be verified"),
            (check(&root, &NodeKey::generate().unwrap(), &|_| {}).unwrap_err(), "another key"),
            (
                check(&RootCa::generate(NOW).unwrap(), &key, &|_| {}).unwrap_err(),
                "cannot be verified",
            ),
        ] {
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }

    #[test]
    fn a_ca_must_be_valid_now_and_for_thirty_days() {
        let root = RootCa::generate(NOW).unwrap();
        let check = |now| root.certificate().check_lifetime(now);
        let last = root.not_after() - limits::CA_LIFETIME_MIN;

        assert!(check(NOW).is_ok() && check(last).is_ok());
        assert!(matches!(check(NOW - DAY), Err(CaError::NotValidYet(_))));
        assert!(matches!(check(last + Millis(1)), Err(CaError::ExpiresSoon(_))));
    }
}
