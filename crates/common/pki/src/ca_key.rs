//! The private key of a CA, in the formats that OpenSSL and cfssl write.
//!
//! rustls reads the key and signs with it, because rcgen only reads PKCS#8.

use std::sync::Arc;

use rcgen::{PublicKeyData, SignatureAlgorithm};
use rustls::SignatureScheme;
use rustls_pki_types::PrivateKeyDer;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use zeroize::Zeroizing;

use crate::limits::CA_PEM_BYTES_MAX;

#[derive(Clone)]
pub(crate) struct CaKey {
    pem: Zeroizing<String>,
    signer: Arc<dyn rustls::sign::Signer>,
    algorithm: &'static SignatureAlgorithm,
    public: Vec<u8>,
}

/// Why a CA's key can't be used. No variant has a source, which could quote the key.
#[derive(Debug, thiserror::Error)]
pub enum CaKeyError {
    #[error("CA key must be exactly one private key in PEM format")]
    Pem,
    #[error("CA key is encrypted: decrypt it with `openssl pkey -in FILE`")]
    Encrypted,
    #[error("CA key must be a P-256, P-384 or Ed25519 key, or an RSA key of 2048 to 4096 bits")]
    Algorithm,
}

impl CaKey {
    pub(crate) fn from_pem(text: &str) -> Result<Self, CaKeyError> {
        let block = key_block(text)?;
        let contents = block.contents().to_vec();
        let der = match block.tag() {
            "PRIVATE KEY" => PrivateKeyDer::Pkcs8(contents.into()),
            "EC PRIVATE KEY" => PrivateKeyDer::Sec1(contents.into()),
            "RSA PRIVATE KEY" => PrivateKeyDer::Pkcs1(contents.into()),
            _ => return Err(CaKeyError::Algorithm),
        };

        let key = rustls::crypto::ring::sign::any_supported_type(&der);
        let key = key.map_err(|_| CaKeyError::Algorithm)?;
        let (signer, algorithm) = ALGORITHMS
            .iter()
            .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[*scheme])?, *algorithm)))
            .ok_or(CaKeyError::Algorithm)?;

        let info = key.public_key().ok_or(CaKeyError::Algorithm)?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&info).map_err(|_| CaKeyError::Algorithm)?;
        Ok(Self {
            pem: Zeroizing::new(pem::encode(&block)),
            signer: signer.into(),
            algorithm,
            public: info.subject_public_key.data.to_vec(),
        })
    }

    pub(crate) fn pem(&self) -> &str {
        &self.pem
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RingUnspecified)
    }
}

/// Other blocks are skipped, such as the parameters that `openssl ecparam` writes before the key.
fn key_block(text: &str) -> Result<pem::Pem, CaKeyError> {
    if text.len() > CA_PEM_BYTES_MAX {
        return Err(CaKeyError::Pem);
    }

    let mut blocks = pem::parse_many(text).map_err(|_| CaKeyError::Pem)?;
    blocks.retain(|block| block.tag().ends_with("PRIVATE KEY"));
    let [block] = <[pem::Pem; 1]>::try_from(blocks).map_err(|_| CaKeyError::Pem)?;
    if block.tag() == "ENCRYPTED PRIVATE KEY" || block.headers().get("Proc-Type").is_some() {
        return Err(CaKeyError::Encrypted);
    }
    Ok(block)
}

static ALGORITHMS: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
];
