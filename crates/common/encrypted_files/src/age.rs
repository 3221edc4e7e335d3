//! Reads version 1 of the age format: a header that wraps a file key for each recipient, followed
//! by the content in authenticated chunks.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use ring::{aead, hkdf, hmac};
use x25519_dalek::{PublicKey, StaticSecret};

use crate::{AgeKeys, DecryptError};

const VERSION_LINE: &str = "age-encryption.org/v1\n";
const ARMOR_BEGIN: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE-----";
const ARMOR_END: &[u8] = b"-----END AGE ENCRYPTED FILE-----";
const HEADER_END: &[u8] = b"\n---";
const TAG_BYTES: usize = 16;
const CHUNK_BYTES: usize = 64 * 1024 + TAG_BYTES;
const RECIPIENTS_MAX: usize = 1_024;

struct AgeFile<'a> {
    /// The part that the MAC covers.
    header: &'a str,
    stanzas: Vec<Stanza>,
    mac: [u8; 32],
    payload: &'a [u8],
}

/// The file key, encrypted for one X25519 recipient.
struct Stanza {
    ephemeral: [u8; 32],
    wrapped: [u8; 32],
}

pub(crate) fn is_age(file: &[u8]) -> bool {
    file.starts_with(b"age-encryption.org/") || file.trim_ascii_start().starts_with(ARMOR_BEGIN)
}

pub(crate) fn decrypt(keys: &AgeKeys, file: &[u8]) -> Result<Vec<u8>, DecryptError> {
    let binary = without_armor(file).ok_or(DecryptError::Damaged)?;
    let file = AgeFile::parse(&binary).ok_or(DecryptError::Damaged)?;
    let file_key = keys.0.iter().find_map(|key| file.stanzas.iter().find_map(|it| it.open(key)));
    file.open(&file_key.ok_or(DecryptError::WrongKey)?).ok_or(DecryptError::Damaged)
}

fn without_armor(file: &[u8]) -> Option<Vec<u8>> {
    let Some(rest) = file.trim_ascii().strip_prefix(ARMOR_BEGIN) else {
        return Some(file.to_vec());
    };
    let mut encoded = rest.strip_suffix(ARMOR_END)?.to_vec();
    encoded.retain(|byte| !byte.is_ascii_whitespace());
    STANDARD.decode(encoded).ok()
}

impl<'a> AgeFile<'a> {
    fn parse(file: &'a [u8]) -> Option<Self> {
        let end = file.windows(HEADER_END.len()).position(|it| it == HEADER_END)?;
        let (header, rest) = file.split_at(end + HEADER_END.len());
        let header = std::str::from_utf8(header).ok()?;
        let mut rest = rest.strip_prefix(b" ")?.splitn(2, |byte| *byte == b'\n');
        let mac = decode(rest.next()?)?;
        let payload = rest.next()?;

        // Other kinds of recipients are skipped, but the MAC still covers their lines.
        let mut stanzas = Vec::new();
        let mut lines = header.strip_prefix(VERSION_LINE)?.split('\n');
        while let Some(line) = lines.next() {
            if let Some(ephemeral) = line.strip_prefix("-> X25519 ") {
                let wrapped = decode(lines.next()?)?;
                stanzas.push(Stanza { ephemeral: decode(ephemeral)?, wrapped });
            }
        }
        (stanzas.len() <= RECIPIENTS_MAX).then_some(Self { header, stanzas, mac, payload })
    }

    fn open(&self, file_key: &[u8]) -> Option<Vec<u8>> {
        let mac_key = hmac::Key::new(hmac::HMAC_SHA256, &derive(file_key, &[], "header")?);
        hmac::verify(&mac_key, self.header.as_bytes(), &self.mac).ok()?;

        let (salt, sealed) = self.payload.split_at_checked(16)?;
        let key = derive(file_key, salt, "payload")?;
        let last = sealed.len().div_ceil(CHUNK_BYTES).checked_sub(1)?;
        let mut content = Vec::new();
        for (index, chunk) in sealed.chunks(CHUNK_BYTES).enumerate() {
            if index > 0 && chunk.len() == TAG_BYTES {
                return None;
            }

            // The last byte marks the final chunk, which is how truncation is detected.
            let mut nonce = [0_u8; 12];
            nonce[3..11].copy_from_slice(&(index as u64).to_be_bytes());
            nonce[11] = u8::from(index == last);
            content.extend(unseal(&key, nonce, chunk)?);
        }
        Some(content)
    }
}

impl Stanza {
    fn open(&self, key: &StaticSecret) -> Option<Vec<u8>> {
        let shared = key.diffie_hellman(&PublicKey::from(self.ephemeral));
        if !shared.was_contributory() {
            return None;
        }

        let salt = [self.ephemeral, PublicKey::from(key).to_bytes()].concat();
        let wrapping = derive(shared.as_bytes(), &salt, "age-encryption.org/v1/X25519")?;
        unseal(&wrapping, [0; 12], &self.wrapped)
    }
}

fn decode(text: impl AsRef<[u8]>) -> Option<[u8; 32]> {
    STANDARD_NO_PAD.decode(text).ok()?.try_into().ok()
}

fn derive(secret: &[u8], salt: &[u8], label: &str) -> Option<[u8; 32]> {
    let mut key = [0; 32];
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret);
    extracted.expand(&[label.as_bytes()], hkdf::HKDF_SHA256).ok()?.fill(&mut key).ok()?;
    Some(key)
}

fn unseal(key: &[u8; 32], nonce: [u8; 12], sealed: &[u8]) -> Option<Vec<u8>> {
    let key = aead::LessSafeKey::new(aead::UnboundKey::new(&aead::CHACHA20_POLY1305, key).ok()?);
    let nonce = aead::Nonce::assume_unique_for_key(nonce);
    let mut buffer = sealed.to_vec();
    Some(key.open_in_place(nonce, aead::Aad::empty(), &mut buffer).ok()?.to_vec())
}
