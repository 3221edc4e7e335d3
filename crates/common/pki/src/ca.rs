//! The cluster CA: creates and loads the root, and signs node certificates.
//!
//! The caller decides who gets a certificate. Only the public key is taken from a signing request.

use std::fmt::{self, Debug, Formatter};
use std::time::Duration;

use base::{Id, Millis, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData as _, SanType, SerialNumber, SigningKey as _,
};
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::ParsedExtension;

use crate::ca_certificate::CaCertificate;
use crate::ca_key::{CaKey, CaKeyError};
use crate::identity::{CertificateRole, IdentityError, NodeIdentity};
use crate::key::{KeyError, NodeKey};
use crate::limits;
use crate::token::CaDigest;

/// A CA's certificate with its private key.
#[derive(Clone)]
pub struct RootCa {
    key: CaKey,
    certificate: CaCertificate,
}

/// Node that a certificate is for, with its role and cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateSubject {
    pub node: Id,
    pub role: CertificateRole,
    pub cluster: Id,
}

impl CertificateSubject {
    /// Returns the certificate's alternative names.
    #[must_use]
    pub fn names(&self) -> [String; 2] {
        [self.role.organizational_unit().to_owned(), self.node.to_string()]
    }
}

/// A freshly signed certificate.
#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    /// The node's certificate, PEM; the root is not part of it.
    pub chain_pem: String,
    /// Identity that the certificate states.
    pub identity: NodeIdentity,
}

impl RootCa {
    /// Generates the root of a new cluster, valid for 20 years.
    ///
    /// # Errors
    /// When the system has no entropy.
    pub fn generate(now: Timestamp) -> Result<Self, CaError> {
        let key = NodeKey::generate()?;
        // Allow one intermediate, for the cross-signed certificate of the next CA.
        let params = ca_params(now + limits::ROOT_EXPIRY, 1, now)?;
        let certificate = params.self_signed(&key.pair()?).map_err(CaError::Sign)?;
        Self::from_pem(&certificate.pem(), key.pem())
    }

    /// Loads a root from the output of [`Self::certificate_pem`] and [`Self::key_pem`]. Fails if
    /// either is damaged, they don't match, or the certificate is not a CA.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, CaError> {
        let certificate = CaCertificate::from_pem(certificate_pem)?;
        let key = CaKey::from_pem(key_pem)?;
        if certificate.parsed()?.public_key().subject_public_key.data.as_ref() != key.der_bytes() {
            return Err(CaError::KeyMismatch);
        }
        Ok(Self { key, certificate })
    }

    #[must_use]
    pub fn certificate(&self) -> &CaCertificate {
        &self.certificate
    }

    /// The root certificate, PEM.
    #[must_use]
    pub fn certificate_pem(&self) -> String {
        self.certificate.pem()
    }

    /// The root's private key, PEM; a secret of the whole cluster.
    #[must_use]
    pub fn key_pem(&self) -> &str {
        self.key.pem()
    }

    /// Returns the digest of the root certificate, which join tokens pin.
    #[must_use]
    pub fn digest(&self) -> CaDigest {
        self.certificate.digest()
    }

    /// Last moment of the root's validity.
    #[must_use]
    pub fn not_after(&self) -> Timestamp {
        self.certificate.not_after()
    }

    /// Signs the public key of `request_pem` for `subject`. Valid from an hour before `now` to
    /// `expiry` after it, or to the root's own end when that comes first.
    ///
    /// # Errors
    /// When the request is damaged, not proven by its key, not P-256, or `expiry` is too short.
    pub fn issue(
        &self,
        request_pem: &str,
        subject: &CertificateSubject,
        expiry: Millis,
        now: Timestamp,
    ) -> Result<IssuedCertificate, CaError> {
        if expiry < limits::CERTIFICATE_EXPIRY_MIN {
            return Err(CaError::ExpiryTooShort);
        }
        if self.not_after() <= now {
            return Err(CaError::Expired(self.not_after()));
        }
        let mut request = parse_request(request_pem)?;
        request.params = leaf_params(subject, (now + expiry).min(self.not_after()), now)?;

        let certificate = self.sign(request)?;
        let identity = NodeIdentity::from_der(&certificate)?;
        Ok(IssuedCertificate { chain_pem: to_pem(&certificate), identity })
    }

    /// The issuer of a certificate must equal the CA's subject byte for byte. rcgen can't write
    /// every name, such as `DC=corp,DC=example`, so it signs a draft whose issuer is then replaced.
    fn sign(
        &self,
        mut request: CertificateSigningRequestParams,
    ) -> Result<CertificateDer<'static>, CaError> {
        let own = self.certificate.parsed()?;
        let key_id = own.iter_extensions().find_map(|it| match it.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        request.params.use_authority_key_identifier_extension = key_id.is_some();
        let mut issuer = CertificateParams::default();
        issuer.key_identifier_method = KeyIdMethod::PreSpecified(key_id.unwrap_or_default());
        let draft = request.signed_by(&Issuer::new(issuer, self.key.clone()));

        let parts = split_sequence(draft.map_err(CaError::Sign)?.der())?;
        let [content, algorithm, _] = &parts[..] else { return Err(CaError::Pem) };
        let mut fields = split_sequence(content)?;
        *fields.get_mut(ISSUER_FIELD).ok_or(CaError::Pem)? = own.subject().as_raw().to_vec();
        let content = join_sequence(&fields);

        let signature = self.key.sign(&content).map_err(CaError::Sign)?;
        let signature =
            yasna::construct_der(|out| out.write_bitvec_bytes(&signature, signature.len() * 8));
        Ok(join_sequence(&[content, algorithm.clone(), signature]).into())
    }

    pub(crate) fn key(&self) -> &CaKey {
        &self.key
    }

    /// Only suits generated CAs, whose name rcgen can write.
    pub(crate) fn issuer(&self) -> Result<Issuer<'static, CaKey>, CaError> {
        Issuer::from_ca_cert_pem(&self.certificate.pem(), self.key.clone()).map_err(CaError::Sign)
    }
}

impl Debug for RootCa {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "RootCa({})", self.digest())
    }
}

/// The CA could not be created or loaded, or could not sign.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The CA certificate text is not exactly one PEM certificate.
    #[error("CA certificate must be exactly one PEM certificate")]
    Pem,
    /// The certificate may not sign others.
    #[error("CA certificate is not a certificate authority")]
    NotACa,
    #[error("CA certificate expired at {0}")]
    Expired(Timestamp),
    #[error("CA certificate is not valid until {0}")]
    NotValidYet(Timestamp),
    #[error("CA certificate must be valid for at least 30 more days, but expires at {0}")]
    ExpiresSoon(Timestamp),
    #[error(transparent)]
    CaKey(#[from] CaKeyError),
    /// Key and certificate are of different pairs.
    #[error("CA key does not match the CA certificate")]
    KeyMismatch,
    /// The cluster's certificate expiry is too short to renew in time.
    #[error("certificate expiry must be at least 1h")]
    ExpiryTooShort,
    /// A signing request of that size is not one.
    #[error("certificate signing request must be at most {max} bytes, not {bytes}")]
    RequestTooLarge { bytes: usize, max: usize },
    /// The request is damaged or not signed by its own key: the node must make a new one.
    #[error("certificate signing request is not valid")]
    Request(#[source] rcgen::Error),
    /// Only P-256 keys are certified.
    #[error("certificate signing request must contain a P-256 key")]
    RequestKey,
    /// The system has no entropy.
    #[error("cannot generate a certificate serial number")]
    Entropy,
    /// The provider refused to sign.
    #[error("certificate could not be signed")]
    Sign(#[source] rcgen::Error),
    /// A key could not be used.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The certificate does not read back as one.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// All certificates of a PEM text; a block of another kind is refused.
pub(crate) fn certificates(pem_text: &str) -> Result<Vec<CertificateDer<'static>>, CaError> {
    let blocks = pem::parse_many(pem_text).map_err(|_| CaError::Pem)?;
    if blocks.len() > limits::CHAIN_CERTIFICATES_MAX
        || blocks.iter().any(|block| block.tag() != "CERTIFICATE")
    {
        return Err(CaError::Pem);
    }
    Ok(blocks.into_iter().map(|block| block.into_contents().into()).collect())
}

pub(crate) fn to_pem(certificate: &CertificateDer<'_>) -> String {
    pem::encode(&pem::Pem::new("CERTIFICATE", certificate.as_ref()))
}

/// Rejects a signing request that is damaged, isn't signed by its own key or isn't for a P-256 key.
pub fn check_request(request_pem: &str) -> Result<(), CaError> {
    parse_request(request_pem).map(drop)
}

pub(crate) fn parse_request(request_pem: &str) -> Result<CertificateSigningRequestParams, CaError> {
    if request_pem.len() > limits::CSR_BYTES_MAX {
        let bytes = request_pem.len();
        let max = limits::CSR_BYTES_MAX;
        return Err(CaError::RequestTooLarge { bytes, max });
    }

    let request =
        CertificateSigningRequestParams::from_pem(request_pem).map_err(CaError::Request)?;
    if request.public_key.algorithm() != &PKCS_ECDSA_P256_SHA256 {
        return Err(CaError::RequestKey);
    }
    Ok(request)
}

fn split_sequence(der: &[u8]) -> Result<Vec<Vec<u8>>, IdentityError> {
    yasna::parse_der(der, |reader| reader.collect_sequence_of(|item| item.read_der()))
        .map_err(|_| IdentityError::Certificate)
}

fn join_sequence(items: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|out| {
        out.write_sequence(|out| items.iter().for_each(|item| out.next().write_der(item)));
    })
}

/// The fields of a CA certificate. All generated CAs have the same name, and differ by their keys.
pub(crate) fn ca_params(
    not_after: Timestamp,
    steps: u8,
    now: Timestamp,
) -> Result<CertificateParams, CaError> {
    let mut params = common_params(not_after, now)?;
    params.distinguished_name.push(DnType::CommonName, GENERATED_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(steps));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Every field of a node certificate, decided here and nowhere else.
pub(crate) fn leaf_params(
    subject: &CertificateSubject,
    not_after: Timestamp,
    now: Timestamp,
) -> Result<CertificateParams, CaError> {
    let mut params = common_params(not_after, now)?;
    let name = &mut params.distinguished_name;
    name.push(DnType::OrganizationName, subject.cluster.to_string());
    name.push(DnType::OrganizationalUnitName, subject.role.organizational_unit());
    name.push(DnType::CommonName, subject.node.to_string());
    for dns in subject.names() {
        params.subject_alt_names.push(SanType::DnsName(dns.try_into().map_err(CaError::Sign)?));
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

/// Returns the parameters that every certificate has: its validity and its serial number.
pub(crate) fn common_params(
    not_after: Timestamp,
    now: Timestamp,
) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::default();
    set_validity(&mut params, now, not_after);
    params.serial_number = Some(serial()?);
    params.distinguished_name = DistinguishedName::new();
    Ok(params)
}

/// 127 random bits, positive and never zero.
fn serial() -> Result<SerialNumber, CaError> {
    let mut bytes = crate::token::random::<16>().ok_or(CaError::Entropy)?;
    bytes[0] = bytes[0] & 0x7F | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

/// Certificates count in whole seconds and end within four-digit years.
fn set_validity(params: &mut CertificateParams, now: Timestamp, not_after: Timestamp) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let secs = |time: Timestamp| Duration::from_secs((time.0 / 1_000).min(LAST_SECOND));
    params.not_before = epoch + secs(now - limits::CERTIFICATE_BACKDATE);
    params.not_after = epoch + secs(not_after);
}

pub(crate) const GENERATED_NAME: &str = "swarm-ca";
/// The issuer follows the version, the serial number and the algorithm (RFC 5280, section 4.1).
const ISSUER_FIELD: usize = 3;
/// 9999-12-31T23:59:59Z.
const LAST_SECOND: u64 = 253_402_300_799;

#[cfg(test)]
mod tests {
    use rcgen::KeyPair;

    use super::*;
    use crate::identity;

    const NOW: Timestamp = Timestamp(1_795_000_000_000);

    fn subject(role: CertificateRole) -> CertificateSubject {
        let id = |number| Id::from_u128(number).unwrap();
        CertificateSubject { node: id(7), role, cluster: id(9) }
    }

    fn issue(request: &str, expiry: Millis) -> Result<IssuedCertificate, CaError> {
        RootCa::generate(NOW).unwrap().issue(
            request,
            &subject(CertificateRole::Worker),
            expiry,
            NOW,
        )
    }

    #[test]
    fn a_certificate_has_the_fields_that_the_ca_chose() {
        let root = RootCa::generate(NOW).unwrap();
        let request = NodeKey::generate().unwrap().signing_request().unwrap();
        let day = Millis::from_secs(86_400);
        let issued = root.issue(&request, &subject(CertificateRole::Worker), day, NOW).unwrap();
        let found = &issued.identity;
        assert_eq!(
            (found.node, found.cluster),
            (subject(CertificateRole::Worker).node, subject(CertificateRole::Worker).cluster)
        );
        assert_eq!(found.role, CertificateRole::Worker);
        assert_eq!(found.not_before, NOW - limits::CERTIFICATE_BACKDATE);
        assert_eq!(found.not_after, NOW + day);
        let again = root.issue(&request, &subject(CertificateRole::Worker), day, NOW).unwrap();
        assert_ne!(found.serial, again.identity.serial);
    }

    #[test]
    fn a_request_gets_nothing_it_asks_for() {
        let mut greedy = CertificateParams::new(vec!["swarm-manager".to_owned()]).unwrap();
        greedy.distinguished_name.push(DnType::OrganizationalUnitName, "swarm-manager");
        greedy.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        greedy.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        greedy.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
        let pair = NodeKey::generate().unwrap().pair().unwrap();
        let request = greedy.serialize_request(&pair).unwrap().pem().unwrap();
        let issued = issue(&request, limits::CERTIFICATE_EXPIRY_DEFAULT).unwrap();
        let der = certificates(&issued.chain_pem).unwrap().remove(0);
        let parsed = identity::parse(&der).unwrap();
        assert!(!parsed.is_ca());
        assert_eq!(issued.identity.role, CertificateRole::Worker);
        let usage = parsed.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.client_auth && usage.server_auth && !usage.code_signing);
        assert!(!parsed.key_usage().unwrap().unwrap().value.key_cert_sign());
        let names = &parsed.subject_alternative_name().unwrap().unwrap().value.general_names;
        assert!(!format!("{names:?}").contains("swarm-manager"), "{names:?}");
    }

    #[test]
    fn bad_requests_are_refused_with_the_reason() {
        let good = NodeKey::generate().unwrap().signing_request().unwrap();
        let long = Millis::from_secs(7_200);
        let tampered = {
            let block = pem::parse(&good).unwrap();
            let mut der = block.contents().to_vec();
            let middle = der.len() / 3;
            der[middle] ^= 1;
            pem::encode(&pem::Pem::new(block.tag(), der))
        };
        let ed25519 = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let other = CertificateParams::default().serialize_request(&ed25519).unwrap();
        for (request, expiry, text) in [
            (good.clone(), Millis::from_secs(3_599), "at least 1h"),
            (String::new(), long, "signing request is not valid"),
            (tampered, long, "signing request is not valid"),
            (other.pem().unwrap(), long, "must contain a P-256 key"),
            ("x".repeat(20_000), long, "at most 16384 bytes"),
        ] {
            let error = issue(&request, expiry).unwrap_err().to_string();
            assert!(error.contains(text), "{text}: {error}");
        }
    }

    #[test]
    fn a_certificate_never_outlives_its_root() {
        let root = RootCa::generate(NOW).unwrap();
        let request = NodeKey::generate().unwrap().signing_request().unwrap();
        let late = root.not_after() - Millis::from_secs(7_200);
        let expiry = limits::CERTIFICATE_EXPIRY_DEFAULT;
        let issued =
            root.issue(&request, &subject(CertificateRole::Manager), expiry, late).unwrap();
        assert_eq!(issued.identity.not_after, root.not_after());
    }

    #[test]
    fn a_root_round_trips_and_mismatched_parts_are_rejected() {
        let a = RootCa::generate(NOW).unwrap();
        let b = RootCa::generate(NOW).unwrap();
        let back = RootCa::from_pem(&a.certificate_pem(), a.key_pem()).unwrap();
        assert_eq!(back.digest(), a.digest());
        assert_ne!(a.digest(), b.digest());
        let mixed = RootCa::from_pem(&a.certificate_pem(), b.key_pem()).unwrap_err();
        assert!(matches!(mixed, CaError::KeyMismatch), "{mixed}");
        let key = NodeKey::generate().unwrap();
        let expiry = limits::CERTIFICATE_EXPIRY_DEFAULT;
        let leaf = a.issue(
            &key.signing_request().unwrap(),
            &subject(CertificateRole::Manager),
            expiry,
            NOW,
        );
        let no_ca = RootCa::from_pem(&leaf.unwrap().chain_pem, key.pem()).unwrap_err();
        assert!(matches!(no_ca, CaError::NotACa), "{no_ca}");
        assert!(!format!("{a:?}").contains("KEY"));
    }
}
