//! Reads and generates age's key files.

use bech32::{Bech32, Hrp};
use ring::rand::{SecureRandom as _, SystemRandom};
use x25519_dalek::{PublicKey, StaticSecret};

use crate::DecryptError;

const SECRET_PREFIX: &str = "age-secret-key-";

/// The private keys of one file. There is at least one.
pub struct AgeKeys(pub(crate) Vec<StaticSecret>);

impl AgeKeys {
    /// # Errors
    /// The text has no key, or a line that is neither a key nor a comment.
    pub fn parse(text: &str) -> Result<Self, DecryptError> {
        let lines = text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
        let keys: Option<Vec<_>> = lines.map(parse_key).collect();
        keys.filter(|keys| !keys.is_empty()).map(Self).ok_or(DecryptError::InvalidKey)
    }

    /// Returns the text of a new key file, or `None` if the system provides no random numbers.
    #[must_use]
    pub fn generate() -> Option<String> {
        let mut bytes = [0; 32];
        SystemRandom::new().fill(&mut bytes).ok()?;
        bech32::encode_upper::<Bech32>(Hrp::parse_unchecked(SECRET_PREFIX), &bytes).ok()
    }

    /// The public keys, as `age -r` takes them.
    #[must_use]
    pub fn recipients(&self) -> Vec<String> {
        let prefix = Hrp::parse_unchecked("age");
        let public = self.0.iter().map(PublicKey::from);
        public.filter_map(|key| bech32::encode::<Bech32>(prefix, key.as_bytes()).ok()).collect()
    }
}

fn parse_key(line: &str) -> Option<StaticSecret> {
    let (prefix, bytes) = bech32::decode(line).ok()?;
    let bytes: [u8; 32] = bytes.try_into().ok()?;
    (prefix.to_lowercase() == SECRET_PREFIX).then(|| StaticSecret::from(bytes))
}
