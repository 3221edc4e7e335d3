//! Builds the TLS configuration for connections to registries and log receivers.
//!
//! It combines the system's CA certificates with those that an administrator has put where Docker
//! looks for them, and adds a client certificate if there is one. An unverified certificate is
//! accepted only if verification is turned off altogether.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// The CA certificates that are trusted for one server, and this node's client certificate.
#[derive(Debug, Default)]
pub struct Trust {
    authorities: Vec<CertificateDer<'static>>,
    /// The certificate chain and key to present if the server asks for them.
    own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl Trust {
    /// Loads the system's CAs, and reads `dir` as Docker does (moby,
    /// `daemon/pkg/registry/registry.go`, `ReadCertsDirectory`). `*.crt` files are CAs, and the
    /// first `*.cert` and `*.key` pair by name is the client certificate. A missing directory
    /// counts as empty.
    pub(crate) fn with_dir(dir: &Path) -> io::Result<Self> {
        let mut trust = Self { authorities: system_authorities(), own: None };
        let mut names = BTreeSet::new();
        match fs::read_dir(dir) {
            Ok(entries) => {
                names.extend(
                    entries.flatten().map(|e| e.file_name().to_string_lossy().into_owned()),
                );
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(named(dir, &error)),
        }
        for name in &names {
            let path = dir.join(name);
            if name.ends_with(".crt") {
                match certificates(&path) {
                    Ok(found) => trust.authorities.extend(found),
                    // Docker passes over it; the registry may do without.
                    Err(error) => tracing::warn!(%error, "an authority for a registry is not read"),
                }
            } else if let Some(stem) = name.strip_suffix(".cert") {
                let key = format!("{stem}.key");
                if !names.contains(&key) {
                    let words = format!("{key} is missing; authorities end in .crt");
                    return Err(named(&path, &io::Error::other(words)));
                }
                if trust.own.is_none() {
                    trust.own = Some(own(&path, &dir.join(key))?);
                }
            } else if let Some(stem) = name.strip_suffix(".key")
                && !names.contains(&format!("{stem}.cert"))
            {
                return Err(named(&path, &io::Error::other(format!("{stem}.cert is missing"))));
            }
        }
        Ok(trust)
    }

    /// Loads the CAs from a file, or else the system's, and an optional client certificate and key.
    pub fn with_files(authority: Option<&Path>, shown: Option<(&Path, &Path)>) -> io::Result<Self> {
        let mut trust = Self::default();
        match authority {
            Some(path) => trust.authorities = certificates(path)?,
            None => trust.authorities = system_authorities(),
        }
        trust.own = shown.map(|(cert, key)| own(cert, key)).transpose()?;
        Ok(trust)
    }

    /// Returns `true` if there are no CA certificates, so no server can be verified.
    pub(crate) fn knows_nobody(&self) -> bool {
        self.authorities.is_empty()
    }

    /// Returns a configuration that verifies the server's certificate.
    pub fn checked(self) -> Result<ClientConfig, Error> {
        let mut roots = RootCertStore::empty();
        // As everywhere, what is no certificate after all is passed over.
        roots.add_parsable_certificates(self.authorities.iter().cloned());
        let known = self.authorities.clone();
        self.config(|provider| Arc::new(AuthorityVerifier { roots, known, provider }))
    }

    /// Returns a configuration that accepts any server certificate.
    pub fn unchecked(self) -> Result<ClientConfig, Error> {
        self.config(|provider| Arc::new(NoVerifier { provider }))
    }

    fn config(
        self,
        verifier: impl FnOnce(Arc<CryptoProvider>) -> Arc<dyn ServerCertVerifier>,
    ) -> Result<ClientConfig, Error> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(verifier(provider));
        match self.own {
            Some((chain, key)) => config.with_client_auth_cert(chain, key),
            None => Ok(config.with_no_client_auth()),
        }
    }
}

fn named(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_file_iter(path).map_err(|error| named(path, &error))?;
    let found: Vec<_> = read.filter_map(Result::ok).collect();
    if found.is_empty() {
        return Err(named(path, &"holds no certificate in PEM form"));
    }
    Ok(found)
}

fn own(
    certificate: &Path,
    key: &Path,
) -> io::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let shown = PrivateKeyDer::from_pem_file(key).map_err(|error| named(key, &error))?;
    Ok((certificates(certificate)?, shown))
}

/// Looks where Go, and therefore Docker, looks (`crypto/x509/root_unix.go` and `root_linux.go`): in
/// the first file that exists, and in all directories.
fn system_authorities() -> Vec<CertificateDer<'static>> {
    let from_env = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let files: Vec<PathBuf> = match from_env("SSL_CERT_FILE") {
        Some(path) => vec![path.into()],
        None => SYSTEM_FILES.iter().map(PathBuf::from).collect(),
    };
    let dirs: Vec<PathBuf> = match from_env("SSL_CERT_DIR") {
        Some(paths) => std::env::split_paths(&paths).collect(),
        None => SYSTEM_DIRS.iter().map(PathBuf::from).collect(),
    };
    let mut found = files.iter().find_map(|path| certificates(path).ok()).unwrap_or_default();
    // A bundle holds what the folder beside it does, which has hundreds of files.
    if found.is_empty() || from_env("SSL_CERT_DIR").is_some() {
        for entry in dirs.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten() {
            found.extend(certificates(&entry.path()).unwrap_or_default());
        }
    }
    found
}

const SYSTEM_FILES: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

const SYSTEM_DIRS: &[&str] = &["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// Accepts a certificate that a trusted CA has signed, or a trusted CA's own certificate.
#[derive(Debug)]
struct AuthorityVerifier {
    roots: RootCertStore,
    known: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for AuthorityVerifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(shown)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let vouched = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            algorithms,
        );
        match vouched {
            // `openssl req -x509`, which the registry's manual names, makes an authority of the
            // server's certificate, and webpki takes none for a server. Go does when it is known.
            // webpki looks at the time before it says so.
            Err(error)
                if is_authority(&error)
                    && self.known.iter().any(|known| known.as_ref() == shown.as_ref()) => {}
            other => other?,
        }
        verify_server_name(&parsed, server)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, shown, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, shown, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// rustls has no variant for this error, and passes on webpki's.
fn is_authority(error: &Error) -> bool {
    format!("{error:?}").contains("CaUsedAsEndEntity")
}

/// Accepts every certificate, including X.509 version 1. webpki cannot parse those, so signatures
/// are not checked either.
#[derive(Debug)]
struct NoVerifier {
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for NoVerifier {
    fn verify_server_cert(
        &self,
        _shown: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _shown: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _shown: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
#[path = "tls_tests.rs"]
mod tests;
