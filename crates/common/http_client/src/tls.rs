//! Builds the TLS configuration for connections to servers outside the cluster.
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
pub struct TlsSettings {
    ca_certificates: Vec<CertificateDer<'static>>,
    /// The certificate chain and key to present if the server asks for them.
    client_identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl TlsSettings {
    /// Loads the system's CAs, and reads `dir` as Docker does (moby,
    /// `daemon/pkg/registry/registry.go`, `ReadCertsDirectory`). `*.crt` files are CAs, and the
    /// first `*.cert` and `*.key` pair by name is the client certificate. A missing directory
    /// counts as empty.
    pub(crate) fn from_dir(dir: &Path) -> io::Result<Self> {
        let mut trust = Self { ca_certificates: system_cas(), client_identity: None };
        let mut names = BTreeSet::new();
        match fs::read_dir(dir) {
            Ok(entries) => {
                names.extend(
                    entries.flatten().map(|e| e.file_name().to_string_lossy().into_owned()),
                );
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(with_path(dir, &error)),
        }
        for name in &names {
            let path = dir.join(name);
            if name.ends_with(".crt") {
                match read_certificates(&path) {
                    Ok(found) => trust.ca_certificates.extend(found),
                    // Docker skips it too, as the registry may not need it.
                    Err(error) => tracing::warn!(%error, "cannot read a registry's CA certificate"),
                }
            } else if let Some(stem) = name.strip_suffix(".cert") {
                let key = format!("{stem}.key");
                if !names.contains(&key) {
                    let words = format!("{key} is missing; CA certificates must end in .crt");
                    return Err(with_path(&path, &io::Error::other(words)));
                }
                if trust.client_identity.is_none() {
                    trust.client_identity = Some(read_client_identity(&path, &dir.join(key))?);
                }
            } else if let Some(stem) = name.strip_suffix(".key")
                && !names.contains(&format!("{stem}.cert"))
            {
                return Err(with_path(&path, &io::Error::other(format!("{stem}.cert is missing"))));
            }
        }
        Ok(trust)
    }

    /// Loads the CAs from a file, or else the system's, and an optional client certificate and key.
    pub fn from_files(
        ca_file: Option<&Path>,
        client_files: Option<(&Path, &Path)>,
    ) -> io::Result<Self> {
        let mut trust = Self::default();
        match ca_file {
            Some(path) => trust.ca_certificates = read_certificates(path)?,
            None => trust.ca_certificates = system_cas(),
        }
        trust.client_identity =
            client_files.map(|(cert, key)| read_client_identity(cert, key)).transpose()?;
        Ok(trust)
    }

    /// Returns `true` if there are no CA certificates, so no server can be verified.
    pub(crate) fn has_no_cas(&self) -> bool {
        self.ca_certificates.is_empty()
    }

    /// Returns a configuration that verifies the server's certificate.
    pub fn verifying_config(self) -> Result<ClientConfig, Error> {
        let mut roots = RootCertStore::empty();
        // Invalid certificates are skipped, as other clients do.
        roots.add_parsable_certificates(self.ca_certificates.iter().cloned());
        let known = self.ca_certificates.clone();
        self.config(|provider| Arc::new(CaVerifier { roots, known, provider }))
    }

    /// Returns a configuration that accepts any server certificate.
    pub fn insecure_config(self) -> Result<ClientConfig, Error> {
        self.config(|provider| Arc::new(NoVerifier { provider }))
    }

    fn config(
        self,
        verifier: impl FnOnce(Arc<CryptoProvider>) -> Arc<dyn ServerCertVerifier>,
    ) -> Result<ClientConfig, Error> {
        #[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(verifier(provider));
        match self.client_identity {
            Some((chain, key)) => config.with_client_auth_cert(chain, key),
            None => Ok(config.with_no_client_auth()),
        }
    }
}

fn with_path(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

fn read_pem(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path).map_err(|error| with_path(path, &error))?;
    Ok(base::decode_lossy(&bytes))
}

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let text = read_pem(path)?;
    let found: Vec<_> =
        CertificateDer::pem_slice_iter(text.as_bytes()).filter_map(Result::ok).collect();
    if found.is_empty() {
        return Err(with_path(path, &"contains no PEM certificate"));
    }
    Ok(found)
}

fn read_client_identity(
    certificate: &Path,
    key: &Path,
) -> io::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let client_files = PrivateKeyDer::from_pem_slice(read_pem(key)?.as_bytes());
    let client_files = client_files.map_err(|error| with_path(key, &error))?;
    Ok((read_certificates(certificate)?, client_files))
}

/// Looks where Go, and therefore Docker, looks (`crypto/x509/root_unix.go` and `root_linux.go`): in
/// the first file that exists, and in all directories.
fn system_cas() -> Vec<CertificateDer<'static>> {
    let from_env = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let files: Vec<PathBuf> = match from_env("SSL_CERT_FILE") {
        Some(path) => vec![path.into()],
        None => SYSTEM_FILES.iter().map(PathBuf::from).collect(),
    };
    let dirs: Vec<PathBuf> = match from_env("SSL_CERT_DIR") {
        Some(paths) => std::env::split_paths(&paths).collect(),
        None => SYSTEM_DIRS.iter().map(PathBuf::from).collect(),
    };
    let mut found = files.iter().find_map(|path| read_certificates(path).ok()).unwrap_or_default();
    // A bundle has the same certificates as the directory next to it, which has hundreds of files.
    if found.is_empty() || from_env("SSL_CERT_DIR").is_some() {
        for entry in dirs.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten() {
            found.extend(read_certificates(&entry.path()).unwrap_or_default());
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
struct CaVerifier {
    roots: RootCertStore,
    known: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for CaVerifier {
    fn verify_server_cert(
        &self,
        client_files: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(client_files)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let vouched = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            algorithms,
        );
        match vouched {
            // `openssl req -x509`, which the registry's manual recommends, creates a CA
            // certificate. webpki rejects that for a server, but Go accepts it if it is trusted.
            // webpki checks the validity period before it returns this error.
            Err(error)
                if is_ca_used_as_server(&error)
                    && self.known.iter().any(|known| known.as_ref() == client_files.as_ref()) => {}
            other => other?,
        }
        verify_server_name(&parsed, server)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        client_files: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, client_files, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        client_files: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, client_files, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// rustls has no variant for this error, and passes on webpki's.
fn is_ca_used_as_server(error: &Error) -> bool {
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
