//! Computes and validates the SHA-256 digests that name blobs, manifests and images.

use ring::digest::SHA256;

/// Returns the digest of `bytes` as `sha256:…`.
pub fn digest_of(bytes: &[u8]) -> String {
    format_digest(ring::digest::digest(&SHA256, bytes).as_ref())
}

/// Returns `true` for `sha256:` followed by 64 hexadecimal digits.
pub fn is_digest(text: &str) -> bool {
    text.strip_prefix("sha256:").is_some_and(|hex| {
        hex.len() == 64 && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    })
}

/// Formats a raw SHA-256 hash as `sha256:…`.
pub fn format_digest(digest: &[u8]) -> String {
    format!("sha256:{}", hex::encode(digest))
}
