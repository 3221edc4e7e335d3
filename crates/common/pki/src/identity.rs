//! Reads a node's ID, role and cluster from its certificate's subject.
//!
//! A subject with a missing or repeated part is rejected. Whether the certificate is trusted is
//! checked in `verify`.

use std::fmt::{self, Display, Formatter};
use std::str::FromStr;
use std::time::SystemTime;

use base::{Id, Millis, Timestamp};
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};

/// Role of a node, as the organisational unit of its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CertificateRole {
    Manager,
    Worker,
}

impl CertificateRole {
    /// The organizational unit for this role.
    #[must_use]
    pub const fn organizational_unit(self) -> &'static str {
        match self {
            Self::Manager => "swarm-manager",
            Self::Worker => "swarm-worker",
        }
    }
}

impl Display for CertificateRole {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        })
    }
}

impl FromStr for CertificateRole {
    type Err = IdentityError;

    /// Reads the organisational unit.
    fn from_str(unit: &str) -> Result<Self, IdentityError> {
        match unit {
            "swarm-manager" => Ok(Self::Manager),
            "swarm-worker" => Ok(Self::Worker),
            other => Err(IdentityError::Role(other.to_owned())),
        }
    }
}

/// A node as its certificate names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Subject CN.
    pub node: Id,
    /// Subject OU.
    pub role: CertificateRole,
    /// Subject O.
    pub cluster: Id,
    /// Serial number, lower-case hexadecimal.
    pub serial: String,
    /// First moment of validity.
    pub not_before: Timestamp,
    /// Last moment of validity.
    pub not_after: Timestamp,
}

impl NodeIdentity {
    /// Reads the identity out of one DER certificate.
    ///
    /// # Errors
    /// When it is no certificate, or its subject is not that of a node.
    pub fn from_der(der: &[u8]) -> Result<Self, IdentityError> {
        let certificate = parse(der)?;
        let subject = certificate.subject();
        let unit = single(subject, "OU", X509Name::iter_organizational_unit)?;
        Ok(Self {
            node: id(single(subject, "CN", X509Name::iter_common_name)?, "CN")?,
            role: unit.parse()?,
            cluster: id(single(subject, "O", X509Name::iter_organization)?, "O")?,
            serial: hex::encode(certificate.raw_serial()),
            not_before: seconds(certificate.validity().not_before.timestamp()),
            not_after: seconds(certificate.validity().not_after.timestamp()),
        })
    }

    /// `true` if `now` lies outside the certificate's validity.
    #[must_use]
    pub fn is_expired(&self, now: Timestamp) -> bool {
        now < self.not_before || now > self.not_after + Millis(999)
    }
}

/// The certificate does not name a node of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The bytes are not one X.509 certificate: the file or the peer is damaged.
    #[error("not an x509 certificate")]
    Certificate,
    /// A part of the subject is missing or repeated.
    #[error("certificate subject must have exactly one {0}")]
    Subject(&'static str),
    /// CN or O is not an identity.
    #[error("certificate subject {field} must be an ID of 25 characters, not {text:?}")]
    Id { field: &'static str, text: String },
    /// OU is neither `swarm-manager` nor `swarm-worker`.
    #[error("certificate subject OU must be swarm-manager or swarm-worker, not {0:?}")]
    Role(String),
}

/// The wall clock, for callers that must pass a time to this crate.
#[must_use]
pub fn wall_now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    Timestamp(Millis::from_duration(since_epoch.unwrap_or_default()).0)
}

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, IdentityError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) | Err(_) => Err(IdentityError::Certificate),
    }
}

pub(crate) fn seconds(since_epoch: i64) -> Timestamp {
    Timestamp(u64::try_from(since_epoch).unwrap_or(0).saturating_mul(1_000))
}

fn single<'a, I>(
    subject: &'a X509Name<'a>,
    field: &'static str,
    values: impl Fn(&'a X509Name<'a>) -> I,
) -> Result<&'a str, IdentityError>
where
    I: Iterator<Item = &'a x509_parser::x509::AttributeTypeAndValue<'a>>,
{
    let mut values = values(subject);
    match (values.next(), values.next()) {
        (Some(value), None) => value.as_str().map_err(|_| IdentityError::Subject(field)),
        _ => Err(IdentityError::Subject(field)),
    }
}

fn id(text: &str, field: &'static str) -> Result<Id, IdentityError> {
    text.parse().map_err(|_| {
        let text = text.chars().take(64).collect();
        IdentityError::Id { field, text }
    })
}

/// The subject and the public key of a root certificate, as DER, for those who compare them.
#[must_use]
pub fn issuer_of(root_pem: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let block = pem::parse(root_pem).ok()?;
    let (_, certificate) = X509Certificate::from_der(block.contents()).ok()?;
    Some((certificate.subject().as_raw().to_vec(), certificate.public_key().raw.to_vec()))
}
