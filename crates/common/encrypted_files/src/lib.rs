//! Decrypts files that `age` or SOPS has encrypted for an X25519 age key. Nothing is returned until
//! the whole file is authenticated, and no error quotes its content.

mod age;
mod keys;
mod sops;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

pub use keys::AgeKeys;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    #[error("expected a key that starts with AGE-SECRET-KEY-1: create one with age-keygen")]
    InvalidKey,
    #[error("it isn't encrypted for this age key: add the key's recipient and encrypt it again")]
    WrongKey,
    #[error("it is damaged, or was edited after it was encrypted: encrypt it again")]
    Damaged,
    #[error("this SOPS format is not supported: use --input-type binary --output-type binary")]
    UnsupportedFormat,
    #[error("SOPS's mac_only_encrypted is not supported: encrypt the file without it")]
    PartialMac,
    #[error("SOPS's key groups are not supported: encrypt the file for one group of age keys")]
    KeyGroups,
    #[error("SOPS took several of its lines for one comment: encrypt it again with LF line ends")]
    LinesInComment,
}

#[must_use]
pub fn is_encrypted(file: &[u8]) -> bool {
    let file = &*as_written(file);
    age::is_age(file) || sops::as_sops(file).is_some()
}

/// Returns `true` if a file has SOPS's encrypted values, but lacks the metadata to decrypt them.
#[must_use]
pub fn is_damaged_sops(file: &[u8]) -> bool {
    !is_encrypted(file) && String::from_utf8_lossy(&as_written(file)).contains(sops::VALUE_PREFIX)
}

/// # Errors
/// The file is damaged, is meant for other keys, or has an unsupported format.
pub fn decrypt(keys: &AgeKeys, file: &[u8]) -> Result<Vec<u8>, DecryptError> {
    let file = &*as_written(file);
    match sops::as_sops(file) {
        Some(text) => sops::decrypt(keys, text),
        None => age::decrypt(keys, file),
    }
}

/// Both tools write UTF-8, but PowerShell's `>` and some editors save their output with a byte
/// order mark. If such a file weren't recognized, its ciphertext would be deployed.
fn as_written(file: &[u8]) -> Cow<'_, [u8]> {
    base::decode_verbatim(file).map_or(file.into(), |text| text.into_bytes().into())
}
