//! Reads SOPS's binary and dotenv formats. Each value is encrypted with a data key, which is itself
//! an age file. The MAC is an encrypted digest of all values.

use aes_gcm::aead::consts::U32;
use aes_gcm::aead::{Aead as _, Payload};
use aes_gcm::aes::Aes256;
use aes_gcm::{AesGcm, KeyInit as _, Nonce};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA512, digest};
use serde_json::Value as Json;

use crate::{AgeKeys, DecryptError, age};

pub(crate) const VALUE_PREFIX: &str = "ENC[AES256_GCM,data:";

/// Recognises every SOPS format by its encrypted `mac` field.
pub(crate) fn as_sops(file: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(file).ok().filter(|text| text.contains("lastmodified"))?;
    let mut starts = text.match_indices(VALUE_PREFIX).map(|(at, _)| &text[..at]);
    let has_mac = starts.any(|it| it.trim_end_matches([' ', '"', '\'', ':', '=']).ends_with("mac"));
    has_mac.then_some(text)
}

pub(crate) fn decrypt(keys: &AgeKeys, text: &str) -> Result<Vec<u8>, DecryptError> {
    if !text.lines().any(|line| line.starts_with("sops_mac=")) {
        return decrypt_binary(keys, text);
    }

    // To SOPS, a CR is part of a value. But it may also have been added after the encryption.
    match decrypt_dotenv(keys, text.lines()) {
        Err(DecryptError::Damaged) if text.contains('\r') => decrypt_dotenv(keys, text.split('\n')),
        result => result,
    }
}

fn decrypt_binary(keys: &AgeKeys, text: &str) -> Result<Vec<u8>, DecryptError> {
    let file: Json = serde_json::from_str(text).map_err(|_| DecryptError::UnsupportedFormat)?;
    let is_binary = file.as_object().is_some_and(|fields| fields.len() == 2);
    let data =
        file["data"].as_str().filter(|_| is_binary).ok_or(DecryptError::UnsupportedFormat)?;
    // The binary format only has strings, so this is a JSON document with the same key.
    if data.starts_with(VALUE_PREFIX)
        && !data.ends_with(",type:str]")
        && !data.ends_with(",type:bytes]")
    {
        return Err(DecryptError::UnsupportedFormat);
    }

    let metadata = &file["sops"];
    if metadata["key_groups"].is_array() {
        return Err(DecryptError::KeyGroups);
    }
    if metadata["mac_only_encrypted"] == true {
        return Err(DecryptError::PartialMac);
    }

    let recipients = metadata["age"].as_array().into_iter().flatten();
    let key = DataKey::find(keys, recipients.filter_map(|it| it["enc"].as_str()))?;
    let content = key.value("data", data)?;
    key.verify(&content, metadata["mac"].as_str(), metadata["lastmodified"].as_str())?;
    Ok(content)
}

/// Returns the same text as `sops decrypt`, without the comments.
fn decrypt_dotenv<'a>(
    keys: &AgeKeys,
    lines: impl Iterator<Item = &'a str>,
) -> Result<Vec<u8>, DecryptError> {
    let mut metadata = Vec::new();
    let mut variables = Vec::new();
    let mut comments = Vec::new();
    for line in lines.filter(|line| !line.is_empty()) {
        if let Some(comment) = line.strip_prefix('#') {
            comments.push(comment);
            continue;
        }
        let (name, value) = line.split_once('=').ok_or(DecryptError::Damaged)?;
        let value = value.replace("\\n", "\n");
        match name.strip_prefix("sops_") {
            Some(name) => metadata.push((name, value)),
            None => variables.push((name, value)),
        }
    }

    let field = |name: &str| metadata.iter().find(|it| it.0 == name).map(|it| it.1.as_str());
    if field("mac_only_encrypted") == Some("true") {
        return Err(DecryptError::PartialMac);
    }
    if metadata.iter().any(|it| it.0.starts_with("key_groups_")) {
        return Err(DecryptError::KeyGroups);
    }
    let wrapped = metadata.iter().filter(|it| it.0.starts_with("age_") && it.0.ends_with("_enc"));
    let key = DataKey::find(keys, wrapped.map(|it| it.1.as_str()))?;

    // SOPS only splits lines at LF, so a comment swallows the rest of a file with CR line ends. The
    // MAC doesn't cover comments, so the variables in there can't be trusted.
    let mut comments = comments.iter().map(|it| key.value("", it).unwrap_or_default());
    if comments.any(|comment| comment.trim_ascii().contains(&b'\r')) {
        return Err(DecryptError::LinesInComment);
    }

    let mut values = String::new();
    let mut lines = Vec::new();
    for (name, value) in variables {
        let is_bool = value.starts_with(VALUE_PREFIX) && value.ends_with(",type:bool]");
        let value = key.value(name, &value)?;
        let value = String::from_utf8(value).map_err(|_| DecryptError::UnsupportedFormat)?;
        // A boolean is stored and authenticated as `True`, but printed as `true`.
        let shown = if is_bool { value.to_lowercase() } else { value.replace('\n', "\\n") };
        lines.extend(format!("{name}={shown}\n").into_bytes());
        values.push_str(&value);
    }
    key.verify(values.as_bytes(), field("mac"), field("lastmodified"))?;
    Ok(lines)
}

/// SOPS uses nonces of 32 bytes, which ring doesn't support.
struct DataKey(AesGcm<Aes256, U32>);

impl DataKey {
    fn find<'a>(
        keys: &AgeKeys,
        mut wrapped: impl Iterator<Item = &'a str>,
    ) -> Result<Self, DecryptError> {
        let key = wrapped.find_map(|file| age::decrypt(keys, file.as_bytes()).ok());
        let cipher = AesGcm::<Aes256, U32>::new_from_slice(&key.ok_or(DecryptError::WrongKey)?);
        cipher.map(Self).map_err(|_| DecryptError::Damaged)
    }

    fn value(&self, name: &str, text: &str) -> Result<Vec<u8>, DecryptError> {
        if !text.starts_with(VALUE_PREFIX) {
            return Ok(text.as_bytes().to_vec());
        }
        self.open(text, &format!("{name}:")).ok_or(DecryptError::Damaged)
    }

    fn verify(
        &self,
        values: &[u8],
        mac: Option<&str>,
        modified: Option<&str>,
    ) -> Result<(), DecryptError> {
        let stored = mac.zip(modified).and_then(|(mac, modified)| self.open(mac, modified));
        let actual = hex::encode_upper(digest(&SHA512, values)).into_bytes();
        if stored == Some(actual) { Ok(()) } else { Err(DecryptError::Damaged) }
    }

    fn open(&self, text: &str, context: &str) -> Option<Vec<u8>> {
        let (data, rest) = text.strip_prefix(VALUE_PREFIX)?.split_once(",iv:")?;
        let (nonce, rest) = rest.split_once(",tag:")?;
        let (tag, _) = rest.split_once(",type:")?;

        let nonce: [u8; 32] = STANDARD.decode(nonce).ok()?.try_into().ok()?;
        let sealed = [STANDARD.decode(data).ok()?, STANDARD.decode(tag).ok()?].concat();
        let payload = Payload { msg: &sealed, aad: context.as_bytes() };
        self.0.decrypt(&Nonce::<U32>::from(nonce), payload).ok()
    }
}
