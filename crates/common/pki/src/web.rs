//! Certificates for the HTTP proxy: the cluster's CA for private names, signing requests for ACME,
//! and checks of certificates that come from elsewhere.

use std::net::Ipv4Addr;

use base::{Millis, Timestamp};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{
    BasicConstraints, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyUsagePurpose, SanType,
};
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use x509_parser::prelude::{FromDer as _, GeneralName, ParsedExtension, X509Certificate};

use crate::ca::{CaError, common_params};
use crate::key::{KeyError, NodeKey};
use crate::limits::ROOT_EXPIRY;

const LIFETIME: Millis = Millis::from_secs(90 * 24 * 60 * 60);
const CHAIN_LENGTH_MAX: usize = 8;

#[derive(Debug, thiserror::Error)]
pub enum WebCertificateError {
    #[error("it must contain a certificate chain and its private key, in PEM format")]
    Malformed,
    #[error("its private key does not belong to its first certificate")]
    WrongKey,
    #[error("its certificate is not valid for {0}")]
    WrongName(String),
    #[error("its certificate is only valid from {0} to {1}")]
    WrongTime(Timestamp, Timestamp),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error("cannot sign the certificate")]
    Sign(#[from] rcgen::Error),
}

/// A chain and its key in PEM format, with the time in which the first certificate is valid.
pub struct CheckedPair {
    pub chain: String,
    pub key: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// Creates the CA for private names, and returns its certificate and its key.
///
/// # Errors
/// Fails if the system has no entropy.
pub fn generate_ca(cluster: &str, now: Timestamp) -> Result<(String, String), WebCertificateError> {
    let key = NodeKey::generate()?;
    let mut params = common_params(now + ROOT_EXPIRY, now)?;
    params.distinguished_name.push(DnType::CommonName, format!("Shoal web CA {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok((params.self_signed(&key.pair()?)?.pem(), key.pem().to_owned()))
}

/// Issues a certificate for a name with a new key. `ca` is the result of [`generate_ca`].
///
/// # Errors
/// Fails if the CA is damaged.
pub fn issue(
    ca: (&str, &str),
    name: &str,
    now: Timestamp,
) -> Result<CheckedPair, WebCertificateError> {
    let issuer = Issuer::from_ca_cert_pem(ca.0, NodeKey::from_pem(ca.1)?.pair()?)?;
    let key = NodeKey::generate()?;
    let mut params = common_params(now + LIFETIME, now)?;
    params.distinguished_name.push(DnType::OrganizationName, "Shoal");
    params.subject_alt_names = vec![alternative_name(name)?];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let certificate = params.signed_by(&key.pair()?, &issuer)?;
    check(&format!("{}{}", certificate.pem(), key.pem()), name, now)
}

/// Returns a signing request for the name in DER format.
///
/// # Errors
/// Fails if the key is damaged.
pub fn signing_request(key: &str, name: &str) -> Result<Vec<u8>, WebCertificateError> {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.subject_alt_names = vec![alternative_name(name)?];
    Ok(params.serialize_request(&NodeKey::from_pem(key)?.pair()?)?.der().to_vec())
}

fn alternative_name(name: &str) -> Result<SanType, rcgen::Error> {
    match name.parse() {
        Ok(address) => Ok(SanType::IpAddress(address)),
        Err(_) => Ok(SanType::DnsName(name.try_into()?)),
    }
}

/// Checks that the text has a chain and a key that can serve this name now.
///
/// # Errors
/// Says what is wrong with it.
pub fn check(text: &str, name: &str, now: Timestamp) -> Result<CheckedPair, WebCertificateError> {
    use WebCertificateError::{Malformed, WrongKey, WrongName, WrongTime};
    let chain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain = chain.ok().filter(|it| it.len() <= CHAIN_LENGTH_MAX).ok_or(Malformed)?;
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| Malformed)?;
    let own = chain.first().ok_or(Malformed)?;
    let parsed = ParsedCertificate::try_from(own).map_err(|_| Malformed)?;
    let provider = crate::verify::provider();
    CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider).map_err(|_| WrongKey)?;
    let sample = ServerName::try_from(name.replace('*', "any-name")).ok();
    if sample.is_none_or(|sample| verify_server_name(&parsed, &sample).is_err()) {
        return Err(WrongName(name.to_owned()));
    }
    let (_, certificate) = X509Certificate::from_der(own).map_err(|_| Malformed)?;
    let time = |seconds: i64| Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000));
    let not_before = time(certificate.validity().not_before.timestamp());
    let not_after = time(certificate.validity().not_after.timestamp());
    // A CA's clock may be a little ahead.
    if now + Millis::from_secs(300) < not_before || not_after <= now {
        return Err(WrongTime(not_before, not_after));
    }
    let encode = |tag: &str, bytes: &[u8]| pem::encode(&pem::Pem::new(tag, bytes));
    let tag = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    let chain = chain.iter().map(|certificate| encode("CERTIFICATE", certificate)).collect();
    Ok(CheckedPair { chain, key: encode(tag, key.secret_der()), not_before, not_after })
}

/// Returns the host names and IPv4 addresses of a chain's first certificate, in lower case.
#[must_use]
pub fn certified_names(chain: &str) -> Vec<String> {
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.trim_end_matches('.').to_ascii_lowercase()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(Ipv4Addr::new(a, b, c, d).to_string()),
        _ => None,
    };
    let read = || {
        let der = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        Some(names.value.general_names.iter().filter_map(text).collect())
    };
    read().unwrap_or_default()
}

/// Returns the two parts of the ID by which a CA knows a chain's first certificate (RFC 9773): the
/// ID of the CA's key, and the serial number.
#[must_use]
pub fn renewal_id(chain: &str) -> Option<(String, String)> {
    let der = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let (_, certificate) = X509Certificate::from_der(&der).ok()?;
    let key = certificate.extensions().iter().find_map(|it| match it.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
        _ => None,
    })?;
    Some((URL_SAFE_NO_PAD.encode(key.0), URL_SAFE_NO_PAD.encode(certificate.raw_serial())))
}

/// Returns a new bearer token for the API, with 256 random bits.
///
/// # Errors
/// Fails if the system has no entropy.
pub fn generate_token() -> Result<String, ring::error::Unspecified> {
    let bytes: [u8; 32] = ring::rand::generate(&ring::rand::SystemRandom::new())?.expose();
    Ok(format!("shoal_{}", hex::encode(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_renewal_id_matches_the_example_in_rfc_9773() {
        let example = "-----BEGIN CERTIFICATE-----
MIIBQzCB66ADAgECAgUAh2VDITAKBggqhkjOPQQDAjAVMRMwEQYDVQQDEwpFeGFt
cGxlIENBMCIYDzAwMDEwMTAxMDAwMDAwWhgPMDAwMTAxMDEwMDAwMDBaMBYxFDAS
BgNVBAMTC2V4YW1wbGUuY29tMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEeBZu
7cbpAYNXZLbbh8rNIzuOoqOOtmxA1v7cRm//AwyMwWxyHz4zfwmBhcSrf47NUAFf
qzLQ2PPQxdTXREYEnKMjMCEwHwYDVR0jBBgwFoAUaYhba4dGQEHhs3uEe6CuLN4B
yNQwCgYIKoZIzj0EAwIDRwAwRAIge09+S5TZAlw5tgtiVvuERV6cT4mfutXIlwTb
+FYN/8oCIClDsqBklhB9KAelFiYt9+6FDj3z4KGVelYM5MdsO3pK
-----END CERTIFICATE-----";
        let (key, serial) = renewal_id(example).unwrap();
        assert_eq!(format!("{key}.{serial}"), "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE");
    }

    #[test]
    fn a_pair_is_checked_for_its_name_key_and_time() {
        let now = Timestamp(1_800_000_000_000);
        let (ca, ca_key) = generate_ca("test", now).unwrap();
        let [wildcard, address] =
            ["*.a.test", "192.0.2.1"].map(|it| issue((&ca, &ca_key), it, now).unwrap());
        assert_eq!(certified_names(&wildcard.chain), ["*.a.test"]);
        assert_eq!(certified_names(&address.chain), ["192.0.2.1"]);
        let text = format!("{}{}", wildcard.key, wildcard.chain);
        assert!(check(&text, "b.a.test", now).is_ok());
        let error = |text: &str, name, at| check(text, name, at).err().unwrap().to_string();
        assert!(error(&text, "a.test", now).contains("not valid for a.test"));
        assert!(error(&text, "b.a.test", wildcard.not_after).contains("only valid from"));
        assert!(error(&wildcard.chain, "b.a.test", now).contains("must contain"));
        let mixed = format!("{}{}", wildcard.chain, address.key);
        assert!(error(&mixed, "b.a.test", now).contains("does not belong"));
    }
}
