//! Reads the credentials for external account binding (RFC 8555, 7.3.4) from a secret.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use state::Snapshot;
use types::SecretOrConfigKind;

pub struct AccountBinding {
    pub key_id: String,
    pub key: Vec<u8>,
}

impl AccountBinding {
    /// # Errors
    /// Fails if the secret is missing or invalid. The message doesn't quote `secret`, which may be
    /// a key that was passed by mistake.
    pub fn load(view: &Snapshot, secret: &str) -> Result<Self, String> {
        let found = view.secret_or_config_by_name(SecretOrConfigKind::Secret, secret);
        let found = found.ok_or("no such secret: create one that contains KEY_ID:HMAC_KEY")?;
        let has_driver = "the secret has a driver: use one that stores KEY_ID:HMAC_KEY";
        Self::parse(found.spec.stored_content().map_err(|_| has_driver)?)
    }

    /// # Errors
    /// Describes the expected format.
    pub fn parse(content: &[u8]) -> Result<Self, String> {
        let invalid = "the secret must contain KEY_ID:HMAC_KEY, with the key in base64";
        let text = base::decode_text(content).map_err(|_| invalid)?;
        let (key_id, key) = text.trim().rsplit_once(':').ok_or(invalid)?;

        // CAs hand out keys in both base64 alphabets.
        let key = key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
        let key = URL_SAFE_NO_PAD.decode(key).map_err(|_| invalid)?;
        if key_id.is_empty() || key.is_empty() {
            return Err(invalid.to_owned());
        }
        Ok(Self { key_id: key_id.trim().to_owned(), key })
    }
}
